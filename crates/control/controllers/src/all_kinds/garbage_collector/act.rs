//! The garbage collector's reconcile: reads one object live, decides and acts. Every write has preconditions, so a
//! stale view is rejected.

use api_client::controller::Next;
use api_client::informer::UNREADABLE_RECHECK;
use api_client::metadata_api::MetadataApi;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::core::ObjectMeta;
use serde_json::json;

use super::plan::{self, Action, Dependent, ORPHAN, OwnerState, Propagation};
use super::{Collector, Error};
use crate::framework::api_errors::{is_conflict, is_object_not_found};
use crate::framework::live;
use crate::framework::resources::Item;

impl Collector {
    /// Reconciles one object with its owners and dependents.
    /// Corresponds to upstream's `attemptToDeleteItem`.
    pub(super) async fn reconcile(&self, item: &Item) -> Result<Next, Error> {
        let Some(watched) = self.resources.get(&item.kind) else { return Ok(Next::Done) };
        let Some(cached) = watched.objects.get(&item.key) else { return Ok(Next::Done) };
        if !self.needs_live_read(item, cached.metadata()) {
            return Ok(Next::Done);
        }

        let api = watched.kind.metadata_api(&self.client, &item.key.namespace);
        let Some(object) = live::get_metadata(&api, &item.key.name).await? else { return Ok(Next::Done) };
        // The name was reused: the informer will show the new object.
        if object.uid != cached.metadata().uid {
            return Ok(Next::Done);
        }

        let mut owners = Vec::new();
        if object.deletion_timestamp.is_none() {
            for reference in plan::owners(&object) {
                owners.push(self.owner_state(&watched.kind, &object, reference).await?);
            }
        }

        let dependents = self.dependents(&item.key.namespace, object.uid.as_deref().unwrap_or_default());
        let states: Vec<Dependent> = dependents.iter().map(|(_, state)| *state).collect();
        let action = plan::decide(&object, &owners, &states);
        self.apply_action(&api, &object, action, &dependents).await?;

        // An owner that exists but is not cached is unreadable or not watched, and its deletion would queue nothing.
        let is_owned = !owners.is_empty() && owners.iter().all(|owner| *owner == OwnerState::Present);
        if is_owned && self.needs_live_read(item, &object) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }
        Ok(Next::Done)
    }

    /// Whether the caches show any reason for a live read.
    fn needs_live_read(&self, item: &Item, object: &ObjectMeta) -> bool {
        if object.deletion_timestamp.is_some() {
            return plan::propagation(object).is_some();
        }

        plan::owners(object).iter().any(|reference| {
            let owner = self.owner_item(reference, &item.key.namespace);
            !owner.is_some_and(|owner| self.is_cached_as_present(&owner, reference))
        })
    }

    fn dependents(&self, owner_namespace: &str, owner_uid: &str) -> Vec<(Item, Dependent)> {
        let mut items = self.graph().dependents(owner_uid);

        // Anybody can copy a UID into a reference. An object in another namespace must not block the owner's deletion.
        if !owner_namespace.is_empty() {
            items.retain(|item| item.key.namespace == owner_namespace || item.key.namespace.is_empty());
        }

        let mut dependents = Vec::new();
        for item in items {
            let Some(watched) = self.resources.get(&item.kind) else { continue };
            let state = match watched.objects.get(&item.key) {
                Some(object) => plan::as_dependent(object.metadata(), owner_uid),
                None if watched.objects.has_synced() => continue,
                // Its kind has moved to another version, which has not been listed yet. The owner waits for that.
                None => Dependent { blocks: true, deleting: false, waiting: false },
            };
            dependents.push((item, state));
        }
        dependents
    }

    async fn apply_action(
        &self,
        api: &MetadataApi,
        object: &ObjectMeta,
        action: Action,
        dependents: &[(Item, Dependent)],
    ) -> kube::Result<()> {
        match action {
            Action::Nothing => {}
            Action::EnqueueDependents => {
                for (dependent, state) in dependents {
                    if state.blocks && !state.deleting {
                        self.queue.add(dependent.clone());
                    }
                }
            }
            Action::OrphanDependents => {
                // A dependent that cannot be written holds up its owner, but not the other dependents.
                let mut result = Ok(());
                for (dependent, _) in dependents {
                    let orphaned = self.orphan(dependent, object.uid.as_deref().unwrap_or_default()).await;
                    result = result.and(orphaned);
                }

                result?;
                remove_finalizer(api, object, ORPHAN).await?;
            }
            Action::RemoveFinalizer(name) => remove_finalizer(api, object, name).await?,
            Action::KeepOwners(kept) => {
                set_owners(api, object, &kept).await?;
            }
            Action::Delete { propagation, unblock: false } => delete(api, object, propagation).await?,
            Action::Delete { propagation, unblock: true } => {
                if let Some(unblocked) = set_owners(api, object, &plan::unblocked_references(object)).await? {
                    delete(api, &unblocked, propagation).await?;
                }
            }
        }
        Ok(())
    }

    async fn orphan(&self, dependent: &Item, owner_uid: &str) -> kube::Result<()> {
        let Some(watched) = self.resources.get(&dependent.kind) else { return Ok(()) };
        let api = watched.kind.metadata_api(&self.client, &dependent.key.namespace);
        let Some(object) = live::get_metadata(&api, &dependent.key.name).await? else { return Ok(()) };
        if let Some(kept) = plan::without_owner(&object, owner_uid) {
            set_owners(&api, &object, &kept).await?;
        }
        Ok(())
    }
}

async fn set_owners(
    api: &MetadataApi,
    object: &ObjectMeta,
    owners: &[OwnerReference],
) -> kube::Result<Option<ObjectMeta>> {
    let owners = if owners.is_empty() { json!(null) } else { json!(owners) };
    patch_metadata_field(api, object, "ownerReferences", owners).await
}

async fn remove_finalizer(api: &MetadataApi, object: &ObjectMeta, name: &str) -> kube::Result<()> {
    let kept: Vec<&String> =
        object.finalizers.iter().flatten().filter(|finalizer| *finalizer != name).collect();
    patch_metadata_field(api, object, "finalizers", json!(kept)).await?;
    Ok(())
}

/// Conditionally sets a metadata field; `None` if the object was deleted.
async fn patch_metadata_field(
    api: &MetadataApi,
    object: &ObjectMeta,
    field: &str,
    value: serde_json::Value,
) -> kube::Result<Option<ObjectMeta>> {
    let name = object.name.as_deref().unwrap_or_default();
    let body = json!({"metadata": {
        "uid": object.uid, "resourceVersion": object.resource_version, field: value,
    }});
    match api.patch_metadata(name, &PatchParams::default(), &Patch::Merge(body)).await {
        Ok(patched) => Ok(Some(patched.metadata)),
        Err(error) if is_object_not_found(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn delete(
    api: &MetadataApi,
    object: &ObjectMeta,
    propagation: Option<Propagation>,
) -> kube::Result<()> {
    let name = object.name.as_deref().unwrap_or_default();
    let parameters = |resource_version: Option<String>| {
        let policy = match propagation {
            None => DeleteParams::background(),
            Some(Propagation::Foreground) => DeleteParams::foreground(),
            Some(Propagation::Orphan) => DeleteParams::orphan(),
        };
        policy.preconditions(Preconditions { uid: object.uid.clone(), resource_version })
    };

    // With the version, so that an owner that was added meanwhile is not overlooked.
    let mut result = api.delete(name, &parameters(object.resource_version.clone())).await;
    if result.as_ref().is_err_and(is_conflict) {
        // An object that is written all the time would never be deleted. Only a change of its owners matters.
        let Some(current) = live::get_metadata(api, name).await? else { return Ok(()) };
        if current.owner_references == object.owner_references {
            result = api.delete(name, &parameters(None)).await;
        }
    }

    match result {
        Err(error) if is_object_not_found(&error) => Ok(()),
        result => result,
    }
}
