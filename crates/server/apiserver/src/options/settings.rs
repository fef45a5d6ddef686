//! The flags that both `skiff kube-apiserver` and `skiff server --kube-apiserver-arg` honour.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_client::options::read_text;
use api_machinery::duration::parse_setting;
use clap::{ArgAction, Args};
use transport::tls::TlsOptions;

use crate::ADMISSION_PLUGINS;
use crate::admission::gate::Methods;
use crate::admission::plugins::settings::{AdmissionSettings, OPTIONAL_PLUGINS};
use crate::auth::tokens::{TokenOptions, Tokens};
use crate::limits::Limits;
use crate::server::config::Serving;

/// More requests than a server can hold in flight.
pub(super) const UNLIMITED_REQUESTS: usize = Limits::UNLIMITED;

/// The API server's flags that name neither its addresses nor its credentials nor its store.
#[derive(Args, Clone, Debug)]
pub struct ApiserverSettings {
    /// How long to keep Events after their last update; 0s keeps them forever
    #[arg(long, default_value = "1h0m0s", value_parser = parse_setting)]
    pub event_ttl: Duration,
    /// Interval between compactions of the store's history; 0s leaves them to etcd's own settings
    #[arg(long, default_value = "5m0s", value_parser = parse_setting)]
    pub etcd_compaction_interval: Duration,
    /// Prefix of all keys in etcd, so that several clusters can share one; /registry by default
    #[arg(long)]
    pub etcd_prefix: Option<String>,
    /// Timeout of requests other than watches and streams
    #[arg(long, default_value = "1m0s", value_parser = parse_request_timeout)]
    pub request_timeout: Duration,
    /// A watch without timeoutSeconds lasts between this many seconds and twice as long
    #[arg(long, default_value_t = 1800, value_parser = clap::value_parser!(u32).range(1..))]
    pub min_request_timeout: u32,
    /// Queue requests fairly by FlowSchemas and priority levels, which share the sum of the two inflight limits
    #[arg(long, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub enable_priority_and_fairness: bool,
    /// Seats of priority and fairness, added to the next flag; without it, the limit on read-only requests, 0 for none
    #[arg(long, default_value_t = 400)]
    pub max_requests_inflight: usize,
    /// Further seats of priority and fairness; without it, the limit on mutating requests, 0 for none
    #[arg(long, default_value_t = 200)]
    pub max_mutating_requests_inflight: usize,
    /// Directory with apiserver.crt and apiserver.key, which are served without --tls-cert-file; they are not generated
    #[arg(long)]
    pub cert_dir: Option<PathBuf>,
    /// Minimum TLS version: VersionTLS12 (the default) or VersionTLS13
    #[arg(long)]
    pub tls_min_version: Option<String>,
    /// Allowed TLS 1.2 cipher suites, by Go's names
    #[arg(long, value_delimiter = ',')]
    pub tls_cipher_suites: Vec<String>,
    /// Serve only HTTP/1.1
    #[arg(long)]
    pub disable_http2_serving: bool,
    /// Maximum number of concurrent requests on an HTTP/2 connection; 0 means 250
    #[arg(long, default_value_t = 0)]
    pub http2_max_streams_per_connection: u32,
    /// Directives of a Strict-Transport-Security header for all responses, such as max-age=31536000
    #[arg(long, value_delimiter = ',')]
    pub strict_transport_security_directives: Vec<String>,
    /// How long to keep serving after SIGTERM while /readyz fails, so that a load balancer can remove this server
    #[arg(long, default_value = "0s", value_parser = parse_setting)]
    pub shutdown_delay_duration: Duration,
    /// Authentication and authorization.
    #[command(flatten)]
    pub sign_in: auth::AuthFlags,
    /// Issuer of service account tokens; if repeated, the first issues tokens and all are accepted
    #[arg(long)]
    pub service_account_issuer: Vec<String>,
    /// File with further public keys, private keys or certificates for verifying service account tokens; can be repeated
    #[arg(long)]
    pub service_account_key_file: Vec<PathBuf>,
    /// URL of the key set in the OpenID discovery document; defaults to /openid/v1/jwks at the issuer
    #[arg(long)]
    pub service_account_jwks_uri: Option<String>,
    /// Maximum lifetime of requested service account tokens, at least 1h; 0s for no limit
    #[arg(long, default_value = "0s", value_parser = parse_setting)]
    pub service_account_max_token_expiration: Duration,
    /// Keep the tokens that are mounted into pods by default valid for a year, or for the maximum lifetime
    #[arg(long, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub service_account_extend_token_expiration: bool,
    /// Audiences of this server, for which tokens are issued by default; defaults to the issuers
    #[arg(long, value_delimiter = ',')]
    pub api_audiences: Vec<String>,
    /// Further admission plugins to run: AlwaysPullImages, DenyServiceExternalIPs, EventRateLimit, ExtendedResourceToleration, OwnerReferencesPermissionEnforcement, PodNodeSelector
    #[arg(long, value_delimiter = ',', value_parser = parse_plugin_name)]
    pub enable_admission_plugins: Vec<String>,
    /// Admission plugins not to run
    #[arg(long, value_delimiter = ',')]
    pub disable_admission_plugins: Vec<String>,
    /// AdmissionConfiguration file for PodSecurity, EventRateLimit, PodNodeSelector, ResourceQuota and webhook credentials
    #[arg(long)]
    pub admission_control_config_file: Option<PathBuf>,
    /// Seconds for which pods tolerate a not-ready node by default
    #[arg(long, default_value_t = 300)]
    pub default_not_ready_toleration_seconds: i64,
    /// Seconds for which pods tolerate an unreachable node by default
    #[arg(long, default_value_t = 300)]
    pub default_unreachable_toleration_seconds: i64,
    /// Allow privileged containers; always true, so use Pod Security admission to forbid them
    #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = parse_allow_privileged)]
    pub allow_privileged: String,
    /// Node address types to use for connections to kubelets, in order of preference; names are not resolved
    #[arg(long, value_delimiter = ',', default_value = "Hostname,InternalDNS,InternalIP,ExternalDNS,ExternalIP",
        value_parser = ["Hostname", "InternalDNS", "InternalIP", "ExternalDNS", "ExternalIP"])]
    pub kubelet_preferred_address_types: Vec<String>,
    /// GROUP/VERSION=true|false; enables admissionregistration.k8s.io/v1beta1 or certificates.k8s.io/v1beta1; other APIs are fixed
    #[arg(long, value_delimiter = ',')]
    pub runtime_config: Vec<String>,
    /// TracingConfiguration file, with the OTLP collector and the sampling rate for traces of requests
    #[arg(long)]
    pub tracing_config_file: Option<PathBuf>,
    /// The `--audit-*` flags.
    #[command(flatten)]
    pub audit: audit::AuditFlags,
    /// Encryption at rest.
    #[command(flatten)]
    pub encryption: encryption::EncryptionFlags,
}

fn parse_request_timeout(text: &str) -> Result<Duration> {
    let timeout = parse_setting(text).map_err(anyhow::Error::msg)?;
    ensure!(
        !timeout.is_zero() && timeout <= Duration::from_hours(24),
        "must be greater than 0 and at most 24h"
    );
    Ok(timeout)
}

fn parse_plugin_name(name: &str) -> Result<String> {
    let implemented = [&ADMISSION_PLUGINS[..], &OPTIONAL_PLUGINS].concat();
    ensure!(
        implemented.contains(&name),
        "this admission plugin is not implemented [possible values: {}]",
        implemented.join(", ")
    );
    Ok(name.to_owned())
}

fn parse_allow_privileged(text: &str) -> Result<String> {
    ensure!(
        text == "true",
        "use Pod Security admission to forbid privileged containers [possible values: true]"
    );
    Ok(text.to_owned())
}

impl ApiserverSettings {
    /// Validates the flags and applies them to `config`.
    pub fn apply(&self, config: crate::Config) -> Result<crate::Config> {
        ensure!(
            config.shared_store || !self.etcd_compaction_interval.is_zero(),
            "--etcd-compaction-interval: 0s needs etcd; nothing else would compact the embedded store"
        );

        let never_if_zero = |time: Duration| if time.is_zero() { Duration::MAX } else { time };
        Ok(crate::Config {
            event_ttl: never_if_zero(self.event_ttl),
            etcd_prefix: self.etcd_prefix.clone(),
            compact_every: never_if_zero(self.etcd_compaction_interval),
            request_timeout: self.request_timeout,
            min_watch_seconds: self.min_request_timeout.into(),
            kubelet_address_types: self.kubelet_preferred_address_types.clone(),
            serving: self.serving()?,
            audit: self.audit.config()?,
            tracing: self.tracing_config_file.as_deref().map(read_tracing).transpose()?,
            encryption: self.encryption.load()?,
            beta_resources: super::runtime_config::beta_resources(&self.runtime_config)?,
            ..config
        })
    }

    fn serving(&self) -> Result<Serving> {
        let tls =
            TlsOptions::new(self.tls_min_version.as_deref().unwrap_or_default(), &self.tls_cipher_suites);
        let directives = &self.strict_transport_security_directives;
        let flag = "--strict-transport-security-directives";
        if let Some(wrong) = directives.iter().find(|directive| !is_hsts_directive(directive.trim())) {
            return Err(anyhow!("{flag}: {wrong:?} is not max-age=SECONDS, includeSubDomains or preload"));
        }
        let header = (!directives.is_empty()).then(|| directives.join("; ").parse());

        Ok(Serving {
            tls: tls.map_err(|problem| anyhow!("--tls-min-version, --tls-cipher-suites: {problem}"))?,
            only_http1: self.disable_http2_serving,
            max_streams: Some(self.http2_max_streams_per_connection).filter(|streams| *streams > 0),
            strict_transport_security: header.transpose().context(flag)?,
            shutdown_delay: self.shutdown_delay_duration,
        })
    }

    /// Loads the methods of authentication and authorization.
    pub fn methods(&self, bootstrap_tokens: bool) -> Result<Methods> {
        let sign_in = self.sign_in.load(&self.service_account_issuer)?;
        let anonymous = sign_in.authentication.anonymous != auth::authn::Anonymous::Disabled;
        Ok(Methods { anonymous, bootstrap_tokens, sign_in })
    }

    /// The admission plugins and their configuration. `host_time_zone` is the server's, unless that is UTC.
    pub fn admission(&self, host_time_zone: Option<String>) -> Result<Arc<AdmissionSettings>> {
        let file = self.admission_control_config_file.as_deref();
        let mut settings =
            AdmissionSettings::new(&self.enable_admission_plugins, &self.disable_admission_plugins, file)?;
        settings.toleration_seconds =
            [self.default_not_ready_toleration_seconds, self.default_unreachable_toleration_seconds];
        settings.host_time_zone = host_time_zone;
        Ok(Arc::new(settings))
    }

    /// Validates the flags for service account tokens, and reads the further keys.
    pub fn token_options(&self) -> Result<TokenOptions> {
        ensure!(!self.service_account_issuer.is_empty(), "--service-account-issuer is required");
        let longest = self.service_account_max_token_expiration.as_secs();
        ensure!(
            self.service_account_max_token_expiration.is_zero() || (3600..=1 << 32).contains(&longest),
            "--service-account-max-token-expiration must be between 1h and 2^32 seconds"
        );

        let jwks_uri = self.service_account_jwks_uri.clone().filter(|uri| !uri.is_empty());
        if let Some(uri) = &jwks_uri {
            let is_https = uri.starts_with("https://") && uri.parse::<http::Uri>().is_ok();
            ensure!(is_https, "--service-account-jwks-uri must be an https URL");
        }

        let mut keys = Vec::new();
        for path in &self.service_account_key_file {
            let flag = "--service-account-key-file";
            let pem = read_text(flag, path)?;
            Tokens::check_keys(&pem).with_context(|| format!("{flag}: {}", path.display()))?;
            keys.push(pem);
        }

        Ok(TokenOptions {
            issuers: self.service_account_issuer.clone(),
            audiences: self.api_audiences.clone(),
            keys,
            jwks_uri,
            max_seconds: i64::try_from(longest).ok().filter(|seconds| *seconds > 0),
            extends_pod_tokens: self.service_account_extend_token_expiration,
        })
    }

    /// The inflight limits.
    pub fn limits(&self) -> Limits {
        let limit =
            |count: usize| if count == 0 { UNLIMITED_REQUESTS } else { count.min(UNLIMITED_REQUESTS) };
        Limits {
            readonly: limit(self.max_requests_inflight),
            mutating: limit(self.max_mutating_requests_inflight),
            priority_and_fairness: self.enable_priority_and_fairness,
            ..Limits::default()
        }
    }
}

fn is_hsts_directive(directive: &str) -> bool {
    match directive.strip_prefix("max-age=") {
        Some(seconds) => seconds.parse::<u64>().is_ok(),
        None => matches!(directive, "includeSubDomains" | "preload"),
    }
}

fn read_tracing(path: &Path) -> Result<traces::TracingConfig> {
    traces::TracingConfig::read(path)
        .map_err(|error| anyhow!("--tracing-config-file: {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(args: &str) -> Result<crate::Config, String> {
        let args: Vec<&str> = args.split_whitespace().chain(["service-account-issuer=a"]).collect();
        let (settings, _) = super::super::PROGRAM.parse_args::<ApiserverSettings>(&args)?;
        let config = settings
            .methods(true)
            .and_then(|_| settings.token_options())
            .and_then(|_| settings.apply(crate::Config::default()));
        config.map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn values_that_skiff_cannot_honour_are_refused() {
        let usual = "authorization-mode=RBAC authorization-mode=Node request-timeout=300s min-request-timeout=7 \
                     runtime-config=batch/v1,api/alpha=false,apps/v1beta1=false,apps/v1/deployments=true";
        let config = apply(usual).expect("valid");
        assert_eq!((config.request_timeout.as_secs(), config.min_watch_seconds), (300, 7));
        for (arg, message) in [
            ("authorization-mode=Webhook", "config file not passed"),
            ("runtime-config=batch/v1=false", "cannot be disabled"),
            ("runtime-config=batch/v2", "not implemented"),
            ("request-timeout=0s", "greater than 0"),
            ("etcd-compaction-interval=0", "needs etcd"),
            ("tls-min-version=1.2", "--tls-min-version"),
            ("strict-transport-security-directives=forever", "is not max-age"),
            ("service-account-max-token-expiration=5m", "between 1h and"),
            ("service-account-jwks-uri=http://a", "https URL"),
            ("audit-policy-file=/dev/null", "--audit-policy-file: /dev/null"),
            ("tracing-config-file=/dev/null", "--tracing-config-file: /dev/null"),
        ] {
            let error = apply(arg).expect_err(arg);
            assert!(error.contains(message), "{arg}: {error}");
        }
    }
}
