//! Dynamic Resource Allocation: which nodes have devices for a pod's ResourceClaims, and which devices those are.
//!
//! Everything here is pure except `bind`, which follows the API and writes allocations. Nothing here runs for a pod without
//! `spec.resourceClaims`.

mod allocation;
pub(crate) mod bind;
mod binding_conditions;
mod candidates;
mod capacity;
mod claims;
mod constraints;
mod error;
mod pools;
mod requests;
mod search;
mod selector;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use pod_rules::affinity;
use pod_rules::partial::PartialPod;
use pod_rules::resource_claims::{self, ClaimReference, MAX_CONSUMERS};
use tokio::time::Instant;

use self::candidates::NodeView;
use self::claims::Claims;
pub use self::claims::WriteOutcome;
use self::error::ClaimError;
use self::pools::Pools;
use self::requests::{Class, Classes, Requests};
use self::search::{SearchState, Selection};

/// The most subrequests in `firstAvailable`.
const MAX_SUBREQUESTS: usize = 8;

/// Why a node cannot provide a pod's devices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shortfall {
    /// This ResourceClaim is already allocated, with devices that the node cannot reach.
    Unavailable(ObjectKey),
    /// The node lacks suitable free devices; the text says for which request.
    Insufficient(String),
    /// One of the node's pools is incomplete or invalid.
    Pool(String),
    /// The search reached its limit.
    SearchLimit,
    /// A selector failed. The pod is then scheduled to no node at all, so that the mistake is noticed.
    Error(String),
}

impl Shortfall {
    /// The text in the `FailedScheduling` event.
    pub fn reason(&self) -> &str {
        match self {
            Self::Unavailable(_) => "resourceclaim not available on the node",
            Self::Insufficient(_) => "cannot allocate all claims",
            Self::SearchLimit => "reached the search limit trying to allocate devices",
            Self::Pool(text) | Self::Error(text) => text,
        }
    }
}

/// What has to be written to a ResourceClaim before a pod is bound.
#[derive(Clone, Debug)]
pub struct Reservation {
    /// The claim as it was when this was decided.
    pub claim: Arc<ResourceClaim>,
    /// Its new allocation; `None` if it has one.
    pub allocation: Option<AllocationResult>,
}

/// What has changed that may let pods with ResourceClaims be scheduled.
#[derive(Debug, Default)]
pub struct Changes {
    /// A class or a slice changed, or a device became free.
    devices: bool,
    claims: BTreeSet<ObjectKey>,
}

impl Changes {
    /// Whether nothing has.
    pub fn is_empty(&self) -> bool {
        !self.devices && self.claims.is_empty()
    }

    /// Whether a pod should be tried again.
    pub fn affect(&self, pod: &PartialPod) -> bool {
        resource_claims::names(pod).any(|name| self.devices || self.claims.contains(&claim_key(pod, name)))
    }
}

fn claim_key(pod: &PartialPod, name: &str) -> ObjectKey {
    ObjectKey::new(pod.metadata.namespace.as_deref().unwrap_or_default(), name)
}

/// Whether the pod waits for the resource claim controller to generate a ResourceClaim.
pub fn awaits_generated_claim(pod: &PartialPod) -> bool {
    resource_claims::references(pod).any(|reference| reference == ClaimReference::Pending)
}

type NodeResult = Result<Vec<Selection>, Shortfall>;

/// One pod's claims, and the results for the nodes that have been tried.
#[derive(Debug, Default)]
struct PodClaims {
    allocated: Vec<Arc<ResourceClaim>>,
    requests: Requests,
    search: SearchState,
    nodes: BTreeMap<String, (Arc<Node>, NodeResult)>,
}

/// A pod and its claims, or why no node can run it.
type Evaluated = (Arc<PartialPod>, Result<PodClaims, ClaimError>);

/// ResourceClaims, DeviceClasses, ResourceSlices and DeviceTaintRules.
#[derive(Debug, Default)]
pub struct DynamicResources {
    claims: Claims,
    classes: Classes,
    pools: Pools,
    taint_rules: BTreeMap<String, Arc<DeviceTaintRule>>,
    /// Why the state is too incomplete to allocate from.
    incomplete: Option<String>,
    changes: Changes,
    /// The last pod that was evaluated. Filtering, scoring and preemption ask about the same nodes.
    last_evaluated: Mutex<Option<Evaluated>>,
}

impl DynamicResources {
    /// Adds, replaces or removes a ResourceClaim.
    pub fn set_claim(&mut self, key: &ObjectKey, claim: Option<Arc<ResourceClaim>>) {
        self.claims.set(key, claim);
        self.retry_pods_of(key);
    }

    /// Adds, replaces or removes a DeviceClass.
    pub fn set_class(&mut self, name: &str, class: Option<Arc<DeviceClass>>) {
        match class {
            Some(class) => {
                self.classes.insert(name.to_owned(), Arc::new(Class::new(name, class)));
            }
            None => {
                self.classes.remove(name);
            }
        }
        self.devices_changed();
    }

    /// Adds, replaces or removes a ResourceSlice.
    pub fn set_slice(&mut self, name: &str, slice: Option<Arc<ResourceSlice>>) {
        self.pools.set_slice(name, slice);
        self.devices_changed();
    }

    /// Adds, replaces or removes a DeviceTaintRule.
    pub fn set_taint_rule(&mut self, name: &str, rule: Option<Arc<DeviceTaintRule>>) {
        match rule {
            Some(rule) => {
                self.taint_rules.insert(name.to_owned(), rule);
            }
            None => {
                self.taint_rules.remove(name);
            }
        }
        self.devices_changed();
    }

    /// While there is a reason, no pod with ResourceClaims is scheduled.
    pub fn set_incomplete(&mut self, reason: Option<String>) {
        if self.incomplete != reason {
            self.incomplete = reason;
            self.devices_changed();
        }
    }

    /// Has the pods that use a ResourceClaim tried again.
    pub fn retry_pods_of(&mut self, key: &ObjectKey) {
        self.changes.claims.insert(key.clone());
        self.last_evaluated = Mutex::default();
    }

    fn devices_changed(&mut self) {
        self.changes.devices = true;
        self.last_evaluated = Mutex::default();
    }

    /// What has changed since the last call.
    pub fn take_changes(&mut self, now: Instant) -> Changes {
        self.claims.expire(now);
        if self.claims.take_freed() {
            self.devices_changed();
        }
        std::mem::take(&mut self.changes)
    }

    /// The reason why no node can run the pod, if its claims alone determine that.
    pub fn unschedulable_reason(&self, pod: &Arc<PartialPod>) -> Option<String> {
        self.with_claims(pod, |_| ()).err().map(|error| error.to_string())
    }

    /// Why this node cannot provide the pod's devices. Only meaningful without a [`DynamicResources::unschedulable_reason`].
    pub fn shortfall(&self, pod: &Arc<PartialPod>, node: &Arc<Node>) -> Option<Shortfall> {
        self.with_claims(pod, |claims| self.on_node(claims, node).err()).ok()?
    }

    /// The higher, the earlier the `firstAvailable` subrequests that the node can satisfy.
    pub fn subrequest_score(&self, pod: &Arc<PartialPod>, node: &Arc<Node>) -> usize {
        let selections = self.with_claims(pod, |claims| self.on_node(claims, node).unwrap_or_default());
        let mut selections = selections.unwrap_or_default();
        selections.dedup_by_key(|selection| selection.request);
        selections.iter().map(|selection| MAX_SUBREQUESTS.saturating_sub(selection.alternative)).sum()
    }

    /// Takes the devices for a pod on a node that passed the filter. The outcome of writing each new allocation must be
    /// passed to [`DynamicResources::finish_write`].
    pub fn assume(&mut self, pod: &Arc<PartialPod>, node: &Arc<Node>) -> Vec<Reservation> {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let reservations = self.with_claims(pod, |claims| {
            let selections = self.on_node(claims, node).expect("the filter accepted this node");
            let allocated =
                claims.allocated.iter().map(|claim| Reservation { claim: claim.clone(), allocation: None });
            let new = claims.requests.claims.iter().enumerate().map(|(index, claim)| Reservation {
                claim: claim.object.clone(),
                allocation: Some(allocation::build(&claims.requests, index, &selections, name)),
            });
            allocated.chain(new).collect::<Vec<_>>()
        });
        let reservations = reservations.expect("the filter accepted this pod");
        for Reservation { claim, allocation } in &reservations {
            if let Some(allocation) = allocation {
                self.claims.assume(claim, allocation);
            }
        }
        self.last_evaluated = Mutex::default();
        reservations
    }

    /// Records how the write of an assumed allocation ended.
    pub fn finish_write(&mut self, key: &ObjectKey, outcome: WriteOutcome, now: Instant) {
        self.claims.finish_write(key, outcome, now);
        self.retry_pods_of(key);
    }

    /// The ResourceClaim, if the unschedulable pod should give it up so that it can be allocated elsewhere.
    pub fn releasable(&self, pod: &PartialPod, key: &ObjectKey) -> Option<Arc<ResourceClaim>> {
        let is_releasable = |claim: &&Arc<ResourceClaim>| {
            resource_claims::consumers(claim).is_empty() || resource_claims::is_reserved_for(claim, pod)
        };
        self.claims.get(key).filter(is_releasable).cloned()
    }

    fn with_claims<T>(
        &self,
        pod: &Arc<PartialPod>,
        read: impl FnOnce(&mut PodClaims) -> T,
    ) -> Result<T, ClaimError> {
        let mut last_evaluated = self.last_evaluated.lock().unwrap_or_else(PoisonError::into_inner);
        last_evaluated.take_if(|(known, _)| !Arc::ptr_eq(known, pod));
        let (_, claims) = last_evaluated.get_or_insert_with(|| (pod.clone(), self.resolve_claims(pod)));
        claims.as_mut().map(read).map_err(|error| error.clone())
    }

    fn resolve_claims(&self, pod: &PartialPod) -> Result<PodClaims, ClaimError> {
        let mut claims = PodClaims::default();
        let mut seen = BTreeSet::new();
        for entry in resource_claims::entries(pod) {
            let reference = ClaimReference::of(pod, entry);
            if reference == ClaimReference::Pending {
                return Err(ClaimError::NotGenerated { entry: entry.name.clone() });
            }
            let Some(name) = reference.name().filter(|name| seen.insert(*name)) else { continue };
            if let Some(reason) = &self.incomplete {
                return Err(ClaimError::IncompleteState { reason: reason.clone() });
            }
            let key = claim_key(pod, name);
            let claim = self.claims.get(&key).ok_or_else(|| ClaimError::NotFound(key.clone()))?;
            if claim.metadata.deletion_timestamp.is_some() {
                return Err(ClaimError::Terminating { name: name.to_owned() });
            }
            reference
                .check_owner(pod, claim)
                .map_err(|error| ClaimError::WrongOwner { message: error.to_string() })?;
            if resource_claims::allocation(claim).is_some() {
                let is_full = resource_claims::consumers(claim).len() >= MAX_CONSUMERS;
                if is_full && !resource_claims::is_reserved_for(claim, pod) {
                    return Err(ClaimError::TooManyConsumers);
                }
                claims.allocated.push(claim.clone());
            } else if self.claims.is_being_allocated(&key) {
                return Err(ClaimError::AllocationInFlight(key));
            } else {
                claims.requests.add(claim, &self.classes)?;
            }
        }
        Ok(claims)
    }

    fn on_node(&self, claims: &mut PodClaims, node: &Arc<Node>) -> NodeResult {
        let is_unavailable = |claim: &&Arc<ResourceClaim>| {
            let selector =
                resource_claims::allocation(claim).and_then(|allocation| allocation.node_selector.as_ref());
            selector.is_some_and(|selector| !affinity::matches_selector(selector, node))
        };
        // Of several, prefer one that no pod uses: releasing it may help.
        let unavailable = claims.allocated.iter().filter(is_unavailable);
        if let Some(claim) = unavailable.min_by_key(|claim| resource_claims::consumers(claim).len()) {
            return Err(Shortfall::Unavailable(ObjectKey::of(&**claim)));
        }
        let name = node.metadata.name.as_deref().unwrap_or_default();
        if let Some((_, result)) = claims.nodes.get(name).filter(|(known, _)| Arc::ptr_eq(known, node)) {
            return result.clone();
        }
        let pools = self.pools.for_node(node);
        let view = NodeView {
            node,
            pools,
            claims: &self.claims,
            taint_rules: &self.taint_rules,
            requests: &claims.requests,
        };
        let result = search::search(&view, &mut claims.search);
        claims.nodes.insert(name.to_owned(), (node.clone(), result.clone()));
        result
    }
}
