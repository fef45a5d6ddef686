//! Plans a Service's EndpointSlices with as few writes as possible: endpoints stay in their slices, new ones fill spare
//! capacity, and an unneeded slice is reused instead of creating one. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointSlice, ForNode, ForZone,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use small_code::StableSort;

use super::topology::{self, NoHints, ZoneShares};
use crate::framework::controller_ref;
use crate::network::services;
use crate::network::slices::{
    MANAGER_LABEL, Plan, Ports, SERVICE_LABEL, SlicePort, comparable_ports, to_api_ports,
};

/// Our value of the `managed-by` label.
pub(crate) const MANAGER: &str = "endpointslice-controller.k8s.io";

/// Endpoints by the name and uid of their pods.
type Endpoints = BTreeMap<(String, String), Endpoint>;

/// What the planner knows about the nodes.
pub(super) struct Nodes<'a> {
    pub get: &'a (dyn Fn(&str) -> Option<Arc<Node>> + Sync),
    /// Only for a Service with topology aware routing.
    pub zone_shares: Option<&'a ZoneShares>,
}

/// The result of topology aware routing for one address family.
#[derive(Debug, PartialEq)]
pub(super) struct HintOutcome<'a> {
    pub family: &'a str,
    pub result: Result<(), NoHints>,
}

/// Plans the Service's slices, each with at most `capacity` endpoints.
pub(super) fn plan<'a>(
    service: &'a Service,
    pods: &[Arc<PartialPod>],
    slices: &[Arc<EndpointSlice>],
    nodes: &Nodes<'_>,
    capacity: usize,
) -> (Plan, Vec<HintOutcome<'a>>) {
    let families = services::families(service);
    let is_terminating = service.metadata.deletion_timestamp.is_some();
    let mut plan = Plan::default();

    let mut usable = Vec::new();
    for slice in slices.iter().filter(|slice| slice.metadata.deletion_timestamp.is_none()) {
        let mut owners = slice.metadata.owner_references.iter().flatten();
        let is_owned = owners.any(|owner| Some(&owner.uid) == service.metadata.uid.as_ref());
        // A slice of an earlier Service of this name is not adopted: the garbage collector may be about to delete it. One that
        // a terminating Service no longer owns has been orphaned, and stays.
        if is_owned && families.contains(&slice.address_type.as_str()) {
            usable.push(slice.clone());
        } else if is_owned || !is_terminating {
            plan.delete.push(slice.clone());
        }
    }

    let mut outcomes = Vec::new();
    for family in families {
        let existing: Vec<_> = usable.iter().filter(|slice| slice.address_type == family).cloned().collect();
        let mut groups = desired_endpoints(service, pods, family, nodes);
        if nodes.zone_shares.is_some() {
            keep_hints(&mut groups, &existing);
        }

        let mut family_plan = FamilyPlanner { service, family, capacity }.plan(groups, &existing);
        if let Some(shares) = nodes.zone_shares {
            outcomes.push(HintOutcome {
                family,
                result: topology::update_hints(&mut family_plan, &existing, shares),
            });
        }

        // A terminating Service still gets traffic, so its slices are kept current. New ones would keep a foreground deletion
        // from ever finishing.
        if !is_terminating {
            plan.create.append(&mut family_plan.create);
        }
        plan.update.append(&mut family_plan.update);
        plan.delete.append(&mut family_plan.delete);
    }
    (plan, outcomes)
}

/// Gives the desired endpoints the hints that they have now, so that hints alone do not make a slice look changed.
fn keep_hints(groups: &mut BTreeMap<Ports, Endpoints>, existing: &[Arc<EndpointSlice>]) {
    for endpoint in existing.iter().flat_map(|slice| slice.endpoints.iter().flatten()) {
        let identity = endpoint_key(endpoint);
        for desired in groups.values_mut().filter_map(|endpoints| endpoints.get_mut(&identity)) {
            desired.hints.clone_from(&endpoint.hints);
        }
    }
}

/// The endpoints of one address family, grouped by their ports: pods may disagree on the number behind a name.
fn desired_endpoints(
    service: &Service,
    pods: &[Arc<PartialPod>],
    family: &str,
    nodes: &Nodes<'_>,
) -> BTreeMap<Ports, Endpoints> {
    let mut groups: BTreeMap<Ports, Endpoints> = BTreeMap::new();
    for pod in pods {
        let node = (nodes.get)(status::node_name(pod));
        // A pod whose node is gone is unreachable, unless the Service does not care about that.
        if node.is_none() && !services::publishes_not_ready(service) {
            continue;
        }

        let zone = node.as_deref().and_then(services::zone).map(str::to_owned);
        if let Some(endpoint) = endpoint(service, pod, family, zone) {
            groups.entry(ports_of(service, pod)).or_default().insert(endpoint_key(&endpoint), endpoint);
        }
    }

    if groups.is_empty() {
        // A placeholder slice distinguishes "no endpoints" from "not known yet".
        groups.insert(Ports::new(), Endpoints::new());
    }
    groups
}

fn ports_of(service: &Service, pod: &PartialPod) -> Ports {
    let ports = services::resolved_ports(service, pod).into_iter();
    ports
        .map(|port| SlicePort {
            name: port.name,
            protocol: port.protocol,
            number: Some(port.number),
            app_protocol: port.app_protocol,
        })
        .collect()
}

fn endpoint(service: &Service, pod: &PartialPod, family: &str, zone: Option<String>) -> Option<Endpoint> {
    let of_family =
        services::pod_addresses(pod).into_iter().filter(|address| services::family_of(address) == family);
    let addresses: Vec<String> = of_family.map(str::to_owned).collect();
    if addresses.is_empty() {
        return None;
    }

    // `serving` ignores termination, so that proxies can fall back on pods that are draining (upstream's `podToEndpoint`).
    let serving = status::is_ready(pod);
    let terminating = status::is_deleting(pod);
    let ready = services::publishes_not_ready(service) || (serving && !terminating);
    Some(Endpoint {
        addresses,
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hints: if ready { hints(service, status::node_name(pod), zone.as_deref()) } else { None },
        hostname: services::hostname(service, pod),
        node_name: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        target_ref: Some(services::target_ref(pod)),
        zone,
        ..Endpoint::default()
    })
}

/// The topology hints that `spec.trafficDistribution` gives a ready endpoint.
fn hints(service: &Service, node: &str, zone: Option<&str>) -> Option<EndpointHints> {
    let same_node = match service.spec.as_ref()?.traffic_distribution.as_deref()? {
        "PreferSameNode" => true,
        "PreferSameZone" | "PreferClose" => false,
        _ => return None,
    };

    let for_zones = zone.map(|zone| vec![ForZone { name: zone.to_owned() }]);
    let for_nodes = (same_node && !node.is_empty()).then(|| vec![ForNode { name: node.to_owned() }]);
    (for_zones.is_some() || for_nodes.is_some()).then_some(EndpointHints { for_nodes, for_zones })
}

fn endpoint_key(endpoint: &Endpoint) -> (String, String) {
    let Some(target) = &endpoint.target_ref else { return Default::default() };
    (target.name.clone().unwrap_or_default(), target.uid.clone().unwrap_or_default())
}

/// Plans the slices of one address family.
struct FamilyPlanner<'a> {
    service: &'a Service,
    family: &'a str,
    /// The most endpoints in a slice.
    capacity: usize,
}

/// An existing slice with the endpoints that it is to have.
struct Draft {
    before: Arc<EndpointSlice>,
    endpoints: Vec<Endpoint>,
    changed: bool,
}

impl Draft {
    /// Keeps what is still wanted, as it is wanted now, and takes it out of `wanted`.
    fn of(before: &Arc<EndpointSlice>, wanted: &mut Endpoints) -> Self {
        let had = before.endpoints.as_deref().unwrap_or_default();
        let endpoints: Vec<Endpoint> =
            had.iter().filter_map(|endpoint| wanted.remove(&endpoint_key(endpoint))).collect();
        Self { before: before.clone(), changed: endpoints != had, endpoints }
    }

    fn free_capacity(&self, capacity: usize) -> usize {
        capacity.saturating_sub(self.endpoints.len())
    }
}

/// An existing slice that stays, with its new contents.
struct KeptSlice {
    before: Arc<EndpointSlice>,
    ports: Ports,
    endpoints: Vec<Endpoint>,
}

impl FamilyPlanner<'_> {
    fn plan(&self, groups: BTreeMap<Ports, Endpoints>, slices: &[Arc<EndpointSlice>]) -> Plan {
        let mut by_ports: BTreeMap<Ports, Vec<Arc<EndpointSlice>>> = BTreeMap::new();
        for slice in slices {
            by_ports.entry(comparable_ports(slice.ports.as_ref())).or_default().push(slice.clone());
        }

        let mut keep = Vec::new();
        let mut missing = Vec::new();
        let mut spare = Vec::new();
        for (ports, wanted) in groups {
            let existing = by_ports.remove(&ports).unwrap_or_default();
            let (drafts, new) = distribute_endpoints(&existing, wanted, self.capacity);
            missing.extend(new.into_iter().map(|endpoints| (ports.clone(), endpoints)));
            for draft in drafts {
                if draft.endpoints.is_empty() {
                    spare.push(draft.before);
                } else {
                    keep.push(KeptSlice {
                        before: draft.before,
                        ports: ports.clone(),
                        endpoints: draft.endpoints,
                    });
                }
            }
        }
        spare.extend(by_ports.into_values().flatten());

        // A Service without endpoints keeps one placeholder slice.
        if keep.is_empty() && missing.is_empty() {
            missing.push((Ports::new(), Vec::new()));
        }

        // Reuse spare slices, empty ones first.
        spare.stable_sort_by_key(|slice| {
            slice.endpoints.as_ref().is_some_and(|endpoints| !endpoints.is_empty())
        });
        let mut spare = spare.into_iter();
        let mut plan = Plan::default();
        for (ports, endpoints) in missing {
            match spare.next() {
                Some(before) => keep.push(KeptSlice { before, ports, endpoints }),
                None => plan.create.push(self.slice(ObjectMeta::default(), &ports, endpoints)),
            }
        }
        plan.delete = spare.collect();

        for KeptSlice { before, ports, endpoints } in keep {
            let wanted = self.slice(before.metadata.clone(), &ports, endpoints);
            if !is_up_to_date(&before, &wanted) {
                plan.update.push(wanted);
            }
        }
        plan
    }

    /// The desired slice. `metadata` is that of the slice that it reuses, if any.
    fn slice(&self, mut metadata: ObjectMeta, ports: &Ports, endpoints: Vec<Endpoint>) -> EndpointSlice {
        let service = &self.service.metadata;
        let name = service.name.clone().unwrap_or_default();
        if metadata.name.is_none() {
            metadata.generate_name = Some(format!("{name}-"));
            metadata.namespace = service.namespace.clone();
        }

        let mut labels = service.labels.clone().unwrap_or_default();
        labels.remove(services::HEADLESS_LABEL);
        if services::is_headless(self.service) {
            labels.insert(services::HEADLESS_LABEL.to_owned(), String::new());
        }
        labels.insert(SERVICE_LABEL.to_owned(), name);
        labels.insert(MANAGER_LABEL.to_owned(), MANAGER.to_owned());
        metadata.labels = Some(labels);
        metadata.owner_references = Some(vec![controller_ref::owner_reference(self.service)]);

        let endpoints = (!endpoints.is_empty()).then_some(endpoints);
        EndpointSlice {
            address_type: self.family.to_owned(),
            endpoints,
            metadata,
            ports: to_api_ports(ports),
        }
    }
}

/// Distributes the endpoints over slices with the right ports. Returns those, and the contents of the slices to create
/// for the rest.
fn distribute_endpoints(
    existing: &[Arc<EndpointSlice>],
    mut wanted: Endpoints,
    capacity: usize,
) -> (Vec<Draft>, Vec<Vec<Endpoint>>) {
    let mut drafts: Vec<Draft> = existing.iter().map(|slice| Draft::of(slice, &mut wanted)).collect();
    let mut unassigned: Vec<Endpoint> = wanted.into_values().collect();

    // Slices that are written anyway come first, and the fullest of them.
    let mut written: Vec<&mut Draft> = drafts.iter_mut().filter(|draft| draft.changed).collect();
    written.stable_sort_by_key(|draft| draft.free_capacity(capacity));
    for draft in written {
        let fits = unassigned.len().min(draft.free_capacity(capacity));
        draft.endpoints.extend(unassigned.drain(..fits));
    }

    let mut new = Vec::new();
    while unassigned.len() >= capacity {
        new.push(unassigned.drain(..capacity).collect());
    }

    // The rest is not split over unchanged slices, because every write goes to every node (upstream's
    // `getSliceToFill`).
    if !unassigned.is_empty() {
        let fitting = drafts
            .iter_mut()
            .filter(|draft| !draft.changed && draft.free_capacity(capacity) >= unassigned.len());
        match fitting.min_by_key(|draft| draft.free_capacity(capacity)) {
            Some(draft) => draft.endpoints.append(&mut unassigned),
            None => new.push(unassigned),
        }
    }
    (drafts, new)
}

fn is_up_to_date(before: &EndpointSlice, wanted: &EndpointSlice) -> bool {
    before.metadata.labels == wanted.metadata.labels
        && before.metadata.owner_references == wanted.metadata.owner_references
        && before.endpoints.as_deref().unwrap_or_default() == wanted.endpoints.as_deref().unwrap_or_default()
        && comparable_ports(before.ports.as_ref()) == comparable_ports(wanted.ports.as_ref())
}
