//! Flags of `skiff server` and `skiff agent`. They have k3s's names where k3s has one.

pub(crate) mod component_args;
pub(crate) mod node_name;
pub(crate) mod policy_enforcement;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use api_machinery::duration::parse_setting;
use backup::RunningSettings;
use clap::Args;
use datastore::DatastoreFlags;
use join::agent::{EgressSelectorMode, JoinFlags};
use kubelet::options::{CloudNodeFlags, CredentialFlags};
use settings::addressing::AddressingFlags;
use settings::cluster::ClusterSettings;
use settings::packaged::PackagedFlags;
use settings::recorded::Recorded;

use self::policy_enforcement::NetworkPolicyFlags;

/// Flags of `skiff server`.
#[derive(Args, Clone, Debug)]
pub struct ServerFlags {
    #[command(flatten)]
    pub serving: settings::serving::ServingFlags,
    /// Also write the admin kubeconfig to this file
    #[arg(long, short = 'o', env = "SKIFF_KUBECONFIG")]
    pub write_kubeconfig: Option<PathBuf>,
    /// URL that nodes use to reach the control plane, such as a load balancer's https://192.0.2.1:6443; defaults to
    /// this server
    #[arg(long, env = "SKIFF_CONTROL_PLANE_ENDPOINT", value_parser = parse_endpoint)]
    pub control_plane_endpoint: Option<Endpoint>,
    /// Traffic from the API server that goes through a node's tunnel, if its agent has opened one
    #[arg(long, value_enum, default_value_t)]
    pub egress_selector_mode: EgressSelectorMode,
    /// Lifetime of the certificates that are issued for CertificateSigningRequests
    #[arg(long, default_value = "8760h", value_parser = parse_setting)]
    pub cluster_signing_duration: Duration,
    /// Lifetime of the server's own certificates and kubeconfigs, which are renewed while it runs
    #[arg(long, default_value = "8760h", value_parser = parse_lifetime)]
    pub certificate_lifetime: Duration,
    /// Kubernetes version for /version to report, such as v1.36.2, so that a chart with an upper bound installs; it changes
    /// nothing else
    #[arg(long, value_parser = parse_reported_version, value_name = "VERSION")]
    pub reported_version: Option<String>,
    #[command(flatten)]
    pub packaged: PackagedFlags,
    #[command(flatten)]
    pub addons: addons::options::AddonFlags,
    #[command(flatten)]
    pub components: crate::flags::component_args::ComponentArgs,
    /// Do not run an agent on this server
    #[arg(long)]
    pub disable_agent: bool,
    /// Addresses for LoadBalancer Services, announced by ARP: FIRST-LAST, CIDR or ADDRESS, separated by commas
    #[arg(
        long,
        env = "SKIFF_LOAD_BALANCER_POOL",
        value_delimiter = ',',
        value_name = "POOLS",
        conflicts_with = "disable_announcer"
    )]
    pub load_balancer_pool: Vec<String>,
    #[command(flatten)]
    pub datastore: DatastoreFlags,
    #[command(flatten)]
    pub history: history::options::HistoryFlags,
    #[command(flatten)]
    pub notify: notify::options::NotifyFlags,
    /// Size of all objects at which new data is refused, such as 2Gi; defaults to a quarter of the memory limit
    #[arg(long, env = backup::quota::VARIABLE, value_parser = backup::quota::parse, value_name = "SIZE")]
    pub store_quota: Option<u64>,
    #[command(flatten)]
    pub snapshots: backup::ScheduleFlags,
    #[command(flatten)]
    pub volume_backups: volume_data::options::VolumeBackupFlags,
    #[command(flatten)]
    pub ha: managed_etcd::HaFlags,
    #[command(flatten)]
    pub node: Recorded<NodeFlags>,
    /// All flags that were set, if this process is the server.
    #[arg(skip)]
    pub given: backup::FlagValues,
}

impl ServerFlags {
    /// What a snapshot of this server needs.
    pub fn installation(&self) -> Result<backup::Installation> {
        Ok(backup::Installation::new(
            &self.node.data_dir,
            self.node.name()?,
            &self.datastore,
            &self.snapshots,
        ))
    }

    /// The same in the server's own process, whose snapshots carry its settings.
    pub fn own_installation(&self) -> Result<backup::Installation> {
        Ok(self.installation()?.with_settings(running_settings(self)))
    }
}

/// The flags that were set, and what the server has instead of flags that only its first start needed.
fn running_settings(flags: &ServerFlags) -> RunningSettings {
    let mut values = flags.given.clone();
    if flags.datastore.origin == datastore::Origin::Managed && !values.contains_key("server") {
        values.insert("cluster-init".to_owned(), vec![true.to_string()]);
    }

    // A server that has joined has its cluster's CIDRs. The choice of WireGuard is among a snapshot's own files.
    for (name, value) in ClusterSettings::of(&flags.node, &flags.node.addressing).all() {
        if flags.node.is_given(&name) && value != "wireguard-native" {
            values.entry(name).or_insert_with(|| vec![value]);
        }
    }
    RunningSettings::of_this_process(values)
}

fn parse_reported_version(text: &str) -> Result<String> {
    let numbers: Result<Vec<u16>, _> =
        text.strip_prefix('v').unwrap_or(text).split('.').map(str::parse).collect();
    match numbers.as_deref() {
        Ok([1, minor]) => Ok(format!("v1.{minor}.0")),
        Ok([1, minor, patch]) => Ok(format!("v1.{minor}.{patch}")),
        _ => bail!("must be of the form v1.36.2"),
    }
}

fn parse_lifetime(text: &str) -> Result<Duration> {
    let lifetime = parse_setting(text).map_err(anyhow::Error::msg)?;
    let allowed = Duration::from_secs(10)..=Duration::from_hours(87_600);
    if allowed.contains(&lifetime) { Ok(lifetime) } else { bail!("must be between 10s and 87600h") }
}

/// The value of `--control-plane-endpoint`.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The URL, without a trailing slash.
    pub url: String,
    /// Its host, which the serving certificates must include.
    pub host: String,
}

fn parse_endpoint(text: &str) -> Result<Endpoint> {
    let uri: http::Uri = text.parse().map_err(|error| anyhow!("invalid URL: {error}"))?;
    match uri.host() {
        Some(host) if uri.scheme_str() == Some("https") && uri.path() == "/" && uri.query().is_none() => {
            let host = host.trim_matches(['[', ']']).to_owned();
            Ok(Endpoint { url: text.trim_end_matches('/').to_owned(), host })
        }
        _ => bail!("must be of the form https://HOST:PORT"),
    }
}

/// Flags of a node. A server passes them on to its agent.
#[derive(Args, Clone, Debug)]
pub struct NodeFlags {
    #[command(flatten)]
    pub config: settings::config_file::ConfigFileFlags,
    /// Directory for all of Skiff's state
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    pub data_dir: PathBuf,
    /// Node name; defaults to the hostname, which a server reads only at its first start
    #[arg(long)]
    pub node_name: Option<String>,
    #[command(flatten)]
    pub addressing: AddressingFlags,
    /// Cluster DNS domain
    #[arg(long, default_value = "cluster.local", value_parser = settings::cluster::parse_domain)]
    pub cluster_domain: String,
    #[command(flatten)]
    pub runtime: kubelet::options::RuntimeFlags,
    /// CRI socket of an external container runtime, such as unix:///run/crio/crio.sock; by default Skiff runs one itself
    #[arg(long, value_parser = kubelet::options::parse_socket)]
    pub container_runtime_endpoint: Option<PathBuf>,
    /// Parent cgroup of the pods' cgroups
    #[arg(long, default_value = "/")]
    pub cgroup_root: String,
    #[command(flatten)]
    pub backend: pod_network::options::BackendFlags,
    #[command(flatten)]
    pub routing: pod_network::options::RoutingFlags,
    /// Let cluster administrators replace this machine's binary with `skiff upgrade --cluster`
    #[arg(long)]
    pub allow_cluster_upgrade: bool,
    /// After a start without a server, run the pods that ran before; this keeps their Secrets on the node's disk
    #[arg(long)]
    pub offline_pods: bool,
    /// Do not run kube-proxy, so that another implementation can handle Services
    #[arg(long)]
    pub disable_kube_proxy: bool,
    /// Do not announce the addresses of LoadBalancer Services by ARP, as a rehearsal beside the original cluster must not
    #[arg(long, conflicts_with = "cloud_provider")]
    pub disable_announcer: bool,
    /// Port of 127.0.0.1 on which the node relays to a working API server, for a CNI plugin that replaces kube-proxy; 0 turns
    /// that off
    #[arg(long, default_value_t = 6444, value_name = "PORT")]
    pub lb_server_port: u16,
    /// Do not try containers, packet rules and the pod network at the start and every hour
    #[arg(long)]
    pub disable_self_test: bool,
    /// Directory for the volumes of the local-path StorageClass; defaults to DATA_DIR/storage
    #[arg(long, value_name = "DIRECTORY")]
    pub default_local_storage_path: Option<PathBuf>,
    #[command(flatten)]
    pub kubelet: kubelet::options::KubeletArgs,
    #[command(flatten)]
    pub kube_proxy: kube_proxy::options::KubeProxyArgs,
    #[command(flatten)]
    pub registration: settings::registration::RegistrationFlags,
    #[command(flatten)]
    pub cloud: CloudNodeFlags,
    #[command(flatten)]
    pub credentials: CredentialFlags,
    #[command(flatten)]
    pub registries: kubelet::options::RegistryFlags,
    #[command(flatten)]
    pub network_policy: NetworkPolicyFlags,
    #[command(flatten)]
    pub resolver: dns::options::ResolverFlags,
}

impl NodeFlags {
    /// `--node-name`, or the name that a server's node already has, or the hostname in lower case.
    pub fn name(&self) -> Result<String> {
        let name = self.node_name.clone().or_else(|| crate::flags::node_name::registered(&self.data_dir));
        name.map_or_else(|| kubelet::options::node_name(None), Ok)
    }

    /// The kubelet's defaults, with the settings on which the choice of a container runtime depends.
    pub fn base_kubelet_config(&self) -> Result<kubelet::Config> {
        let mut config = kubelet::Config::new(self.name()?, &self.data_dir);
        config.runtime_endpoint = self.container_runtime_endpoint.clone();
        config.external_cni = self.backend.mode().is_none();
        Ok(config)
    }

    /// The validated choice of a pod network. An agent must first have the cluster's settings.
    pub fn pod_network(&self) -> Result<pod_network::plan::Backend> {
        self.backend.resolve(self.addressing.cluster_cidrs().iter().any(|cidr| !cidr.is_v4()))
    }

    /// The node's primary address.
    pub fn address(&self) -> IpAddr {
        self.addressing.node_ips()[0]
    }
}

/// Flags of `skiff agent`.
#[derive(Args, Clone, Debug)]
pub struct AgentFlags {
    #[command(flatten)]
    pub join: JoinFlags,
    #[command(flatten)]
    pub node: Recorded<NodeFlags>,
}

impl AgentFlags {
    /// The command line that reproduces these flags, except the join flags.
    pub fn to_arguments(&self) -> Vec<std::ffi::OsString> {
        let mut arguments = vec!["agent".into(), "--data-dir".into(), self.node.data_dir.clone().into()];
        arguments.extend(self.node.arguments_except(&["data-dir", "config"]));
        arguments
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Command, Flags};

    #[test]
    fn endpoints_are_addresses_of_tls_servers() {
        let host = |text: &str| parse_endpoint(text).map(|endpoint| endpoint.host).ok();
        assert_eq!(host("https://192.0.2.1:6443").as_deref(), Some("192.0.2.1"));
        assert_eq!(host("https://api.example/").as_deref(), Some("api.example"));
        assert_eq!(host("https://[2001:db8::1]:6443").as_deref(), Some("2001:db8::1"));
        for bad in ["192.0.2.1:6443", "http://a", "https://a/b", ""] {
            assert_eq!(host(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_flags_of_a_node_survive_being_passed_on() {
        let given = "skiff server --data-dir /d --node-name n --node-ip 192.0.2.7 --cluster-cidr 10.1.0.0/16 \
            --cluster-dns 10.2.0.10 --cluster-domain x.y --service-cidr 10.2.0.0/16 \
            --container-runtime-endpoint unix:///r.sock --cgroup-root /c --pod-network auto --cloud-provider \
            external --provider-id aws:///z/i-1 --kubelet-arg config=/k.yaml \
            --image-credential-provider-config /p.yaml --image-credential-provider-bin-dir /p \
            --disable-network-policy";
        let Command::Server(server) = Flags::parse_from(given.split(' ')).command else {
            panic!("expected the server command")
        };
        let agent = AgentFlags { join: JoinFlags::default(), node: server.node };
        let arguments = std::iter::once("skiff".into()).chain(agent.to_arguments());
        let Command::Agent(passed) = Flags::parse_from(arguments).command else {
            panic!("expected the agent command")
        };
        assert_eq!(format!("{passed:?}"), format!("{agent:?}"));
        assert_eq!(passed.node.container_runtime_endpoint, Some("/r.sock".into()));
    }
}
