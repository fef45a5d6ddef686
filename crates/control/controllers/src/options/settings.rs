//! The flags that both `skiff kube-controller-manager` and `skiff server --kube-controller-manager-arg` honour.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::options::parse_interval;
use api_machinery::duration::parse_setting;
use api_machinery::range::Range;
use clap::{ArgAction, Args, value_parser};

use crate::framework::tuning::Tuning;
use crate::nodes::node_ipam::{Allocations, DEFAULT_MASK_SIZES, MaskSizes};

/// The controller manager's flags that name neither addresses nor credentials.
#[derive(Args, Clone, Debug)]
pub struct ControllerSettings {
    /// Has no effect here; pass it to cloud-controller-manager
    #[arg(long, default_value = "kubernetes")]
    pub cluster_name: String,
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
    /// Run the garbage collector
    #[arg(long, default_value_t = true, num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set)]
    pub enable_garbage_collector: bool,
    /// Number of terminated pods beyond which the oldest are deleted; 0 or less for no limit
    #[arg(long, default_value_t = 12_500, allow_negative_numbers = true)]
    pub terminated_pod_gc_threshold: i32,
    /// Maximum number of endpoints in an EndpointSlice, up to 1000
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u16).range(1..=1000))]
    pub max_endpoints_per_slice: u16,
    /// Maximum number of addresses mirrored from an Endpoints subset, up to 1000
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u16).range(1..=1000))]
    pub mirroring_max_endpoints_per_subset: u16,
    /// Never detach a volume that an unhealthy node reports in use, unless the node is tainted as out of service
    #[arg(long)]
    pub disable_force_detach_on_timeout: bool,
    /// Interval for counting the usage of each ResourceQuota again
    #[arg(long, default_value = "5m0s", value_parser = parse_interval)]
    pub resource_quota_sync_period: Duration,
    /// How long a generated legacy service account token is unused before it is invalidated, and invalid before it is deleted
    #[arg(long, default_value = "8760h0m0s", value_parser = parse_interval)]
    pub legacy_service_account_token_clean_up_period: Duration,
    /// Prefix length of a node's pod CIDR in a single-stack cluster
    #[arg(long, value_parser = value_parser!(u8).range(0..=128), conflicts_with_all = ["node_cidr_mask_size_ipv4", "node_cidr_mask_size_ipv6"])]
    pub node_cidr_mask_size: Option<u8>,
    /// Prefix length of a node's IPv4 pod CIDR; 24 by default
    #[arg(long, value_parser = value_parser!(u8).range(0..=32))]
    pub node_cidr_mask_size_ipv4: Option<u8>,
    /// Prefix length of a node's IPv6 pod CIDR; 64 by default
    #[arg(long, value_parser = value_parser!(u8).range(0..=128))]
    pub node_cidr_mask_size_ipv6: Option<u8>,
}

impl ControllerSettings {
    /// Validates the flags and builds the configuration.
    pub fn config(&self) -> Result<crate::Config> {
        if self.cluster_name != "kubernetes" {
            tracing::warn!("--cluster-name has no effect here; pass it to cloud-controller-manager");
        }

        let mut selected = self.controllers.clone();
        if !self.enable_garbage_collector {
            selected.insert(0, "-garbage-collector-controller".to_owned());
        }
        let controllers = crate::Selection::new(&selected).context("--controllers")?;

        let threshold = usize::try_from(self.terminated_pod_gc_threshold).ok().filter(|pods| *pods > 0);
        Ok(crate::Config {
            node_lifecycle: self.nodes.policy(controllers.evicts_pods()),
            controllers,
            autoscaling: self.autoscaling.settings()?,
            tuning: Tuning {
                terminated_pods: threshold.unwrap_or(usize::MAX),
                endpoints_per_slice: self.max_endpoints_per_slice.into(),
                mirrored_addresses: self.mirroring_max_endpoints_per_subset.into(),
                force_detach: !self.disable_force_detach_on_timeout,
                quota_resync: self.resource_quota_sync_period,
                legacy_token_clean_up: self.legacy_service_account_token_clean_up_period,
            },
            ..crate::Config::default()
        })
    }

    /// The allocator of pod CIDRs from the cluster's.
    pub fn node_ranges(&self, cluster: &[Range]) -> Result<Allocations> {
        ensure!(
            self.node_cidr_mask_size.is_none_or(|size| size == 0) || cluster.len() == 1,
            "--node-cidr-mask-size: a dual-stack cluster needs --node-cidr-mask-size-ipv4 and --node-cidr-mask-size-ipv6"
        );

        let size = |own: Option<u8>, usual| {
            own.or(self.node_cidr_mask_size).filter(|size| *size > 0).unwrap_or(usual)
        };
        let prefixes = MaskSizes {
            ipv4: size(self.node_cidr_mask_size_ipv4, DEFAULT_MASK_SIZES.ipv4),
            ipv6: size(self.node_cidr_mask_size_ipv6, DEFAULT_MASK_SIZES.ipv6),
        };
        ensure!(
            prefixes.ipv4 <= 32 || !cluster.iter().any(|range| range.is_v4()),
            "--node-cidr-mask-size: at most 32 for IPv4"
        );

        Allocations::new(cluster, prefixes).context("--cluster-cidr")
    }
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
    fn policy(&self, evicts: bool) -> crate::nodes::node_lifecycle::Policy {
        crate::nodes::node_lifecycle::Policy {
            evicts,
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
    #[arg(long, default_value = "15s", value_parser = parse_interval)]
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
    fn settings(&self) -> Result<crate::workloads::horizontal_pod_autoscaler::Settings> {
        anyhow::ensure!(
            self.concurrent_horizontal_pod_autoscaler_syncs > 0,
            "--concurrent-horizontal-pod-autoscaler-syncs must be greater than 0"
        );

        let span = |flag: &'static str, time: Duration| time.try_into().context(flag);
        Ok(crate::workloads::horizontal_pod_autoscaler::Settings {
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
