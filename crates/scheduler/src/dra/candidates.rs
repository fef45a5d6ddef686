//! The devices of one node that a request could be allocated, before requests are weighed against each other.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{Device, DeviceTaint, DeviceToleration};

use super::Shortfall;
use super::claims::Claims;
use super::constraints::{self, Scalar};
use super::pools::{DeviceId, Pool, PublishedDevice};
use super::requests::{Alternative, Requests};

/// The most that all selectors may cost in one attempt to schedule a pod, in CEL cost units.
const SELECTOR_COST_BUDGET: u64 = 20_000_000;

/// A device that matches a request and is free.
#[derive(Debug)]
pub(super) struct Candidate<'a> {
    pub device: &'a PublishedDevice,
    /// A selector failed on it. That is only an error if the search gets this far.
    pub error: Option<String>,
    /// Its values for each constraint of the claim; see [`constraints::values`].
    pub values: Vec<Option<Vec<Scalar>>>,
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

/// Selector results for one pod. A device that many nodes can reach is evaluated once.
#[derive(Debug, Default)]
pub(super) struct SelectorCache {
    /// By request, alternative and device.
    results: BTreeMap<(usize, usize, DeviceId), Result<bool, String>>,
    cost: u64,
}

/// One node as a pod's requests see it.
pub(super) struct NodeView<'a> {
    pub node: &'a Node,
    pub pools: Vec<&'a Pool>,
    pub claims: &'a Claims,
    pub requests: &'a Requests,
}

impl<'a> NodeView<'a> {
    /// The candidates for an alternative of a request, both given by index.
    pub fn candidates(
        &self,
        (request, index): (usize, usize),
        cache: &mut SelectorCache,
    ) -> Result<Candidates<'a>, Shortfall> {
        let claim = self.requests.requests[request].claim;
        let alternative = &self.requests.requests[request].alternatives[index];
        let key = &self.requests.claims[claim].0;
        let wants_all = alternative.count.is_none();
        if let Some(pool) =
            self.pools.iter().find(|pool| wants_all && (!pool.is_complete || pool.invalid.is_some()))
        {
            let state = if pool.is_complete { "invalid" } else { "being updated" };
            return Err(Shortfall::Pool(format!(
                "claim {key}, request {}: asks for all devices, but resource pool {} is currently {state}",
                alternative.name, pool.name
            )));
        }
        let (mut devices, mut matching) = (Vec::new(), 0);
        let valid = self.pools.iter().copied().filter(|pool| pool.invalid.is_none());
        for device in valid.flat_map(|pool| &pool.devices).filter(|device| device.is_available_on(self.node))
        {
            let is_usable = (alternative.admin_access || !self.claims.is_in_use(&device.id, key))
                && is_supported(device.device())
                && tolerates_all(&alternative.tolerations, device.device());
            if !is_usable && !wants_all {
                continue;
            }
            let error = match cache.matches((request, index), alternative, device)? {
                Ok(false) => continue,
                Ok(true) => None,
                Err(error) if wants_all => return Err(Shortfall::Error(error)),
                Err(error) => Some(error),
            };
            matching += 1;
            let constraints = self.requests.constraints(claim).iter();
            let values = constraints.map(|one| constraints::values(one, &alternative.name, device)).collect();
            if is_usable {
                devices.push(Candidate { device, error, values });
            }
        }
        // A request for all devices needs at least one.
        Ok(Candidates { devices, needed: alternative.count.unwrap_or(matching.max(1)) })
    }
}

impl SelectorCache {
    fn matches(
        &mut self,
        (request, index): (usize, usize),
        alternative: &Alternative,
        device: &PublishedDevice,
    ) -> Result<Result<bool, String>, Shortfall> {
        let key = (request, index, device.id.clone());
        if let Some(result) = self.results.get(&key) {
            return Ok(result.clone());
        }
        let mut result = Ok(true);
        for selectors in [&alternative.class.selectors, &alternative.selectors] {
            for selector in selectors.as_ref().map_err(|error| Shortfall::Error(error.clone()))? {
                if result != Ok(true) {
                    break;
                }
                if self.cost > SELECTOR_COST_BUDGET {
                    return Err(Shortfall::SearchLimit);
                }
                result = selector.matches(&device.slice().driver, device.device(), &mut self.cost);
            }
        }
        if device.placement().0.is_none() {
            self.results.insert(key, result.clone());
        }
        Ok(result)
    }
}

/// A device that needs a feature which is not implemented is never allocated.
fn is_supported(device: &Device) -> bool {
    device.consumes_counters.as_ref().is_none_or(Vec::is_empty)
        && device.binding_conditions.as_ref().is_none_or(Vec::is_empty)
        && device.node_allocatable_resources.as_ref().is_none_or(BTreeMap::is_empty)
}

fn tolerates_all(tolerations: &[DeviceToleration], device: &Device) -> bool {
    let taints = device.taints.iter().flatten();
    let mut blocking = taints.filter(|taint| matches!(taint.effect.as_str(), "NoSchedule" | "NoExecute"));
    blocking.all(|taint| tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}

fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let unset_or = |field: &Option<String>, value: &str| {
        field.as_deref().is_none_or(|field| field.is_empty() || field == value)
    };
    let value_matches = toleration.operator.as_deref() == Some("Exists")
        || toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default();
    unset_or(&toleration.effect, &taint.effect) && unset_or(&toleration.key, &taint.key) && value_matches
}
