//! Settings of the cloud controllers, and the `--cloud-config` file: YAML with one section, `bareMetal` or `aws`.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::decode::yaml;
use api_machinery::entropy::Entropy;
use serde::Deserialize;

use crate::aws::sign::Credentials;
use crate::aws::{Aws, AwsConfig, AwsError};
use crate::bare_metal::{BareMetal, BareMetalConfig, PoolError};
use crate::provider::Provider;

/// Settings of the cloud controllers.
#[derive(Clone)]
pub struct Config {
    /// The cloud.
    pub provider: Arc<dyn Provider>,
    /// Whether to create routes to pod CIDRs (`--configure-cloud-routes`).
    pub configure_cloud_routes: bool,
    /// The range of pods (`--cluster-cidr`): routes outside are never deleted.
    pub cluster_cidr: Option<String>,
    /// How often the instance of a node that is not ready is polled (`--node-monitor-period`).
    pub node_monitor_period: Duration,
    /// How often the addresses of nodes are compared (`--node-status-update-frequency`).
    pub node_status_update_frequency: Duration,
    /// How often routes are compared without a change (`--route-reconciliation-period`).
    pub route_reconciliation_period: Duration,
    /// Which controllers run (`--controllers`).
    pub controllers: crate::selection::Selection,
}

impl Config {
    /// Upstream's defaults for a provider.
    pub fn new(provider: Arc<dyn Provider>) -> Self {
        Self {
            provider,
            configure_cloud_routes: true,
            cluster_cidr: None,
            node_monitor_period: Duration::from_secs(5),
            node_status_update_frequency: Duration::from_secs(300),
            route_reconciliation_period: Duration::from_secs(300),
            controllers: crate::selection::Selection::default(),
        }
    }
}

/// An invalid provider configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// `--cloud-provider` is unknown.
    #[error("--cloud-provider {0:?} is unknown: use \"bare-metal\" or \"aws\"")]
    Unknown(String),
    /// The file cannot be parsed.
    #[error("--cloud-config: {0}")]
    Syntax(String),
    /// A section is missing.
    #[error("--cloud-config: there is no section {0:?}")]
    Section(&'static str),
    /// AWS needs credentials.
    #[error("AWS: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN)")]
    Credentials,
    /// A bare-metal pool is invalid.
    #[error("--cloud-config: bareMetal: {0}")]
    Pool(PoolError),
    /// The AWS section is invalid.
    #[error("--cloud-config: aws: {0}")]
    Aws(AwsError),
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    bare_metal: Option<BareMetalConfig>,
    aws: Option<AwsConfig>,
}

/// The provider that `--cloud-provider` names, from the text of its `--cloud-config` (which may be empty) and, for AWS, the
/// credentials that the environment holds.
pub fn provider(
    name: &str,
    file: &str,
    cluster_name: &str,
    credentials: Option<Credentials>,
    clock: Clock,
    entropy: Entropy,
) -> Result<Arc<dyn Provider>, ConfigError> {
    let file: File = yaml::from_str(file).map_err(|error| ConfigError::Syntax(error.to_string()))?;
    match name {
        "bare-metal" => {
            Ok(Arc::new(BareMetal::new(&file.bare_metal.unwrap_or_default()).map_err(ConfigError::Pool)?))
        }
        "aws" => {
            let config = file.aws.ok_or(ConfigError::Section("aws"))?;
            let credentials = credentials.ok_or(ConfigError::Credentials)?;
            Ok(Arc::new(
                Aws::new(config, cluster_name, credentials, clock, entropy).map_err(ConfigError::Aws)?,
            ))
        }
        other => Err(ConfigError::Unknown(other.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn made(name: &str, file: &str) -> Result<&'static str, String> {
        let credentials =
            Credentials { access_key: "a".to_owned(), secret_key: "b".to_owned(), session_token: None };
        let made = provider(name, file, "c", Some(credentials), Clock::system(), Entropy::seeded(1));
        made.map(|provider| provider.name()).map_err(|error| error.to_string())
    }

    #[test]
    fn files_are_read_strictly() {
        let aws = "aws: {region: eu-central-1, vpc: vpc-1, ec2Endpoint: http://127.0.0.1:1, elbEndpoint: http://127.0.0.1:1}";
        assert_eq!(made("bare-metal", ""), Ok("bare-metal"));
        assert_eq!(made("bare-metal", "bareMetal: {pools: [192.0.2.0/28]}"), Ok("bare-metal"));
        assert_eq!(made("aws", aws), Ok("aws"));
        let cases = [
            ("azure", "", "--cloud-provider \"azure\" is unknown"),
            ("aws", "", "there is no section \"aws\""),
            ("bare-metal", "bareMetal: {pools: [nonsense]}", "pool \"nonsense\" is not"),
            ("bare-metal", "baremetal: {}", "unknown field"),
            ("aws", &aws.replace("http://127.0.0.1:1,", "ftp://x,"), "ec2Endpoint: "),
            ("aws", "aws: {region: r, vpc: v, caBundle: /nowhere}", "cannot read the CA bundle /nowhere"),
        ];
        for (name, file, words) in cases {
            let error = made(name, file).expect_err("refused");
            assert!(error.contains(words), "{error}");
        }
    }
}
