//! The keys and peers of a kernel WireGuard device, over generic netlink (linux/wireguard.h). `links` creates the device.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use ring::rand::{SecureRandom, SystemRandom};
use rustix::net::AddressFamily;
use rustix::net::netlink::GENERIC;

use crate::network::netlink::{
    NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, Socket, attributes, decode_ip, find_attribute,
    put_attribute, put_generic_message, put_string,
};

const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;

const DEVICE_NAME: u16 = 2;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_PUBLIC_KEY: u16 = 4;
const DEVICE_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;

const PEER_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEPALIVE: u16 = 5;
const PEER_LAST_HANDSHAKE: u16 = 6;
const PEER_ALLOWED_IPS: u16 = 9;
const FLAG_REMOVE: u32 = 1;
const FLAG_REPLACE_ALLOWED_IPS: u32 = 2;

const ALLOWED_FAMILY: u16 = 1;
const ALLOWED_ADDRESS: u16 = 2;
const ALLOWED_PREFIX: u16 = 3;

/// The most allowed IPs in one [`Change`]. A netlink attribute holds 64 KiB.
pub const MAX_ALLOWED_IPS: usize = 1024;

/// A Curve25519 public key.
pub type PublicKey = [u8; 32];

/// A failure to read or change a device.
#[derive(Debug, thiserror::Error)]
pub enum WireGuardError {
    /// The module is neither built in nor installed.
    #[error(
        "this kernel has no WireGuard; install its module `wireguard`, or boot a kernel with CONFIG_WIREGUARD"
    )]
    Unsupported,
    /// A request failed.
    #[error("failed to configure the WireGuard device: {0}")]
    Request(#[from] io::Error),
}

/// The state of a device, without its private key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// `None` until it has a private key.
    pub public_key: Option<PublicKey>,
    /// UDP port.
    pub port: u16,
    /// Its peers.
    pub peers: BTreeMap<PublicKey, Peer>,
}

/// The state of a peer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peer {
    /// Where packets are sent. The kernel replaces it with the source of each authenticated packet.
    pub endpoint: Option<SocketAddr>,
    /// The destinations that are sent to this peer, and the only sources that are accepted from it.
    pub allowed_ips: BTreeSet<IpNet>,
    /// Seconds between keepalive packets; zero for none.
    pub keepalive: u16,
    /// Unix time of the last handshake; zero if there was none.
    pub last_handshake: i64,
}

/// One change to a device. One that sets a property of a peer creates that peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Gives the device a random private key, which only the kernel keeps.
    GenerateKey,
    /// Sets the UDP port.
    SetPort(u16),
    /// Sets [`Peer::endpoint`].
    SetEndpoint(PublicKey, SocketAddr),
    /// Replaces [`Peer::allowed_ips`].
    SetAllowedIps(PublicKey, BTreeSet<IpNet>),
    /// Sets [`Peer::keepalive`]. Turning it on starts a handshake.
    SetKeepalive(PublicKey, u16),
    /// Removes a peer and its sessions.
    RemovePeer(PublicKey),
}

/// Reads a device in this thread's network namespace. `None` if there is no such link.
pub async fn read(name: &'static str) -> Result<Option<Device>, WireGuardError> {
    run_blocking(move |socket, family| {
        let mut request = Vec::new();
        put_generic_message(&mut request, family, NLM_F_REQUEST | NLM_F_DUMP, 0, GET_DEVICE, |out| {
            put_attribute(out, DEVICE_NAME, |out| put_string(out, name));
        });

        match socket.dump(&request, |message| message.body.get(4..).map(<[u8]>::to_vec)) {
            Ok(parts) => Ok(Some(decode_device(&parts.concat()))),
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            Err(error) => Err(error),
        }
    })
    .await
}

/// Tries every change, in order, and returns the first error.
pub async fn apply(name: &'static str, changes: Vec<Change>) -> Result<(), WireGuardError> {
    run_blocking(move |socket, family| {
        let mut outcome = Ok(());
        for change in &changes {
            outcome = outcome.and(send_change(socket, family, name, change));
        }
        outcome
    })
    .await
}

/// Requests wait for the kernel's RTNL lock, and the first one for `modprobe`.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce(&Socket, u16) -> io::Result<T> + Send + 'static,
) -> Result<T, WireGuardError> {
    let socket = Socket::open(Some(GENERIC))?;
    let done = small_code::spawn_blocking(move || -> Result<T, WireGuardError> {
        let family = socket.generic_family("wireguard")?.ok_or(WireGuardError::Unsupported)?;
        Ok(work(&socket, family)?)
    });
    done.await.map_err(io::Error::from)?
}

fn send_change(socket: &Socket, family: u16, name: &str, change: &Change) -> io::Result<()> {
    let encoded = encode_change(change)?;
    let mut request = Vec::new();
    put_generic_message(&mut request, family, NLM_F_REQUEST | NLM_F_ACK, 0, SET_DEVICE, |out| {
        put_attribute(out, DEVICE_NAME, |out| put_string(out, name));
        out.extend(encoded);
    });

    socket.send(&request)?;
    socket.read_acknowledgements(0).map_err(|refused| refused.source)
}

fn encode_change(change: &Change) -> io::Result<Vec<u8>> {
    Ok(match change {
        Change::GenerateKey => {
            // The kernel clamps the bytes to a valid key.
            let mut key = [0; 32];
            SystemRandom::new().fill(&mut key).map_err(|_| io::Error::other("no random bytes for a key"))?;
            attribute(DEVICE_PRIVATE_KEY, &key)
        }
        Change::SetPort(port) => attribute(DEVICE_PORT, &port.to_ne_bytes()),
        Change::SetEndpoint(key, endpoint) => {
            encode_peer(key, 0, attribute(PEER_ENDPOINT, &encode_endpoint(*endpoint)))
        }
        Change::SetAllowedIps(_, all) if all.len() > MAX_ALLOWED_IPS => {
            return Err(io::Error::other(format!("a peer has more than {MAX_ALLOWED_IPS} allowed IPs")));
        }
        Change::SetAllowedIps(key, all) => {
            let list: Vec<u8> = all.iter().flat_map(encode_allowed_ip).collect();
            encode_peer(key, FLAG_REPLACE_ALLOWED_IPS, attribute(PEER_ALLOWED_IPS | NLA_F_NESTED, &list))
        }
        Change::SetKeepalive(key, seconds) => {
            encode_peer(key, 0, attribute(PEER_KEEPALIVE, &seconds.to_ne_bytes()))
        }
        Change::RemovePeer(key) => encode_peer(key, FLAG_REMOVE, Vec::new()),
    })
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_attribute(&mut out, kind, |out| out.extend(value));
    out
}

fn encode_peer(key: &PublicKey, flags: u32, property: Vec<u8>) -> Vec<u8> {
    let peer = [attribute(PEER_KEY, key), attribute(PEER_FLAGS, &flags.to_ne_bytes()), property];
    attribute(DEVICE_PEERS | NLA_F_NESTED, &attribute(NLA_F_NESTED, &peer.concat()))
}

fn encode_family(address: IpAddr) -> [u8; 2] {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    family.as_raw().to_ne_bytes()
}

fn encode_allowed_ip(net: &IpNet) -> Vec<u8> {
    let address = match net.addr() {
        IpAddr::V4(address) => attribute(ALLOWED_ADDRESS, &address.octets()),
        IpAddr::V6(address) => attribute(ALLOWED_ADDRESS, &address.octets()),
    };
    let family = attribute(ALLOWED_FAMILY, &encode_family(net.addr()));
    attribute(NLA_F_NESTED, &[family, address, attribute(ALLOWED_PREFIX, &[net.prefix_len()])].concat())
}

/// A `sockaddr_in` or `sockaddr_in6`.
fn encode_endpoint(endpoint: SocketAddr) -> Vec<u8> {
    let head = [encode_family(endpoint.ip()), endpoint.port().to_be_bytes()].concat();
    match endpoint.ip() {
        IpAddr::V4(address) => [&head[..], &address.octets(), &[0; 8]].concat(),
        IpAddr::V6(address) => [&head[..], &[0; 4], &address.octets(), &[0; 4]].concat(),
    }
}

/// Decodes the attributes of all messages of a dump. A peer may continue in the next message.
fn decode_device(bytes: &[u8]) -> Device {
    let mut device = Device::default();
    for (kind, value) in attributes(bytes) {
        match kind {
            DEVICE_PUBLIC_KEY => device.public_key = value.try_into().ok(),
            DEVICE_PORT => device.port = value.try_into().map_or(0, u16::from_ne_bytes),
            DEVICE_PEERS => {
                for (_, peer) in attributes(value) {
                    if let Some(key) = find_attribute(peer, PEER_KEY).and_then(<[u8]>::first_chunk) {
                        decode_peer(peer, device.peers.entry(*key).or_default());
                    }
                }
            }
            _ => {}
        }
    }
    device
}

fn decode_peer(bytes: &[u8], peer: &mut Peer) {
    for (kind, value) in attributes(bytes) {
        match kind {
            PEER_ENDPOINT => peer.endpoint = decode_endpoint(value),
            PEER_KEEPALIVE => peer.keepalive = value.try_into().map_or(0, u16::from_ne_bytes),
            PEER_LAST_HANDSHAKE => {
                peer.last_handshake = value.first_chunk().copied().map_or(0, i64::from_ne_bytes)
            }
            PEER_ALLOWED_IPS => {
                peer.allowed_ips.extend(attributes(value).filter_map(|(_, one)| decode_allowed_ip(one)))
            }
            _ => {}
        }
    }
}

fn decode_allowed_ip(bytes: &[u8]) -> Option<IpNet> {
    let address = decode_ip(find_attribute(bytes, ALLOWED_ADDRESS)?)?;
    IpNet::new(address, *find_attribute(bytes, ALLOWED_PREFIX)?.first()?).ok()
}

fn decode_endpoint(bytes: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*bytes.get(2..)?.first_chunk()?);
    // Only a `sockaddr_in6` is long enough for the first range.
    let address = bytes.get(8..24).or(bytes.get(4..8))?;
    Some(SocketAddr::new(decode_ip(address)?, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_assembled_from_several_messages() {
        let key = [7; 32];
        let cidrs: [IpNet; 2] = ["10.42.1.0/24", "fd42:0:0:1::/64"].map(|text| text.parse().unwrap());
        for endpoint in ["192.0.2.1:51820", "[2001:db8::1]:1"].map(|text| text.parse().unwrap()) {
            let changes = [
                Change::SetEndpoint(key, endpoint),
                Change::SetKeepalive(key, 25),
                Change::SetAllowedIps(key, [cidrs[0]].into()),
                Change::SetAllowedIps(key, [cidrs[1]].into()),
            ];
            let device = decode_device(&changes.map(|change| encode_change(&change).unwrap()).concat());
            let peer = Peer {
                endpoint: Some(endpoint),
                allowed_ips: cidrs.into(),
                keepalive: 25,
                last_handshake: 0,
            };
            assert_eq!(device.peers, [(key, peer)].into());
        }
    }
}
