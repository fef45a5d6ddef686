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
    /// Whether kube-proxy runs in nftables mode.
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

impl Port {
    fn tcp(user: &'static str, address: IpAddr, number: u16) -> Port {
        Port { user, protocol: "tcp", address: SocketAddr::new(address, number), required: true }
    }

    fn udp(user: &'static str, address: IpAddr, number: u16) -> Port {
        Port { protocol: "udp", ..Port::tcp(user, address, number) }
    }

    fn optional(self) -> Port {
        Port { required: false, ..self }
    }
}

/// The VXLAN device of the pod network.
pub(crate) const VXLAN_DEVICE: &str = "skiff-vxlan";
/// Its WireGuard device.
pub(crate) const WIREGUARD_DEVICE: &str = "skiff-wg";

impl Setup {
    pub(crate) fn ports(&self) -> Vec<Port> {
        let any = IpAddr::from([0, 0, 0, 0]);
        let loopback = IpAddr::from([127, 0, 0, 1]);

        let mut ports = Vec::new();
        if let Some(address) = self.api_server {
            ports.push(Port::tcp("the API server", address.ip(), address.port()));
        }
        if self.etcd {
            let address = self.etcd_address.unwrap_or(any);
            ports.push(Port::tcp("etcd", address, 2379));
            ports.push(Port::tcp("etcd", address, 2380));
        }

        let Some(node) = &self.node else { return ports };
        if let Some(address) = node.addresses.first() {
            ports.push(Port::tcp("the kubelet", *address, 10250));
        }
        if node.vxlan {
            ports.push(Port::udp("VXLAN", any, 8472).optional());
        }
        if let Some(number) = node.wireguard_port {
            ports.push(Port::udp("WireGuard", any, number));
        }
        if node.kube_proxy {
            ports.push(Port::tcp("kube-proxy", loopback, 10249).optional());
            ports.push(Port::tcp("kube-proxy", loopback, 10256).optional());
        }
        ports
    }
}
