//! Turns a query into a response, or into the decision to forward it. Pure.

use std::net::{Ipv4Addr, Ipv6Addr};

use simple_dns::rdata::RData;
use simple_dns::{Packet, PacketFlag, ResourceRecord};

pub use crate::message::Transport;
use crate::message::{InvalidQuery, Name, Query, Record, RecordData, Response, ResponseCode, record_type};
use crate::records::{self, Resolution};
use crate::wire;
use crate::zone::Zone;

/// The outcome of resolving a query in the zone.
#[derive(Debug)]
pub enum Verdict {
    /// Send this response.
    Answer(Vec<u8>),
    /// Forward the query upstream.
    Forward,
    /// The name is a CNAME for an external one: send this query upstream, and pass the response to [`complete_cname_response`].
    Follow(Vec<u8>),
    /// Not a query; do not respond.
    Ignore,
}

impl From<InvalidQuery> for Verdict {
    fn from(invalid: InvalidQuery) -> Self {
        match invalid {
            InvalidQuery::NotAQuery => Self::Ignore,
            InvalidQuery::Rejected(response) => Self::Answer(response),
        }
    }
}

/// Answers a query from the zone, with the records in the zone's order.
pub fn answer(zone: &Zone, query: &[u8], transport: Transport) -> Verdict {
    rotated_answer(zone, query, transport, 0)
}

/// Answers a query from the zone, with the addresses rotated by `rotation`, since most clients use only the first.
pub fn rotated_answer(zone: &Zone, query: &[u8], transport: Transport, rotation: u64) -> Verdict {
    let query = match Query::parse(query) {
        Ok(query) => query,
        Err(invalid) => return invalid.into(),
    };
    if let Some(code) = refusal_code(&query) {
        return Verdict::Answer(Response::error(code).encode(&query, transport));
    }

    match records::resolve(zone, &query) {
        Resolution::Complete(mut response) => {
            rotate_addresses(&mut response.answers, rotation);
            Verdict::Answer(response.encode(&query, transport))
        }
        Resolution::Outside => Verdict::Forward,
        Resolution::External { target, .. } => Verdict::Follow(query.encode_for(&target)),
    }
}

pub(crate) fn refusal_code(query: &Query) -> Option<ResponseCode> {
    if matches!(query.record_type, record_type::AXFR | record_type::IXFR) {
        return Some(ResponseCode::Refused);
    }
    if query.edns.is_some_and(|edns| edns.version != 0) {
        return Some(ResponseCode::BadVersion);
    }
    None
}

/// The response to a query for a CNAME of an external name, given the upstream's response for that name, which is empty
/// if there was none. As in CoreDNS, the CNAME is returned without an error whatever became of its target.
pub fn complete_cname_response(zone: &Zone, query: &[u8], upstream: &[u8], transport: Transport) -> Verdict {
    let query = match Query::parse(query) {
        Ok(query) => query,
        Err(invalid) => return invalid.into(),
    };
    let Resolution::External { aliases, .. } = records::resolve(zone, &query) else {
        // The CNAME was removed during the upstream query.
        return Verdict::Answer(Response::error(ResponseCode::ServerFailure).encode(&query, transport));
    };

    let mut response = Response { answers: aliases, ..Response::default() };
    append_target(&mut response, upstream);
    Verdict::Answer(response.encode(&query, transport))
}

/// Adds the records of `target`, the response for the target of the last CNAME in `response`.
pub(crate) fn append_target(response: &mut Response, target: &[u8]) {
    if let Ok(target) = Packet::parse(target) {
        response.answers.extend(target.answers.iter().filter_map(address_or_alias));
        response.is_truncated = target.has_flags(PacketFlag::TRUNCATION);
    }
}

fn address_or_alias(record: &ResourceRecord<'_>) -> Option<Record> {
    let data = match &record.rdata {
        RData::A(a) => RecordData::Address(Ipv4Addr::from_bits(a.address).into()),
        RData::AAAA(aaaa) => RecordData::Address(Ipv6Addr::from_bits(aaaa.address).into()),
        RData::CNAME(alias) => RecordData::Cname(Name::from_labels(alias.0.as_bytes())?),
        _ => return None,
    };
    Some(Record { owner: Name::from_labels(record.name.as_bytes())?, ttl_seconds: record.ttl, data })
}

/// The name in a query, in lower case without the final dot.
pub fn queried_name(query: &[u8]) -> Option<String> {
    Some(Query::parse(query).ok()?.name.to_lowercase())
}

/// An upstream's response, truncated if it is too large for the client that sent `query` over UDP.
pub fn fit_datagram(query: &[u8], response: Vec<u8>) -> Option<Vec<u8>> {
    let query = Query::parse(query).ok()?;
    let limit = query.size_limit(Transport::Udp);
    if response.len() <= limit {
        return Some(response);
    }
    wire::truncate(&response, limit, &query.response_option(ResponseCode::NoError))
}

/// CNAMEs stay first, since resolvers follow the chain in order. SRV and PTR records keep their order, as in CoreDNS.
fn rotate_addresses(records: &mut [Record], rotation: u64) {
    let first_address =
        records.iter().take_while(|record| !matches!(record.data, RecordData::Address(_))).count();
    let addresses = &mut records[first_address..];
    if let Some(steps) = rotation.checked_rem(addresses.len() as u64) {
        addresses.rotate_left(usize::try_from(steps).unwrap_or(0));
    }
}

/// A SERVFAIL response.
pub fn server_failure(query: &[u8]) -> Option<Vec<u8>> {
    let query = Query::parse(query).ok()?;
    Some(Response::error(ResponseCode::ServerFailure).encode(&query, Transport::Udp))
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::Service;
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use k8s_openapi::serde_json::{from_value, json};
    use simple_dns::{CLASS, Name, QCLASS, Question, RCODE, TYPE};
    use std::collections::BTreeSet;
    use std::sync::Arc;

    fn zone(endpoints: usize) -> Zone {
        let service: Service = from_value(json!({
            "metadata": {"name": "web", "namespace": "shop"}, "spec": {"clusterIP": "None", "ports": [{"port": 80}]}
        }))
        .unwrap();
        let addresses: Vec<_> = (0..endpoints)
            .map(|n| json!({"addresses": [format!("10.42.{}.{}", n / 250, n % 250 + 1)]}))
            .collect();
        let slice: EndpointSlice = from_value(json!({
            "metadata": {"name": "s", "namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "endpoints": addresses, "ports": []
        }))
        .unwrap();
        Zone::build("cluster.local", &[Arc::new(service)], &[Arc::new(slice)])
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
        let zone = zone(40);
        let query = query("web.shop.svc.cluster.local", TYPE::A);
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
