//! Finds out whether the owners of an object exist. Only the API server's word that an object is missing, or its observed
//! deletion, makes an owner absent: an unknown kind or a version that is not served does not.

use std::collections::BTreeSet;
use std::time::Duration;

use api_client::ObjectKey;
use api_client::events::EventType;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::core::ObjectMeta;

use super::plan::{self, OwnerState};
use super::{Collector, Error};
use crate::framework::api_errors::is_not_found;
use crate::framework::live;
use crate::framework::resources::{DiscoveredKind, Item};

/// How long to wait for an informer to show an owner that exists.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most cached absent owners. The cache is cleared when it is full.
const MAX_ABSENT_OWNERS: usize = 2048;
/// The most bytes in the name and UID of such an owner. The API does not limit them in a reference.
const MAX_ABSENT_OWNER_BYTES: usize = 512;
/// The most owners of an object for which a missing one is looked for in other namespaces, which only serves an event.
const MAX_DIAGNOSED_OWNERS: usize = 8;

/// Owners that are verified to be gone. A UID is never used again, so they stay gone.
#[derive(Default)]
pub(super) struct AbsentOwners(BTreeSet<(Item, String)>);

impl AbsentOwners {
    fn insert(&mut self, (owner, uid): (Item, String)) {
        if owner.key.name.len() + uid.len() > MAX_ABSENT_OWNER_BYTES {
            return;
        }
        if self.0.len() >= MAX_ABSENT_OWNERS {
            self.0.clear();
        }
        self.0.insert((owner, uid));
    }
}

impl Collector {
    /// The state of one owner of `dependent`, an object of the kind `dependent_kind`.
    pub(super) async fn owner_state(
        &self,
        dependent_kind: &DiscoveredKind,
        dependent: &ObjectMeta,
        reference: &OwnerReference,
    ) -> Result<OwnerState, Error> {
        match self.read_owner(dependent_kind, dependent, reference).await {
            // Deleting a CRD deletes its objects and then the resource, often before their dependents are reconciled.
            Err(Error::UnknownKind { .. }) if self.graph().saw_deleted(&reference.uid) => {
                Ok(OwnerState::Absent)
            }
            state => state,
        }
    }

    async fn read_owner(
        &self,
        dependent_kind: &DiscoveredKind,
        dependent: &ObjectMeta,
        reference: &OwnerReference,
    ) -> Result<OwnerState, Error> {
        let unknown_kind = || Error::UnknownKind {
            api_version: reference.api_version.clone(),
            kind: reference.kind.clone(),
        };
        let kind =
            self.resources.served_kind(&reference.api_version, &reference.kind).ok_or_else(unknown_kind)?;
        if kind.namespaced && !dependent_kind.namespaced {
            self.report_invalid_namespace(dependent_kind, dependent, reference);
            return Ok(OwnerState::Unresolvable);
        }

        let namespace = if kind.namespaced { dependent.namespace.as_deref().unwrap_or_default() } else { "" };
        let owner = Item { kind: kind.name().into(), key: ObjectKey::new(namespace, &reference.name) };
        if self.is_cached_as_present(&owner, reference) {
            return Ok(OwnerState::Present);
        }
        let identity = (owner.clone(), reference.uid.clone());
        if self.absent.lock().0.contains(&identity) {
            return Ok(OwnerState::Absent);
        }

        let api = kind.metadata_api(&self.client, namespace);
        let current = match live::get_metadata(&api, &reference.name).await {
            Err(error) if is_not_found(&error) => return Err(unknown_kind()),
            current => current?,
        };

        // An object of the same name with another UID is not the owner (upstream's `isDangling`).
        match current.filter(|current| current.uid.as_deref() == Some(&reference.uid)) {
            Some(current) if plan::is_waiting(&current) => Ok(OwnerState::Waiting),
            Some(current) => {
                self.wait_until_cached(&owner, &current).await?;
                Ok(OwnerState::Present)
            }
            // Upstream cannot resolve a reference in a version that is not served, and so keeps the dependent.
            None if !kind.api_versions.contains(&reference.api_version) => Err(unknown_kind()),
            None => {
                let saw_deleted = self.graph().saw_deleted(&reference.uid);
                let has_few_owners = plan::owners(dependent).len() <= MAX_DIAGNOSED_OWNERS;
                if !saw_deleted && has_few_owners && self.exists_in_other_namespace(&owner, &reference.uid) {
                    self.report_invalid_namespace(dependent_kind, dependent, reference);
                }
                self.absent.lock().insert(identity);
                Ok(OwnerState::Absent)
            }
        }
    }

    /// Whether the cache has the owner and it is not in foreground deletion. A change of that requeues its dependents.
    pub(super) fn is_cached_as_present(&self, owner: &Item, reference: &OwnerReference) -> bool {
        let cached = self.resources.get(&owner.kind).and_then(|watched| watched.objects.get(&owner.key));
        cached.is_some_and(|cached| {
            cached.metadata().uid.as_deref() == Some(&reference.uid) && !plan::is_waiting(cached.metadata())
        })
    }

    /// Waits until the cache shows a live owner: only then does its deletion requeue its dependents. Without a working
    /// informer there is nothing to wait for, and the dependent polls.
    async fn wait_until_cached(&self, owner: &Item, current: &ObjectMeta) -> Result<(), Error> {
        let watched = self.resources.get(&owner.kind);
        let Some(watched) = watched.filter(|watched| watched.objects.has_synced()) else { return Ok(()) };

        let revision = current.resource_version.as_deref().and_then(|version| version.parse().ok());
        let reached = watched.objects.reached(revision.unwrap_or(0));
        tokio::time::timeout(OBSERVE_TIMEOUT, reached).await.map_err(|_| Error::NotObserved(owner.clone()))
    }

    /// Whether an object with this name and UID exists in another namespace. Checked once per owner that was never seen.
    fn exists_in_other_namespace(&self, owner: &Item, uid: &str) -> bool {
        let Some(watched) = self.resources.get(&owner.kind).filter(|watched| watched.kind.namespaced) else {
            return false;
        };
        let others = watched.objects.keys_named(&owner.key.name).into_iter().filter(|key| *key != owner.key);
        others
            .filter_map(|key| watched.objects.get(&key))
            .any(|object| object.metadata().uid.as_deref() == Some(uid))
    }

    fn report_invalid_namespace(
        &self,
        dependent_kind: &DiscoveredKind,
        dependent: &ObjectMeta,
        reference: &OwnerReference,
    ) {
        let namespace = dependent.namespace.as_deref().unwrap_or("");
        let OwnerReference { api_version, kind, name, uid, .. } = reference;
        let note = format!(
            "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] \
             does not exist in namespace {namespace:?}"
        );

        let involved_object = ObjectReference {
            api_version: Some(dependent_kind.api.api_version.clone()),
            kind: Some(dependent_kind.api.kind.clone()),
            namespace: dependent.namespace.clone(),
            name: dependent.name.clone(),
            uid: dependent.uid.clone(),
            ..ObjectReference::default()
        };
        self.recorder.event(&involved_object, EventType::Warning, "OwnerRefInvalidNamespace", note);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references_that_are_gone_leave_little_behind() {
        let owner = |name: String, uid: String| {
            (Item { kind: "pods".into(), key: ObjectKey::new("team", name) }, uid)
        };
        let mut absent = AbsentOwners::default();

        absent.insert(owner("a".repeat(100_000), "uid".to_owned()));
        absent.insert(owner("web".to_owned(), "a".repeat(100_000)));
        assert!(absent.0.is_empty());

        for number in 0..3 * MAX_ABSENT_OWNERS {
            absent.insert(owner("web".to_owned(), number.to_string()));
        }
        assert_eq!(absent.0.len(), MAX_ABSENT_OWNERS);
    }
}
