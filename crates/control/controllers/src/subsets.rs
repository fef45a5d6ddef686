//! The canonical form of an Endpoints object's subsets, shared by the Endpoints and mirroring controllers: ports that have
//! the same addresses form one subset. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset};

use crate::services::{self, ResolvedPort};

/// Identifies an address. Pods on the host's network share an IP.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AddressKey<'a> {
    ip: &'a str,
    target_uid: Option<&'a str>,
}

/// The addresses of one port, each with whether it is ready.
type Readiness<'a> = BTreeMap<AddressKey<'a>, bool>;

/// The subsets in canonical form, ordered by ports and addresses. An address that is listed as both ready and not ready is
/// not ready.
pub(crate) fn repack(subsets: &[EndpointSubset]) -> Vec<EndpointSubset> {
    let mut addresses: BTreeMap<AddressKey<'_>, &EndpointAddress> = BTreeMap::new();
    // `None` stands for a subset without ports, as headless Services have.
    let mut by_port: BTreeMap<Option<ResolvedPort>, Readiness<'_>> = BTreeMap::new();
    for subset in subsets {
        let mut ports: Vec<_> =
            subset.ports.iter().flatten().map(|port| Some(comparable_port(port))).collect();
        if ports.is_empty() {
            ports.push(None);
        }
        for port in ports {
            for (address, is_ready) in addresses_of(subset) {
                let target_uid = address.target_ref.as_ref().and_then(|target| target.uid.as_deref());
                let key = AddressKey { ip: &address.ip, target_uid };
                addresses.entry(key).or_insert(address);
                *by_port.entry(port.clone()).or_default().entry(key).or_insert(true) &= is_ready;
            }
        }
    }
    let mut groups: Vec<(Readiness<'_>, Vec<ResolvedPort>)> = Vec::new();
    for (port, readiness) in by_port {
        // Two ports of one name would make the subset invalid.
        let has_name = |ports: &[ResolvedPort]| {
            ports.iter().any(|known| port.as_ref().is_some_and(|port| port.name == known.name))
        };
        match groups.iter_mut().find(|(known, ports)| *known == readiness && !has_name(ports)) {
            Some((_, ports)) => ports.extend(port),
            None => groups.push((readiness, Vec::from_iter(port))),
        }
    }
    let to_subset = |(readiness, ports): (Readiness<'_>, Vec<ResolvedPort>)| {
        let with_readiness = |wanted: bool| {
            let keys = readiness.iter().filter(|(_, is_ready)| **is_ready == wanted);
            non_empty(keys.map(|(key, _)| addresses[key].clone()).collect())
        };
        EndpointSubset {
            addresses: with_readiness(true),
            not_ready_addresses: with_readiness(false),
            ports: non_empty(ports.into_iter().map(endpoint_port).collect()),
        }
    };
    groups.into_iter().map(to_subset).collect()
}

/// The addresses of a subset, each with whether it is ready. The ready ones come first.
pub(crate) fn addresses_of(subset: &EndpointSubset) -> impl Iterator<Item = (&EndpointAddress, bool)> {
    let ready = subset.addresses.iter().flatten().map(|address| (address, true));
    ready.chain(subset.not_ready_addresses.iter().flatten().map(|address| (address, false)))
}

fn comparable_port(port: &EndpointPort) -> ResolvedPort {
    let protocol = services::protocol(port.protocol.as_ref()).to_owned();
    ResolvedPort {
        name: port.name.clone().unwrap_or_default(),
        protocol,
        number: port.port,
        app_protocol: port.app_protocol.clone(),
    }
}

pub(crate) fn endpoint_port(port: ResolvedPort) -> EndpointPort {
    EndpointPort {
        name: Some(port.name).filter(|name| !name.is_empty()),
        protocol: Some(port.protocol),
        port: port.number,
        app_protocol: port.app_protocol,
    }
}

/// An empty list is stored as none.
pub(crate) fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}
