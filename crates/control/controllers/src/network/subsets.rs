//! The canonical form of an Endpoints object's subsets, shared by the Endpoints and mirroring controllers: ports that have
//! the same addresses form one subset. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointPort, EndpointSubset};

use crate::network::services::{self, ResolvedPort};

/// Identifies an address. Pods on the host's network share an IP.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct AddressKey<'a> {
    ip: &'a str,
    target_uid: Option<&'a str>,
}

/// The addresses of one port, each with whether it is ready.
type Readiness<'a> = BTreeMap<AddressKey<'a>, bool>;

/// Ports that have the same addresses.
struct PortGroup<'a> {
    readiness: Readiness<'a>,
    ports: Vec<ResolvedPort>,
}

impl<'a> PortGroup<'a> {
    fn accepts(&self, port: Option<&ResolvedPort>, readiness: &Readiness<'a>) -> bool {
        // Two ports of one name would make the subset invalid.
        let is_name_taken = port.is_some_and(|port| self.ports.iter().any(|known| known.name == port.name));
        !is_name_taken && self.readiness == *readiness
    }

    fn into_subset(self, addresses: &BTreeMap<AddressKey<'a>, &EndpointAddress>) -> EndpointSubset {
        let mut ready = Vec::new();
        let mut not_ready = Vec::new();
        for (key, is_ready) in &self.readiness {
            let list = if *is_ready { &mut ready } else { &mut not_ready };
            list.push(addresses[key].clone());
        }

        EndpointSubset {
            addresses: non_empty(ready),
            not_ready_addresses: non_empty(not_ready),
            ports: non_empty(self.ports.into_iter().map(endpoint_port).collect()),
        }
    }
}

/// The subsets in canonical form, ordered by ports and addresses. An address that is listed as both ready and not ready is
/// not ready, as in upstream's `RepackSubsets`.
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

    let mut groups: Vec<PortGroup<'_>> = Vec::new();
    for (port, readiness) in by_port {
        match groups.iter_mut().find(|group| group.accepts(port.as_ref(), &readiness)) {
            Some(group) => group.ports.extend(port),
            None => groups.push(PortGroup { readiness, ports: Vec::from_iter(port) }),
        }
    }

    groups.into_iter().map(|group| group.into_subset(&addresses)).collect()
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
