//! What a server or an agent is about to run, as far as the checks depend on it.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use api_machinery::range::Range;

/// The resolved settings of `skiff server` or `skiff agent`.
#[derive(Clone, Debug, Default)]
pub struct Setup {
    /// `--data-dir`.
    pub data_dir: PathBuf,
    /// The API server's address; `None` on an agent.
    pub api_server: Option<SocketAddr>,
    /// Whether the server runs an etcd member.
    pub etcd: bool,
    /// The address that the member listens on; any if it is unknown.
    pub etcd_address: Option<IpAddr>,
    /// `--server`: the URL to join.
    pub join: Option<String>,
    /// `None` with `--disable-agent`.
    pub node: Option<Node>,
}

/// The settings of a node.
#[derive(Clone, Debug, Default)]
pub struct Node {
    /// The Node's name.
    pub name: String,
    /// Its addresses, the primary one first.
    pub addresses: Vec<IpAddr>,
    /// `--cluster-cidr`; empty if an agent has yet to learn it.
    pub pod_cidrs: Vec<Range>,
    /// `--service-cidr`.
    pub service_cidrs: Vec<Range>,
    /// `--cluster-domain`.
    pub cluster_domain: String,
    /// Its container runtime.
    pub runtime: Runtime,
    /// The directory of CNI plugins, unless another pod network provides them.
    pub cni_plugins: Option<PathBuf>,
    /// Whether Skiff's pod network uses VXLAN.
    pub vxlan: bool,
    /// The UDP port of WireGuard, if Skiff's pod network uses it.
    pub wireguard_port: Option<u16>,
    /// Whether kube-proxy runs.
    pub kube_proxy: bool,
    /// Whether it does in nftables mode.
    pub nftables_services: bool,
    /// Whether the node enforces NetworkPolicy.
    pub network_policy: bool,
    /// The routing protocol number of the routes to other nodes' pods.
    pub route_protocol: u8,
}

/// The container runtime of a node.
#[derive(Clone, Debug, Default)]
pub enum Runtime {
    /// The built-in one.
    Builtin {
        /// The external OCI runtimes that it is told to use.
        oci_programs: Vec<String>,
    },
    /// A containerd that Skiff runs.
    #[default]
    Containerd,
    /// Another runtime, with its socket.
    External(PathBuf),
}

/// A port that Skiff listens on.
#[derive(Clone, Copy, Debug)]
pub struct Port {
    /// What listens.
    pub user: &'static str,
    /// `tcp` or `udp`.
    pub protocol: &'static str,
    /// Where it listens.
    pub address: SocketAddr,
    /// Whether Skiff fails without it.
    pub required: bool,
}

/// The VXLAN device of the pod network.
pub(crate) const VXLAN_DEVICE: &str = "skiff-vxlan";
/// Its WireGuard device.
pub(crate) const WIREGUARD_DEVICE: &str = "skiff-wg";

impl Setup {
    pub(crate) fn ports(&self) -> Vec<Port> {
        let port = |user, protocol, address: IpAddr, number| Port {
            user,
            protocol,
            address: SocketAddr::new(address, number),
            required: true,
        };
        let any = IpAddr::from([0, 0, 0, 0]);
        let loopback = IpAddr::from([127, 0, 0, 1]);
        let mut ports = Vec::new();
        ports.extend(
            self.api_server.map(|address| port("the API server", "tcp", address.ip(), address.port())),
        );
        if self.etcd {
            ports.extend(
                [2379, 2380].map(|number| port("etcd", "tcp", self.etcd_address.unwrap_or(any), number)),
            );
        }
        let Some(node) = &self.node else { return ports };
        ports.extend(node.addresses.first().map(|address| port("the kubelet", "tcp", *address, 10250)));
        if node.vxlan {
            ports.push(Port { required: false, ..port("VXLAN", "udp", any, 8472) });
        }
        ports.extend(node.wireguard_port.map(|number| port("WireGuard", "udp", any, number)));
        if node.kube_proxy {
            let status = |number| Port { required: false, ..port("kube-proxy", "tcp", loopback, number) };
            ports.extend([10249, 10256].map(status));
        }
        ports
    }
}
