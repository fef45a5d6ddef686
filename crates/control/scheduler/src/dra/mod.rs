//! Dynamic Resource Allocation: which nodes have devices for a pod's ResourceClaims, and which devices those are.
//!
//! Everything here is pure except `bind`, which follows the API and writes allocations. Nothing here runs for a pod without
//! `spec.resourceClaims` or an extended resource of a DeviceClass.

mod allocation;
pub(crate) mod bind;
mod binding_conditions;
mod candidates;
mod capacity;
mod claims;
mod constraints;
mod error;
mod extended;
mod pools;
mod requests;
mod search;
mod selector;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::ObjectKey;
use k8s_openapi::api::core::v1::{Node, PodExtendedResourceClaimStatus};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use pod_rules::resource_claims::{self, ClaimReference, MAX_CONSUMERS};
use pod_rules::{affinity, resources};
use tokio::time::Instant;

use self::candidates::NodeView;
pub use self::claims::WriteOutcome;
use self::claims::{Claims, Usage};
use self::error::ClaimError;
use self::extended::{ClassResource, ExtendedClaim};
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
    /// Set if the claim is for extended resources: it has to be created, and the pod gets this status.
    pub extended: Option<PodExtendedResourceClaimStatus>,
}

/// The devices of a class that a node can reach.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DeviceCount {
    pub total: i64,
    pub allocated: i64,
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

    /// Whether a pod that needs devices should be tried again.
    pub fn affect(&self, pod: &PartialPod) -> bool {
        if self.devices || resource_claims::names(pod).any(|name| self.claims.contains(&claim_key(pod, name)))
        {
            return true;
        }

        let prefix = extended::key_prefix(pod);
        self.claims.range(&prefix..).next().is_some_and(|key| claims::has_prefix(key, &prefix))
    }
}

fn claim_key(pod: &PartialPod, name: &str) -> ObjectKey {
    ObjectKey::new(pod.metadata.namespace.as_deref().unwrap_or_default(), name)
}

/// Whether a node can reach the devices that are allocated to a ResourceClaim.
fn is_available_on(claim: &ResourceClaim, node: &Node) -> bool {
    let selector =
        resource_claims::allocation(claim).and_then(|allocation| allocation.node_selector.as_ref());
    selector.is_none_or(|selector| affinity::matches_selector(selector, node))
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
    /// Those of the unallocated claims.
    requests: Requests,
    /// The pod's extended resources that have a DeviceClass.
    class_resources: Vec<ClassResource>,
    /// By those of `class_resources` that a node does not advertise itself.
    searches: BTreeMap<Vec<ClassResource>, Result<Search, Shortfall>>,
    nodes: BTreeMap<String, (Arc<Node>, NodeResult)>,
}

/// What has to be allocated on the nodes that advertise the same extended resources.
#[derive(Debug)]
struct Search {
    requests: Requests,
    /// Its requests are the last ones.
    extended: Option<ExtendedClaim>,
    state: SearchState,
}

impl PodClaims {
    fn search_for(
        &mut self,
        pod: &PartialPod,
        node: &Node,
        classes: &Classes,
    ) -> Result<&mut Search, Shortfall> {
        let mut needed = self.class_resources.clone();
        if !needed.is_empty() {
            let advertised = resources::allocatable(node).extended;
            needed.retain(|needed| advertised.get(&needed.resource).is_none_or(|amount| *amount <= 0));
        }

        let search = self.searches.entry(needed).or_insert_with_key(|needed| {
            let mut requests = self.requests.clone();
            let extended = ExtendedClaim::build(pod, needed);
            if let Some(extended) = &extended {
                requests
                    .add(&extended.claim, classes)
                    .map_err(|error| Shortfall::Insufficient(error.to_string()))?;
            }
            Ok(Search { requests, extended, state: SearchState::default() })
        });
        search.as_mut().map_err(|shortfall| shortfall.clone())
    }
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
    /// Counts all changes, for results that are memoized elsewhere.
    generation: u64,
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

    /// Requeues the pods that use a ResourceClaim.
    pub fn retry_pods_of(&mut self, key: &ObjectKey) {
        self.changes.claims.insert(key.clone());
        self.invalidate();
    }

    fn devices_changed(&mut self) {
        self.changes.devices = true;
        self.invalidate();
    }

    fn invalidate(&mut self) {
        self.last_evaluated = Mutex::default();
        self.generation += 1;
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Whether a DeviceClass provides this extended resource.
    pub(crate) fn provides(&self, resource: &str) -> bool {
        extended::find_class(&self.classes, resource).is_some()
    }

    /// Counts the devices that provide an extended resource on a node, for scoring.
    pub(crate) fn count_devices(&self, resource: &str, node: &Node) -> Option<DeviceCount> {
        let (_, class) = extended::find_class(&self.classes, resource)?;
        let selectors = class.selectors.as_ref().ok()?;
        let no_claim = ObjectKey::new("", "");

        let mut count = DeviceCount::default();
        let devices = self.pools.for_node(node).into_iter().flat_map(|pool| &pool.devices);
        for device in devices.filter(|device| device.is_available_on(node)) {
            // The filter reports selectors that fail.
            let driver = &device.slice().driver;
            if selectors.iter().all(|selector| selector.matches(driver, device.device(), &mut 0) == Ok(true))
            {
                count.total += 1;
                count.allocated += i64::from(self.claims.usage(&device.id, &no_claim) != Usage::Free);
            }
        }
        Some(count)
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
        self.with_claims(pod, |claims| self.select_devices(pod, claims, node).err()).ok()?
    }

    /// The higher, the earlier the `firstAvailable` subrequests that the node can satisfy.
    pub fn subrequest_score(&self, pod: &Arc<PartialPod>, node: &Arc<Node>) -> usize {
        let selections =
            self.with_claims(pod, |claims| self.select_devices(pod, claims, node).unwrap_or_default());
        let mut selections = selections.unwrap_or_default();
        selections.dedup_by_key(|selection| selection.request);
        selections.iter().map(|selection| MAX_SUBREQUESTS.saturating_sub(selection.alternative)).sum()
    }

    /// Takes the devices for a pod on a node that passed the filter. The outcome of writing each new allocation must be
    /// passed to [`DynamicResources::finish_write`].
    pub fn assume(&mut self, pod: &Arc<PartialPod>, node: &Arc<Node>) -> Vec<Reservation> {
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let reservations = self.with_claims(pod, |claims| {
            let selections = self.select_devices(pod, claims, node).expect("the filter accepted this node");
            let mut reservations = Vec::new();
            for claim in &claims.allocated {
                reservations.push(Reservation { claim: claim.clone(), allocation: None, extended: None });
            }

            let search = claims.search_for(pod, node, &self.classes).expect("the filter accepted this node");
            for (index, claim) in search.requests.claims.iter().enumerate() {
                let extended =
                    search.extended.as_ref().filter(|extended| Arc::ptr_eq(&extended.claim, &claim.object));
                reservations.push(Reservation {
                    claim: claim.object.clone(),
                    allocation: Some(allocation::build(&search.requests, index, &selections, name)),
                    extended: extended.map(|extended| extended.status.clone()),
                });
            }
            reservations
        });
        let reservations = reservations.expect("the filter accepted this pod");

        for Reservation { claim, allocation, .. } in &reservations {
            if let Some(allocation) = allocation {
                self.claims.assume(claim, allocation);
            }
        }
        self.invalidate();
        reservations
    }

    /// Records how the write of an assumed allocation ended.
    pub fn finish_write(&mut self, key: &ObjectKey, outcome: WriteOutcome, now: Instant) {
        self.claims.finish_write(key, outcome, now);
        self.retry_pods_of(key);
    }

    /// The ResourceClaim, if the unschedulable pod should give it up so that it can be allocated elsewhere.
    pub fn releasable(&self, pod: &PartialPod, key: &ObjectKey) -> Option<Arc<ResourceClaim>> {
        let claim = self.claims.get(key)?;
        let is_releasable =
            resource_claims::consumers(claim).is_empty() || resource_claims::is_reserved_for(claim, pod);
        if is_releasable { Some(claim.clone()) } else { None }
    }

    /// The ResourceClaim for extended resources that an earlier attempt left behind, unless its deletion is under way.
    pub fn leftover_claim(&self, pod: &PartialPod) -> Option<Arc<ResourceClaim>> {
        let claim = self.find_extended_claim(pod)?;
        let is_going =
            claim.metadata.deletion_timestamp.is_some() && !resource_claims::is_reserved_for(claim, pod);
        if is_going { None } else { Some(claim.clone()) }
    }

    fn find_extended_claim(&self, pod: &PartialPod) -> Option<&Arc<ResourceClaim>> {
        self.claims.with_prefix(extended::key_prefix(pod)).find(|claim| extended::is_created_for(claim, pod))
    }

    fn with_claims<T>(
        &self,
        pod: &Arc<PartialPod>,
        read: impl FnOnce(&mut PodClaims) -> T,
    ) -> Result<T, ClaimError> {
        let mut last_evaluated = self.last_evaluated.lock();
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
            let Some(name) = reference.name() else { continue };
            if !seen.insert(name) {
                continue;
            }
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

        claims.class_resources = self.resolve_class_resources(pod)?;
        Ok(claims)
    }

    fn resolve_class_resources(&self, pod: &PartialPod) -> Result<Vec<ClassResource>, ClaimError> {
        if let Some(claim) = self.find_extended_claim(pod) {
            return Err(ClaimError::Leftover(ObjectKey::of(&**claim)));
        }

        let mut found = Vec::new();
        for (resource, amount) in resources::requests(pod).extended {
            if amount > 0
                && let Some((class, _)) = extended::find_class(&self.classes, &resource)
            {
                found.push(ClassResource { resource, class: class.clone() });
            }
        }
        if found.is_empty() {
            return Ok(found);
        }

        if let Some(reason) = &self.incomplete {
            return Err(ClaimError::IncompleteState { reason: reason.clone() });
        }
        let key = extended::claim_key(pod);
        if self.claims.get(&key).is_some() {
            return Err(ClaimError::NameTaken(key));
        }
        Ok(found)
    }

    fn select_devices(&self, pod: &PartialPod, claims: &mut PodClaims, node: &Arc<Node>) -> NodeResult {
        // Of several, prefer one that no pod uses: releasing it may help.
        let unavailable = claims.allocated.iter().filter(|claim| !is_available_on(claim, node));
        if let Some(claim) = unavailable.min_by_key(|claim| resource_claims::consumers(claim).len()) {
            return Err(Shortfall::Unavailable(ObjectKey::of(&**claim)));
        }

        let name = node.metadata.name.as_deref().unwrap_or_default();
        if let Some((known, result)) = claims.nodes.get(name)
            && Arc::ptr_eq(known, node)
        {
            return result.clone();
        }

        let Search { requests, state, .. } = claims.search_for(pod, node, &self.classes)?;
        let pools = self.pools.for_node(node);
        let view = NodeView { node, pools, claims: &self.claims, taint_rules: &self.taint_rules, requests };
        let result = search::search(&view, state);
        claims.nodes.insert(name.to_owned(), (node.clone(), result.clone()));
        result
    }
}
