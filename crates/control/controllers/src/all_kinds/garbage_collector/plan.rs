//! Decides what the garbage collector does with an object. Pure.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::core::ObjectMeta;

/// The finalizer of foreground deletion.
pub const FOREGROUND: &str = "foregroundDeletion";
/// The finalizer of orphan deletion.
pub const ORPHAN: &str = "orphan";

/// The deletion propagation that an object's finalizers request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    /// Dependents are kept.
    Orphan,
    /// Dependents are deleted first.
    Foreground,
}

/// The state of an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OwnerState {
    /// It exists.
    Present,
    /// It is in foreground deletion.
    Waiting,
    /// A live read confirmed that it does not exist.
    Absent,
    /// The object is cluster-scoped, but the owner's kind is namespaced.
    Unresolvable,
}

/// An object that names the one in question as its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dependent {
    /// The owner has to wait for it.
    pub blocks: bool,
    /// It is being deleted, in whichever way.
    pub deleting: bool,
    /// It waits for dependents of its own.
    pub waiting: bool,
}

/// What to do with an object.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Nothing until something changes.
    Nothing,
    /// Queue the blocking dependents that are not being deleted yet.
    EnqueueDependents,
    /// Remove the object's reference from all dependents, then remove its finalizer.
    OrphanDependents,
    /// Remove a finalizer whose work is done.
    RemoveFinalizer(&'static str),
    /// Leave only these owner references.
    KeepOwners(Vec<OwnerReference>),
    /// Delete it.
    Delete {
        /// The propagation policy for its dependents; `None` is background.
        propagation: Option<Propagation>,
        /// It is part of a cycle: clear `blockOwnerDeletion` on its references first.
        unblock: bool,
    },
}

/// The owner references of an object.
pub fn owners(meta: &ObjectMeta) -> &[OwnerReference] {
    meta.owner_references.as_deref().unwrap_or_default()
}

/// The policy that the finalizers select; orphaning wins, since it deletes nothing.
pub fn propagation(meta: &ObjectMeta) -> Option<Propagation> {
    let has = |name: &str| meta.finalizers.iter().flatten().any(|finalizer| finalizer == name);
    if has(ORPHAN) {
        Some(Propagation::Orphan)
    } else if has(FOREGROUND) {
        Some(Propagation::Foreground)
    } else {
        None
    }
}

/// Whether an object is being deleted and waits for its dependents.
pub fn is_waiting(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some() && propagation(meta) == Some(Propagation::Foreground)
}

/// Decides from the states of an object's owners, in the order of its references, and from its dependents.
pub fn decide(object: &ObjectMeta, owner_states: &[OwnerState], dependents: &[Dependent]) -> Action {
    if object.deletion_timestamp.is_some() {
        return decide_deleting(object, dependents);
    }

    let refs = owners(object);
    debug_assert_eq!(refs.len(), owner_states.len());
    if refs.is_empty() || owner_states.contains(&OwnerState::Unresolvable) {
        return Action::Nothing;
    }

    // One owner is enough to keep the object. The other references go, or an owner in foreground deletion would wait
    // forever.
    if owner_states.contains(&OwnerState::Present) {
        let kept: Vec<OwnerReference> = refs
            .iter()
            .zip(owner_states)
            .filter(|(_, state)| **state == OwnerState::Present)
            .map(|(reference, _)| reference.clone())
            .collect();
        return if kept.len() == refs.len() { Action::Nothing } else { Action::KeepOwners(kept) };
    }

    // Foreground deletion is passed down, so that the owner outlives the whole tree.
    if owner_states.contains(&OwnerState::Waiting) && !dependents.is_empty() {
        // A dependent that is itself waiting indicates an ownership cycle.
        let unblock = dependents.iter().any(|dependent| dependent.waiting);
        return Action::Delete { propagation: Some(Propagation::Foreground), unblock };
    }

    Action::Delete { propagation: propagation(object), unblock: false }
}

/// Whether an object would be deleted once the owners that `are_gone` are, if its others exist.
pub fn is_collected_without(object: &ObjectMeta, are_gone: &dyn Fn(&OwnerReference) -> bool) -> bool {
    let state = |owner| if are_gone(owner) { OwnerState::Absent } else { OwnerState::Present };
    let states = Vec::from_iter(owners(object).iter().map(state));
    matches!(decide(object, &states, &[]), Action::Delete { .. })
}

fn decide_deleting(object: &ObjectMeta, dependents: &[Dependent]) -> Action {
    match propagation(object) {
        None => Action::Nothing,
        Some(Propagation::Orphan) => Action::OrphanDependents,
        Some(Propagation::Foreground) => {
            let blocking = || dependents.iter().filter(|dependent| dependent.blocks);
            if blocking().next().is_none() {
                Action::RemoveFinalizer(FOREGROUND)
            } else if blocking().any(|dependent| !dependent.deleting) {
                Action::EnqueueDependents
            } else {
                Action::Nothing
            }
        }
    }
}

/// An object as one that depends on `owner`.
pub fn as_dependent(meta: &ObjectMeta, owner: &str) -> Dependent {
    let mut refs = owners(meta).iter().filter(|reference| reference.uid == owner);
    Dependent {
        blocks: refs.any(|reference| reference.block_owner_deletion == Some(true)),
        deleting: meta.deletion_timestamp.is_some(),
        waiting: is_waiting(meta),
    }
}

/// The owner references without those to `owner`; `None` if there are none.
pub fn without_owner(meta: &ObjectMeta, owner: &str) -> Option<Vec<OwnerReference>> {
    let kept: Vec<OwnerReference> =
        owners(meta).iter().filter(|reference| reference.uid != owner).cloned().collect();
    (kept.len() < owners(meta).len()).then_some(kept)
}

/// The owner references with `blockOwnerDeletion` cleared.
pub fn unblocked_references(meta: &ObjectMeta) -> Vec<OwnerReference> {
    let unblocked = |reference: &OwnerReference| OwnerReference {
        block_owner_deletion: reference.block_owner_deletion.map(|_| false),
        ..reference.clone()
    };
    owners(meta).iter().map(unblocked).collect()
}
