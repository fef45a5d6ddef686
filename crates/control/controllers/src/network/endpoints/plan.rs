//! Plans a Service's Endpoints object: its pods' addresses, in subsets by ports. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::PartialPod;
use pod_rules::status;

use crate::network::{services, subsets};

/// The most addresses in one object (upstream's `maxCapacity`).
pub(crate) const CAPACITY: usize = 1000;
/// The annotation of a truncated object.
pub(crate) const OVER_CAPACITY: &str = "endpoints.kubernetes.io/over-capacity";
/// Names the controller that manages the object.
pub(crate) const MANAGER_LABEL: &str = "endpoints.kubernetes.io/managed-by";
/// Our name in that label.
pub(crate) const MANAGER: &str = "endpoint-controller";

/// The desired object, if it differs from the existing one.
pub(crate) fn plan(
    service: &Service,
    pods: &[Arc<PartialPod>],
    before: Option<&Endpoints>,
) -> Option<Endpoints> {
    let per_pod: Vec<EndpointSubset> = pods.iter().filter_map(|pod| subset_of_pod(service, pod)).collect();
    let mut subsets = subsets::repack(&per_pod);
    let is_over_capacity = subsets.iter().flat_map(subsets::addresses_of).count() > CAPACITY;
    if is_over_capacity {
        truncate(&mut subsets);
    }

    let mut metadata = match before {
        Some(before) => before.metadata.clone(),
        None => ObjectMeta {
            name: service.metadata.name.clone(),
            namespace: service.metadata.namespace.clone(),
            ..ObjectMeta::default()
        },
    };
    metadata.labels = Some(labels(service));

    let mut annotations = metadata.annotations.take().unwrap_or_default();
    annotations.remove(OVER_CAPACITY);
    if is_over_capacity {
        annotations.insert(OVER_CAPACITY.to_owned(), "truncated".to_owned());
    }
    metadata.annotations = (!annotations.is_empty()).then_some(annotations);

    let wanted = Endpoints { metadata, subsets: (!subsets.is_empty()).then_some(subsets) };
    if before.is_some_and(|before| is_up_to_date(before, &wanted)) { None } else { Some(wanted) }
}

fn is_up_to_date(before: &Endpoints, wanted: &Endpoints) -> bool {
    let annotations = |endpoints: &Endpoints| endpoints.metadata.annotations.clone().unwrap_or_default();
    before.metadata.labels == wanted.metadata.labels
        && annotations(before) == annotations(wanted)
        && before.subsets.as_deref().unwrap_or_default() == wanted.subsets.as_deref().unwrap_or_default()
}

fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.metadata.labels.clone().unwrap_or_default();
    labels.remove(services::HEADLESS_LABEL);
    labels.insert(MANAGER_LABEL.to_owned(), MANAGER.to_owned());
    if services::is_headless(service) {
        labels.insert(services::HEADLESS_LABEL.to_owned(), String::new());
    }
    labels
}

/// A pod's address with the ports that it offers. A terminating pod is included only with `publishNotReadyAddresses`.
fn subset_of_pod(service: &Service, pod: &PartialPod) -> Option<EndpointSubset> {
    let include_unready = services::publishes_not_ready(service);
    if status::is_deleting(pod) && !include_unready {
        return None;
    }

    let family = services::families(service).first().copied().unwrap_or("IPv4");
    let ip =
        services::pod_addresses(pod).into_iter().find(|address| services::family_of(address) == family)?;
    let ports = services::resolved_ports(service, pod);
    // Only a Service without ports has addresses without a port.
    if ports.is_empty() && !(services::ports(service).is_empty() && services::is_headless(service)) {
        return None;
    }

    let address = EndpointAddress {
        ip: ip.to_owned(),
        hostname: services::hostname(service, pod),
        node_name: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        target_ref: Some(services::target_ref(pod)),
    };
    let ports = Some(ports.into_iter().map(subsets::endpoint_port).collect());
    if include_unready || status::is_ready(pod) {
        Some(EndpointSubset { ports, addresses: Some(vec![address]), not_ready_addresses: None })
    } else {
        Some(EndpointSubset { ports, addresses: None, not_ready_addresses: Some(vec![address]) })
    }
}

/// Drops what does not fit, first the addresses that are not ready.
fn truncate(subsets: &mut Vec<EndpointSubset>) {
    let ready = subsets.iter_mut().map(|subset| &mut subset.addresses).collect();
    let capacity_left = truncate_in_proportion(ready, CAPACITY);
    let not_ready = subsets.iter_mut().map(|subset| &mut subset.not_ready_addresses).collect();
    truncate_in_proportion(not_ready, capacity_left);
    subsets.retain(|subset| subset.addresses.is_some() || subset.not_ready_addresses.is_some());
}

/// Gives each list its share of the capacity, so that every port keeps addresses. Returns the unused capacity.
fn truncate_in_proportion(lists: Vec<&mut Option<Vec<EndpointAddress>>>, capacity: usize) -> usize {
    let total: usize = lists.iter().map(|list| list.as_ref().map_or(0, Vec::len)).sum();
    let mut capacity_left = capacity;
    for list in lists {
        let Some(mut addresses) = list.take() else { continue };
        let share = (addresses.len() * capacity).div_ceil(total);
        addresses.truncate(share.min(capacity_left));
        capacity_left -= addresses.len();
        *list = subsets::non_empty(addresses);
    }
    capacity_left
}
