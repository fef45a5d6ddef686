//! Computes this node's WireGuard peers from the cluster's Nodes, and the changes that lead there. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use host::network::links::{Route, Underlay};
use host::network::wireguard::{self, Change, PublicKey};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;

use crate::plan::{Claims, WIREGUARD_DEVICE, node_address, pod_cidrs, seniority};

/// The UDP port, for both IP families.
pub const PORT: u16 = 51820;
/// The Node annotation with its public key, in base64.
pub const KEY_ANNOTATION: &str = "skiff.local/wireguard-public-key";
/// Keeps a NAT's mapping open, which commonly lasts 30 s.
const KEEPALIVE_SECONDS: u16 = 25;
/// WireGuard drops a session this long after its handshake. A working one is renewed earlier.
const SESSION_SECONDS: i64 = 180;
/// How long one of several endpoints is tried. WireGuard repeats a handshake every 5 s.
pub(super) const ATTEMPT_SECONDS: u64 = 10;

/// The settings of one node.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The node's name.
    pub node_name: String,
    /// The link to other nodes.
    pub underlay: Underlay,
    /// The bridge that pods are attached to.
    pub bridge: &'static str,
    /// The cluster's pod CIDRs.
    pub cluster_cidrs: Vec<IpNet>,
    /// Whether nodes are called at their ExternalIP.
    pub use_external_ip: bool,
}

/// The desired state of the device.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// The first address of each own pod CIDR, from which the node itself reaches other nodes' pods.
    pub addresses: BTreeSet<IpAddr>,
    pub peers: BTreeMap<PublicKey, Peer>,
    pub routes: BTreeSet<Route>,
}

/// The holder of a private key.
///
/// A node can publish the public key of another, and nothing in the Nodes tells whose it is. So both become one peer: only
/// the owner can complete a handshake, and the copier merely loses its own traffic.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Peer {
    pub cidrs: BTreeSet<IpNet>,
    pub endpoints: Vec<SocketAddr>,
}

/// A Node without a valid key gets no route, and a node without a Node has no peers.
pub(super) fn plan(nodes: &[&Node], settings: &Settings, own_key: PublicKey) -> Plan {
    let mut plan = Plan::default();
    let Some(own) = nodes.iter().find(|node| node.metadata.name.as_ref() == Some(&settings.node_name)) else {
        return plan;
    };
    let mut claims = Claims::default();
    plan.addresses.extend(claim_cidrs(own, settings, &mut claims).iter().map(IpNet::addr));

    let mut by_seniority = BTreeMap::new();
    for &node in nodes {
        by_seniority.insert(seniority(node), node);
    }
    for node in by_seniority.into_values() {
        // A Node keeps its CIDRs while it has no key.
        let cidrs = claim_cidrs(node, settings, &mut claims);
        let Some(key) = published_key(node) else { continue };
        if cidrs.is_empty() || key == own_key {
            continue;
        }

        let peer = plan.peers.entry(key).or_default();
        peer.endpoints.extend(choose_endpoint(node, own, settings));
        for cidr in cidrs {
            peer.cidrs.insert(cidr);
            plan.routes.insert(Route {
                destination: cidr,
                gateway: cidr.addr(),
                link: WIREGUARD_DEVICE.to_owned(),
            });
        }
    }
    plan
}

/// A node can register with any CIDR. One outside the cluster's would draw the traffic for other hosts to it.
fn claim_cidrs(node: &Node, settings: &Settings, claims: &mut Claims) -> Vec<IpNet> {
    let mut claimed = Vec::new();
    for cidr in pod_cidrs(node).iter().map(IpNet::trunc) {
        let is_inside = settings.cluster_cidrs.iter().any(|cluster| cluster.contains(&cidr));
        if is_inside && claims.claim_cidr(cidr) {
            claimed.push(cidr);
        }
    }
    claimed
}

/// A key as the value of [`KEY_ANNOTATION`].
pub fn encode_key(key: PublicKey) -> String {
    BASE64_STANDARD.encode(key)
}

fn published_key(node: &Node) -> Option<PublicKey> {
    let text = node.metadata.annotations.as_ref()?.get(KEY_ANNOTATION)?;
    BASE64_STANDARD.decode(text).ok()?.try_into().ok()
}

fn choose_endpoint(node: &Node, own: &Node, settings: &Settings) -> Option<SocketAddr> {
    let prefers_v4 = settings.underlay.address.is_ipv4();
    let find =
        |node, kind| node_address(node, kind, prefers_v4).or_else(|| node_address(node, kind, !prefers_v4));

    // Nodes with the same external address are behind one NAT, which may not send their packets back inside.
    let address = match find(node, "ExternalIP") {
        Some(external) if settings.use_external_ip && find(own, "ExternalIP") != Some(external) => external,
        _ => find(node, "InternalIP")?,
    };

    // The packets for a pod's address would enter the tunnel again.
    let address = address.to_canonical();
    if address.is_loopback() || settings.cluster_cidrs.iter().any(|cluster| cluster.contains(&address)) {
        return None;
    }
    Some(SocketAddr::new(address, PORT))
}

/// The changes to the kernel's peers at the Unix time `now`. Sessions that work are not disturbed.
pub(super) fn peer_changes(plan: &Plan, current: &wireguard::Device, now: i64) -> Vec<Change> {
    let stale = current.peers.keys().filter(|key| !plan.peers.contains_key(*key));
    let mut changes: Vec<Change> = stale.copied().map(Change::RemovePeer).collect();

    let absent = wireguard::Peer::default();
    let attempt = usize::try_from(now.unsigned_abs() / ATTEMPT_SECONDS).unwrap_or(0);
    for (&key, wanted) in &plan.peers {
        let held = current.peers.get(&key).unwrap_or(&absent);
        if held.allowed_ips != wanted.cidrs {
            changes.push(Change::SetAllowedIps(key, wanted.cidrs.clone()));
        }

        // During a session the kernel knows better: a peer behind NAT calls from an address and port that no Node lists.
        let has_session = held.last_handshake != 0 && now - held.last_handshake < SESSION_SECONDS;
        if !has_session && !wanted.endpoints.is_empty() {
            let endpoint = wanted.endpoints[attempt % wanted.endpoints.len()];
            if held.endpoint != Some(endpoint) {
                changes.push(Change::SetEndpoint(key, endpoint));
            }
        }

        // Last, because it starts the first handshake.
        if held.keepalive != KEEPALIVE_SECONDS {
            changes.push(Change::SetKeepalive(key, KEEPALIVE_SECONDS));
        }
    }
    changes
}
