//! ResourceClaims, and the devices that are allocated to them or may be about to be.
//!
//! From the decision on, an allocation is assumed: its devices are in use although no ResourceClaim shows it. Allocations are
//! written with a resourceVersion precondition, so an assumption ends once the watch shows a later version of the claim. That
//! version either has the allocation or rules it out.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::ObjectKey;
use k8s_openapi::api::resource::v1::{AllocationResult, DeviceRequestAllocationResult, ResourceClaim};
use pod_rules::resource_claims::{allocation, results};
use small_code::CollectBTree;
use tokio::time::Instant;

use super::capacity::{self, Amounts};
use super::pools::DeviceId;

/// How long a write without a response is expected to be able to take effect. API servers give up after a minute.
const UNCERTAIN_WRITE_TIMEOUT: Duration = Duration::from_secs(600);

/// How the write of an allocation ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The ResourceClaim has the allocation at this resourceVersion.
    Written(u64),
    /// It was not written and never will be.
    NotWritten,
    /// There was no response to a write on top of this resourceVersion.
    Uncertain(u64),
}

#[derive(Debug)]
struct Assumption {
    /// `None` if the claim is created along with the allocation.
    claim_uid: Option<String>,
    allocation: AllocationResult,
    /// `None` while the write is in flight.
    outcome: Option<(WriteOutcome, Instant)>,
}

impl Assumption {
    fn has_ended(&self, claim: Option<&Arc<ResourceClaim>>, now: Option<Instant>) -> bool {
        let Some((outcome, since)) = self.outcome else { return false };
        let claim = claim.filter(|claim| self.claim_uid.is_none() || claim.metadata.uid == self.claim_uid);
        let Some(claim) = claim else { return true };

        match outcome {
            WriteOutcome::NotWritten => true,
            WriteOutcome::Written(written) => resource_version(claim) >= written,
            WriteOutcome::Uncertain(base) => {
                resource_version(claim) > base
                    || now.is_some_and(|now| now >= since + UNCERTAIN_WRITE_TIMEOUT)
            }
        }
    }
}

pub(super) fn has_prefix(key: &ObjectKey, prefix: &ObjectKey) -> bool {
    key.namespace == prefix.namespace && key.name.starts_with(&prefix.name)
}

pub(super) fn resource_version(claim: &ResourceClaim) -> u64 {
    claim.metadata.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// The results that use up their device or a share of it: all but those with admin access.
fn consuming_results(allocation: &AllocationResult) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    results(allocation).iter().filter(|result| result.admin_access != Some(true))
}

/// A claim that has a device, or with `share` a part of its capacity.
#[derive(Debug, PartialEq)]
struct User {
    claim: ObjectKey,
    share: Option<Amounts>,
}

impl User {
    fn of(claim: &ObjectKey, result: &DeviceRequestAllocationResult) -> Self {
        if result.share_id.is_none() {
            return Self { claim: claim.clone(), share: None };
        }

        let consumed = result.consumed_capacity.iter().flatten();
        let share = consumed.map(|(name, amount)| (name.clone(), capacity::parse(amount))).collect_btree();
        Self { claim: claim.clone(), share: Some(share) }
    }
}

/// How a device is allocated.
#[derive(Debug, PartialEq)]
pub(super) enum Usage {
    Free,
    /// This much of its capacity is allocated.
    Shared(Amounts),
    Exclusive,
}

/// All ResourceClaims.
#[derive(Debug, Default)]
pub(super) struct Claims {
    claims: BTreeMap<ObjectKey, Arc<ResourceClaim>>,
    assumed: BTreeMap<ObjectKey, Vec<Assumption>>,
    /// For each device in use, one entry for each allocation or assumption that has it.
    users: BTreeMap<DeviceId, Vec<User>>,
    /// Whether a device became free since [`Claims::take_freed`].
    freed: bool,
}

impl Claims {
    pub fn get(&self, key: &ObjectKey) -> Option<&Arc<ResourceClaim>> {
        self.claims.get(key)
    }

    pub fn with_prefix(&self, prefix: ObjectKey) -> impl Iterator<Item = &Arc<ResourceClaim>> {
        let from_prefix = self.claims.range(prefix.clone()..);
        from_prefix.take_while(move |(key, _)| has_prefix(key, &prefix)).map(|(_, claim)| claim)
    }

    /// How a device is allocated, as an unallocated claim sees it. The claim's own uncertain writes do not count: of several
    /// writes on top of one resourceVersion only one can succeed.
    pub fn usage(&self, device: &DeviceId, claim: &ObjectKey) -> Usage {
        let mut used: Option<Amounts> = None;
        for user in self.users.get(device).into_iter().flatten().filter(|user| user.claim != *claim) {
            let Some(share) = &user.share else { return Usage::Exclusive };
            let used = used.get_or_insert_default();
            for (name, amount) in share {
                used.entry(name.clone()).and_modify(|sum| *sum = sum.plus(*amount)).or_insert(*amount);
            }
        }
        used.map_or(Usage::Free, Usage::Shared)
    }

    /// Whether an allocation of the claim is being written, or has been written and not yet seen.
    pub fn is_being_allocated(&self, key: &ObjectKey) -> bool {
        let mut assumed = self.assumed.get(key).into_iter().flatten();
        assumed.any(|assumption| !matches!(assumption.outcome, Some((WriteOutcome::Uncertain(_), _))))
    }

    pub fn take_freed(&mut self) -> bool {
        std::mem::take(&mut self.freed)
    }

    /// Adds, replaces or removes a ResourceClaim.
    pub fn set(&mut self, key: &ObjectKey, claim: Option<Arc<ResourceClaim>>) {
        let old = match claim.clone() {
            Some(claim) => self.claims.insert(key.clone(), claim),
            None => self.claims.remove(key),
        };

        let old = old.as_deref().and_then(allocation);
        let new = claim.as_deref().and_then(allocation);
        if old != new {
            if let Some(allocation) = new {
                self.add_user(key, allocation);
            }
            if let Some(allocation) = old {
                self.remove_user(key, allocation);
            }
        }

        self.end_assumptions(key, None);
    }

    /// Takes the devices of an allocation that is about to be written.
    pub fn assume(&mut self, claim: &ResourceClaim, allocation: &AllocationResult) {
        let key = ObjectKey::of(claim);
        self.add_user(&key, allocation);

        let claim_uid = claim.metadata.uid.clone();
        let assumption = Assumption { claim_uid, allocation: allocation.clone(), outcome: None };
        self.assumed.entry(key).or_default().push(assumption);
    }

    /// Records how the write that was in flight ended.
    pub fn finish_write(&mut self, key: &ObjectKey, outcome: WriteOutcome, now: Instant) {
        for assumption in self.assumed.get_mut(key).into_iter().flatten() {
            assumption.outcome.get_or_insert((outcome, now));
        }
        self.end_assumptions(key, Some(now));
    }

    /// Gives up on writes that have been uncertain for too long.
    pub fn expire(&mut self, now: Instant) {
        for key in self.assumed.keys().cloned().collect::<Vec<_>>() {
            self.end_assumptions(&key, Some(now));
        }
    }

    fn end_assumptions(&mut self, key: &ObjectKey, now: Option<Instant>) {
        let Some(assumed) = self.assumed.get_mut(key) else { return };
        let claim = self.claims.get(key);
        let ended: Vec<_> = assumed.extract_if(.., |assumption| assumption.has_ended(claim, now)).collect();
        if assumed.is_empty() {
            self.assumed.remove(key);
        }

        for assumption in ended {
            self.remove_user(key, &assumption.allocation);
        }
    }

    fn add_user(&mut self, key: &ObjectKey, allocation: &AllocationResult) {
        for result in consuming_results(allocation) {
            self.users.entry(DeviceId::of(result)).or_default().push(User::of(key, result));
        }
    }

    fn remove_user(&mut self, key: &ObjectKey, allocation: &AllocationResult) {
        for result in consuming_results(allocation) {
            let id = DeviceId::of(result);
            let user = User::of(key, result);
            let Some(users) = self.users.get_mut(&id) else { continue };
            if let Some(position) = users.iter().position(|other| *other == user) {
                users.swap_remove(position);
            }

            // A share counts twice while it is both assumed and seen.
            self.freed |= user.share.is_some() || !users.contains(&user);
            if users.is_empty() {
                self.users.remove(&id);
            }
        }
    }
}
