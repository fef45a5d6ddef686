//! [Topology aware routing]: hints that share a Service's endpoints among the zones in proportion to their allocatable CPU,
//! for the annotation `service.kubernetes.io/topology-mode: Auto`. Pure.
//!
//! [Topology aware routing]: https://kubernetes.io/docs/concepts/services-networking/topology-aware-routing/

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointHints, EndpointSlice, ForZone};
use small_code::CollectBTree;

use crate::network::services;
use crate::network::slices::Plan;

/// The deprecated annotation takes precedence.
const ANNOTATIONS: [&str; 2] =
    ["service.kubernetes.io/topology-aware-hints", "service.kubernetes.io/topology-mode"];
/// Nodes with these labels are assumed to send no traffic to Services.
const CONTROL_PLANE_LABELS: [&str; 2] =
    ["node-role.kubernetes.io/control-plane", "node-role.kubernetes.io/master"];
/// How much more than its even share of the traffic an endpoint may get.
const MAX_OVERLOAD: f64 = 0.2;

/// Why a Service gets no hints, with upstream's event messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum NoHints {
    #[error("Insufficient Node information: allocatable CPU or zone not specified on one or more nodes")]
    InsufficientNodeInfo,
    #[error("Insufficient number of endpoints ({endpoints} endpoints, {zones} zones)")]
    TooFewEndpoints { endpoints: usize, zones: usize },
    #[error(
        "Unable to allocate minimum required endpoints to each zone without exceeding overload threshold \
         ({endpoints} endpoints, {zones} zones)"
    )]
    Overload { endpoints: usize, zones: usize },
    #[error("One or more endpoints do not have a zone specified")]
    EndpointWithoutZone,
}

/// Whether a Service asks for these hints. They override `spec.trafficDistribution`.
pub(super) fn is_enabled(service: &Service) -> bool {
    let annotations = service.metadata.annotations.as_ref();
    let mode = ANNOTATIONS.iter().find_map(|name| annotations?.get(*name));
    mode.is_some_and(|mode| mode == "Auto" || mode == "auto")
}

/// What a node adds to its zone.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct NodeCapacity<'a> {
    zone: Option<&'a str>,
    cpu_millis: i64,
}

impl<'a> NodeCapacity<'a> {
    /// `None` for a node that does not count: one that is not ready, or belongs to the control plane.
    pub(super) fn of(node: &'a Node) -> Option<Self> {
        let status = node.status.as_ref()?;
        let mut conditions = status.conditions.iter().flatten();
        let is_ready = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
        let mut labels = node.metadata.labels.iter().flatten();
        if !is_ready || labels.any(|(name, _)| CONTROL_PLANE_LABELS.contains(&name.as_str())) {
            return None;
        }

        let cpu = status.allocatable.as_ref().and_then(|allocatable| allocatable.get("cpu"));
        let cpu_millis = cpu.and_then(|cpu| Quantity::parse(&cpu.0).ok()).map_or(0, Quantity::millis);
        Some(Self { zone: services::zone(node), cpu_millis })
    }
}

/// Each zone's fraction of the allocatable CPU. Empty if a node lacks a zone or CPU.
#[derive(Debug, Default)]
pub(super) struct ZoneShares(BTreeMap<String, f64>);

/// How many endpoints a zone should serve.
struct Allocation {
    desired: f64,
    /// With more, another zone would fall below its minimum.
    maximum: usize,
}

type Allocations<'a> = BTreeMap<&'a str, Allocation>;
/// Numbers of endpoints by zone.
type ZoneCounts = BTreeMap<String, usize>;

impl ZoneShares {
    pub(super) fn of(nodes: &[Arc<Node>]) -> Self {
        let mut cpu_by_zone: BTreeMap<&str, f64> = BTreeMap::new();
        for capacity in nodes.iter().filter_map(|node| NodeCapacity::of(node)) {
            match capacity.zone {
                Some(zone) if capacity.cpu_millis > 0 => {
                    *cpu_by_zone.entry(zone).or_default() += capacity.cpu_millis as f64
                }
                _ => return Self::default(),
            }
        }

        let total: f64 = cpu_by_zone.values().sum();
        Self(cpu_by_zone.into_iter().map(|(zone, cpu)| (zone.to_owned(), cpu / total)).collect_btree())
    }

    /// Corresponds to upstream's `getAllocations`.
    fn allocate(&self, endpoints: usize) -> Result<Allocations<'_>, NoHints> {
        let zones = self.0.len();
        if zones < 2 {
            return Err(NoHints::InsufficientNodeInfo);
        }
        if endpoints < zones {
            return Err(NoHints::TooFewEndpoints { endpoints, zones });
        }

        let minimum = |share: f64| (share * endpoints as f64 * (1.0 / (1.0 + MAX_OVERLOAD))).ceil() as usize;
        let required: usize = self.0.values().map(|share| minimum(*share)).sum();
        let spare = endpoints.checked_sub(required).ok_or(NoHints::Overload { endpoints, zones })?;

        let allocation = |share: f64| Allocation {
            desired: (share * endpoints as f64).max(minimum(share) as f64),
            maximum: minimum(share) + spare,
        };
        Ok(self.0.iter().map(|(zone, share)| (zone.as_str(), allocation(*share))).collect_btree())
    }
}

/// Adds hints to the plan of one address family, or removes them all and says why. `existing` are the family's slices.
pub(super) fn update_hints(
    plan: &mut Plan,
    existing: &[Arc<EndpointSlice>],
    shares: &ZoneShares,
) -> Result<(), NoHints> {
    let is_planned = |slice: &EndpointSlice| {
        let mut planned = plan.update.iter().chain(plan.delete.iter().map(|deleted| &**deleted));
        planned.any(|other| other.metadata.name == slice.metadata.name)
    };
    let unchanged: Vec<&EndpointSlice> =
        existing.iter().map(|slice| &**slice).filter(|slice| !is_planned(slice)).collect();

    let result = assign_hints(plan, &unchanged, shares);
    if result.is_err() {
        for slice in unchanged {
            if !plan.update.iter().any(|other| other.metadata.name == slice.metadata.name) {
                plan.update.push(slice.clone());
            }
        }
        for endpoint in written_endpoints(plan) {
            endpoint.hints = None;
        }
    }

    plan.update.retain(|slice| !existing.iter().any(|known| **known == *slice));
    result
}

fn assign_hints(plan: &mut Plan, unchanged: &[&EndpointSlice], shares: &ZoneShares) -> Result<(), NoHints> {
    let slices = plan.create.iter().chain(&plan.update).chain(unchanged.iter().copied());
    let allocations = shares.allocate(slices.flat_map(ready_endpoints).count())?;

    // A slice that needs no other write keeps its hints while they are tolerable, so that one pod's change rewrites one slice.
    let mut hinted = ZoneCounts::new();
    for slice in unchanged {
        match with_hints_of(slice, &hinted, &allocations) {
            Some(counts) => hinted = counts,
            None => plan.update.push((*slice).clone()),
        }
    }

    for endpoint in written_endpoints(plan) {
        endpoint.hints = None;
        if is_ready(endpoint) {
            let zone = endpoint.zone.clone().ok_or(NoHints::EndpointWithoutZone)?;
            *hinted.entry(zone.clone()).or_default() += 1;
            endpoint.hints = Some(hint_for(zone));
        }
    }

    let mut transfers = plan_transfers(&hinted, &allocations);
    for endpoint in written_endpoints(plan).filter(|endpoint| is_ready(endpoint)) {
        if let Some(index) =
            transfers.iter().position(|transfer| endpoint.zone.as_deref() == Some(transfer.from))
        {
            endpoint.hints = Some(hint_for(transfers.remove(index).to.to_owned()));
        }
    }
    Ok(())
}

/// The counts with a slice's present hints added; `None` if a hint is missing, names no known zone or exceeds a maximum.
fn with_hints_of(
    slice: &EndpointSlice,
    hinted: &ZoneCounts,
    allocations: &Allocations<'_>,
) -> Option<ZoneCounts> {
    let mut counts = hinted.clone();
    for endpoint in ready_endpoints(slice) {
        let zones = endpoint.hints.as_ref()?.for_zones.as_ref().filter(|zones| !zones.is_empty())?;
        for zone in zones {
            let count = counts.entry(zone.name.clone()).or_default();
            *count += 1;
            if *count > allocations.get(zone.name.as_str())?.maximum {
                return None;
            }
        }
    }
    Some(counts)
}

/// One endpoint that serves another zone than its own.
struct Transfer<'a> {
    from: &'a str,
    to: &'a str,
}

/// Moves endpoints from the zone with the largest surplus to that with the largest deficit, while that improves the balance.
fn plan_transfers<'a>(hinted: &ZoneCounts, allocations: &Allocations<'a>) -> Vec<Transfer<'a>> {
    let mut surpluses: BTreeMap<&str, f64> = BTreeMap::new();
    for (zone, allocation) in allocations {
        surpluses.insert(zone, hinted.get(*zone).copied().unwrap_or(0) as f64 - allocation.desired);
    }

    let by_surplus = |a: &(&str, f64), b: &(&str, f64)| a.1.total_cmp(&b.1);
    let mut transfers = Vec::new();
    loop {
        let zones = surpluses.iter().map(|(zone, surplus)| (*zone, *surplus));
        let extremes = zones.clone().max_by(by_surplus).zip(zones.min_by(by_surplus));
        let Some(((from, surplus), (to, lowest))) = extremes else { return transfers };
        let deficit = -lowest;
        if surplus.max(deficit) < 1.0 || surplus.min(deficit) < 0.5 {
            return transfers;
        }

        surpluses.insert(from, surplus - 1.0);
        surpluses.insert(to, lowest + 1.0);
        transfers.push(Transfer { from, to });
    }
}

fn hint_for(zone: String) -> EndpointHints {
    EndpointHints { for_zones: Some(vec![ForZone { name: zone }]), for_nodes: None }
}

fn is_ready(endpoint: &Endpoint) -> bool {
    endpoint.conditions.as_ref().and_then(|conditions| conditions.ready) == Some(true)
}

fn ready_endpoints(slice: &EndpointSlice) -> impl Iterator<Item = &Endpoint> {
    slice.endpoints.iter().flatten().filter(|endpoint| is_ready(endpoint))
}

fn written_endpoints(plan: &mut Plan) -> impl Iterator<Item = &mut Endpoint> {
    plan.create.iter_mut().chain(&mut plan.update).flat_map(|slice| slice.endpoints.iter_mut().flatten())
}
