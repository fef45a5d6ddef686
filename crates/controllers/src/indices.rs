//! Informer indices by node, controller, label and PVC, so that a reconcile never scans a whole namespace.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::selector::LabelSelector;
use component::ObjectKey;
use component::api::Object;
use component::informer::{Index, Informer};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use pod_rules::labels::Labels;
use pod_rules::partial::PartialPod;
use pod_rules::status::node_name;
use pod_rules::volumes;

use crate::controller_ref;

/// Pods by the name of their node; those without one are not in it.
pub(crate) fn by_node(pods: &Informer<PartialPod>) -> Index<PartialPod> {
    pods.index(|pod| {
        Some(node_name(pod)).filter(|node| !node.is_empty()).map(str::to_owned).into_iter().collect()
    })
}

/// Pods by the PVCs that they protect.
pub(crate) fn by_pvc(pods: &Informer<PartialPod>) -> Index<PartialPod> {
    pods.index(|pod| protected_pvcs(pod).iter().map(ToString::to_string).collect())
}

/// The PVCs of a scheduled pod, even a terminal one. An unscheduled pod protects none: a kubelet starts no pod on a
/// terminating PVC.
pub(crate) fn protected_pvcs(pod: &PartialPod) -> BTreeSet<ObjectKey> {
    if node_name(pod).is_empty() {
        return BTreeSet::new();
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    volumes::uses(pod).into_iter().map(|used| ObjectKey::new(namespace, used.claim)).collect()
}

/// Objects by the UID of their controller; orphans by namespace and labels.
pub struct ByOwner<K>(Index<K>);

impl<K> Clone for ByOwner<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// No uid has a slash.
fn orphans_of(namespace: &str) -> String {
    format!("{namespace}/")
}

impl<K: Object> ByOwner<K> {
    /// Adds the index to an informer.
    pub(crate) fn of(objects: &Informer<K>) -> Self {
        Self(objects.index(|object| {
            let meta = object.meta();
            match controller_ref::controller_of(meta) {
                Some(owner) => vec![owner.uid.clone()],
                None => labels_of(meta)
                    .chain([orphans_of(meta.namespace.as_deref().unwrap_or_default())])
                    .collect(),
            }
        }))
    }

    /// The dependents of the owner with this UID.
    pub(crate) fn controlled(&self, uid: &str) -> Vec<Arc<K>> {
        self.0.get(uid)
    }

    /// An owner's dependents, and the orphans that its selector may match.
    pub(crate) fn claimable(&self, owner: &ObjectMeta, selector: &LabelSelector) -> Vec<Arc<K>> {
        let namespace = owner.namespace.as_deref().unwrap_or_default();
        let keys = selector.requirements().iter().map(|requirement| requirement.key());
        let required = keys.filter_map(|key| Some(labelled(namespace, key, selector.exact(key)?)));
        let rarest = required.min_by_key(|value| self.0.count(value));
        let mut all = self.controlled(owner.uid.as_deref().unwrap_or_default());
        all.extend(self.0.get(&rarest.unwrap_or_else(|| orphans_of(namespace))));
        all
    }
}

/// Objects by namespace and label.
pub struct ByLabel<K>(Index<K>);

impl<K> Clone for ByLabel<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

fn labelled(namespace: &str, key: &str, value: &str) -> String {
    [namespace, "/", key, "=", value].concat()
}

fn labels_of(meta: &ObjectMeta) -> impl Iterator<Item = String> {
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    meta.labels.iter().flatten().map(move |(key, value)| labelled(namespace, key, value))
}

impl<K: Object> ByLabel<K> {
    /// Adds the index to an informer.
    pub(crate) fn of(objects: &Informer<K>) -> Self {
        Self(objects.index(|object| labels_of(object.meta()).collect()))
    }

    /// A superset of the namespace's objects with these labels: those with the rarest of them. `None` without any
    /// label.
    pub(crate) fn candidates(&self, namespace: &str, labels: Option<&Labels>) -> Option<Vec<Arc<K>>> {
        let values = labels.into_iter().flatten().map(|(key, value)| labelled(namespace, key, value));
        let rarest = values.min_by_key(|value| self.0.count(value))?;
        Some(self.0.get(&rarest))
    }
}
