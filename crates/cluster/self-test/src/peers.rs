//! Sends full-sized packets from a sandbox to a few other nodes. They are pings, which a node of any version answers.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use api_client::Api;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use offload::fs::File;
use pod_network::plan::{DEVICE, PROTOCOL};
use pod_rules::node_problems::POD_NETWORK_PROBLEM;

use crate::node::TestedNode;
use crate::probes::{Network, Probe};
use crate::report::{Check, Outcome};

const MAX_LISTED_NODES: u32 = 20;
const MAX_PEERS: usize = 3;
const SMALL_PACKET_BYTES: usize = 100;
const KUBELET_PORT: u16 = 10250;
const KUBELET_LIMIT: Duration = Duration::from_secs(2);

struct Peer {
    name: String,
    node_address: IpAddr,
    /// Its own address in its pod CIDR.
    pod_address: IpAddr,
    is_behind_tunnel: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    FullSized,
    OnlySmall,
    /// The machine responds, but not through the pod network.
    Blocked,
    /// It is off or stopped, or does not answer pings.
    Unknown,
}

pub async fn check(node: &TestedNode, sender: &Network, limit: Duration) -> Result<Vec<Check>> {
    let peers = find_peers(node).await?;
    if let Some(twin) = peers.iter().find(|peer| node.settings.addresses.contains(&peer.node_address)) {
        let message = format!("node {} has this node's address {}", twin.name, twin.node_address);
        let remedy = "Start each with --node-ip or --flannel-iface for the network on which the nodes reach each other.";
        return Ok(vec![Check::failed(POD_NETWORK_PROBLEM, &message, &[], remedy)]);
    }

    let Some(mtu) = node.pod_mtu else { return Ok(Vec::new()) };
    if peers.is_empty() {
        return Ok(Vec::new());
    }

    let host = Arc::new(File::open("/proc/self/ns/net")?);
    let pings = Pings { node, sender, host: &host, mtu: mtu.try_into()?, limit };
    let results = join_all(peers.iter().take(MAX_PEERS).map(|peer| pings.try_peer(peer))).await;
    Ok(vec![summarize(node, &peers, &results, mtu).await])
}

async fn summarize(node: &TestedNode, peers: &[Peer], results: &[Reach], mtu: u32) -> Check {
    let names_with = |wanted: Reach| {
        let matching = peers.iter().zip(results).filter(|(_, reach)| **reach == wanted);
        matching.map(|(peer, _)| peer.name.as_str()).collect::<Vec<_>>().join(", ")
    };

    // If any peer is reached, the fault is the others', and their own tests report it.
    if results.contains(&Reach::FullSized) {
        let message = format!("packets of {mtu} bytes from a pod reach {}", names_with(Reach::FullSized));
        Check::new(POD_NETWORK_PROBLEM, Outcome::Passed, &message)
    } else if results.contains(&Reach::OnlySmall) {
        let message = format!(
            "small packets from a pod reach {}, but those of {mtu} bytes do not",
            names_with(Reach::OnlySmall)
        );
        let remedy = "Lower the MTU of the nodes' interfaces to what the path between them carries \
                      (ip link set INTERFACE mtu BYTES), and restart Skiff and the pods.";
        Check::failed(POD_NETWORK_PROBLEM, &message, &[], remedy)
    } else if results.contains(&Reach::Blocked) {
        let message =
            format!("a pod does not reach {}, although this machine does", names_with(Reach::Blocked));
        let port = node.settings.wireguard_port.unwrap_or(pod_network::plan::VXLAN_PORT);
        let remedy =
            format!("Allow UDP port {port} between the nodes, in their firewalls and in any security group.");
        let causes = preflight::firewall_problems(&node.setup, true).await;
        Check::failed(POD_NETWORK_PROBLEM, &message, &causes, &remedy)
    } else {
        let message = format!("packets to {}: no response to pings", names_with(Reach::Unknown));
        Check::new(POD_NETWORK_PROBLEM, Outcome::Skipped, &message)
    }
}

/// The addresses of other nodes that are Ready.
pub async fn node_addresses(node: &TestedNode) -> Result<Vec<IpAddr>> {
    Ok(find_peers(node).await?.iter().map(|peer| peer.node_address).collect())
}

async fn find_peers(node: &TestedNode) -> Result<Vec<Peer>> {
    let api = Api::<Node>::all(node.context.client.clone());
    let nodes = api.list(&ListParams::default().limit(MAX_LISTED_NODES)).await?.items;
    let routes = host::network::links::overlay_state(DEVICE, PROTOCOL).await?.routes;

    let peers = nodes.iter().filter_map(|other| peer_of(other, node, &routes));
    Ok(peers.filter(|peer| peer.name != node.settings.name).collect())
}

/// `None` unless the Node is Ready, and has an internal address and a pod CIDR.
fn peer_of(other: &Node, node: &TestedNode, routes: &[host::network::links::Route]) -> Option<Peer> {
    let status = other.status.as_ref()?;
    let conditions = status.conditions.as_ref()?;
    if !conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True") {
        return None;
    }

    let internal = status.addresses.as_ref()?.iter().find(|address| address.type_ == "InternalIP")?;
    let node_address = internal.address.parse().ok()?;
    let cidr = host::network::parse_cidr(other.spec.as_ref()?.pod_cidr.as_ref()?)?;

    // A tunnel's device has the first address of the CIDR, and the bridge the second.
    let is_behind_tunnel = node.settings.wireguard_port.is_some()
        || routes.iter().any(|route| route.destination == cidr && route.link == DEVICE);
    let pod_address = if is_behind_tunnel {
        cidr.network()
    } else {
        cidr.hosts().find(|address| *address != cidr.network())?
    };
    Some(Peer { name: other.metadata.name.clone()?, node_address, pod_address, is_behind_tunnel })
}

struct Pings<'a> {
    node: &'a TestedNode,
    sender: &'a Network,
    host: &'a Network,
    mtu: usize,
    limit: Duration,
}

impl Pings<'_> {
    async fn try_peer(&self, peer: &Peer) -> Reach {
        let (large, small) = tokio::join!(
            self.responds(self.sender, peer.pod_address, self.mtu),
            self.responds(self.sender, peer.pod_address, SMALL_PACKET_BYTES)
        );
        if large {
            return Reach::FullSized;
        }
        if small {
            return Reach::OnlySmall;
        }

        // Without a tunnel, a node that has never had a pod has no such address.
        if peer.is_behind_tunnel && self.is_running(peer).await { Reach::Blocked } else { Reach::Unknown }
    }

    /// A Node stays Ready for a while after `skiff stop` or a restore. Its machine then refuses connections to the kubelet.
    async fn is_running(&self, peer: &Peer) -> bool {
        let kubelet = Probe::Connect((peer.node_address, KUBELET_PORT).into());
        let connected = kubelet.send(self.node, self.host, KUBELET_LIMIT).await;
        let is_stopped = connected.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
        !is_stopped && self.responds(self.host, peer.node_address, SMALL_PACKET_BYTES).await
    }

    async fn responds(&self, from: &Network, target: IpAddr, packet_bytes: usize) -> bool {
        Probe::Ping { target, packet_bytes }.send(self.node, from, self.limit).await.is_ok()
    }
}
