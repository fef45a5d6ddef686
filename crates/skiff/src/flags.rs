//! Flags of `skiff server` and `skiff agent`. They have k3s's names where k3s has one.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use api_machinery::duration::parse_setting;
use api_machinery::range::Range;
use clap::{Args, ValueEnum};
use controllers::node_ipam::check_apart;
use datastore::DatastoreFlags;
use join::agent::EgressSelectorMode;
use kubelet::options::{CloudNode, CredentialFlags};
use pod_network::options::PodNetwork;

use crate::policy_enforcement::{self, NetworkPolicyFlags};

/// What a control plane needs.
#[derive(Args, Clone, Debug)]
pub struct ServerFlags {
    /// Address to listen on
    #[arg(long, default_value_t = IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    pub bind_address: IpAddr,
    /// Port to listen on
    #[arg(long, default_value_t = 6443)]
    pub https_listen_port: u16,
    /// Where the administrator's kubeconfig is written, besides the data directory
    #[arg(long, env = "SKIFF_KUBECONFIG")]
    pub write_kubeconfig: Option<PathBuf>,
    /// Range of the Services' addresses
    #[arg(long, default_value = "10.43.0.0/16")]
    pub service_cidr: String,
    /// Where nodes reach several servers as one, such as a balancer's https://192.0.2.1:6443; this server by default
    #[arg(long, env = "SKIFF_CONTROL_PLANE_ENDPOINT", value_parser = endpoint)]
    pub control_plane_endpoint: Option<Endpoint>,
    /// What reaches nodes through the tunnels that their agents open, where there is one
    #[arg(long, value_enum, default_value_t)]
    pub egress_selector_mode: EgressSelectorMode,
    /// How long the certificates are good that nodes ask for
    #[arg(long, default_value = "8760h", value_parser = parse_setting)]
    pub cluster_signing_duration: Duration,
    /// Lifetime of the server's own certificates and kubeconfigs, which are renewed while it runs
    #[arg(long, default_value = "8760h", value_parser = parse_lifetime)]
    pub certificate_lifetime: Duration,
    /// What comes with a cluster and shall not come with this one
    #[arg(long, value_enum, value_delimiter = ',')]
    pub disable: Vec<Packaged>,
    /// What kube-scheduler is told: config=FILE, with a KubeSchedulerConfiguration
    #[arg(long, value_name = "config=FILE", value_parser = config_file)]
    pub kube_scheduler_arg: Option<PathBuf>,
    /// Run no node beside the control plane
    #[arg(long)]
    pub disable_agent: bool,
    /// Addresses for LoadBalancer Services, announced by ARP: FIRST-LAST, CIDR or ADDRESS, separated by commas
    #[arg(long, env = "SKIFF_LOAD_BALANCER_POOL", value_delimiter = ',', value_name = "POOLS")]
    pub load_balancer_pool: Vec<String>,
    #[command(flatten)]
    pub datastore: DatastoreFlags,
    #[command(flatten)]
    pub node: NodeFlags,
}

/// Parses `--certificate-lifetime`.
fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = parse_setting(text)?;
    let allowed = Duration::from_secs(10)..=Duration::from_hours(87_600);
    if allowed.contains(&lifetime) { Ok(lifetime) } else { Err("must be between 10s and 87600h".to_owned()) }
}

fn config_file(text: &str) -> Result<PathBuf, String> {
    let file = text.strip_prefix("config=").filter(|file| !file.is_empty());
    file.map(PathBuf::from).ok_or_else(|| {
        "of the flags of a component that is part of this one only config=FILE is taken".to_owned()
    })
}

/// What comes with a cluster unless it is told otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Packaged {
    /// The StorageClass local-path, and who makes its volumes
    LocalStorage,
}

/// Where servers are reached as one.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// As it was given.
    pub url: String,
    /// The name or address in it, which the servers' certificates must have.
    pub host: String,
}

fn endpoint(text: &str) -> Result<Endpoint, String> {
    let uri: http::Uri = text.parse().map_err(|error| format!("not an address: {error}"))?;
    match uri.host() {
        Some(host) if uri.scheme_str() == Some("https") && uri.path() == "/" && uri.query().is_none() => {
            let host = host.trim_matches(['[', ']']).to_owned();
            Ok(Endpoint { url: text.trim_end_matches('/').to_owned(), host })
        }
        _ => Err("must be of the form https://HOST:PORT".to_owned()),
    }
}

/// What a node needs; a server passes them on to the node that it starts.
#[derive(Args, Clone, Debug)]
pub struct NodeFlags {
    /// Everything Skiff keeps lies below this folder
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    pub data_dir: PathBuf,
    /// Name of the node; the host's name by default
    #[arg(long)]
    pub node_name: Option<String>,
    /// Address of the node; that of the default route by default
    #[arg(long)]
    pub node_ip: Option<IpAddr>,
    /// Range of the pods' addresses
    #[arg(long, default_value = "10.42.0.0/16")]
    pub cluster_cidr: String,
    /// Address of the cluster's DNS
    #[arg(long, default_value_t = Ipv4Addr::new(10, 43, 0, 10))]
    pub cluster_dns: Ipv4Addr,
    /// Domain of the cluster
    #[arg(long, default_value = "cluster.local")]
    pub cluster_domain: String,
    /// A CRI socket to use instead of a containerd of our own
    #[arg(long)]
    pub container_runtime_endpoint: Option<PathBuf>,
    /// Cgroup below which the pods' cgroups are made
    #[arg(long, default_value = "/")]
    pub cgroup_root: String,
    /// How pods reach pods on other nodes
    #[arg(long, value_enum, default_value_t = PodNetwork::Vxlan)]
    pub pod_network: PodNetwork,
    /// What the kubelet is told: config=FILE, with a KubeletConfiguration
    #[arg(long, value_name = "config=FILE", value_parser = config_file)]
    pub kubelet_arg: Option<PathBuf>,
    #[command(flatten)]
    pub cloud: CloudNode,
    #[command(flatten)]
    pub credentials: CredentialFlags,
    #[command(flatten)]
    pub network_policy: NetworkPolicyFlags,
}

impl NodeFlags {
    /// The node's name: as given, else the host's in lower case.
    pub fn name(&self) -> Result<String> {
        self.node_name.clone().map_or_else(|| kubelet::options::node_name(None), Ok)
    }

    /// The node's address: as given, else that of the default route.
    pub fn address(&self) -> IpAddr {
        self.node_ip.unwrap_or_else(host::system::primary_address)
    }

    /// Refuses ranges that have the node's own address: what is for pods and Services does not leave a node, and so nothing
    /// would that is for other nodes. Nor may pods and Services have one in common.
    pub fn check_ranges(&self, service_cidr: &str) -> Result<()> {
        let address = self.address();
        let own: Range = format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 }).parse()?;
        let pods: Range = self.cluster_cidr.parse().context("--cluster-cidr")?;
        let services: Range = service_cidr.parse().context("--service-cidr")?;
        check_apart(&pods, &services).context("--cluster-cidr")?;
        for (flag, range) in [("--cluster-cidr", pods), ("--service-cidr", services)] {
            if range.overlaps(&own) {
                bail!(
                    "{flag}: {range} overlaps with the node's own address {address}; give a range that no machine of \
                     this network has an address in"
                );
            }
        }
        Ok(())
    }
}

/// What `skiff agent` is told.
#[derive(Args, Clone, Debug)]
pub struct AgentFlags {
    /// Range of the Services' addresses
    #[arg(long, default_value = "10.43.0.0/16")]
    pub service_cidr: String,
    #[command(flatten)]
    pub join: JoinFlags,
    #[command(flatten)]
    pub node: NodeFlags,
}

impl AgentFlags {
    /// The command line that gives these flags again, those for joining apart.
    pub fn to_arguments(&self) -> Vec<std::ffi::OsString> {
        let node = &self.node;
        let mut arguments: Vec<std::ffi::OsString> = vec!["agent".into()];
        let mut add = |name: &str, value: std::ffi::OsString| arguments.extend([name.into(), value]);
        add("--data-dir", node.data_dir.clone().into());
        add("--service-cidr", self.service_cidr.clone().into());
        add("--cluster-cidr", node.cluster_cidr.clone().into());
        add("--cluster-dns", node.cluster_dns.to_string().into());
        add("--cluster-domain", node.cluster_domain.clone().into());
        add("--cgroup-root", node.cgroup_root.clone().into());
        if let Some(name) = node.pod_network.to_possible_value() {
            add("--pod-network", name.get_name().into());
        }
        if let Some(name) = &node.node_name {
            add("--node-name", name.into());
        }
        if let Some(address) = node.node_ip {
            add("--node-ip", address.to_string().into());
        }
        if let Some(endpoint) = &node.container_runtime_endpoint {
            add("--container-runtime-endpoint", endpoint.clone().into());
        }
        if let Some(provider) = &node.cloud.cloud_provider {
            add("--cloud-provider", provider.into());
        }
        if let Some(id) = &node.cloud.provider_id {
            add("--provider-id", id.into());
        }
        if let Some(file) = &node.kubelet_arg {
            let mut told = std::ffi::OsString::from("config=");
            told.push(file);
            add("--kubelet-arg", told);
        }
        if let Some(config) = &node.credentials.image_credential_provider_config {
            add("--image-credential-provider-config", config.into());
        }
        if let Some(directory) = &node.credentials.image_credential_provider_bin_dir {
            add("--image-credential-provider-bin-dir", directory.into());
        }
        if node.network_policy.disable_network_policy {
            arguments.push(policy_enforcement::DISABLE_FLAG.into());
        }
        arguments
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn endpoints_are_addresses_of_tls_servers() {
        let host = |text: &str| endpoint(text).map(|endpoint| endpoint.host).ok();
        assert_eq!(host("https://192.0.2.1:6443").as_deref(), Some("192.0.2.1"));
        assert_eq!(host("https://api.example/").as_deref(), Some("api.example"));
        assert_eq!(host("https://[2001:db8::1]:6443").as_deref(), Some("2001:db8::1"));
        for bad in ["192.0.2.1:6443", "http://a", "https://a/b", ""] {
            assert_eq!(host(bad), None, "{bad}");
        }
    }

    #[test]
    fn the_flags_of_a_node_survive_being_passed_on() {
        let given = [
            "skiff",
            "server",
            "--data-dir",
            "/d",
            "--node-name",
            "n",
            "--node-ip",
            "192.0.2.7",
            "--cluster-cidr",
            "10.1.0.0/16",
            "--cluster-dns",
            "10.2.0.10",
            "--cluster-domain",
            "x.y",
            "--service-cidr",
            "10.2.0.0/16",
            "--container-runtime-endpoint",
            "/r.sock",
            "--cgroup-root",
            "/c",
            "--pod-network",
            "auto",
            "--cloud-provider",
            "external",
            "--provider-id",
            "aws:///z/i-1",
            "--kubelet-arg",
            "config=/k.yaml",
            "--image-credential-provider-config",
            "/p.yaml",
            "--image-credential-provider-bin-dir",
            "/p",
            "--disable-network-policy",
        ];
        let Command::Server(server) = Flags::parse_from(given).command else {
            panic!("a server was asked for")
        };
        let agent =
            AgentFlags { service_cidr: server.service_cidr, join: JoinFlags::default(), node: server.node };
        let arguments = std::iter::once("skiff".into()).chain(agent.to_arguments());
        let Command::Agent(passed) = Flags::parse_from(arguments).command else {
            panic!("an agent was asked for")
        };
        assert_eq!(format!("{passed:?}"), format!("{agent:?}"));
    }
}
