//! The kernel's connection tracking over netlink, in the network namespace of the calling thread.

use std::io;
use std::net::SocketAddr;

use rustix::net::netlink::NETFILTER;

use crate::network::ip_family::IpFamily;
use crate::network::netlink::{
    self, NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, Socket, find_attribute,
};

// From linux/netfilter/nfnetlink_conntrack.h. The high byte of a message type is the subsystem.
const IPCTNL_MSG_CT_GET: u16 = 0x101;
const IPCTNL_MSG_CT_DELETE: u16 = 0x102;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_ZONE: u16 = 18;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_SRC_PORT: u16 = 2;
const CTA_PROTO_DST_PORT: u16 = 3;

/// Size of `struct nfgenmsg`.
const HEADER_BYTES: usize = 4;

/// A tracked flow. Its ports are zero if the protocol has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Flow {
    /// Whether the protocol is UDP.
    pub is_udp: bool,
    /// The client.
    pub source: SocketAddr,
    /// Where the client sends to.
    pub destination: SocketAddr,
    /// The source of replies; the same as `destination` without NAT.
    pub reply_source: SocketAddr,
}

/// Selects flows.
pub type FlowFilter = Box<dyn Fn(&Flow) -> bool + Send>;

/// Lists the UDP flows of a family.
pub async fn list_udp_flows(family: IpFamily) -> io::Result<Vec<Flow>> {
    let socket = Socket::open(Some(NETFILTER))?;
    let listing = small_code::spawn_blocking(move || {
        socket.dump(&encode_listing(family), |message| {
            decode_flow(family, message.body.get(HEADER_BYTES..)?).filter(|flow| flow.is_udp)
        })
    });
    listing.await?
}

/// Deletes the selected flows, so that their next packet meets the current rules.
pub async fn delete_flows(family: IpFamily, is_selected: FlowFilter) -> io::Result<()> {
    let socket = Socket::open(Some(NETFILTER))?;
    small_code::spawn_blocking(move || delete_selected(&socket, family, &is_selected)).await?
}

fn delete_selected(socket: &Socket, family: IpFamily, is_selected: &FlowFilter) -> io::Result<()> {
    let deletions = socket.dump(&encode_listing(family), |message| {
        let entry = message.body.get(HEADER_BYTES..)?;
        if !is_selected(&decode_flow(family, entry)?) {
            return None;
        }
        let original = find_attribute(entry, CTA_TUPLE_ORIG)?;
        Some(encode_deletion(family, original, find_attribute(entry, CTA_ZONE)))
    })?;

    for deletion in deletions {
        socket.send(&deletion)?;
        // An entry may have expired since it was listed.
        if let Err(refused) = socket.read_acknowledgements(0)
            && refused.source.kind() != io::ErrorKind::NotFound
        {
            return Err(refused.source);
        }
    }
    Ok(())
}

fn family_header(family: IpFamily) -> [u8; HEADER_BYTES] {
    [family.select(libc::AF_INET, libc::AF_INET6) as u8, 0, 0, 0]
}

fn encode_listing(family: IpFamily) -> Vec<u8> {
    let mut request = Vec::new();
    let header = family_header(family);
    netlink::put_message(&mut request, IPCTNL_MSG_CT_GET, NLM_F_REQUEST | NLM_F_DUMP, 0, |out| {
        out.extend(header)
    });
    request
}

fn encode_deletion(family: IpFamily, original: &[u8], zone: Option<&[u8]>) -> Vec<u8> {
    let mut request = Vec::new();
    netlink::put_message(&mut request, IPCTNL_MSG_CT_DELETE, NLM_F_REQUEST | NLM_F_ACK, 0, |out| {
        out.extend(family_header(family));
        netlink::put_attribute(out, CTA_TUPLE_ORIG | NLA_F_NESTED, |out| out.extend(original));
        if let Some(zone) = zone {
            netlink::put_attribute(out, CTA_ZONE, |out| out.extend(zone));
        }
    });
    request
}

fn decode_flow(family: IpFamily, entry: &[u8]) -> Option<Flow> {
    let original = find_attribute(entry, CTA_TUPLE_ORIG)?;
    let reply = find_attribute(entry, CTA_TUPLE_REPLY)?;
    let protocol = find_attribute(find_attribute(original, CTA_TUPLE_PROTO)?, CTA_PROTO_NUM)?;

    let source = family.select(CTA_IP_V4_SRC, CTA_IP_V6_SRC);
    let destination = family.select(CTA_IP_V4_DST, CTA_IP_V6_DST);
    Some(Flow {
        is_udp: protocol == [libc::IPPROTO_UDP as u8],
        source: decode_endpoint(original, source, CTA_PROTO_SRC_PORT)?,
        destination: decode_endpoint(original, destination, CTA_PROTO_DST_PORT)?,
        reply_source: decode_endpoint(reply, source, CTA_PROTO_SRC_PORT)?,
    })
}

fn decode_endpoint(tuple: &[u8], address_kind: u16, port_kind: u16) -> Option<SocketAddr> {
    let port = find_attribute(find_attribute(tuple, CTA_TUPLE_PROTO)?, port_kind);
    let port = port.and_then(|bytes| bytes.first_chunk()).map_or(0, |bytes| u16::from_be_bytes(*bytes));
    let octets = find_attribute(find_attribute(tuple, CTA_TUPLE_IP)?, address_kind)?;
    Some(SocketAddr::new(netlink::decode_ip(octets)?, port))
}
