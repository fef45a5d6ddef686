//! Plans the EndpointSlices that mirror an Endpoints object: one per address family and set of ports. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use small_code::StableSort;

use crate::framework::controller_ref;
use crate::network::slices::{
    MANAGER_LABEL, Plan, Ports, SERVICE_LABEL, SlicePort, comparable_ports, to_api_ports,
};
use crate::network::{services, subsets};

/// Our value of the `managed-by` label.
pub(crate) const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The label that opts out of mirroring.
const SKIP_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotations that are about the Endpoints object itself.
const NOT_COPIED: [&str; 2] =
    ["endpoints.kubernetes.io/last-change-trigger-time", "kubectl.kubernetes.io/last-applied-configuration"];

/// What the endpoints of one slice have in common.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Group {
    family: &'static str,
    ports: Ports,
}

pub(crate) fn is_mirrored(endpoints: &Endpoints, service: Option<&Service>) -> bool {
    let meta = &endpoints.metadata;
    let skipped = meta.labels.iter().flatten().any(|(key, value)| key == SKIP_LABEL && value == "true");
    let is_leader_lock = meta.annotations.iter().flatten().any(|(key, _)| key == services::LEADER_ANNOTATION);
    let lacks_selector = service.is_some_and(|service| {
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        selector.is_none_or(BTreeMap::is_empty)
    });
    lacks_selector && !skipped && !is_leader_lock
}

/// The plan that deletes all slices.
pub(crate) fn delete_all(slices: &[Arc<EndpointSlice>]) -> Plan {
    Plan { delete: slices.iter().filter(|slice| is_live(slice)).cloned().collect(), ..Plan::default() }
}

fn is_live(slice: &EndpointSlice) -> bool {
    slice.metadata.deletion_timestamp.is_none()
}

/// Compares the slices with the Endpoints. Also returns how many addresses are left out, because a subset has more than
/// `max_addresses`.
pub(crate) fn plan(
    endpoints: &Endpoints,
    slices: &[Arc<EndpointSlice>],
    max_addresses: usize,
) -> (Plan, usize) {
    let (groups, skipped) = desired_endpoints(endpoints, max_addresses);
    let mut spare: Vec<Arc<EndpointSlice>> = slices.iter().filter(|slice| is_live(slice)).cloned().collect();

    // First each group takes the slice that already has its ports, so that no other group reuses that slice.
    let mut matching = Vec::new();
    for group in groups.keys() {
        let index = spare.iter().position(|slice| {
            slice.address_type == group.family && comparable_ports(slice.ports.as_ref()) == group.ports
        });
        matching.push(index.map(|index| spare.remove(index)));
    }

    let mut plan = Plan::default();
    for ((group, wanted), mut before) in groups.into_iter().zip(matching) {
        // Reuse a slice rather than deleting one and creating another.
        if before.is_none()
            && let Some(index) = spare.iter().position(|slice| slice.address_type == group.family)
        {
            before = Some(spare.remove(index));
        }

        let slice = desired_slice(endpoints, before.as_deref(), &group, wanted);
        match before {
            // In foreground deletion the garbage collector would never be done with the slices.
            None if endpoints.metadata.deletion_timestamp.is_some() => {}
            None => plan.create.push(slice),
            Some(before) if !is_up_to_date(&before, &slice) => plan.update.push(slice),
            Some(_) => {}
        }
    }

    plan.delete = spare;
    (plan, skipped)
}

fn desired_endpoints(endpoints: &Endpoints, max_addresses: usize) -> (BTreeMap<Group, Vec<Endpoint>>, usize) {
    let mut groups: BTreeMap<Group, Vec<Endpoint>> = BTreeMap::new();
    let mut skipped = 0;
    for subset in subsets::repack(endpoints.subsets.as_deref().unwrap_or_default()) {
        skipped += subsets::addresses_of(&subset).count().saturating_sub(max_addresses);
        for (address, ready) in subsets::addresses_of(&subset).take(max_addresses) {
            let group = Group { family: services::family_of(&address.ip), ports: ports(&subset) };
            groups.entry(group).or_default().push(endpoint(address, ready));
        }
    }
    (groups, skipped)
}

fn ports(subset: &EndpointSubset) -> Ports {
    let mut ports = Ports::new();
    for port in subset.ports.iter().flatten() {
        ports.push(SlicePort {
            name: port.name.clone().unwrap_or_default(),
            protocol: services::protocol(port.protocol.as_ref()).to_owned(),
            number: Some(port.port),
            app_protocol: port.app_protocol.clone(),
        });
    }

    ports.stable_sort();
    ports
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    // Endpoints accept any spelling of an IPv6 address; consumers of slices expect the canonical one.
    let ip = match address.ip.parse::<IpAddr>() {
        Ok(ip) => ip.to_string(),
        Err(_) => address.ip.clone(),
    };

    Endpoint {
        addresses: vec![ip],
        conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
        hostname: address.hostname.clone().filter(|hostname| !hostname.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn desired_slice(
    source: &Endpoints,
    before: Option<&EndpointSlice>,
    group: &Group,
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    let name = source.metadata.name.clone().unwrap_or_default();
    let mut metadata = match before {
        Some(before) => before.metadata.clone(),
        None => ObjectMeta {
            generate_name: Some(format!("{name}-")),
            namespace: source.metadata.namespace.clone(),
            ..ObjectMeta::default()
        },
    };

    let mut labels = source.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_LABEL.to_owned(), name);
    labels.insert(MANAGER_LABEL.to_owned(), MANAGER.to_owned());
    metadata.labels = Some(labels);

    let mut annotations = source.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|key, _| !NOT_COPIED.contains(&key.as_str()));
    metadata.annotations = (!annotations.is_empty()).then_some(annotations);
    metadata.owner_references = Some(vec![controller_ref::owner_reference(source)]);

    EndpointSlice {
        address_type: group.family.to_owned(),
        endpoints: Some(endpoints),
        metadata,
        ports: to_api_ports(&group.ports),
    }
}

fn is_up_to_date(before: &EndpointSlice, wanted: &EndpointSlice) -> bool {
    let old = &before.metadata;
    let new = &wanted.metadata;
    old.labels == new.labels
        && old.annotations.clone().unwrap_or_default() == new.annotations.clone().unwrap_or_default()
        && old.owner_references == new.owner_references
        && before.endpoints == wanted.endpoints
        && comparable_ports(before.ports.as_ref()) == comparable_ports(wanted.ports.as_ref())
}
