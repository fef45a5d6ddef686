//! Plans the EndpointSlices that mirror an Endpoints object: one per address family and set of ports. Pure.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use small_code::StableSort;

use crate::slices::{MANAGER_LABEL, Plan, Ports, SERVICE_LABEL, comparable, written};
use crate::{controller_ref, services, subsets};

/// Our value of the `managed-by` label.
pub(crate) const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The label that opts out of mirroring.
const SKIP_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Annotations that are about the Endpoints object itself.
const NOT_COPIED: [&str; 2] =
    ["endpoints.kubernetes.io/last-change-trigger-time", "kubectl.kubernetes.io/last-applied-configuration"];

type Group = (&'static str, Ports);

pub(crate) fn is_mirrored(endpoints: &Endpoints, service: Option<&Service>) -> bool {
    let meta = &endpoints.metadata;
    let skipped = meta.labels.iter().flatten().any(|(key, value)| key == SKIP_LABEL && value == "true");
    let leads = meta.annotations.iter().flatten().any(|(key, _)| key == services::LEADER_ANNOTATION);
    let unselective = service.is_some_and(|service| {
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
        selector.is_none_or(BTreeMap::is_empty)
    });
    unselective && !skipped && !leads
}

/// The plan that deletes all slices.
pub(crate) fn none(slices: &[Arc<EndpointSlice>]) -> Plan {
    Plan { delete: slices.iter().filter(|slice| stays(slice)).cloned().collect(), ..Plan::default() }
}

fn stays(slice: &EndpointSlice) -> bool {
    slice.metadata.deletion_timestamp.is_none()
}

/// Compares the slices with the Endpoints; and how many addresses are left out because a subset has more than `most`.
pub(crate) fn plan(endpoints: &Endpoints, slices: &[Arc<EndpointSlice>], most: usize) -> (Plan, usize) {
    let (groups, skipped) = wanted(endpoints, most);
    let mut spare: Vec<Arc<EndpointSlice>> = slices.iter().filter(|slice| stays(slice)).cloned().collect();
    let mut take = |fits: &dyn Fn(&EndpointSlice) -> bool| {
        let place = spare.iter().position(|slice| fits(slice))?;
        Some(spare.remove(place))
    };
    let mut placed = Vec::new();
    for (group, wanted) in groups {
        let own = |slice: &EndpointSlice| {
            slice.address_type == group.0 && comparable(slice.ports.as_ref()) == group.1
        };
        placed.push((take(&own), group, wanted));
    }
    let mut plan = Plan::default();
    for (before, group, wanted) in placed {
        // Reuse a slice rather than deleting one and creating another.
        let before = before.or_else(|| take(&|slice: &EndpointSlice| slice.address_type == group.0));
        let slice = slice(endpoints, before.as_deref(), &group, wanted);
        match before {
            // In foreground deletion the garbage collector would never be done with the slices.
            None if endpoints.metadata.deletion_timestamp.is_some() => {}
            None => plan.create.push(slice),
            Some(before) if !same(&before, &slice) => plan.update.push(slice),
            Some(_) => {}
        }
    }
    plan.delete = spare;
    (plan, skipped)
}

fn wanted(endpoints: &Endpoints, most: usize) -> (BTreeMap<Group, Vec<Endpoint>>, usize) {
    let mut groups: BTreeMap<Group, Vec<Endpoint>> = BTreeMap::new();
    let mut skipped = 0;
    for subset in subsets::repack(endpoints.subsets.as_deref().unwrap_or_default()) {
        skipped += subsets::addresses_of(&subset).count().saturating_sub(most);
        for (address, ready) in subsets::addresses_of(&subset).take(most) {
            let group = groups.entry((services::family_of(&address.ip), ports(&subset))).or_default();
            group.push(endpoint(address, ready));
        }
    }
    (groups, skipped)
}

fn ports(subset: &EndpointSubset) -> Ports {
    let mut ports: Ports = subset
        .ports
        .iter()
        .flatten()
        .map(|port| {
            let protocol = services::protocol(port.protocol.as_ref()).to_owned();
            (port.name.clone().unwrap_or_default(), protocol, Some(port.port), port.app_protocol.clone())
        })
        .collect();
    ports.stable_sort();
    ports
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        // Endpoints accept any spelling of an IPv6 address; consumers of slices expect the canonical one.
        addresses: vec![
            address.ip.parse::<IpAddr>().map_or_else(|_| address.ip.clone(), |ip| ip.to_string()),
        ],
        conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
        hostname: address.hostname.clone().filter(|hostname| !hostname.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

fn slice(
    of: &Endpoints,
    before: Option<&EndpointSlice>,
    (family, ports): &Group,
    endpoints: Vec<Endpoint>,
) -> EndpointSlice {
    let name = of.metadata.name.clone().unwrap_or_default();
    let mut metadata = before.map_or_else(
        || ObjectMeta {
            generate_name: Some(format!("{name}-")),
            namespace: of.metadata.namespace.clone(),
            ..ObjectMeta::default()
        },
        |before| before.metadata.clone(),
    );
    let mut labels = of.metadata.labels.clone().unwrap_or_default();
    labels.insert(SERVICE_LABEL.to_owned(), name);
    labels.insert(MANAGER_LABEL.to_owned(), MANAGER.to_owned());
    let mut annotations = of.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|key, _| !NOT_COPIED.contains(&key.as_str()));
    metadata.labels = Some(labels);
    metadata.annotations = (!annotations.is_empty()).then_some(annotations);
    metadata.owner_references = Some(vec![controller_ref::owner_reference(of)]);
    EndpointSlice {
        address_type: (*family).to_owned(),
        endpoints: Some(endpoints),
        metadata,
        ports: written(ports),
    }
}

fn same(before: &EndpointSlice, wanted: &EndpointSlice) -> bool {
    let was = &before.metadata;
    let is = &wanted.metadata;
    was.labels == is.labels
        && was.annotations.clone().unwrap_or_default() == is.annotations.clone().unwrap_or_default()
        && was.owner_references == is.owner_references
        && before.endpoints == wanted.endpoints
        && comparable(before.ports.as_ref()) == comparable(wanted.ports.as_ref())
}
