//! The kubelet's configuration.
//!
//! It also has the hooks by which other components of the agent take part. It knows no flag and no manager.

pub mod cpu_manager;
pub(crate) mod credential_providers;
mod endpoints;
pub mod image_gc;
mod machine;
pub mod network_gate;
pub mod self_test_link;
pub mod shutdown;
mod timing;
pub mod topology_manager;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use api_client::identity::Identity;
use host::cgroup::Driver;
use k8s_openapi::api::core::v1::Taint;
use managed_runtime::config::RuntimeConfig;
use managed_runtime::lookup::runtime_socket;
use node_files::paths::{Paths, builtin_runtime_dir_in};
use pod_rules::eviction::EvictionSettings;

use self::cpu_manager::CpuManagerSettings;
use self::image_gc::ImageSettings;
use self::topology_manager::TopologySettings;
use crate::rules::podspec::PodCgroupNames;

pub use self::credential_providers::{Provider, ProviderConfiguration};
pub use self::endpoints::{EnabledEndpoints, LocalListeners};
pub use self::machine::{Enforcement, Reserved, SwapBehavior};
pub use self::timing::Timing;
pub use crate::rules::cpu_set::CpuSet;
pub use host_setup::host_settings::HostSettings;
pub use managed_runtime::settings::{
    BuiltinSettings, ManagedSettings, NVIDIA_RUNTIME_LABEL, RuntimeHandler, RuntimeKind,
};

/// TLS settings of the kubelet's server.
#[derive(Clone)]
pub struct ServerTls {
    /// The serving certificate, which may be issued or rotated while the server runs.
    pub identity: Arc<Identity>,
    /// The client CA bundle, PEM.
    pub client_ca: Vec<u8>,
    /// The file that `client_ca` is reloaded from when it changes.
    pub client_ca_file: Option<PathBuf>,
    /// Common names of the clients that are authorized for everything without a SubjectAccessReview.
    pub clients: Vec<String>,
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ServerTls").field("clients", &self.clients).finish_non_exhaustive()
    }
}

/// How much of containers' logs is kept.
#[derive(Debug, Clone, Copy)]
pub struct LogLimits {
    /// `containerLogMaxSize`: the size in bytes above which a log is rotated.
    pub max_size: u64,
    /// `containerLogMaxFiles`: the number of files per container log, including the current one.
    pub max_files: usize,
    /// The disk space for the records of the last day, in bytes; 0 keeps none.
    pub last_day_max_size: u64,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self { max_size: 10 << 20, max_files: 5, last_day_max_size: 0 }
    }
}

/// The kubelet's configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node's name.
    pub node_name: String,
    /// The node's addresses; when empty, the one of the default route.
    pub node_ips: Vec<IpAddr>,
    /// The addresses that the node reports as `ExternalIP`.
    pub external_ips: Vec<IpAddr>,
    /// The directory of local-path volumes, if it is not in the data directory.
    pub storage_dir: Option<PathBuf>,
    /// The data directory. Its symlinks are resolved once, when the kubelet starts.
    pub data_dir: PathBuf,
    /// The data directory with its symlinks unresolved. PersistentVolumes, containerd and CSI drivers record this name, so
    /// it stays valid when the directory moves to another disk.
    pub(crate) configured_data_dir: PathBuf,
    /// `podLogsDir`: the directory of pod logs; the container log links are beside it. By default logs are below the
    /// data directory.
    pub pod_logs_dir: Option<PathBuf>,
    /// `staticPodPath`: the directory of static pod manifests.
    pub static_pod_path: Option<PathBuf>,
    /// `allowedUnsafeSysctls`; a trailing `*` matches any suffix.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// The disk space for logs.
    pub logs: LogLimits,
    /// The socket of an external container runtime. Without it the kubelet runs `runtime_kind`.
    pub runtime_endpoint: Option<PathBuf>,
    /// The runtime that the kubelet runs.
    pub runtime_kind: RuntimeKind,
    /// Replaces the runtime's own name in the API.
    pub reported_runtime_name: Option<String>,
    /// The settings of the built-in runtime.
    pub builtin: BuiltinSettings,
    /// The settings of whichever runtime Skiff runs.
    pub managed: ManagedSettings,
    /// Registry settings and drop-ins for Skiff's containerd.
    pub containerd_additions: managed_runtime::containerd::additions::ContainerdAdditions,
    /// Programs that other components need for pods to work. The node is not Ready without them.
    pub required_programs: Vec<PathBuf>,
    /// Why the pod network cannot carry traffic at present. The node is not Ready meanwhile.
    pub network_problem: Option<tokio::sync::watch::Receiver<Option<String>>>,
    /// The self-test of the node, if it runs in this process.
    pub self_test: Option<crate::config::self_test_link::SelfTestLink>,
    /// Is told if the container runtime keeps failing.
    pub process_reports: supervisor::Reports,
    /// The directory of CNI plugins.
    pub cni_plugins: PathBuf,
    /// Another pod network installs its CNI configuration and plugins in the standard directories, and none is written.
    pub external_cni: bool,
    /// The pod network is Skiff's, so its CNI configuration also goes into the directory of an external runtime.
    pub install_cni_config: bool,
    /// The node mounts its directories at upstream's paths, if those are free.
    pub standard_paths: bool,
    /// Directories that pods created in the agent's directory while they saw it as `/var/lib/kubelet`. They are mounted there too.
    pub add_on_directories: Vec<PathBuf>,
    /// `clusterDomain`
    pub cluster_domain: String,
    /// The cluster's DNS servers.
    pub cluster_dns: Vec<IpAddr>,
    /// `cgroupRoot`: the parent of the `kubepods` cgroup.
    pub cgroup_root: String,
    /// `cgroupDriver`, unless the runtime reports one.
    pub cgroup_driver: Driver,
    /// Where the kubelet's server listens, and its certificates. Without it there is no server.
    pub server: Option<(SocketAddr, ServerTls)>,
    /// Further listeners, whose ports may be taken.
    pub local_listeners: LocalListeners,
    /// `tlsMinVersion` and `tlsCipherSuites` of that server.
    pub tls: transport::tls::TlsOptions,
    /// Which endpoints of that server are enabled.
    pub endpoints: EnabledEndpoints,
    /// `cpuCFSQuota`: whether CPU limits are enforced.
    pub cpu_cfs_quota: bool,
    /// `cpuCFSQuotaPeriod`; by default 100 ms.
    pub cfs_period: Option<std::time::Duration>,
    /// `tracing`
    pub tracing: Option<traces::TracingConfig>,
    /// `resolvConf`: the resolver configuration that pods inherit; empty for none.
    pub resolv_conf: PathBuf,
    /// Labels that the node registers with, in addition to the well-known ones.
    pub labels: BTreeMap<String, String>,
    /// Taints that the node registers with.
    pub taints: Vec<Taint>,
    /// `maxPods`
    pub max_pods: u32,
    /// The version that the node reports.
    pub version: String,
    /// `podCIDR`; by default the Node's `spec.podCIDR`.
    pub pod_cidr: Option<String>,
    /// The MTU of pod interfaces; by default the kernel's.
    pub pod_mtu: Option<u32>,
    /// Decodes a static pod's JSON as the API server would, where `null` is a zero value.
    pub normalize_pod: fn(&str) -> Result<serde_json::Value, String>,
    /// Gives a static pod the API server's defaults. The kubelet does not know them itself.
    pub default_pod: fn(&mut serde_json::Value),
    /// Validates a static pod as the API server would.
    pub validate_pod: fn(serde_json::Value) -> Result<(), String>,
    /// What containers wait for once their sandbox has an address.
    pub network_gate: Option<Arc<dyn crate::config::network_gate::NetworkGate>>,
    /// A cloud controller manager initializes the node and sets its addresses. Until then the node is tainted.
    pub external_cloud: bool,
    /// An agent's `clientCAFile`, which its server trusts besides the cluster's CA.
    pub further_client_ca: Option<PathBuf>,
    /// `providerID`; by default the cloud controller manager finds it.
    pub provider_id: Option<String>,
    /// Eviction thresholds.
    pub pressure: EvictionSettings,
    /// Image garbage collection.
    pub images: ImageSettings,
    /// `systemReserved` plus `kubeReserved`.
    pub reserved: Reserved,
    /// `enforceNodeAllocatable`
    pub enforcement: Enforcement,
    /// The CPU manager's policy.
    pub cpu_manager: CpuManagerSettings,
    /// The topology manager's policy.
    pub topology_manager: TopologySettings,
    /// `podPidsLimit`
    pub pod_pids_limit: Option<i64>,
    /// `seccompDefault`: containers without a seccomp profile get the runtime's default one.
    pub seccomp_default: bool,
    /// `singleProcessOOMKill`; by default it depends on the cgroup version.
    pub single_process_oom_kill: Option<bool>,
    /// `memorySwap.swapBehavior`; by default swap is left to the runtime.
    pub swap_behavior: Option<SwapBehavior>,
    /// `registerNode`: whether the kubelet creates its Node, or waits for it.
    pub register_node: bool,
    /// Checks of the host, and settings of the process.
    pub host: HostSettings,
    /// Intervals, timeouts and rate limits.
    pub timing: Timing,
    /// Graceful node shutdown.
    pub shutdown: shutdown::ShutdownSettings,
    /// How many images may be pulled at the same time.
    pub parallel_pulls: usize,
    /// Image credential provider plugins.
    pub credential_providers: Vec<Provider>,
}

impl Config {
    /// The default configuration.
    pub fn new(node_name: impl Into<String>, data_dir: impl AsRef<Path>) -> Self {
        Self {
            node_name: node_name.into(),
            node_ips: Vec::new(),
            external_ips: Vec::new(),
            storage_dir: None,
            configured_data_dir: data_dir.as_ref().to_owned(),
            data_dir: data_dir.as_ref().to_owned(),
            pod_logs_dir: None,
            static_pod_path: None,
            allowed_unsafe_sysctls: Vec::new(),
            logs: LogLimits::default(),
            runtime_endpoint: None,
            runtime_kind: RuntimeKind::Containerd,
            reported_runtime_name: None,
            builtin: BuiltinSettings::default(),
            managed: ManagedSettings::default(),
            containerd_additions: Default::default(),
            required_programs: Vec::new(),
            network_problem: None,
            self_test: None,
            process_reports: Default::default(),
            cni_plugins: host::system::distribution::cni_plugins_dir(),
            external_cni: false,
            install_cni_config: false,
            standard_paths: false,
            add_on_directories: Vec::new(),
            cluster_domain: "cluster.local".to_owned(),
            cluster_dns: vec![IpAddr::from([10, 43, 0, 10])],
            cgroup_root: "/".to_owned(),
            cgroup_driver: Driver::default(),
            server: None,
            local_listeners: LocalListeners::default(),
            tls: transport::tls::TlsOptions::default(),
            endpoints: EnabledEndpoints::default(),
            cpu_cfs_quota: true,
            cfs_period: None,
            tracing: None,
            resolv_conf: "/etc/resolv.conf".into(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            max_pods: 110,
            version: api_machinery::VERSION.to_owned(),
            pod_cidr: None,
            pod_mtu: None,
            normalize_pod: |json| serde_json::from_str(json).map_err(|error| error.to_string()),
            default_pod: |_| {},
            validate_pod: |_| Ok(()),
            network_gate: None,
            external_cloud: false,
            further_client_ca: None,
            provider_id: None,
            pressure: EvictionSettings::default(),
            images: ImageSettings::default(),
            reserved: Reserved::default(),
            enforcement: Enforcement::default(),
            cpu_manager: CpuManagerSettings::default(),
            topology_manager: TopologySettings::default(),
            pod_pids_limit: None,
            seccomp_default: false,
            single_process_oom_kill: None,
            swap_behavior: None,
            register_node: true,
            host: HostSettings::default(),
            timing: Timing::default(),
            shutdown: shutdown::ShutdownSettings::default(),
            parallel_pulls: usize::MAX,
            credential_providers: Vec::new(),
        }
    }

    /// Resolves the data directory, so that paths below it match the mount table and keep their meaning while running.
    pub(crate) fn resolve_data_dir(&mut self) -> std::io::Result<()> {
        self.configured_data_dir = std::path::absolute(&self.data_dir)?;
        self.data_dir = host::files::paths::resolve(&self.data_dir)?;
        Ok(())
    }

    /// The runtime that the kubelet runs; `None` with an external one.
    pub fn managed_runtime(&self) -> Option<RuntimeKind> {
        self.runtime_endpoint.is_none().then_some(self.runtime_kind)
    }

    /// Whether the kubelet runs the built-in runtime.
    pub fn runs_builtin_runtime(&self) -> bool {
        self.managed_runtime() == Some(RuntimeKind::Builtin)
    }

    /// What container IDs begin with, if not the name that the runtime reports.
    pub(crate) fn container_id_prefix(&self, runtime_name: &str) -> Option<String> {
        // Log collectors choose their parser by it, and the built-in runtime writes containerd's format.
        let is_builtin = runtime_name == RuntimeKind::Builtin.cri_name();
        let default = is_builtin.then(|| RuntimeKind::Containerd.cri_name().to_owned());
        self.reported_runtime_name.clone().or(default)
    }

    /// Whether the kubelet runs a runtime that reads the CNI configuration in the data directory.
    pub(crate) fn reads_own_cni_directory(&self) -> bool {
        self.managed_runtime().is_some() && !self.external_cni
    }

    /// Each image store has its own records of who may use its images, so that none is lost when a node changes its runtime.
    pub(crate) fn pull_records_file(&self) -> PathBuf {
        if self.runs_builtin_runtime() {
            return builtin_runtime_dir_in(&self.data_dir).join("pulled-images.json");
        }
        self.paths().pulled_images()
    }

    pub(crate) fn paths(&self) -> Paths {
        Paths {
            data_dir: self.data_dir.clone(),
            configured_data_dir: self.configured_data_dir.clone(),
            pod_logs_dir: self.pod_logs_dir.clone(),
            storage_dir: self.storage_dir.clone(),
        }
    }

    /// The part of this configuration that concerns the container runtime.
    pub fn runtime_config(&self) -> RuntimeConfig {
        let pod_cgroup = |driver| PodCgroupNames::new(&self.cgroup_root, driver).kubepods();
        RuntimeConfig {
            data_dir: self.data_dir.clone(),
            configured_data_dir: self.configured_data_dir.clone(),
            runtime_endpoint: self.runtime_endpoint.clone(),
            runtime_kind: self.runtime_kind,
            builtin: self.builtin.clone(),
            managed: self.managed.clone(),
            containerd_additions: self.containerd_additions.clone(),
            cni_plugins: self.cni_plugins.clone(),
            external_cni: self.external_cni,
            standard_paths: self.standard_paths,
            cgroup_driver: self.cgroup_driver,
            pod_cgroups: [Driver::Cgroupfs, Driver::Systemd].map(pod_cgroup).into(),
        }
    }

    /// The CRI socket.
    pub fn runtime_socket(&self) -> PathBuf {
        runtime_socket(&self.runtime_config())
    }

    /// The names of pod cgroups under the configured cgroup driver.
    pub(crate) fn pod_cgroup_names(&self) -> PodCgroupNames {
        PodCgroupNames::new(&self.cgroup_root, self.cgroup_driver)
    }

    /// The configuration under the names of upstream's KubeletConfiguration.
    pub(crate) fn to_configz(&self) -> serde_json::Value {
        let address = self.server.as_ref().map(|(address, _)| *address);
        let time = |time: std::time::Duration| format!("{}s", time.as_secs());
        let endpoint = self.runtime_endpoint.as_ref().map(|path| format!("unix://{}", path.display()));

        let mut configz = serde_json::json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": address.map(|address| address.ip()),
            "port": address.map(|address| address.port()),
            "healthzBindAddress": self.local_listeners.healthz.map(|address| address.ip()),
            "healthzPort": self.local_listeners.healthz.map_or(0, |address| address.port()),
            "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true}},
            "authorization": {"mode": "Webhook"},
            "cgroupDriver": match self.cgroup_driver {
                Driver::Cgroupfs => "cgroupfs",
                Driver::Systemd => "systemd",
            },
            "cgroupRoot": self.cgroup_root,
            "clusterDNS": self.cluster_dns,
            "clusterDomain": self.cluster_domain,
            "containerRuntimeEndpoint": endpoint,
            "cpuCFSQuota": self.cpu_cfs_quota,
            "enableDebuggingHandlers": self.endpoints.debugging,
            "enableSystemLogHandler": self.endpoints.system_logs,
            "resolvConf": self.resolv_conf,
            "maxPods": self.max_pods,
            "podCIDR": self.pod_cidr,
            "podLogsDir": self.paths().logs_dir(),
            "providerID": self.provider_id,
            "registerWithTaints": self.taints,
            "evictionHard": self.pressure.eviction_hard(),
            "evictionSoft": self.pressure.eviction_soft(),
            "evictionPressureTransitionPeriod": time(self.pressure.transition),
            "evictionMaxPodGracePeriod": self.pressure.max_pod_grace.as_secs(),
            "shutdownGracePeriodByPodPriority": self.shutdown.to_configz(),
            "imageGCHighThresholdPercent": self.images.high,
            "imageGCLowThresholdPercent": self.images.low,
            "imageMinimumGCAge": time(self.images.minimum_age),
            "serializeImagePulls": self.parallel_pulls == 1,
            "maxParallelImagePulls": (self.parallel_pulls < usize::MAX).then_some(self.parallel_pulls),
            "imageMaximumGCAge": time(self.images.maximum_age),
        });

        for part in
            [self.cpu_manager.to_configz(), self.topology_manager.to_configz(), self.limits_to_configz()]
        {
            configz = api_machinery::patch::merge::apply(&configz, &part);
        }
        configz
    }

    /// The hardening settings and limits. Unset ones are null.
    fn limits_to_configz(&self) -> serde_json::Value {
        let timing = &self.timing;
        let time = crate::rules::lifecycle::go_duration;
        serde_json::json!({
            "readOnlyPort": 0,
            "enableSystemLogQuery": self.endpoints.log_query,
            "cpuCFSQuotaPeriod": self.cfs_period.map_or_else(|| "100ms".to_owned(), time),
            "enforceNodeAllocatable": self.enforcement.levels,
            "podPidsLimit": self.pod_pids_limit.unwrap_or(-1),
            "seccompDefault": self.seccomp_default,
            "singleProcessOOMKill": self.single_process_oom_kill,
            "memorySwap": {"swapBehavior": self.swap_behavior},
            "registerNode": self.register_node,
            "nodeStatusMaxImages": i32::try_from(self.images.max_in_status).unwrap_or(-1),
            "protectKernelDefaults": self.host.protect_kernel_defaults,
            "failSwapOn": self.host.fail_swap_on,
            "failCgroupV1": self.host.fail_cgroup_v1,
            "makeIPTablesUtilChains": self.host.iptables_util_chains,
            "oomScoreAdj": self.host.oom_score_adj,
            "maxOpenFiles": self.host.max_open_files,
            "kubeletCgroups": self.host.kubelet_cgroup,
            "containerLogMaxSize": self.logs.max_size.to_string(),
            "containerLogMaxFiles": self.logs.max_files,
            "containerLogMonitorInterval": time(timing.log_monitor),
            "nodeStatusUpdateFrequency": time(timing.node_status_update),
            "nodeStatusReportFrequency": time(timing.node_status_report),
            "nodeLeaseDurationSeconds": timing.node_lease.as_secs(),
            "streamingConnectionIdleTimeout": timing.stream_idle.map(time),
            "runtimeRequestTimeout": timing.runtime_request.map(time),
            "volumeStatsAggPeriod": time(timing.volume_stats),
            "crashLoopBackOff": {"maxContainerRestartPeriod": timing.max_restart_delay.map(time)},
            "eventRecordQPS": timing.event_rate.map_or(0, |rate| rate.per_second),
            "eventBurst": timing.event_rate.map(|rate| rate.burst),
            "registryPullQPS": timing.pull_rate.map_or(0, |rate| rate.per_second),
            "registryBurst": timing.pull_rate.map(|rate| rate.burst),
        })
    }
}
