//! Settings of the cloud controllers, and the `--cloud-config` file: YAML with a section for the provider, or for
//! Azure and GCP the vendor's own format.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::decode::yaml;
use serde::Deserialize;

use crate::aws::{Aws, AwsConfig};
use crate::azure::Azure;
use crate::bare_metal::{BareMetal, BareMetalConfig, PoolError};
use crate::environment::{Environment, SettingError};
use crate::gce::Gce;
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
    /// The first delay after a provider error.
    pub retry_delay: Duration,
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
            retry_delay: Duration::from_secs(5),
            controllers: crate::selection::Selection::default(),
        }
    }
}

/// An invalid provider configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// `--cloud-provider` is unknown.
    #[error("--cloud-provider {0:?} is unknown: use aws, azure, gce or bare-metal")]
    Unknown(String),
    /// The file cannot be parsed.
    #[error("--cloud-config: {0}")]
    Syntax(String),
    /// A bare-metal pool is invalid.
    #[error("--cloud-config: bareMetal: {0}")]
    Pool(PoolError),
    /// A setting of the named provider is invalid.
    #[error("--cloud-provider {provider}: {error}")]
    Setting {
        /// The value of `--cloud-provider`.
        provider: &'static str,
        /// The setting and its problem.
        error: SettingError,
    },
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ConfigFile {
    bare_metal: Option<BareMetalConfig>,
    aws: Option<AwsConfig>,
}

impl ConfigFile {
    fn parse(text: &str) -> Result<Self, ConfigError> {
        yaml::from_str(text).map_err(|error| ConfigError::Syntax(error.to_string()))
    }
}

/// The provider that `--cloud-provider` names, from the text of its `--cloud-config`, which may be empty.
pub async fn provider(
    name: &str,
    text: &str,
    cluster_name: &str,
    environment: &Environment,
) -> Result<Arc<dyn Provider>, ConfigError> {
    match name {
        "bare-metal" => {
            let config = ConfigFile::parse(text)?.bare_metal.unwrap_or_default();
            Ok(Arc::new(BareMetal::new(&config).map_err(ConfigError::Pool)?))
        }
        "aws" => {
            let config = ConfigFile::parse(text)?.aws.unwrap_or_default();
            let aws = Aws::new(config, cluster_name, environment).await;
            Ok(Arc::new(aws.map_err(|error| ConfigError::Setting { provider: "aws", error })?))
        }
        "azure" => {
            let azure = Azure::new(text, cluster_name, environment).await;
            Ok(Arc::new(azure.map_err(|error| ConfigError::Setting { provider: "azure", error })?))
        }
        "gce" => {
            let gce = Gce::new(text, cluster_name, environment).await;
            Ok(Arc::new(gce.map_err(|error| ConfigError::Setting { provider: "gce", error })?))
        }
        other => Err(ConfigError::Unknown(other.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use api_machinery::clock::Clock;
    use api_machinery::entropy::Entropy;

    use super::*;

    async fn created(name: &str, file: &str) -> Result<&'static str, String> {
        let variables = [
            ("AWS_ACCESS_KEY_ID", "a"),
            ("AWS_SECRET_ACCESS_KEY", "b"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let environment = Environment { clock: Clock::system(), entropy: Entropy::seeded(1), variables };
        let provider = provider(name, file, "c", &environment).await;
        provider.map(|provider| provider.name()).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn files_are_read_strictly() {
        let aws = "aws: {region: eu-central-1, vpc: vpc-1, ec2Endpoint: http://127.0.0.1:1, elbEndpoint: http://127.0.0.1:1}";
        assert_eq!(created("bare-metal", "").await, Ok("bare-metal"));
        assert_eq!(created("bare-metal", "bareMetal: {pools: [192.0.2.0/28]}").await, Ok("bare-metal"));
        assert_eq!(created("aws", aws).await, Ok("aws"));
        let cases = [
            ("openstack", "", "--cloud-provider \"openstack\" is unknown"),
            ("aws", "", "region: not set, and not available from the instance's metadata"),
            ("aws", "aws: {region: r}", "vpc: not set"),
            ("aws", "aws: {region: example.com/, vpc: v}", "region: must be a name"),
            ("bare-metal", "bareMetal: {pools: [nonsense]}", "pool \"nonsense\" is not"),
            ("bare-metal", "baremetal: {}", "unknown field"),
            ("aws", &aws.replace("http://127.0.0.1:1,", "ftp://x,"), "ec2Endpoint: "),
            ("aws", "aws: {region: r, vpc: v, stsEndpoint: x}", "stsEndpoint: "),
            ("aws", "aws: {region: r, vpc: v, caBundle: /nowhere}", "caBundle: cannot read /nowhere"),
        ];
        for (name, file, words) in cases {
            let error = created(name, file).await.expect_err("refused");
            assert!(error.contains(words), "{error}");
        }
    }
}
