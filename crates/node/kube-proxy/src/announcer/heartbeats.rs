//! Heartbeats on the link, which spare the servers' disks a renewal of each address's Lease every second.
//!
//! A node's heartbeat says that it announces every address whose Lease names it, if it is eligible for that. A holder stops
//! renewing only while it hears all its rivals, so nodes on other links still see renewals.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use host::network::arp::{ArpEndpoint, MacAddress, Operation, Packet};
use offload::Mutex;
use sha2::{Digest, Sha256};
use tokio::time::Instant;

pub(super) const INTERVAL: Duration = Duration::from_millis(500);
/// The most nodes that are remembered, and for how long if there are that many.
const MAX_NODES: usize = 4096;
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// A heartbeat is an ARP probe, which changes no host's cache. Its target MAC address, which other hosts ignore, is this byte
/// and a hash of the Node. Nodes of different versions share a link, so none of this may change.
const MARKER: u8 = 0x1e;

/// What identifies a node's heartbeats. The UID tells it from its namesake in another cluster on the link.
pub(super) fn signature(node_name: &str, uid: &str) -> MacAddress {
    let mut bytes = [MARKER; 6];
    bytes[1..].copy_from_slice(&Sha256::digest(format!("{node_name} {uid}"))[..5]);
    MacAddress(bytes)
}

/// `address` is any load balancer address.
pub(super) fn packet(signature: MacAddress, own: MacAddress, address: Ipv4Addr) -> Packet {
    Packet {
        operation: Operation::Request,
        sender: ArpEndpoint { mac: own, address: Ipv4Addr::UNSPECIFIED },
        target: ArpEndpoint { mac: signature, address },
    }
}

pub(super) fn is_heartbeat(packet: &Packet) -> bool {
    packet.operation == Operation::Request
        && packet.sender.address.is_unspecified()
        && packet.target.mac.0[0] == MARKER
}

/// When each node was last heard, by its signature.
#[derive(Default)]
pub(super) struct Heard(Mutex<BTreeMap<MacAddress, Instant>>);

impl Heard {
    pub fn record(&self, heartbeat: &Packet) {
        let signature = heartbeat.target.mac;
        let mut heard = self.0.lock();
        if heard.len() >= MAX_NODES {
            heard.retain(|_, at| at.elapsed() < FORGET_AFTER);
        }
        if heard.len() < MAX_NODES || heard.contains_key(&signature) {
            heard.insert(signature, Instant::now());
        }
    }

    pub fn last(&self, signature: MacAddress) -> Option<Instant> {
        self.0.lock().get(&signature).copied()
    }
}
