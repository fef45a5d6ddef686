//! Flags of `skiff kube-controller-manager`.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::duration::parse_setting;
use api_machinery::entropy::Entropy;
use api_machinery::range::Range;
use clap::{ArgAction, Args};
use component::options::{LeaderElection, SecureServing, interval, read_text};
use component::reload::Reloading;

use crate::certificates::{ApiServers, Authority};
use crate::node_ipam::{Allocations, NODE_PREFIXES, check_apart};
use crate::service_account_token::Signer;

/// The name of the component and of its Lease.
pub const NAME: &str = "kube-controller-manager";

/// Flags of `skiff kube-controller-manager`.
#[derive(Args, Clone, Debug)]
pub struct KubeControllerManagerFlags {
    /// Kubeconfig for the API server
    #[arg(long)]
    pub kubeconfig: PathBuf,
    /// CA bundle to publish in each namespace's kube-root-ca.crt; the kubeconfig's CA is not used in its place
    #[arg(long)]
    pub root_ca_file: Option<PathBuf>,
    /// CA certificate file for signing approved CertificateSigningRequests; if empty, they are left to an external
    /// signer
    #[arg(long, requires = "cluster_signing_key_file", value_parser = path_or_nothing)]
    pub cluster_signing_cert_file: Option<PathBuf>,
    /// Private key file for --cluster-signing-cert-file
    #[arg(long, requires = "cluster_signing_cert_file", value_parser = path_or_nothing)]
    pub cluster_signing_key_file: Option<PathBuf>,
    /// Maximum lifetime of signed certificates
    #[arg(long, default_value = "8760h", value_parser = parse_setting)]
    pub cluster_signing_duration: Duration,
    /// Private key file for signing the non-expiring tokens in service account Secrets; by default the API server
    /// issues them
    #[arg(long)]
    pub service_account_private_key_file: Option<PathBuf>,
    /// Has no effect here; pass it to cloud-controller-manager
    #[arg(long, default_value = "kubernetes")]
    pub cluster_name: String,
    /// Allocate a pod CIDR from --cluster-cidr to each node
    #[arg(long, default_value_t = false, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set, requires = "cluster_cidr")]
    pub allocate_node_cidrs: bool,
    /// CIDR of pod IPs; for dual-stack, one for each IP family
    #[arg(long, value_delimiter = ',')]
    pub cluster_cidr: Vec<Range>,
    /// CIDRs of Service cluster IPs, which --cluster-cidr must not overlap
    #[arg(long, value_delimiter = ',')]
    pub service_cluster_ip_range: Vec<Range>,
    /// Run each controller with its own service account
    #[arg(long, default_value_t = false, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub use_service_account_credentials: bool,
    /// Controllers to run: `*` enables all, `NAME` enables one, `-NAME` disables one
    #[arg(long, value_delimiter = ',', default_value = "*", allow_hyphen_values = true)]
    pub controllers: Vec<String>,
    #[command(flatten)]
    nodes: NodeLifecycle,
    #[command(flatten)]
    autoscaling: HorizontalPodAutoscaling,
    /// HTTPS port for health checks and metrics; 0 disables it
    #[arg(long, default_value_t = 10257)]
    pub secure_port: u16,
    /// Health and metrics serving.
    #[command(flatten)]
    pub serving: SecureServing,
    /// Leader election.
    #[command(flatten)]
    pub election: LeaderElection,
}

fn path_or_nothing(text: &str) -> Result<PathBuf, Infallible> {
    Ok(text.into())
}

/// Flags of the node lifecycle controller.
#[derive(Args, Clone, Debug)]
struct NodeLifecycle {
    /// How long a node may be unresponsive before it is marked not ready
    #[arg(long, default_value = "50s", value_parser = parse_setting)]
    pub node_monitor_grace_period: Duration,
    /// How long a node that has never reported its status may be unresponsive
    #[arg(long, default_value = "1m0s", value_parser = parse_setting)]
    pub node_startup_grace_period: Duration,
    /// Nodes per second and zone whose pods are evicted
    #[arg(long, default_value_t = 0.1)]
    pub node_eviction_rate: f64,
    /// Nodes per second whose pods are evicted in a large unhealthy zone
    #[arg(long, default_value_t = 0.01)]
    pub secondary_node_eviction_rate: f64,
    /// Number of nodes above which a zone is large; eviction stops in a smaller unhealthy zone
    #[arg(long, default_value_t = 50)]
    pub large_cluster_size_threshold: usize,
    /// Fraction of not-ready nodes at which a zone is unhealthy
    #[arg(long, default_value_t = 0.55)]
    pub unhealthy_zone_threshold: f64,
}

impl NodeLifecycle {
    fn policy(&self) -> crate::node_lifecycle::Policy {
        crate::node_lifecycle::Policy {
            grace: self.node_monitor_grace_period,
            startup_grace: self.node_startup_grace_period,
            eviction_rate: self.node_eviction_rate,
            secondary_eviction_rate: self.secondary_node_eviction_rate,
            large_zone: self.large_cluster_size_threshold,
            unhealthy_zone: self.unhealthy_zone_threshold,
        }
    }
}

/// Flags of the HorizontalPodAutoscaler controller.
#[derive(Args, Clone, Debug)]
struct HorizontalPodAutoscaling {
    /// Interval between syncs of a HorizontalPodAutoscaler
    #[arg(long, default_value = "15s", value_parser = interval)]
    pub horizontal_pod_autoscaler_sync_period: Duration,
    /// Window in which the highest recommendation is used before scaling down
    #[arg(long, default_value = "5m0s", value_parser = parse_setting)]
    pub horizontal_pod_autoscaler_downscale_stabilization: Duration,
    /// Relative deviation from the target metric below which no scaling happens
    #[arg(long, default_value_t = 0.1)]
    pub horizontal_pod_autoscaler_tolerance: f64,
    /// Period after a pod starts in which its CPU samples may be skipped
    #[arg(long, default_value = "5m0s", value_parser = parse_setting)]
    pub horizontal_pod_autoscaler_cpu_initialization_period: Duration,
    /// Period after a pod starts in which its readiness counts as not yet determined
    #[arg(long, default_value = "30s", value_parser = parse_setting)]
    pub horizontal_pod_autoscaler_initial_readiness_delay: Duration,
    /// Number of HorizontalPodAutoscalers synced concurrently
    #[arg(long, default_value_t = 5)]
    pub concurrent_horizontal_pod_autoscaler_syncs: usize,
}

impl HorizontalPodAutoscaling {
    fn settings(&self) -> Result<crate::horizontal_pod_autoscaler::Settings> {
        anyhow::ensure!(
            self.concurrent_horizontal_pod_autoscaler_syncs > 0,
            "--concurrent-horizontal-pod-autoscaler-syncs must be greater than 0"
        );
        let span = |flag: &'static str, time: Duration| time.try_into().context(flag);
        Ok(crate::horizontal_pod_autoscaler::Settings {
            period: self.horizontal_pod_autoscaler_sync_period,
            downscale_stabilization: span(
                "--horizontal-pod-autoscaler-downscale-stabilization",
                self.horizontal_pod_autoscaler_downscale_stabilization,
            )?,
            tolerance: self.horizontal_pod_autoscaler_tolerance,
            cpu_initialization: span(
                "--horizontal-pod-autoscaler-cpu-initialization-period",
                self.horizontal_pod_autoscaler_cpu_initialization_period,
            )?,
            initial_readiness: span(
                "--horizontal-pod-autoscaler-initial-readiness-delay",
                self.horizontal_pod_autoscaler_initial_readiness_delay,
            )?,
            workers: self.concurrent_horizontal_pod_autoscaler_syncs,
        })
    }
}

impl KubeControllerManagerFlags {
    /// Validates the flags and builds the controllers' configuration.
    pub fn config(&self) -> Result<crate::Config> {
        if self.cluster_name != "kubernetes" {
            tracing::warn!("--cluster-name has no effect here; pass it to cloud-controller-manager");
        }
        let root_ca = match &self.root_ca_file {
            Some(path) => read_text("--root-ca-file", path)?,
            None => String::new(),
        };
        // `cluster-info` is not created: these flags do not include the server's public address.
        Ok(crate::Config {
            root_ca,
            node_ranges: self.node_ranges()?,
            signer: self.signer()?,
            api_servers: ApiServers::default(),
            token_signer: self.token_signer()?,
            server: None,
            controllers: crate::Selection::new(&self.controllers).context("--controllers")?,
            node_lifecycle: self.nodes.policy(),
            autoscaling: self.autoscaling.settings()?,
            // With standalone components, the administrator installs a provisioner.
            local_path: false,
            accounts: None,
        })
    }

    fn signer(&self) -> Result<Option<Reloading<Arc<Authority>>>> {
        let (Some(certificate), Some(key)) =
            (&self.cluster_signing_cert_file, &self.cluster_signing_key_file)
        else {
            return Ok(None);
        };
        // kubeadm writes empty values for an external CA.
        if certificate.as_os_str().is_empty() && key.as_os_str().is_empty() {
            return Ok(None);
        }
        let longest = self.cluster_signing_duration.try_into().context("--cluster-signing-duration")?;
        let files = [certificate.clone(), key.clone()];
        let signer = Reloading::from_files(files.clone(), move || {
            let certificate = read_text("--cluster-signing-cert-file", &files[0])?;
            let key = read_keys("--cluster-signing-key-file", &files[1])?;
            let authority = Authority::from_pem(&certificate, &key, Entropy::from_os());
            anyhow::Ok(Arc::new(authority.context("--cluster-signing-cert-file")?.with_longest(longest)))
        });
        signer.map(Some)
    }

    fn token_signer(&self) -> Result<Option<Arc<Signer>>> {
        let flag = "--service-account-private-key-file";
        let Some(path) = &self.service_account_private_key_file else { return Ok(None) };
        let signer = Signer::from_pem(&read_keys(flag, path)?);
        let signer = signer.with_context(|| format!("{flag}: {}", path.display()))?;
        Ok(Some(Arc::new(signer)))
    }

    /// The allocator of pod CIDRs, with `--allocate-node-cidrs`.
    fn node_ranges(&self) -> Result<Option<Allocations>> {
        for cluster in &self.cluster_cidr {
            let apart =
                self.service_cluster_ip_range.iter().try_for_each(|range| check_apart(cluster, range));
            apart.context("--cluster-cidr")?;
        }
        if !self.allocate_node_cidrs {
            return Ok(None);
        }
        Allocations::new(&self.cluster_cidr, NODE_PREFIXES).context("--cluster-cidr").map(Some)
    }
}

fn read_keys(flag: &str, path: &Path) -> Result<String> {
    pki::to_pkcs8(&read_text(flag, path)?).with_context(|| format!("{flag}: {}", path.display()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Only {
        #[command(flatten)]
        flags: KubeControllerManagerFlags,
    }

    fn config(words: &str) -> Result<crate::Config, String> {
        let line = format!("kube-controller-manager --kubeconfig /k {words}");
        let only = Only::try_parse_from(line.split_whitespace()).map_err(|error| error.to_string())?;
        only.flags.config().map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn node_and_controller_flags_take_effect() {
        let usual = config("").expect("defaults");
        assert_eq!(usual.node_lifecycle, crate::node_lifecycle::Policy::default());
        assert_eq!(usual.controllers, crate::Selection::default());
        assert_eq!(usual.autoscaling, crate::horizontal_pod_autoscaler::Settings::default());
        let given = config(
            "--controllers=*,-deployment-controller --node-monitor-grace-period 20s --node-eviction-rate 0 \
             --unhealthy-zone-threshold 0.5",
        );
        let given = given.expect("flags");
        assert_eq!(given.node_lifecycle.grace, Duration::from_secs(20));
        assert_eq!((given.node_lifecycle.eviction_rate, given.node_lifecycle.unhealthy_zone), (0.0, 0.5));
        assert_ne!(given.controllers, crate::Selection::default());
        for allocate in ["", "--allocate-node-cidrs"] {
            let words = config(&format!(
                "{allocate} --cluster-cidr 10.42.0.0/16 --service-cluster-ip-range 10.42.9.0/24"
            ));
            let words = words.expect_err("one is within the other");
            assert!(words.contains("10.42.0.0/16 overlaps with service CIDR 10.42.9.0/24"), "{words}");
        }
        let both = config("--allocate-node-cidrs=true --cluster-cidr 10.42.0.0/16,fd00:42::/56");
        assert!(both.expect("a range of each family").node_ranges.is_some());
        let elsewhere = config("--cluster-signing-cert-file= --cluster-signing-key-file= --cluster-name a");
        assert!(elsewhere.expect("as kubeadm writes it").signer.is_none());
        let words = config("--service-account-private-key-file /none").expect_err("there is no key");
        assert!(words.contains("--service-account-private-key-file: cannot read /none"), "{words}");
        for zero in
            ["--concurrent-horizontal-pod-autoscaler-syncs 0", "--horizontal-pod-autoscaler-sync-period 0s"]
        {
            assert!(config(zero).expect_err(zero).contains("must be greater than 0"), "{zero}");
        }
        let words = config("--controllers -weather").expect_err("there is none");
        assert!(words.contains("\"weather\" is not in the list of known controllers"), "{words}");
    }
}
