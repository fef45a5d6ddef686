//! The records for a question, as CoreDNS gives them with the Corefile of k3s. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::message::{Name, Query, Record, RecordData, Response, ResponseCode, record_type};
use crate::zone::{Lookup, Target, Zone};

/// Short, since endpoints change.
const TTL_SECONDS: u32 = 5;
const NODE_TTL_SECONDS: u32 = 60;
const VERSION_TTL_SECONDS: u32 = 28_800;
/// The version of the specification of cluster DNS.
const SCHEMA_VERSION: &str = "1.1.0";
const MAX_CNAME_CHAIN: usize = 11;

/// How far the zone can resolve a question.
pub enum Resolution {
    Complete(Response),
    /// The name is not the cluster's.
    Outside,
    /// These CNAME records lead to a name that is not the cluster's.
    External {
        aliases: Vec<Record>,
        target: Name,
    },
}

/// Resolves a question.
pub fn resolve(zone: &Zone, query: &Query) -> Resolution {
    let name = query.name.to_lowercase();
    if query.record_type == record_type::PTR
        && let Some(address) = Zone::reversed_address(&name)
    {
        return resolve_reverse(zone, &query.name, address);
    }

    let is_address_query = matches!(query.record_type, record_type::A | record_type::AAAA);
    let mut response = Response::default();
    match zone.look_up(&name) {
        Lookup::Node(addresses) if is_address_query => {
            response.answers =
                address_records(&query.name, query, addresses.iter().copied(), NODE_TTL_SECONDS);
            return Resolution::Complete(response);
        }
        // A node may be named after a domain that has MX or TXT records.
        Lookup::Outside | Lookup::Node(_) => return Resolution::Outside,
        Lookup::NotYet => return Resolution::Complete(Response::error(ResponseCode::ServerFailure)),
        // CoreDNS gives every name in the zone the SOA record, by which clients find the zone's apex.
        Lookup::Missing if query.record_type == record_type::SOA => {}
        Lookup::Missing => response.code = ResponseCode::NameError,
        Lookup::Alias(target) if is_address_query => return follow_aliases(zone, query, target),
        Lookup::Alias(target) if query.record_type == record_type::CNAME => {
            if let Some(target) = Name::parse(target) {
                response.answers.push(record(&query.name, RecordData::Cname(target)));
            }
        }
        // In CoreDNS, other types do not follow an ExternalName.
        Lookup::Alias(_) => {}
        Lookup::Targets(targets) => add_records(zone, query, &name, &targets, &mut response),
    }
    complete(zone, response)
}

/// Adds the SOA record to a negative response, which lets clients cache it.
fn complete(zone: &Zone, mut response: Response) -> Resolution {
    if response.answers.is_empty() {
        response.authority.extend(start_of_authority(zone));
    }
    Resolution::Complete(response)
}

fn record(owner: &Name, data: RecordData) -> Record {
    Record { owner: owner.clone(), ttl_seconds: TTL_SECONDS, data }
}

fn add_records(zone: &Zone, query: &Query, name: &str, targets: &[Target], response: &mut Response) {
    let is_apex = name == zone.domain();
    match query.record_type {
        record_type::A | record_type::AAAA => {
            let addresses = targets.iter().map(|target| target.address);
            response.answers = address_records(&query.name, query, addresses, TTL_SECONDS);
        }
        record_type::SRV => add_service_records(&query.name, targets, response),
        record_type::SOA if is_apex => {
            if let Some(soa) = start_of_authority(zone) {
                response.answers.push(Record { owner: query.name.clone(), ..soa });
            }
        }
        record_type::NS if is_apex => {
            let (host, addresses) = zone.name_server();
            let Some(host) = Name::parse(&host) else { return };
            for address in addresses {
                response.additional.push(record(&host, RecordData::Address(*address)));
            }
            response.answers.push(record(&query.name, RecordData::Ns(host)));
        }
        record_type::TXT if name.strip_prefix("dns-version.") == Some(zone.domain()) => {
            let version = record(&query.name, RecordData::Txt(SCHEMA_VERSION));
            response.answers.push(Record { ttl_seconds: VERSION_TTL_SECONDS, ..version });
        }
        _ => {}
    }
}

/// One record for each distinct address of the queried family.
fn address_records(
    owner: &Name,
    query: &Query,
    addresses: impl Iterator<Item = IpAddr>,
    ttl_seconds: u32,
) -> Vec<Record> {
    let wants_ipv4 = query.record_type == record_type::A;
    let mut seen = BTreeSet::new();
    addresses
        .filter(|address| address.is_ipv4() == wants_ipv4 && seen.insert(*address))
        .map(|address| Record { owner: owner.clone(), ttl_seconds, data: RecordData::Address(address) })
        .collect()
}

/// SRV records, and their targets' addresses as additional records: HAProxy and Prometheus, among others, read those.
fn add_service_records(owner: &Name, targets: &[Target], response: &mut Response) {
    // The targets share a weight of 100. Zero would mean "hardly ever".
    let weight = u16::try_from(100 / targets.len().max(1)).unwrap_or_default().max(1);

    let mut seen_ports = BTreeSet::new();
    let mut seen_addresses = BTreeSet::new();
    for target in targets {
        let (Some(port), Some(host)) = (target.port, Name::parse(&target.host)) else { continue };
        if seen_addresses.insert((&target.host, target.address)) {
            response.additional.push(record(&host, RecordData::Address(target.address)));
        }
        if seen_ports.insert((&target.host, port)) {
            response.answers.push(record(owner, RecordData::Srv { weight, port, target: host }));
        }
    }
}

/// Follows ExternalNames to addresses. As in CoreDNS, a chain within the zone that ends without one, or loops, gives
/// an empty response rather than an error.
fn follow_aliases<'a>(zone: &'a Zone, query: &Query, mut target: &'a str) -> Resolution {
    let mut answers = Vec::new();
    let mut owner = query.name.clone();
    while answers.len() < MAX_CNAME_CHAIN {
        // The API admits labels that are too long for DNS.
        let Some(target_name) = Name::parse(target) else {
            return Resolution::Complete(Response::error(ResponseCode::ServerFailure));
        };
        answers.push(record(&owner, RecordData::Cname(target_name.clone())));
        owner = target_name;

        let addresses = match zone.look_up(&owner.to_lowercase()) {
            Lookup::Alias(next) => {
                target = next;
                continue;
            }
            Lookup::Outside => return Resolution::External { aliases: answers, target: owner },
            Lookup::Node(addresses) => {
                address_records(&owner, query, addresses.iter().copied(), NODE_TTL_SECONDS)
            }
            Lookup::Targets(targets) => {
                let found =
                    address_records(&owner, query, targets.iter().map(|target| target.address), TTL_SECONDS);
                if found.is_empty() {
                    break;
                }
                found
            }
            Lookup::Missing | Lookup::NotYet => break,
        };
        answers.extend(addresses);
        return Resolution::Complete(Response { answers, ..Response::default() });
    }

    complete(zone, Response::default())
}

/// Addresses that the cluster does not know are left to the upstream servers.
fn resolve_reverse(zone: &Zone, owner: &Name, address: IpAddr) -> Resolution {
    // A node's name comes before those that it has as the endpoint of pods on the host network.
    let nodes = zone.nodes_with_address(address);
    let (hosts, ttl_seconds) = if nodes.is_empty() {
        (zone.hosts_with_address(address), TTL_SECONDS)
    } else {
        (nodes.as_slice(), NODE_TTL_SECONDS)
    };

    let pointer = |host| Record { owner: owner.clone(), ttl_seconds, data: RecordData::Ptr(host) };
    let answers: Vec<Record> = hosts.iter().filter_map(|host| Name::parse(host)).map(pointer).collect();
    if answers.is_empty() {
        return Resolution::Outside;
    }
    Resolution::Complete(Response { answers, ..Response::default() })
}

fn start_of_authority(zone: &Zone) -> Option<Record> {
    let domain = zone.domain();
    let name_server = Name::parse(&format!("ns.dns.{domain}"))?;
    let mailbox = Name::parse(&format!("hostmaster.{domain}"))?;
    Some(record(&Name::parse(domain)?, RecordData::Soa { name_server, mailbox }))
}
