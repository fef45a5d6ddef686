//! The IPVS netlink wire format (linux/ip_vs.h, linux/genetlink.h). Pure.

use std::net::Ipv4Addr;

use super::{Change, Destination, Load, Scheduling, VirtualService};
use crate::network::netlink::{
    NLA_F_NESTED, NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, attributes, find_attribute, put_attribute,
    put_generic_message, put_string,
};

/// The generic netlink family's name; the kernel assigns its ID.
pub(super) const NAME: &str = "IPVS";

const NEW_SERVICE: u8 = 1;
const SET_SERVICE: u8 = 2;
const DELETE_SERVICE: u8 = 3;
const GET_SERVICE: u8 = 4;
const NEW_DESTINATION: u8 = 5;
const SET_DESTINATION: u8 = 6;
const DELETE_DESTINATION: u8 = 7;
const GET_DESTINATION: u8 = 8;
const FLUSH: u8 = 17;

/// Top-level attributes.
const SERVICE: u16 = 1;
const DESTINATION: u16 = 2;

mod service {
    pub(super) const FAMILY: u16 = 1;
    pub(super) const PROTOCOL: u16 = 2;
    pub(super) const ADDRESS: u16 = 3;
    pub(super) const PORT: u16 = 4;
    pub(super) const SCHEDULER: u16 = 6;
    pub(super) const FLAGS: u16 = 7;
    pub(super) const TIMEOUT: u16 = 8;
    pub(super) const NETMASK: u16 = 9;
}

mod destination {
    pub(super) const ADDRESS: u16 = 1;
    pub(super) const PORT: u16 = 2;
    pub(super) const METHOD: u16 = 3;
    pub(super) const WEIGHT: u16 = 4;
    pub(super) const UPPER: u16 = 5;
    pub(super) const LOWER: u16 = 6;
    pub(super) const ACTIVE: u16 = 7;
    pub(super) const INACTIVE: u16 = 8;
    pub(super) const FAMILY: u16 = 11;
}

const IPV4: u16 = 2;
/// `IP_VS_SVC_F_PERSISTENT`: session affinity.
const PERSISTENT: u32 = 1;
/// The flags that user space may set.
const SETTABLE_FLAGS: u32 = PERSISTENT | 4 | 8 | 16;
/// `IP_VS_CONN_F_MASQ`: forwarding by NAT.
const FORWARD_NAT: u32 = 0;

pub(super) fn put_change(out: &mut Vec<u8>, family: u16, sequence: u32, change: &Change) {
    let (command, service, scheduling) = match change {
        Change::AddService(service, scheduling) => (NEW_SERVICE, service, Some(scheduling)),
        Change::SetService(service, scheduling) => (SET_SERVICE, service, Some(scheduling)),
        Change::RemoveService(service) => (DELETE_SERVICE, service, None),
        Change::AddDestination(service, ..) => (NEW_DESTINATION, service, None),
        Change::SetDestination(service, ..) => (SET_DESTINATION, service, None),
        Change::RemoveDestination(service, _) => (DELETE_DESTINATION, service, None),
    };

    put_generic_message(out, family, NLM_F_REQUEST | NLM_F_ACK, sequence, command, |out| {
        put_attribute(out, SERVICE | NLA_F_NESTED, |out| service_body(out, *service, scheduling));
        match change {
            Change::AddDestination(_, to, weight) | Change::SetDestination(_, to, weight) => {
                put_attribute(out, DESTINATION | NLA_F_NESTED, |out| {
                    destination_body(out, *to, Some(*weight))
                });
            }
            Change::RemoveDestination(_, to) => {
                put_attribute(out, DESTINATION | NLA_F_NESTED, |out| destination_body(out, *to, None));
            }
            _ => {}
        }
    });
}

pub(super) fn services_request(family: u16) -> Vec<u8> {
    let mut out = Vec::new();
    put_generic_message(&mut out, family, NLM_F_REQUEST | NLM_F_DUMP, 0, GET_SERVICE, |_| {});
    out
}

pub(super) fn destinations_request(family: u16, of: VirtualService) -> Vec<u8> {
    let mut out = Vec::new();
    put_generic_message(&mut out, family, NLM_F_REQUEST | NLM_F_DUMP, 0, GET_DESTINATION, |out| {
        put_attribute(out, SERVICE | NLA_F_NESTED, |out| service_body(out, of, None));
    });
    out
}

pub(super) fn flush_request(family: u16) -> Vec<u8> {
    let mut out = Vec::new();
    put_generic_message(&mut out, family, NLM_F_REQUEST | NLM_F_ACK, 0, FLUSH, |_| {});
    out
}

fn service_body(out: &mut Vec<u8>, service: VirtualService, scheduling: Option<&Scheduling>) {
    put_attribute(out, service::FAMILY, |out| out.extend(IPV4.to_ne_bytes()));
    put_attribute(out, service::PROTOCOL, |out| out.extend(u16::from(service.protocol).to_ne_bytes()));
    put_attribute(out, service::ADDRESS, |out| address_body(out, service.address));
    put_attribute(out, service::PORT, |out| out.extend(service.port.to_be_bytes()));

    let Some(Scheduling { scheduler, persistence }) = scheduling else { return };
    put_attribute(out, service::SCHEDULER, |out| put_string(out, scheduler));
    put_attribute(out, service::FLAGS, |out| {
        let flags = if persistence.is_some() { PERSISTENT } else { 0 };
        out.extend(flags.to_ne_bytes());
        out.extend(SETTABLE_FLAGS.to_ne_bytes());
    });
    put_attribute(out, service::TIMEOUT, |out| out.extend(persistence.unwrap_or(0).to_ne_bytes()));
    // Affinity per client address.
    put_attribute(out, service::NETMASK, |out| out.extend(u32::MAX.to_ne_bytes()));
}

fn destination_body(out: &mut Vec<u8>, (address, port): Destination, weight: Option<u32>) {
    put_attribute(out, destination::ADDRESS, |out| address_body(out, address));
    put_attribute(out, destination::PORT, |out| out.extend(port.to_be_bytes()));
    put_attribute(out, destination::FAMILY, |out| out.extend(IPV4.to_ne_bytes()));

    let Some(weight) = weight else { return };
    // No bounds on connections.
    for (kind, value) in [
        (destination::METHOD, FORWARD_NAT),
        (destination::WEIGHT, weight),
        (destination::UPPER, 0),
        (destination::LOWER, 0),
    ] {
        put_attribute(out, kind, |out| out.extend(value.to_ne_bytes()));
    }
}

/// The field is large enough for IPv6.
fn address_body(out: &mut Vec<u8>, address: Ipv4Addr) {
    out.extend(address.octets());
    out.extend([0; 12]);
}

/// Decodes a dumped service; `None` for IPv6 and fwmark services, which are not Skiff's.
pub(super) fn decode_service(body: &[u8]) -> Option<(VirtualService, Scheduling)> {
    let mut protocol = None;
    let mut address = None;
    let mut port = None;
    let mut flags = 0;
    let mut scheduler = String::new();
    let mut timeout = 0;
    for (kind, value) in nested_attributes(body, SERVICE)? {
        match kind {
            service::FAMILY if read_u16(value)? != IPV4 => return None,
            service::PROTOCOL => protocol = Some(read_u16(value)?),
            service::ADDRESS => address = Some(Ipv4Addr::from(*value.first_chunk::<4>()?)),
            service::PORT => port = Some(u16::from_be_bytes(*value.first_chunk()?)),
            service::SCHEDULER => {
                scheduler = String::from_utf8_lossy(value).trim_end_matches('\0').to_owned()
            }
            service::FLAGS => flags = read_u32(value)?,
            service::TIMEOUT => timeout = read_u32(value)?,
            _ => {}
        }
    }

    let protocol = u8::try_from(protocol?).ok()?;
    let persistence = (flags & PERSISTENT != 0).then_some(timeout);
    Some((VirtualService { address: address?, protocol, port: port? }, Scheduling { scheduler, persistence }))
}

pub(super) fn decode_destination(body: &[u8]) -> Option<(Destination, Load)> {
    let mut address = None;
    let mut port = None;
    let mut load = Load::default();
    for (kind, value) in nested_attributes(body, DESTINATION)? {
        match kind {
            destination::ADDRESS => address = Some(Ipv4Addr::from(*value.first_chunk::<4>()?)),
            destination::PORT => port = Some(u16::from_be_bytes(*value.first_chunk()?)),
            destination::WEIGHT => load.weight = read_u32(value)?,
            destination::ACTIVE | destination::INACTIVE => {
                load.connections = load.connections.saturating_add(read_u32(value)?);
            }
            destination::FAMILY if read_u16(value)? != IPV4 => return None,
            _ => {}
        }
    }
    Some(((address?, port?), load))
}

fn nested_attributes(body: &[u8], kind: u16) -> Option<impl Iterator<Item = (u16, &[u8])>> {
    find_attribute(body.get(4..)?, kind).map(attributes)
}

fn read_u16(value: &[u8]) -> Option<u16> {
    Some(u16::from_ne_bytes(*value.first_chunk()?))
}

fn read_u32(value: &[u8]) -> Option<u32> {
    Some(u32::from_ne_bytes(*value.first_chunk()?))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;
    use crate::network::netlink::messages;

    const WEB: VirtualService =
        VirtualService { address: Ipv4Addr::new(10, 43, 0, 9), protocol: 6, port: 80 };

    fn encoded(of: &Change) -> Vec<u8> {
        let mut out = Vec::new();
        put_change(&mut out, 0x20, 7, of);
        out
    }

    /// Byte by byte what `ipvsadm -A -t 10.43.0.9:80 -s rr -p 60` sends, but for the kernel's numbers for us.
    #[test]
    fn a_service_is_written_as_the_kernel_reads_it() {
        let scheduling = Scheduling { scheduler: "rr".to_owned(), persistence: Some(60) };
        let bytes = encoded(&Change::AddService(WEB, scheduling));
        let expected: &[&[u8]] = &[
            &[104, 0, 0, 0, 0x20, 0, 5, 0, 7, 0, 0, 0, 0, 0, 0, 0],
            &[1, 1, 0, 0],
            &[84, 0, 1, 0x80],
            &[6, 0, 1, 0, 2, 0, 0, 0],
            &[6, 0, 2, 0, 6, 0, 0, 0],
            &[20, 0, 3, 0, 10, 43, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[6, 0, 4, 0, 0, 80, 0, 0],
            &[7, 0, 6, 0, b'r', b'r', 0, 0],
            &[12, 0, 7, 0, 1, 0, 0, 0, 0x1d, 0, 0, 0],
            &[8, 0, 8, 0, 60, 0, 0, 0],
            &[8, 0, 9, 0, 255, 255, 255, 255],
        ];
        assert_eq!(bytes, expected.concat());
    }

    #[test]
    fn a_destination_is_written_with_its_service() {
        let bytes = encoded(&Change::SetDestination(WEB, (Ipv4Addr::new(10, 42, 0, 1), 8080), 0));
        let tail: &[&[u8]] = &[
            &[72, 0, 2, 0x80],
            &[20, 0, 1, 0, 10, 42, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0],
            &[6, 0, 2, 0, 0x1f, 0x90, 0, 0],
            &[6, 0, 11, 0, 2, 0, 0, 0],
            &[8, 0, 3, 0, 0, 0, 0, 0],
            &[8, 0, 4, 0, 0, 0, 0, 0],
            &[8, 0, 5, 0, 0, 0, 0, 0],
            &[8, 0, 6, 0, 0, 0, 0, 0],
        ];
        assert_eq!(bytes[16], SET_DESTINATION);
        assert!(bytes.ends_with(&tail.concat()), "{bytes:?}");
        let short = encoded(&Change::RemoveDestination(WEB, (Ipv4Addr::new(10, 42, 0, 1), 8080)));
        assert_eq!((short[16], short.len()), (DELETE_DESTINATION, bytes.len() - 32));
    }

    /// A response truncated at any point yields nothing, and no panic.
    #[test]
    fn messages_round_trip_and_truncated_ones_are_skipped() {
        for persistence in [None, Some(60)] {
            let scheduling = Scheduling { scheduler: "wlc".to_owned(), persistence };
            let bytes = encoded(&Change::AddService(WEB, scheduling.clone()));
            let message = messages(&bytes).next().expect("a message");
            assert_eq!(decode_service(message.body), Some((WEB, scheduling)));
            for end in 0..message.body.len() {
                assert_eq!(decode_service(&message.body[..end]), None, "cut at {end}");
            }
        }
        let to = (Ipv4Addr::new(10, 42, 0, 1), 8080);
        let mut body = vec![0; 4];
        put_attribute(&mut body, DESTINATION | NLA_F_NESTED, |out| {
            destination_body(out, to, Some(1));
            put_attribute(out, destination::ACTIVE, |out| out.extend(3_u32.to_ne_bytes()));
            put_attribute(out, destination::INACTIVE, |out| out.extend(4_u32.to_ne_bytes()));
        });
        assert_eq!(decode_destination(&body), Some((to, Load { weight: 1, connections: 7 })));
        assert_eq!(decode_destination(&body[..40]), None);
    }

    #[test]
    fn services_that_are_not_ours_to_read_are_passed_over() {
        let mut six = vec![0; 4];
        put_attribute(&mut six, SERVICE | NLA_F_NESTED, |out| {
            put_attribute(out, service::FAMILY, |out| out.extend(10_u16.to_ne_bytes()));
            put_attribute(out, service::PROTOCOL, |out| out.extend(6_u16.to_ne_bytes()));
        });
        assert_eq!(decode_service(&six), None);
        let mut marked = vec![0; 4];
        put_attribute(&mut marked, SERVICE | NLA_F_NESTED, |out| {
            put_attribute(out, service::FAMILY, |out| out.extend(IPV4.to_ne_bytes()));
            put_attribute(out, 5, |out| out.extend(77_u32.to_ne_bytes()));
        });
        assert_eq!(decode_service(&marked), None);
    }
}
