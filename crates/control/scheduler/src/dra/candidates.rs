//! The devices of one node that a request could be allocated, before requests are weighed against each other.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use pod_rules::device_taints;

use super::Shortfall;
use super::capacity::{self, Amounts, Counters, Draw, Groups};
use super::claims::{Claims, Usage};
use super::constraints::{self, Scalar};
use super::pools::{DeviceId, Pool, PublishedDevice};
use super::requests::{Alternative, Requests};
use super::selector::SelectorError;

/// The most that all selectors may cost in one attempt to schedule a pod, in CEL cost units.
const SELECTOR_COST_BUDGET: u64 = 20_000_000;

/// A device that matches a request and is free.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub device: &'a PublishedDevice,
    /// A selector failed on it. That is only an error if the search gets this far.
    pub error: Option<SelectorError>,
    /// Its values for each constraint of the claim; see [`constraints::values`].
    pub values: Vec<Option<Vec<Scalar>>>,
    pub footprint: Footprint,
}

/// What allocating a device takes, apart from the device itself.
#[derive(Debug, Default)]
pub(super) struct Footprint {
    /// The consumed capacity, if the device is shared.
    pub share: Option<Amounts>,
    pub capacity: Vec<Draw>,
    /// Drawn once, however many shares the device has.
    pub counters: Vec<Draw>,
    pub groups: Vec<Groups>,
}

/// The candidates for one alternative of a request.
#[derive(Debug)]
pub(super) struct Candidates<'a> {
    pub devices: Vec<Candidate<'a>>,
    /// How many of them it needs.
    pub needed: usize,
}

impl Candidates<'_> {
    pub fn are_enough(&self) -> bool {
        self.devices.len() >= self.needed
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct SelectorKey {
    request: usize,
    alternative: usize,
    device: DeviceId,
}

/// Selector results for one pod. A device that many nodes can reach is evaluated once.
#[derive(Debug, Default)]
pub(super) struct SelectorCache {
    results: BTreeMap<SelectorKey, Result<bool, SelectorError>>,
    cost: u64,
}

/// One node as a pod's requests see it.
pub(super) struct NodeView<'a> {
    pub node: &'a Node,
    pub pools: Vec<&'a Pool>,
    pub claims: &'a Claims,
    pub taint_rules: &'a BTreeMap<String, Arc<DeviceTaintRule>>,
    pub requests: &'a Requests,
}

impl<'a> NodeView<'a> {
    /// The candidates for an alternative of a request, both given by index.
    pub fn candidates(
        &self,
        request: usize,
        index: usize,
        cache: &mut SelectorCache,
    ) -> Result<Candidates<'a>, Shortfall> {
        let claim = self.requests.requests[request].claim;
        let alternative = &self.requests.requests[request].alternatives[index];
        let key = &self.requests.claims[claim].key;

        let wants_all = alternative.count.is_none();
        if wants_all
            && let Some(pool) = self.pools.iter().find(|pool| !pool.is_complete || pool.invalid.is_some())
        {
            let state = if pool.is_complete { "invalid" } else { "being updated" };
            return Err(Shortfall::Pool(format!(
                "claim {key}, request {}: asks for all devices, but resource pool {} is currently {state}",
                alternative.name, pool.name
            )));
        }

        let mut devices = Vec::new();
        let mut matching = 0;
        // As in upstream's `allocateOne`: the slices that a pool still lacks may hold better devices, or shared counters.
        for pool in self.pools.iter().copied().filter(|pool| pool.is_complete && pool.invalid.is_none()) {
            let counters = Counters::of(pool, |device| self.claims.usage(&device.id, key) != Usage::Free);
            for device in pool.devices.iter().filter(|device| device.is_available_on(self.node)) {
                let Some(consumed) = capacity::consumed(&alternative.capacity, device) else { continue };
                let usage = self.claims.usage(&device.id, key);
                // For upstream, "all" leaves out a shared device that has too little capacity left.
                if wants_all && !alternative.admin_access && !has_capacity(device, &consumed, &usage) {
                    continue;
                }

                let mut footprint = footprint(alternative, device, consumed, usage, &counters);
                if footprint.is_some() && self.is_tainted(alternative, device) {
                    footprint = None;
                }
                // A request for all devices also counts those that it cannot have, and then fails.
                if footprint.is_none() && !wants_all {
                    continue;
                }

                let error = match cache.matches(request, index, alternative, device)? {
                    Ok(false) => continue,
                    Ok(true) => None,
                    Err(error) if wants_all => return Err(Shortfall::Error(error.to_string())),
                    Err(error) => Some(error),
                };
                matching += 1;

                let Some(footprint) = footprint else { continue };
                let constraints = self.requests.constraints(claim).iter();
                let values = constraints
                    .map(|constraint| constraints::values(constraint, &alternative.name, device))
                    .collect();
                devices.push(Candidate { device, error, values, footprint });
            }
        }

        // A request for all devices needs at least one.
        Ok(Candidates { devices, needed: alternative.count.unwrap_or(matching.max(1)) })
    }

    fn is_tainted(&self, alternative: &Alternative, published: &PublishedDevice) -> bool {
        let slice = published.slice();
        let device = published.device();
        let rules = self.taint_rules.values();
        let rules =
            rules.filter(|rule| device_taints::selects(rule, &slice.driver, &slice.pool.name, &device.name));
        let mut taints = device.taints.iter().flatten().chain(rules.map(|rule| &rule.spec.taint));
        taints.any(|taint| device_taints::prevents_allocation(taint, &alternative.tolerations))
    }
}

fn has_capacity(device: &PublishedDevice, consumed: &Amounts, usage: &Usage) -> bool {
    let Usage::Shared(used) = usage else { return true };
    capacity::share_draws(device, consumed, used).iter().all(|draw| draw.amount <= draw.available)
}

/// What the device takes if it is allocated for this alternative; `None` if earlier allocations leave too little.
fn footprint(
    alternative: &Alternative,
    device: &PublishedDevice,
    consumed: Amounts,
    usage: Usage,
    counters: &Counters<'_>,
) -> Option<Footprint> {
    // The node's own resources would have to be accounted for, which is not implemented.
    if device.device().node_allocatable_resources.as_ref().is_some_and(|resources| !resources.is_empty()) {
        return None;
    }
    if alternative.admin_access {
        return Some(Footprint::default());
    }

    let can_share = device.device().allow_multiple_allocations == Some(true);
    let (used, (counters, groups)) = match usage {
        Usage::Free => (Amounts::new(), counters.draws(device)?),
        Usage::Shared(used) if can_share => (used, Default::default()),
        Usage::Shared(_) | Usage::Exclusive => return None,
    };

    let capacity = if can_share { capacity::share_draws(device, &consumed, &used) } else { Vec::new() };
    if capacity.iter().chain(&counters).any(|draw| draw.amount > draw.available) {
        return None;
    }
    Some(Footprint { share: can_share.then_some(consumed), capacity, counters, groups })
}

impl SelectorCache {
    /// The inner error concerns only this device; the outer one ends the search on the node.
    fn matches(
        &mut self,
        request: usize,
        index: usize,
        alternative: &Alternative,
        device: &PublishedDevice,
    ) -> Result<Result<bool, SelectorError>, Shortfall> {
        let key = SelectorKey { request, alternative: index, device: device.id.clone() };
        if let Some(result) = self.results.get(&key) {
            return Ok(result.clone());
        }

        let mut result = Ok(true);
        for selectors in [&alternative.class.selectors, &alternative.selectors] {
            for selector in selectors.as_ref().map_err(|error| Shortfall::Error(error.to_string()))? {
                if result != Ok(true) {
                    break;
                }
                if self.cost > SELECTOR_COST_BUDGET {
                    return Err(Shortfall::SearchLimit);
                }
                result = selector.matches(&device.slice().driver, device.device(), &mut self.cost);
            }
        }

        // A device of a single node is not evaluated again.
        if device.node_selection().node_name.is_none() {
            self.results.insert(key, result.clone());
        }
        Ok(result)
    }
}
