//! Adoption and release by controller reference: an owner adopts orphans that its selector matches, and releases
//! dependents that it no longer matches.
//!
//! [`group_by_ownership`] decides. The patches include the dependent's UID, so they never affect another object of the same name.

use std::sync::Arc;

use api_client::Api;
use api_client::api::Object;
use api_machinery::selector::LabelSelector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams};
use pod_rules::labels;
use serde_json::json;

use crate::framework::api_errors::is_not_found;

/// A controller reference to `owner`, with `blockOwnerDeletion`.
pub(crate) fn owner_reference<K: kube::Resource<DynamicType = ()>>(owner: &K) -> OwnerReference {
    let meta = owner.meta();
    OwnerReference {
        api_version: K::api_version(&()).into_owned(),
        kind: K::kind(&()).into_owned(),
        name: meta.name.clone().unwrap_or_default(),
        uid: meta.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

pub(crate) fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

pub(crate) fn is_controlled_by(meta: &ObjectMeta, uid: &str) -> bool {
    controller_of(meta).is_some_and(|owner| owner.uid == uid)
}

/// Whether two states are of one object, with the same labels and owners.
pub(crate) fn same_for_ownership(old: &ObjectMeta, new: &ObjectMeta) -> bool {
    old.uid == new.uid && old.owner_references == new.owner_references && old.labels == new.labels
}

/// How an object relates to an owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ownership {
    Owned,
    /// Selected and without a controller: adopt it.
    Orphan,
    /// Controlled but no longer selected: release it.
    Released,
    /// Unrelated.
    Foreign,
}

/// Classifies an object for an owner. A terminating owner neither adopts nor releases, and a terminating object is not
/// adopted (upstream's `ClaimObject`).
pub(crate) fn ownership(owner: &ObjectMeta, selector: &LabelSelector, object: &ObjectMeta) -> Ownership {
    let selected = labels::matches(selector, object.labels.as_ref());
    let owner_is_terminating = owner.deletion_timestamp.is_some();
    match controller_of(object) {
        Some(controller) if Some(&controller.uid) != owner.uid.as_ref() => Ownership::Foreign,
        Some(_) if selected => Ownership::Owned,
        Some(_) if owner_is_terminating => Ownership::Foreign,
        Some(_) => Ownership::Released,
        None if selected && !owner_is_terminating && object.deletion_timestamp.is_none() => Ownership::Orphan,
        None => Ownership::Foreign,
    }
}

/// Objects grouped by [`Ownership`].
#[derive(Debug, PartialEq)]
pub(crate) struct OwnershipGroups<K> {
    pub owned: Vec<Arc<K>>,
    pub adopt: Vec<Arc<K>>,
    pub release: Vec<Arc<K>>,
}

/// Groups objects by their relation to an owner.
pub(crate) fn group_by_ownership<'a, K: kube::Resource + 'a>(
    owner: &ObjectMeta,
    selector: &LabelSelector,
    objects: impl IntoIterator<Item = &'a Arc<K>>,
) -> OwnershipGroups<K> {
    let mut groups = OwnershipGroups { owned: Vec::new(), adopt: Vec::new(), release: Vec::new() };
    for object in objects {
        match ownership(owner, selector, object.meta()) {
            Ownership::Owned => groups.owned.push(object.clone()),
            Ownership::Orphan => groups.adopt.push(object.clone()),
            Ownership::Released => groups.release.push(object.clone()),
            Ownership::Foreign => {}
        }
    }
    groups
}

/// Why adoption failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdoptionError {
    /// The cache is stale: the owner was replaced or is being deleted.
    #[error("cannot adopt: the owner was deleted or replaced")]
    OwnerChanged,
    /// A request failed.
    #[error(transparent)]
    Api(#[from] kube::Error),
}

/// Adopts and releases, calling `record_write` for each write, and returns the owner's dependents. Before adopting, it checks
/// with a live read that the owner still exists.
pub(crate) async fn adopt_and_release<O, K>(
    owners: &Api<O>,
    owner: &O,
    objects: &Api<K>,
    groups: OwnershipGroups<K>,
    record_write: impl Fn(&K),
) -> Result<Vec<Arc<K>>, AdoptionError>
where
    O: Object + kube::Resource<DynamicType = ()>,
    K: Object,
{
    adopt_and_release_with(owners, owner, objects, groups, None, record_write).await
}

/// As [`adopt_and_release`], also adding a finalizer on adoption and removing it on release.
pub(crate) async fn adopt_and_release_with<O, K>(
    owners: &Api<O>,
    owner: &O,
    objects: &Api<K>,
    groups: OwnershipGroups<K>,
    finalizer: Option<&str>,
    record_write: impl Fn(&K),
) -> Result<Vec<Arc<K>>, AdoptionError>
where
    O: Object + kube::Resource<DynamicType = ()>,
    K: Object,
{
    let mut owned = groups.owned;
    if !groups.adopt.is_empty() {
        confirm_can_adopt(owners, owner.meta()).await?;
    }

    let reference = owner_reference(owner);
    // One object that cannot be written holds up its owner, but not the adoption or release of the others.
    let mut failure = None;
    for object in groups.adopt {
        let uid = &object.meta().uid;
        let mut body = json!({"metadata": {"uid": uid, "ownerReferences": [&reference]}});
        if let Some(finalizer) = finalizer {
            body["metadata"]["finalizers"] = json!([finalizer]);
        }

        match patch(objects, object.meta(), body).await {
            Ok(adopted) => {
                record_write(&adopted);
                owned.push(Arc::new(adopted));
            }
            Err(error) if is_not_found(&error) => {}
            // The orphan is still there. An owner that went on without it would create a duplicate.
            Err(error) => failure = Some(error),
        }
    }

    for object in groups.release {
        let uid = &object.meta().uid;
        let references = json!([{"$patch": "delete", "uid": reference.uid}]);
        let mut body = json!({"metadata": {"uid": uid, "ownerReferences": references}});
        if let Some(finalizer) = finalizer {
            body["metadata"]["$deleteFromPrimitiveList/finalizers"] = json!([finalizer]);
        }

        match patch(objects, object.meta(), body).await {
            Ok(released) => record_write(&released),
            // Deleted (404) or replaced (409, 422): the watch will show it.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409 | 422) => {}
            Err(error) => failure = Some(error),
        }
    }

    match failure {
        Some(error) => Err(error.into()),
        None => Ok(owned),
    }
}

/// The garbage collector would delete what a deleted owner adopts, so the cache is not trusted here (upstream's
/// `RecheckDeletionTimestamp`).
async fn confirm_can_adopt<K>(owners: &Api<K>, owner: &ObjectMeta) -> Result<(), AdoptionError>
where
    K: Object,
{
    let live = owners.get_opt(owner.name.as_deref().unwrap_or_default()).await?;
    match live {
        Some(live) if live.meta().uid == owner.uid && live.meta().deletion_timestamp.is_none() => Ok(()),
        _ => Err(AdoptionError::OwnerChanged),
    }
}

async fn patch<K: Object>(api: &Api<K>, object: &ObjectMeta, body: serde_json::Value) -> kube::Result<K> {
    let name = object.name.as_deref().unwrap_or_default();
    api.patch(name, &PatchParams::default(), &Patch::Strategic(body)).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    fn meta(app: &str, controller: Option<&str>, deleting: bool) -> ObjectMeta {
        let owner = |uid: &str| OwnerReference {
            uid: uid.to_owned(),
            controller: Some(true),
            ..OwnerReference::default()
        };
        ObjectMeta {
            uid: Some("me".to_owned()),
            labels: Some([("app".to_owned(), app.to_owned())].into()),
            owner_references: controller.map(|uid| vec![owner(uid)]),
            deletion_timestamp: deleting.then_some(Time(jiff::Timestamp::UNIX_EPOCH)),
            ..ObjectMeta::default()
        }
    }

    #[test]
    fn ownership_classification() {
        let selector = LabelSelector::parse("app=web").expect("a literal");
        let table = [
            // label, controlled by, object ends, owner ends, stance
            ("web", Some("me"), false, false, Ownership::Owned),
            ("web", Some("me"), true, true, Ownership::Owned),
            ("web", None, false, false, Ownership::Orphan),
            ("web", None, true, false, Ownership::Foreign),
            ("web", None, false, true, Ownership::Foreign),
            ("web", Some("other"), false, false, Ownership::Foreign),
            ("db", Some("me"), false, false, Ownership::Released),
            ("db", Some("me"), false, true, Ownership::Foreign),
            ("db", None, false, false, Ownership::Foreign),
        ];
        for (app, controller, object_ends, owner_is_terminating, expected) in table {
            let owner = meta("", None, owner_is_terminating);
            let found = ownership(&owner, &selector, &meta(app, controller, object_ends));
            assert_eq!(found, expected, "{app} {controller:?} {object_ends} {owner_is_terminating}");
        }
    }
}
