//! Turns a query into a response, or into the decision to forward it. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use simple_dns::rdata::{A, AAAA, CNAME, OPT, PTR, RData, SOA, SRV, TXT};
use simple_dns::{CLASS, Name, OPCODE, Packet, PacketFlag, QTYPE, Question, RCODE, ResourceRecord, TYPE};

use crate::wire;
use crate::zone::{Lookup, RecordData, Zone};

/// Record TTL in seconds: short, since endpoints change.
const TTL: u32 = 5;
/// The UDP payload that every client accepts (RFC 1035), and the largest sent (RFC 9715, to avoid fragmentation).
const MIN_UDP_PAYLOAD: u16 = 512;
const MAX_UDP_PAYLOAD: u16 = 1232;
/// The size of a record with a compressed name and no data.
const MIN_RECORD_BYTES: usize = 12;

/// The outcome of resolving a query in the zone.
#[derive(Debug)]
pub enum Verdict {
    /// Send this response.
    Answer(Vec<u8>),
    /// Forward the query upstream.
    Forward,
    /// The name is a CNAME for an external one: send this query upstream, and pass the response to [`followed`].
    Follow(Vec<u8>),
    /// Not a query; do not respond.
    Ignore,
}

/// The transport of a response, which limits its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    /// One datagram.
    Udp,
    /// Up to 64 KiB.
    Tcp,
}

/// Answers a query from the zone, with the records in the zone's order.
pub fn answer(zone: &Zone, query: &[u8], transport: Transport) -> Verdict {
    rotated_answer(zone, query, transport, 0)
}

/// Answers a query from the zone, with the records rotated by `rotation`, since most clients use only the first.
pub fn rotated_answer(zone: &Zone, query: &[u8], transport: Transport, rotation: u64) -> Verdict {
    let Ok(packet) = Packet::parse(query) else { return malformed(query) };
    if packet.has_flags(PacketFlag::RESPONSE) {
        return Verdict::Ignore;
    }
    let [question] = packet.questions.as_slice() else { return fail(&packet, RCODE::FormatError) };
    if packet.opcode() != OPCODE::StandardQuery {
        return fail(&packet, RCODE::NotImplemented);
    }
    if matches!(question.qtype, QTYPE::AXFR | QTYPE::IXFR) {
        return fail(&packet, RCODE::Refused);
    }
    let mut reply = reply_to(&packet);
    match fill(zone, question, &mut reply) {
        Filled::Complete => {
            rotate(&mut reply.answers, rotation);
            finish(reply, &packet, transport)
        }
        Filled::NotOurs => Verdict::Forward,
        Filled::NotYet => fail(&packet, RCODE::ServerFailure),
        Filled::Leads(target) => match question_about(&target, question, &packet) {
            Ok(query) => Verdict::Follow(query),
            Err(_) => fail(&packet, RCODE::ServerFailure),
        },
    }
}

/// The response to a query for a CNAME of an external name, given the upstream's response for that name.
pub fn followed(zone: &Zone, query: &[u8], upstream: &[u8], transport: Transport) -> Verdict {
    let (Ok(packet), Ok(outside)) = (Packet::parse(query), Packet::parse(upstream)) else {
        return malformed(query);
    };
    let [question] = packet.questions.as_slice() else { return fail(&packet, RCODE::FormatError) };
    let mut reply = reply_to(&packet);
    match fill(zone, question, &mut reply) {
        Filled::Leads(_) => {}
        // The CNAME was removed during the upstream query.
        _ => return fail(&packet, RCODE::ServerFailure),
    }
    reply.answers.extend(outside.answers.iter().map(|record| record.clone().into_owned()));
    *reply.rcode_mut() = outside.rcode();
    if outside.has_flags(PacketFlag::TRUNCATION) {
        reply.set_flags(PacketFlag::TRUNCATION);
    }
    finish(reply, &packet, transport)
}

/// The name in a query, in lower case without the final dot.
pub fn queried_name(query: &[u8]) -> Option<String> {
    let name = Packet::parse(query).ok()?.questions.first()?.qname.to_string();
    Some(name.trim_end_matches('.').to_ascii_lowercase())
}

/// A response that was received over TCP, truncated for the client that sent `query` over UDP.
pub fn fit_datagram(query: &[u8], response: Vec<u8>) -> Option<Vec<u8>> {
    fit(&Packet::parse(query).ok()?, response, Transport::Udp)
}

/// CNAMEs stay first: resolvers follow the chain in order.
fn rotate(records: &mut [ResourceRecord<'_>], rotation: u64) {
    let aliases = records.iter().take_while(|record| matches!(record.rdata, RData::CNAME(_))).count();
    let rest = &mut records[aliases..];
    if let Some(steps) = rotation.checked_rem(rest.len() as u64) {
        rest.rotate_left(usize::try_from(steps).unwrap_or(0));
    }
}

/// How far the zone could answer.
enum Filled {
    Complete,
    NotOurs,
    NotYet,
    /// Up to a CNAME for this external name.
    Leads(String),
}

const MAX_CNAME_CHAIN: usize = 8;

fn fill(zone: &Zone, question: &Question<'_>, reply: &mut Packet<'_>) -> Filled {
    let mut owner = question.qname.clone().into_owned();
    for _ in 0..MAX_CNAME_CHAIN {
        let name = owner.to_string().to_ascii_lowercase();
        match zone.look_up(name.trim_end_matches('.')) {
            Lookup::Outside if reply.answers.is_empty() => return Filled::NotOurs,
            Lookup::Outside => return Filled::Leads(name),
            Lookup::NotYet => return Filled::NotYet,
            Lookup::Missing => *reply.rcode_mut() = RCODE::NameError,
            Lookup::Parent => {}
            Lookup::Pod(address) => push(reply, &owner, question, &RecordData::Address(address)),
            Lookup::Found(data) => {
                data.iter().for_each(|data| push(reply, &owner, question, data));
                if let Some(target) = alias(data, question) {
                    owner = owned(target);
                    continue;
                }
            }
        }
        break;
    }
    if reply.answers.is_empty() {
        reply.name_servers.extend(authority(zone));
    }
    Filled::Complete
}

/// The CNAME target to follow. A query for the CNAME itself follows none.
fn alias<'a>(data: &'a BTreeSet<RecordData>, question: &Question<'_>) -> Option<&'a str> {
    if matches!(question.qtype, QTYPE::ANY | QTYPE::TYPE(TYPE::CNAME)) {
        return None;
    }
    data.iter().find_map(|data| match data {
        RecordData::Cname(target) => Some(target.as_str()),
        _ => None,
    })
}

/// The same query for another name, with the client's EDNS payload size.
fn question_about(name: &str, question: &Question<'_>, packet: &Packet<'_>) -> simple_dns::Result<Vec<u8>> {
    let mut query = Packet::new_query(packet.id());
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(owned(name), question.qtype, question.qclass, false));
    if let Some(option) = packet.opt() {
        *query.opt_mut() = Some(own_option(option.udp_packet_size));
    }
    query.build_bytes_vec()
}

fn own_option(udp_packet_size: u16) -> OPT<'static> {
    OPT { opt_codes: Vec::new(), udp_packet_size, version: 0 }
}

/// A SERVFAIL response.
pub fn server_failure(query: &[u8]) -> Option<Vec<u8>> {
    match fail(&Packet::parse(query).ok()?, RCODE::ServerFailure) {
        Verdict::Answer(bytes) => Some(bytes),
        Verdict::Forward | Verdict::Follow(_) | Verdict::Ignore => None,
    }
}

fn reply_to<'a>(packet: &Packet<'a>) -> Packet<'a> {
    let mut reply = Packet::new_reply(packet.id());
    reply.questions.clone_from(&packet.questions);
    reply.set_flags(PacketFlag::AUTHORITATIVE_ANSWER | PacketFlag::RECURSION_AVAILABLE);
    if packet.has_flags(PacketFlag::RECURSION_DESIRED) {
        reply.set_flags(PacketFlag::RECURSION_DESIRED);
    }
    // A query with EDNS gets a response with EDNS (RFC 6891).
    if packet.opt().is_some() {
        *reply.opt_mut() = Some(own_option(MAX_UDP_PAYLOAD));
    }
    reply
}

/// Adds a record if it has the queried type. A CNAME matches every type.
fn push(reply: &mut Packet<'_>, owner: &Name<'_>, question: &Question<'_>, data: &RecordData) {
    let (kind, data) = match data {
        RecordData::Address(IpAddr::V4(address)) => (TYPE::A, RData::A(A { address: address.to_bits() })),
        RecordData::Address(IpAddr::V6(address)) => {
            (TYPE::AAAA, RData::AAAA(AAAA { address: address.to_bits() }))
        }
        RecordData::Cname(target) => (TYPE::CNAME, RData::CNAME(CNAME(owned(target)))),
        RecordData::Ptr(target) => (TYPE::PTR, RData::PTR(PTR(owned(target)))),
        RecordData::Srv(port, target) => {
            (TYPE::SRV, RData::SRV(SRV { priority: 0, weight: 100, port: *port, target: owned(target) }))
        }
        RecordData::Txt(text) => match TXT::new().with_string(text) {
            Ok(text) => (TYPE::TXT, RData::TXT(text.into_owned())),
            Err(_) => return,
        },
    };
    let requested =
        matches!(question.qtype, QTYPE::ANY) || question.qtype == QTYPE::TYPE(kind) || kind == TYPE::CNAME;
    if requested {
        reply.answers.push(ResourceRecord::new(owner.clone().into_owned(), CLASS::IN, TTL, data));
    }
}

/// Names of the zone come from validated objects; the domain from a validated flag.
fn owned(name: &str) -> Name<'static> {
    Name::new_unchecked(name).into_owned()
}

/// The SOA record, which allows negative caching for the usual TTL.
fn authority(zone: &Zone) -> Option<ResourceRecord<'static>> {
    let soa = SOA {
        mname: owned(&format!("ns.dns.{}", zone.domain())),
        rname: owned(&format!("hostmaster.{}", zone.domain())),
        serial: 1,
        refresh: 7200,
        retry: 1800,
        expire: 86400,
        minimum: TTL,
    };
    Some(ResourceRecord::new(owned(zone.domain()), CLASS::IN, TTL, RData::SOA(soa)))
}

fn finish(mut reply: Packet<'_>, query: &Packet<'_>, transport: Transport) -> Verdict {
    // No more than this can fit, so the rest need not be encoded.
    reply.answers.truncate(size_limit(query, transport) / MIN_RECORD_BYTES + 1);
    match reply.build_bytes_vec_compressed().ok().and_then(|bytes| fit(query, bytes, transport)) {
        Some(bytes) => Verdict::Answer(bytes),
        None => fail(query, RCODE::ServerFailure),
    }
}

fn size_limit(query: &Packet<'_>, transport: Transport) -> usize {
    match transport {
        Transport::Tcp => usize::from(u16::MAX),
        Transport::Udp => {
            let offered = query.opt().map_or(MIN_UDP_PAYLOAD, |option| option.udp_packet_size);
            usize::from(offered.clamp(MIN_UDP_PAYLOAD, MAX_UDP_PAYLOAD))
        }
    }
}

/// The response, or as many of its answer records as fit.
fn fit(query: &Packet<'_>, response: Vec<u8>, transport: Transport) -> Option<Vec<u8>> {
    let limit = size_limit(query, transport);
    if response.len() <= limit {
        return Some(response);
    }
    let option = wire::option_record(MAX_UDP_PAYLOAD);
    wire::truncate(&response, limit, if query.opt().is_some() { &option } else { &[] })
}

fn fail(query: &Packet<'_>, code: RCODE) -> Verdict {
    let mut reply = reply_to(query);
    reply.remove_flags(PacketFlag::AUTHORITATIVE_ANSWER);
    *reply.rcode_mut() = code;
    built(&reply)
}

fn built(reply: &Packet<'_>) -> Verdict {
    match reply.build_bytes_vec_compressed() {
        Ok(bytes) => Verdict::Answer(bytes),
        Err(error) => {
            tracing::warn!(%error, "failed to encode a DNS response");
            Verdict::Ignore
        }
    }
}

/// A header is enough for a FORMERR response.
fn malformed(query: &[u8]) -> Verdict {
    let Some((header, _)) = query.split_first_chunk::<12>() else { return Verdict::Ignore };
    if header[2] & 0x80 != 0 {
        return Verdict::Ignore;
    }
    let mut reply = Packet::new_reply(u16::from_be_bytes([header[0], header[1]]));
    *reply.rcode_mut() = RCODE::FormatError;
    built(&reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Service;
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use k8s_openapi::serde_json::{from_value, json};
    use simple_dns::QCLASS;

    fn zone(endpoints: usize) -> Zone {
        let service: Box<Service> = from_value(json!({
            "metadata": {"name": "web", "namespace": "shop"}, "spec": {"clusterIP": "None", "ports": [{"port": 80}]}
        }))
        .unwrap();
        let addresses: Vec<_> = (0..endpoints)
            .map(|n| json!({"addresses": [format!("10.42.{}.{}", n / 250, n % 250 + 1)]}))
            .collect();
        let slice: Box<EndpointSlice> = from_value(json!({
            "metadata": {"name": "s", "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "endpoints": addresses, "ports": []
        }))
        .unwrap();
        Zone::build("cluster.local", &[service], &[slice])
    }

    fn query(name: &str, kind: TYPE) -> Vec<u8> {
        let mut packet = Packet::new_query(7);
        packet.questions.push(Question::new(
            Name::new_unchecked(name),
            kind.into(),
            QCLASS::CLASS(CLASS::IN),
            false,
        ));
        packet.build_bytes_vec().unwrap()
    }

    fn send_request(zone: &Zone, name: &str, kind: TYPE, transport: Transport) -> (RCODE, usize, bool) {
        match answer(zone, &query(name, kind), transport) {
            Verdict::Answer(bytes) => {
                let packet = Packet::parse(&bytes).unwrap();
                assert_eq!(packet.id(), 7);
                (packet.rcode(), packet.answers.len(), packet.has_flags(PacketFlag::TRUNCATION))
            }
            other => panic!("{name}: {other:?}"),
        }
    }

    #[test]
    fn lookups_ignore_case_and_respect_record_types() {
        let zone = zone(3);
        let name = "Web.shop.SVC.cluster.local";
        assert_eq!(send_request(&zone, name, TYPE::A, Transport::Udp), (RCODE::NoError, 3, false));
        assert_eq!(
            send_request(&zone, name, TYPE::AAAA, Transport::Udp),
            (RCODE::NoError, 0, false),
            "exists, no such type"
        );
        assert_eq!(
            send_request(&zone, "no.shop.svc.cluster.local", TYPE::A, Transport::Udp),
            (RCODE::NameError, 0, false)
        );
        assert!(matches!(answer(&zone, &query("example.org", TYPE::A), Transport::Udp), Verdict::Forward));
    }

    #[test]
    fn a_large_response_is_truncated_over_udp_and_complete_over_tcp() {
        let zone = zone(200);
        let name = "web.shop.svc.cluster.local";
        assert_eq!(send_request(&zone, name, TYPE::A, Transport::Udp), (RCODE::NoError, 29, true));
        assert_eq!(send_request(&zone, name, TYPE::A, Transport::Tcp), (RCODE::NoError, 200, false));
    }

    #[test]
    fn a_response_over_tcp_is_truncated_at_64_kib() {
        let found = send_request(&zone(6000), "web.shop.svc.cluster.local", TYPE::A, Transport::Tcp);
        assert_eq!(found, (RCODE::NoError, 4093, true));
    }

    #[test]
    fn every_record_comes_first_in_some_rotation_even_if_truncated() {
        let (zone, query) = (zone(40), query("web.shop.svc.cluster.local", TYPE::A));
        let first = |rotation| match rotated_answer(&zone, &query, Transport::Udp, rotation) {
            Verdict::Answer(bytes) => format!("{:?}", Packet::parse(&bytes).unwrap().answers[0].rdata),
            other => panic!("{other:?}"),
        };
        assert_eq!((0..40).map(first).collect::<BTreeSet<_>>().len(), 40);
    }

    #[test]
    fn malformed_queries_get_formerr_and_responses_are_ignored() {
        let zone = zone(1);
        let mut response = query("example.org", TYPE::A);
        response[2] |= 0x80;
        assert!(matches!(answer(&zone, &response, Transport::Udp), Verdict::Ignore));
        assert!(matches!(answer(&zone, b"short", Transport::Udp), Verdict::Ignore));
        let mut cut = query("web.shop.svc.cluster.local", TYPE::A);
        cut.truncate(20);
        match answer(&zone, &cut, Transport::Udp) {
            Verdict::Answer(bytes) => assert_eq!(Packet::parse(&bytes).unwrap().rcode(), RCODE::FormatError),
            other => panic!("{other:?}"),
        }
    }
}
