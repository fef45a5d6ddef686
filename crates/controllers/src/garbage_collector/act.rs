//! The garbage collector's reconcile: reads one object live, decides and acts. Every write has preconditions, so a
//! stale view is rejected.

use std::sync::PoisonError;
use std::time::Duration;

use component::controller::Next;
use component::events::EventType;
use component::informer::UNREADABLE_RECHECK;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::core::ObjectMeta;
use serde_json::json;

use super::Collector;
use super::plan::{self, Action, Dependent, ORPHAN, Owner, Propagation};
use crate::api_errors::is_not_found;
use crate::resources::{Item, Metadata, WatchedKind};

/// How long to wait for an informer to show an owner that exists.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most cached absent owners. The cache is cleared when it is full.
const MAX_ABSENT_OWNERS: usize = 2048;

/// Why an object could not be reconciled.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// A request failed.
    #[error(transparent)]
    Api(#[from] kube::Error),
    /// An owner's kind is not in discovery.
    #[error("an owner reference names the unknown kind {kind} in {api_version}")]
    UnknownKind { api_version: String, kind: String },
    /// The cache of owners is far behind.
    #[error("the owner {0} exists, but was not observed yet")]
    NotObserved(Item),
}

impl Collector {
    /// Reconciles one object with its owners and dependents.
    pub(super) async fn reconcile(&self, item: &Item) -> Result<Next, Error> {
        let Some(followed) = self.resources.get(&item.kind) else { return Ok(Next::Done) };
        let Some(cached) = followed.objects.get(&item.key) else { return Ok(Next::Done) };
        if !self.needs_a_look(item, cached.metadata()) {
            return Ok(Next::Done);
        }
        let api = followed.kind.metadata_api(&self.client, &item.key.namespace);
        let Some(live) = api.get_metadata_opt(&item.key.name).await? else { return Ok(Next::Done) };
        let object = live.metadata;
        // The name was reused: the informer will show the new object.
        if object.uid != cached.metadata().uid {
            return Ok(Next::Done);
        }
        let mut found = Vec::new();
        if object.deletion_timestamp.is_none() {
            for reference in plan::owners(&object) {
                found.push(self.find(&followed, item, &object, reference).await?);
            }
        }
        let uid = object.uid.clone().unwrap_or_default();
        let dependents = self.dependents(&uid);
        let views: Vec<Dependent> = dependents.iter().map(|(_, view)| *view).collect();
        let action = plan::decide(&object, &found, &views);
        self.act(&followed, item, &object, action, &dependents).await?;
        // An owner that exists but is not cached is unreadable, and its deletion would queue nothing.
        let owned = !found.is_empty() && found.iter().all(|owner| *owner == Owner::Present);
        Ok(if owned && self.needs_a_look(item, &object) {
            Next::After(UNREADABLE_RECHECK)
        } else {
            Next::Done
        })
    }

    /// Whether the caches show any reason for a live read.
    fn needs_a_look(&self, item: &Item, object: &ObjectMeta) -> bool {
        if object.deletion_timestamp.is_some() {
            return plan::propagation(object).is_some();
        }
        plan::owners(object).iter().any(|reference| {
            let owner = self.owner_item(reference, &item.key.namespace);
            !owner.is_some_and(|owner| self.is_present(&owner, reference))
        })
    }

    /// Whether the cache has the owner and it is not terminating. A change of that requeues its dependents.
    fn is_present(&self, owner: &Item, reference: &OwnerReference) -> bool {
        let cached = self.resources.get(&owner.kind).and_then(|followed| followed.objects.get(&owner.key));
        cached.is_some_and(|cached| {
            cached.metadata().uid.as_deref() == Some(&reference.uid) && !plan::is_waiting(cached.metadata())
        })
    }

    fn dependents(&self, uid: &str) -> Vec<(Item, Dependent)> {
        let items = self.graph().dependents(uid);
        let view = |item: Item| {
            let object = self.resources.get(&item.kind)?.objects.get(&item.key)?;
            Some((item, plan::dependent(object.metadata(), uid)))
        };
        items.into_iter().filter_map(view).collect()
    }

    /// Looks up one owner.
    async fn find(
        &self,
        followed: &WatchedKind,
        item: &Item,
        object: &ObjectMeta,
        reference: &OwnerReference,
    ) -> Result<Owner, Error> {
        let unknown = || Error::UnknownKind {
            api_version: reference.api_version.clone(),
            kind: reference.kind.clone(),
        };
        let kind = self.resources.of_kind(&reference.api_version, &reference.kind).ok_or_else(unknown)?;
        let owner = self.owner_item(reference, &item.key.namespace).ok_or_else(unknown)?;
        if kind.kind.namespaced && item.key.namespace.is_empty() {
            self.report_namespace(followed, object, reference);
            return Ok(Owner::Unresolvable);
        }
        if self.is_present(&owner, reference) {
            return Ok(Owner::Present);
        }
        let absent = (owner.clone(), reference.uid.clone());
        if self.absent.lock().unwrap_or_else(PoisonError::into_inner).contains(&absent) {
            return Ok(Owner::Absent);
        }
        let api = kind.kind.metadata_api(&self.client, &owner.key.namespace);
        let live = api.get_metadata_opt(&owner.key.name).await?;
        match live.filter(|live| live.metadata.uid.as_deref() == Some(&reference.uid)) {
            Some(live) if plan::is_waiting(&live.metadata) => Ok(Owner::Waiting),
            Some(live) => observed(&kind, &owner, &live).await,
            None => {
                let deleted = self.graph().saw_deleted(&reference.uid);
                if !deleted && elsewhere(&kind, &owner, &reference.uid) {
                    self.report_namespace(followed, object, reference);
                }
                let mut known = self.absent.lock().unwrap_or_else(PoisonError::into_inner);
                if known.len() >= MAX_ABSENT_OWNERS {
                    known.clear();
                }
                known.insert(absent);
                Ok(Owner::Absent)
            }
        }
    }

    /// Records an event about an invalid cross-namespace owner reference.
    fn report_namespace(&self, followed: &WatchedKind, object: &ObjectMeta, reference: &OwnerReference) {
        let namespace = object.namespace.as_deref().unwrap_or("");
        let OwnerReference { api_version, kind, name, uid, .. } = reference;
        let note = format!(
            "ownerRef [{api_version}/{kind}, namespace: {namespace}, name: {name}, uid: {uid}] \
             does not exist in namespace {namespace:?}"
        );
        let about = ObjectReference {
            api_version: Some(followed.kind.api.api_version.clone()),
            kind: Some(followed.kind.api.kind.clone()),
            namespace: object.namespace.clone(),
            name: object.name.clone(),
            uid: object.uid.clone(),
            ..ObjectReference::default()
        };
        self.recorder.event(&about, EventType::Warning, "OwnerRefInvalidNamespace", note);
    }

    async fn act(
        &self,
        followed: &WatchedKind,
        item: &Item,
        object: &ObjectMeta,
        action: Action,
        dependents: &[(Item, Dependent)],
    ) -> Result<(), Error> {
        match action {
            Action::Nothing => Ok(()),
            Action::WakeDependents => {
                for (dependent, view) in dependents {
                    if view.blocks && !view.deleting {
                        self.queue.add(dependent.clone());
                    }
                }
                Ok(())
            }
            Action::OrphanDependents => {
                for (dependent, _) in dependents {
                    self.orphan(dependent, object.uid.as_deref().unwrap_or_default()).await?;
                }
                self.remove_finalizer(followed, item, object, ORPHAN).await
            }
            Action::RemoveFinalizer(name) => self.remove_finalizer(followed, item, object, name).await,
            Action::KeepOwners(kept) => self.set_owners(followed, item, object, &kept).await.map(drop),
            Action::Delete { propagation, unblock: false } => {
                self.delete(followed, item, object, propagation).await
            }
            Action::Delete { propagation, unblock: true } => {
                match self.set_owners(followed, item, object, &plan::unblocked(object)).await? {
                    Some(unblocked) => self.delete(followed, item, &unblocked.metadata, propagation).await,
                    None => Ok(()),
                }
            }
        }
    }

    async fn orphan(&self, item: &Item, owner: &str) -> Result<(), Error> {
        let Some(followed) = self.resources.get(&item.kind) else { return Ok(()) };
        let api = followed.kind.metadata_api(&self.client, &item.key.namespace);
        let Some(live) = api.get_metadata_opt(&item.key.name).await? else { return Ok(()) };
        match plan::without_owner(&live.metadata, owner) {
            Some(kept) => self.set_owners(&followed, item, &live.metadata, &kept).await.map(drop),
            None => Ok(()),
        }
    }

    async fn set_owners(
        &self,
        followed: &WatchedKind,
        item: &Item,
        object: &ObjectMeta,
        owners: &[OwnerReference],
    ) -> Result<Option<Metadata>, Error> {
        let owners = if owners.is_empty() { json!(null) } else { json!(owners) };
        self.patch(followed, item, object, "ownerReferences", owners).await
    }

    async fn remove_finalizer(
        &self,
        followed: &WatchedKind,
        item: &Item,
        object: &ObjectMeta,
        name: &str,
    ) -> Result<(), Error> {
        let kept: Vec<&String> =
            object.finalizers.iter().flatten().filter(|finalizer| *finalizer != name).collect();
        self.patch(followed, item, object, "finalizers", json!(kept)).await.map(drop)
    }

    /// Conditionally sets a metadata field; `None` if the object was deleted.
    async fn patch(
        &self,
        followed: &WatchedKind,
        item: &Item,
        object: &ObjectMeta,
        field: &str,
        value: serde_json::Value,
    ) -> Result<Option<Metadata>, Error> {
        let body = json!({"metadata": {
            "uid": object.uid, "resourceVersion": object.resource_version, field: value,
        }});
        let api = followed.kind.metadata_api(&self.client, &item.key.namespace);
        match api.patch_metadata(&item.key.name, &PatchParams::default(), &Patch::Merge(body)).await {
            Ok(patched) => Ok(Some(patched)),
            Err(error) if is_not_found(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn delete(
        &self,
        followed: &WatchedKind,
        item: &Item,
        object: &ObjectMeta,
        propagation: Option<Propagation>,
    ) -> Result<(), Error> {
        let parameters = match propagation {
            None => DeleteParams::background(),
            Some(Propagation::Foreground) => DeleteParams::foreground(),
            Some(Propagation::Orphan) => DeleteParams::orphan(),
        };
        // With the version, so that an owner that was added meanwhile is not overlooked.
        let parameters = parameters.preconditions(Preconditions {
            uid: object.uid.clone(),
            resource_version: object.resource_version.clone(),
        });
        let api = followed.kind.metadata_api(&self.client, &item.key.namespace);
        match api.delete(&item.key.name, &parameters).await {
            Ok(_) => Ok(()),
            Err(error) if is_not_found(&error) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Waits until the cache shows a live owner: only then does its deletion requeue its dependents.
async fn observed(kind: &WatchedKind, owner: &Item, live: &Metadata) -> Result<Owner, Error> {
    let version = live.metadata.resource_version.as_deref().and_then(|version| version.parse().ok());
    let seen = tokio::time::timeout(OBSERVE_TIMEOUT, kind.objects.reached(version.unwrap_or(0)));
    match seen.await {
        Ok(()) => Ok(Owner::Present),
        Err(_) => Err(Error::NotObserved(owner.clone())),
    }
}

/// Whether an object with this UID exists in another namespace. Checked once per owner that was never seen.
fn elsewhere(kind: &WatchedKind, owner: &Item, uid: &str) -> bool {
    let objects = if kind.kind.namespaced { kind.objects.list() } else { Vec::new() };
    let mut found = objects.iter().filter(|object| object.metadata().uid.as_deref() == Some(uid));
    found.any(|object| object.key() != owner.key)
}
