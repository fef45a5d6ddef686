//! Flags that only set a field of KubeletConfiguration. They are merged over the files, and validated as that field.

use clap::Args;
use serde_json::{Value, json};

/// A flag that was given, as a partial KubeletConfiguration.
pub(super) struct Override {
    pub flag: String,
    pub document: Value,
}

impl Override {
    fn new(name: &str, field: &str, value: Value) -> Self {
        Self { flag: format!("--{}", name.replace('_', "-")), document: json!({field: value}) }
    }
}

/// Defines [`FieldFlags`] from each flag's attributes, name, type and field.
macro_rules! field_flags {
    ($($(#[$attribute:meta])* $name:ident: $kind:ty => $field:literal,)*) => {
        /// The flags that stand for one field each.
        #[derive(Args, Clone, Debug, Default)]
        pub(super) struct FieldFlags {
            $($(#[$attribute])* #[arg(long)] $name: Option<$kind>,)*
        }

        impl FieldFlags {
            /// The flags that were given.
            pub fn overrides(&self) -> Vec<Override> {
                let all = [$(self.$name.as_ref().map(|value| Override::new(stringify!($name), $field, json!(value))),)*];
                all.into_iter().flatten().collect()
            }
        }
    };
}

field_flags! {
    /// Cgroup driver, unless the runtime reports one: cgroupfs or systemd
    cgroup_driver: String => "cgroupDriver",
    /// Enforce the CPU limits of containers; defaults to true
    cpu_cfs_quota: bool => "cpuCFSQuota",
    /// Period over which CPU limits are enforced, from 1ms to 1s; defaults to 100ms
    cpu_cfs_quota_period: String => "cpuCFSQuotaPeriod",
    /// CPU manager policy: none, the default, or static, which gives Guaranteed pods exclusive CPUs
    cpu_manager_policy: String => "cpuManagerPolicy",
    /// How often the CPUs of running containers are checked; defaults to 10s
    cpu_manager_reconcile_period: String => "cpuManagerReconcilePeriod",
    /// Serve logs, exec, attach and port forwarding; defaults to true
    enable_debugging_handlers: bool => "enableDebuggingHandlers",
    /// Serve the kubelet's API; defaults to true
    enable_server: bool => "enableServer",
    /// Cgroups to limit: none, or any of pods (the default), kube-reserved, system-reserved and their -compressible forms
    #[arg(value_delimiter = ',', num_args = 0..=1)]
    enforce_node_allocatable: Vec<String> => "enforceNodeAllocatable",
    /// Events that may exceed --event-qps at once; defaults to 100
    event_burst: u32 => "eventBurst",
    /// Maximum events per second; 0, the default, is unlimited
    event_qps: u32 => "eventRecordQPS",
    /// Do not start on a host with cgroup v1
    fail_cgroupv1: bool => "failCgroupV1",
    /// Do not start on a host with swap
    fail_swap_on: bool => "failSwapOn",
    /// IP address of the HTTP health check server; defaults to 127.0.0.1
    healthz_bind_address: std::net::IpAddr => "healthzBindAddress",
    /// Port of the HTTP health check server, or 0 for none; defaults to 10248
    healthz_port: u16 => "healthzPort",
    /// CRI socket of the image service; must be that of the runtime
    image_service_endpoint: String => "imageServiceEndpoint",
    /// Existing cgroup that is limited to --kube-reserved
    kube_reserved_cgroup: String => "kubeReservedCgroup",
    /// Cgroup to run the kubelet in
    kubelet_cgroups: String => "kubeletCgroups",
    /// Keep the iptables chains KUBE-IPTABLES-HINT and KUBE-FIREWALL
    make_iptables_util_chains: bool => "makeIPTablesUtilChains",
    /// Limit on the kubelet's open files
    max_open_files: u64 => "maxOpenFiles",
    /// Maximum number of images in the node status, or -1 for all; defaults to 50
    node_status_max_images: i32 => "nodeStatusMaxImages",
    /// How often the node status is computed; defaults to 10s
    node_status_update_frequency: String => "nodeStatusUpdateFrequency",
    /// OOM score adjustment of the process, from -1000 to 1000
    oom_score_adj: i32 => "oomScoreAdj",
    /// Maximum number of processes in each pod; -1, the default, is unlimited
    pod_max_pids: i64 => "podPidsLimit",
    /// Maximum number of pods per CPU, within --max-pods; 0, the default, is unlimited
    pods_per_core: u32 => "podsPerCore",
    /// Do not start unless the kernel parameters have the values that upstream's kubelet sets
    protect_kernel_defaults: bool => "protectKernelDefaults",
    /// Create the Node, instead of waiting for it; defaults to true
    register_node: bool => "registerNode",
    /// Image pulls that may exceed --registry-qps at once; defaults to 10
    registry_burst: u32 => "registryBurst",
    /// Maximum image pulls per second; 0, the default, is unlimited
    registry_qps: u32 => "registryPullQPS",
    /// CPUs such as 0-1,4, which replace the CPU reservations and never become exclusive
    reserved_cpus: String => "reservedSystemCPUs",
    /// Resolver configuration that pods inherit; empty for none
    #[arg(value_hint = clap::ValueHint::FilePath)]
    resolv_conf: String => "resolvConf",
    /// Renew the client certificate; defaults to true with --bootstrap-kubeconfig
    rotate_certificates: bool => "rotateCertificates",
    /// Request the serving certificate from the API server, and renew it
    rotate_server_certificates: bool => "serverTLSBootstrap",
    /// Timeout of runtime requests other than image pulls and commands
    runtime_request_timeout: String => "runtimeRequestTimeout",
    /// Give containers without a seccomp profile the runtime's default one
    seccomp_default: bool => "seccompDefault",
    /// Pull one image at a time
    serialize_image_pulls: bool => "serializeImagePulls",
    /// Close exec, attach and port forwarding streams that are idle for this long
    streaming_connection_idle_timeout: String => "streamingConnectionIdleTimeout",
    /// Existing cgroup that is limited to --system-reserved
    system_reserved_cgroup: String => "systemReservedCgroup",
    /// TLS 1.2 cipher suites of the kubelet's API, with Go's names
    #[arg(value_delimiter = ',', num_args = 0..=1)]
    tls_cipher_suites: Vec<String> => "tlsCipherSuites",
    /// Minimum TLS version of the kubelet's API: VersionTLS12 or VersionTLS13
    tls_min_version: String => "tlsMinVersion",
    /// NUMA alignment of exclusive CPUs and devices: none (the default), best-effort, restricted or single-numa-node
    topology_manager_policy: String => "topologyManagerPolicy",
    /// What is aligned together: container (the default) or pod
    topology_manager_scope: String => "topologyManagerScope",
    /// How long the disk usage of pods and volumes is cached; defaults to 15s
    volume_stats_agg_period: String => "volumeStatsAggPeriod",
}
