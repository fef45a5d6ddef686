//! What the kubelet is told when it starts.

mod endpoints;
pub mod eviction;
pub mod image_gc;
pub mod shutdown;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use component::identity::Identity;
use host::cgroup::Driver;
use k8s_openapi::api::core::v1::Taint;

use self::eviction::Settings;
use self::image_gc::ImageSettings;
use crate::credentials::Provider;
use crate::paths::Paths;
use crate::podspec::PodGroups;

pub use self::endpoints::EnabledEndpoints;

/// Certificates of the kubelet's server.
#[derive(Clone)]
pub struct ServerTls {
    /// Its certificate, which may come and be replaced while the server runs.
    pub identity: Arc<Identity>,
    /// Who signs the certificates of its clients, PEM.
    pub client_ca: Vec<u8>,
    /// The file that `client_ca` is reloaded from when it changes.
    pub client_ca_file: Option<PathBuf>,
    /// Names (CN) of clients that may ask anything. Everybody else is refused.
    pub clients: Vec<String>,
}

impl std::fmt::Debug for ServerTls {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("ServerTls").field("clients", &self.clients).finish_non_exhaustive()
    }
}

/// What the system and the kubelet keep from pods.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Reserved {
    /// Thousandths of processors.
    pub cpu_millis: u64,
    /// Bytes of memory.
    pub memory: u64,
    /// Bytes on the disk of the kubelet's files.
    pub ephemeral_storage: u64,
}

/// The kubelet's configuration.
#[derive(Debug, Clone)]
pub struct Config {
    /// The node's name.
    pub node_name: String,
    /// The node's addresses; when empty, the one of the default route.
    pub node_ips: Vec<IpAddr>,
    /// Where everything is kept. Its symlinks are resolved once, when the kubelet starts.
    pub data_dir: PathBuf,
    /// The data directory with its symlinks unresolved. PersistentVolumes, containerd and CSI drivers record this name, so
    /// it stays valid when the directory moves to another disk.
    pub(crate) configured_data_dir: PathBuf,
    /// `podLogsDir`: where the logs of pods are for those who collect them, with links beside it. Without it they are below
    /// the data directory.
    pub pod_logs_dir: Option<PathBuf>,
    /// The folder of manifests of static pods.
    pub static_pod_path: Option<PathBuf>,
    /// Kernel settings that pods may have although they may harm others; a `*` at the end stands for anything.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// A container's log that is longer, in bytes, is moved aside.
    pub container_log_max_size: u64,
    /// How many files of one log are kept, the present one included.
    pub container_log_max_files: usize,
    /// The socket of a runtime that somebody else runs. Without it the kubelet runs its own containerd.
    pub runtime_endpoint: Option<PathBuf>,
    /// The containerd to run.
    pub containerd: PathBuf,
    /// Where CNI plugins are.
    pub cni_plugins: PathBuf,
    /// The domain of services.
    pub cluster_domain: String,
    /// The cluster's DNS servers.
    pub cluster_dns: Vec<IpAddr>,
    /// The cgroup below which the pods' own, `kubepods`, is made.
    pub cgroup_root: String,
    /// Who makes those, unless the runtime says.
    pub cgroup_driver: Driver,
    /// Where the kubelet's server listens, and its certificates. Without it there is no server.
    pub server: Option<(SocketAddr, ServerTls)>,
    /// Which endpoints of that server are enabled.
    pub endpoints: EnabledEndpoints,
    /// `cpuCFSQuota`: whether CPU limits are enforced.
    pub cpu_cfs_quota: bool,
    /// `resolvConf`: the resolver configuration that pods inherit; empty for none.
    pub resolv_conf: PathBuf,
    /// Labels that the node registers with, beside the usual ones.
    pub labels: BTreeMap<String, String>,
    /// Taints that the node registers with.
    pub taints: Vec<Taint>,
    /// The most pods.
    pub max_pods: u32,
    /// The version that the node reports.
    pub version: String,
    /// The range of the node's pods, when it is not for a controller to say.
    pub pod_cidr: Option<String>,
    /// The most bytes of a pod's packet; by default what the system thinks right.
    pub pod_mtu: Option<u32>,
    /// Gives a static pod the API server's defaults. The kubelet does not know them itself.
    pub default_pod: fn(&mut serde_json::Value),
    /// What containers wait for once their sandbox has an address.
    pub network_gate: Option<Arc<dyn crate::network_gate::NetworkGate>>,
    /// A cloud controller manager says what the node is. Until then the node has a taint that keeps pods away, and its
    /// addresses are the cloud's to say.
    pub external_cloud: bool,
    /// What the cloud calls the machine, when it is not for the cloud to find out.
    pub provider_id: Option<String>,
    /// When the node is short of something.
    pub pressure: Settings,
    /// When images go.
    pub images: ImageSettings,
    /// What is not for pods.
    pub reserved: Reserved,
    /// What pods get when the machine shuts down.
    pub shutdown: shutdown::Settings,
    /// How many images may be pulled at the same time.
    pub parallel_pulls: usize,
    /// Programs that know credentials for registries.
    pub credential_providers: Vec<Provider>,
}

impl Config {
    /// The usual configuration of a node.
    pub fn new(node_name: impl Into<String>, data_dir: impl Into<PathBuf>) -> Self {
        let data_dir = data_dir.into();
        Self {
            node_name: node_name.into(),
            node_ips: Vec::new(),
            configured_data_dir: data_dir.clone(),
            data_dir,
            pod_logs_dir: None,
            static_pod_path: None,
            allowed_unsafe_sysctls: Vec::new(),
            container_log_max_size: 10 << 20,
            container_log_max_files: 5,
            runtime_endpoint: None,
            containerd: "containerd".into(),
            cni_plugins: "/usr/lib/cni".into(),
            cluster_domain: "cluster.local".to_owned(),
            cluster_dns: vec![IpAddr::from([10, 43, 0, 10])],
            cgroup_root: "/".to_owned(),
            cgroup_driver: Driver::default(),
            server: None,
            endpoints: EnabledEndpoints { server: true, debugging: true, system_logs: true },
            cpu_cfs_quota: true,
            resolv_conf: "/etc/resolv.conf".into(),
            labels: BTreeMap::new(),
            taints: Vec::new(),
            max_pods: 110,
            version: api_machinery::VERSION.to_owned(),
            pod_cidr: None,
            pod_mtu: None,
            default_pod: |_| {},
            network_gate: None,
            external_cloud: false,
            provider_id: None,
            pressure: Settings::default(),
            images: ImageSettings::default(),
            reserved: Reserved::default(),
            shutdown: shutdown::Settings::default(),
            parallel_pulls: usize::MAX,
            credential_providers: Vec::new(),
        }
    }

    /// Resolves the data directory, so that paths below it match the mount table and keep their meaning while running.
    pub(crate) fn resolve_data_dir(&mut self) -> std::io::Result<()> {
        self.configured_data_dir = std::path::absolute(&self.data_dir)?;
        self.data_dir = host::paths::resolve(&self.data_dir)?;
        Ok(())
    }

    pub(crate) fn paths(&self) -> Paths {
        Paths {
            data_dir: self.data_dir.clone(),
            configured_data_dir: self.configured_data_dir.clone(),
            pod_logs_dir: self.pod_logs_dir.clone(),
        }
    }

    /// The pods' cgroups, as far as the configuration says.
    pub(crate) fn groups(&self) -> PodGroups {
        PodGroups::new(&self.cgroup_root, self.cgroup_driver)
    }

    /// The configuration under the names of upstream's KubeletConfiguration.
    pub(crate) fn published(&self) -> serde_json::Value {
        let address = self.server.as_ref().map(|(address, _)| *address);
        let time = |time: std::time::Duration| format!("{}s", time.as_secs());
        let endpoint = self.runtime_endpoint.as_ref().map(|path| format!("unix://{}", path.display()));
        serde_json::json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "address": address.map(|address| address.ip()),
            "port": address.map(|address| address.port()),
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
            "evictionHard": self.pressure.told(false),
            "evictionSoft": self.pressure.told(true),
            "evictionPressureTransitionPeriod": time(self.pressure.transition),
            "evictionMaxPodGracePeriod": self.pressure.max_pod_grace.as_secs(),
            "shutdownGracePeriodByPodPriority": self.shutdown.told(),
            "imageGCHighThresholdPercent": self.images.high,
            "imageGCLowThresholdPercent": self.images.low,
            "imageMinimumGCAge": time(self.images.least_age),
            "serializeImagePulls": self.parallel_pulls == 1,
            "maxParallelImagePulls": (self.parallel_pulls < usize::MAX).then_some(self.parallel_pulls),
            "imageMaximumGCAge": time(self.images.most_age),
        })
    }
}
