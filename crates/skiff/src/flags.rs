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
use join::agent::{EgressSelectorMode, JoinFlags};
use kubelet::options::{CloudNodeFlags, CredentialFlags};
use pod_network::options::PodNetwork;

use crate::policy_enforcement::{self, NetworkPolicyFlags};

/// Flags of `skiff server`.
#[derive(Args, Clone, Debug)]
pub struct ServerFlags {
    /// IP address that the API server listens on
    #[arg(long, default_value_t = IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    pub bind_address: IpAddr,
    /// Port that the API server listens on
    #[arg(long, default_value_t = 6443)]
    pub https_listen_port: u16,
    /// Also write the admin kubeconfig to this file
    #[arg(long, env = "SKIFF_KUBECONFIG")]
    pub write_kubeconfig: Option<PathBuf>,
    /// CIDR of Service cluster IPs
    #[arg(long, default_value = "10.43.0.0/16")]
    pub service_cidr: String,
    /// URL that nodes use to reach the control plane, such as a load balancer's https://192.0.2.1:6443; defaults to
    /// this server
    #[arg(long, env = "SKIFF_CONTROL_PLANE_ENDPOINT", value_parser = endpoint)]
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
    /// Packaged components to disable
    #[arg(long, value_enum, value_delimiter = ',')]
    pub disable: Vec<Packaged>,
    /// Pass a KubeSchedulerConfiguration file to the scheduler
    #[arg(long, value_name = "config=FILE", value_parser = config_file)]
    pub kube_scheduler_arg: Option<PathBuf>,
    /// Do not run an agent on this server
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

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    let lifetime = parse_setting(text)?;
    let allowed = Duration::from_secs(10)..=Duration::from_hours(87_600);
    if allowed.contains(&lifetime) { Ok(lifetime) } else { Err("must be between 10s and 87600h".to_owned()) }
}

fn config_file(text: &str) -> Result<PathBuf, String> {
    let file = text.strip_prefix("config=").filter(|file| !file.is_empty());
    file.map(PathBuf::from).ok_or_else(|| "only config=FILE is supported".to_owned())
}

/// Components that a cluster has by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Packaged {
    /// The local-path StorageClass and its provisioner
    LocalStorage,
}

/// The value of `--control-plane-endpoint`.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The URL, without a trailing slash.
    pub url: String,
    /// Its host, which the serving certificates must include.
    pub host: String,
}

fn endpoint(text: &str) -> Result<Endpoint, String> {
    let uri: http::Uri = text.parse().map_err(|error| format!("invalid URL: {error}"))?;
    match uri.host() {
        Some(host) if uri.scheme_str() == Some("https") && uri.path() == "/" && uri.query().is_none() => {
            let host = host.trim_matches(['[', ']']).to_owned();
            Ok(Endpoint { url: text.trim_end_matches('/').to_owned(), host })
        }
        _ => Err("must be of the form https://HOST:PORT".to_owned()),
    }
}

/// Flags of a node. A server passes them on to its agent.
#[derive(Args, Clone, Debug)]
pub struct NodeFlags {
    /// Directory for all of Skiff's state
    #[arg(long, short = 'd', env = "SKIFF_DATA_DIR", default_value = "/var/lib/skiff")]
    pub data_dir: PathBuf,
    /// Node name; defaults to the hostname
    #[arg(long)]
    pub node_name: Option<String>,
    /// IP address of the node; defaults to the source address of the default route
    #[arg(long)]
    pub node_ip: Option<IpAddr>,
    /// CIDR of pod IPs
    #[arg(long, default_value = "10.42.0.0/16")]
    pub cluster_cidr: String,
    /// IP address of the cluster DNS
    #[arg(long, default_value_t = Ipv4Addr::new(10, 43, 0, 10))]
    pub cluster_dns: Ipv4Addr,
    /// Cluster DNS domain
    #[arg(long, default_value = "cluster.local")]
    pub cluster_domain: String,
    /// CRI socket of an external container runtime; by default Skiff runs containerd
    #[arg(long)]
    pub container_runtime_endpoint: Option<PathBuf>,
    /// Parent cgroup of the pods' cgroups
    #[arg(long, default_value = "/")]
    pub cgroup_root: String,
    /// Pod network backend
    #[arg(long, value_enum, default_value_t = PodNetwork::Vxlan)]
    pub pod_network: PodNetwork,
    /// Pass a KubeletConfiguration file to the kubelet
    #[arg(long, value_name = "config=FILE", value_parser = config_file)]
    pub kubelet_arg: Option<PathBuf>,
    #[command(flatten)]
    pub cloud: CloudNodeFlags,
    #[command(flatten)]
    pub credentials: CredentialFlags,
    #[command(flatten)]
    pub network_policy: NetworkPolicyFlags,
}

impl NodeFlags {
    /// `--node-name`, or the hostname in lower case.
    pub fn name(&self) -> Result<String> {
        self.node_name.clone().map_or_else(|| kubelet::options::node_name(None), Ok)
    }

    /// `--node-ip`, or the source address of the default route.
    pub fn address(&self) -> IpAddr {
        self.node_ip.unwrap_or_else(host::system::primary_address)
    }

    /// Refuses pod and Service CIDRs that overlap each other or the node's address, which would cut it off from other
    /// nodes.
    pub fn check_ranges(&self, service_cidr: &str) -> Result<()> {
        let address = self.address();
        let own: Range = format!("{address}/{}", if address.is_ipv4() { 32 } else { 128 }).parse()?;
        let pods: Range = self.cluster_cidr.parse().context("--cluster-cidr")?;
        let services: Range = service_cidr.parse().context("--service-cidr")?;
        check_apart(&pods, &services).context("--cluster-cidr")?;
        for (flag, range) in [("--cluster-cidr", pods), ("--service-cidr", services)] {
            if range.overlaps(&own) {
                bail!(
                    "{flag}: {range} overlaps with the node's own address {address}; choose a CIDR that is unused on this network"
                );
            }
        }
        Ok(())
    }
}

/// Flags of `skiff agent`.
#[derive(Args, Clone, Debug)]
pub struct AgentFlags {
    /// CIDR of Service cluster IPs
    #[arg(long, default_value = "10.43.0.0/16")]
    pub service_cidr: String,
    #[command(flatten)]
    pub join: JoinFlags,
    #[command(flatten)]
    pub node: NodeFlags,
}

impl AgentFlags {
    /// The command line that reproduces these flags, except the join flags.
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
    use crate::cli::{Command, Flags};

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
        let given = "skiff server --data-dir /d --node-name n --node-ip 192.0.2.7 --cluster-cidr 10.1.0.0/16 \
            --cluster-dns 10.2.0.10 --cluster-domain x.y --service-cidr 10.2.0.0/16 \
            --container-runtime-endpoint /r.sock --cgroup-root /c --pod-network auto --cloud-provider \
            external --provider-id aws:///z/i-1 --kubelet-arg config=/k.yaml \
            --image-credential-provider-config /p.yaml --image-credential-provider-bin-dir /p \
            --disable-network-policy";
        let Command::Server(server) = Flags::parse_from(given.split(' ')).command else {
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
