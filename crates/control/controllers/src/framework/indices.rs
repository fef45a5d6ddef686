//! Informer indices by node, controller, label, selector and PVC, so that a reconcile never scans a whole namespace.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::ObjectKey;
use api_client::api::Object;
use api_client::informer::{Index, Informer};
use api_machinery::selector::{LabelSelector, Operator, Requirement};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{self as meta, ObjectMeta};
use pod_rules::labels::{self, Labels};
use pod_rules::partial::PartialPod;
use pod_rules::status::node_name;
use pod_rules::volumes;
use small_code::CollectBTree;

use crate::framework::controller_ref;

/// Pods by the name of their node; those without one are not in it.
pub(crate) fn by_node(pods: &Informer<PartialPod>) -> Index<PartialPod> {
    pods.index(|pod| match node_name(pod) {
        "" => Vec::new(),
        node => vec![node.to_owned()],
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
    volumes::pvcs_of(pod).into_iter().map(|used| ObjectKey::new(namespace, used.claim)).collect_btree()
}

/// Objects by the UID of their controller; orphans by namespace and labels.
pub struct ByOwner<K>(Index<K>);

impl<K> Clone for ByOwner<K> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// The index value of a namespace's orphans. It cannot be mistaken for a UID, which has no slash.
fn orphan_index_value(namespace: &str) -> String {
    format!("{namespace}/")
}

impl<K: Object> ByOwner<K> {
    /// Adds the index to an informer.
    pub(crate) fn add_to(objects: &Informer<K>) -> Self {
        Self(objects.index(|object| {
            let meta = object.meta();
            if let Some(owner) = controller_ref::controller_of(meta) {
                return vec![owner.uid.clone()];
            }

            let namespace = meta.namespace.as_deref().unwrap_or_default();
            label_index_values(meta).chain([orphan_index_value(namespace)]).collect()
        }))
    }

    /// The dependents of the owner with this UID. A copy of one in another namespace has the same reference, but no owner.
    pub(crate) fn controlled_by(&self, namespace: &str, uid: &str) -> Vec<Arc<K>> {
        let mut dependents = self.0.get(uid);
        dependents.retain(|dependent| dependent.meta().namespace.as_deref() == Some(namespace));
        dependents
    }

    /// An owner's dependents, and the orphans that its selector may match.
    pub(crate) fn claimable(&self, owner: &ObjectMeta, selector: &LabelSelector) -> Vec<Arc<K>> {
        let namespace = owner.namespace.as_deref().unwrap_or_default();
        let keys = selector.requirements().iter().map(|requirement| requirement.key());
        let required = keys.filter_map(|key| Some(label_index_value(namespace, key, selector.exact(key)?)));
        let rarest = required.min_by_key(|value| self.0.count(value));

        let mut all = self.controlled_by(namespace, owner.uid.as_deref().unwrap_or_default());
        all.extend(self.0.get(&rarest.unwrap_or_else(|| orphan_index_value(namespace))));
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

fn label_index_value(namespace: &str, key: &str, value: &str) -> String {
    [namespace, "/", key, "=", value].concat()
}

fn label_index_values(meta: &ObjectMeta) -> impl Iterator<Item = String> {
    let namespace = meta.namespace.as_deref().unwrap_or_default();
    meta.labels.iter().flatten().map(move |(key, value)| label_index_value(namespace, key, value))
}

fn requirement_index_values(namespace: &str, requirement: &Requirement) -> Vec<String> {
    requirement.values().iter().map(|value| label_index_value(namespace, requirement.key(), value)).collect()
}

impl<K: Object> ByLabel<K> {
    /// Adds the index to an informer.
    pub(crate) fn add_to(objects: &Informer<K>) -> Self {
        Self(objects.index(|object| label_index_values(object.meta()).collect()))
    }

    /// A superset of the namespace's objects with these labels: those with the rarest of them. `None` without any
    /// label.
    pub(crate) fn candidates(&self, namespace: &str, labels: Option<&Labels>) -> Option<Vec<Arc<K>>> {
        let values =
            labels.into_iter().flatten().map(|(key, value)| label_index_value(namespace, key, value));
        let rarest = values.min_by_key(|value| self.0.count(value))?;
        Some(self.0.get(&rarest))
    }

    /// As [`ByLabel::candidates`], by the rarest requirement of a selector that names values.
    pub(crate) fn candidates_for_selector(
        &self,
        namespace: &str,
        selector: &LabelSelector,
    ) -> Option<Vec<Arc<K>>> {
        if selector.is_nothing() {
            return Some(Vec::new());
        }

        let named = selector.requirements().iter().filter(|requirement| {
            matches!(requirement.operator(), Operator::Equals | Operator::DoubleEquals | Operator::In)
        });
        let rarest = named
            .map(|requirement| requirement_index_values(namespace, requirement))
            .min_by_key(|values| values.iter().map(|value| self.0.count(value)).sum::<usize>())?;
        Some(rarest.iter().flat_map(|value| self.0.get(value)).collect())
    }
}

/// The selector of an object, in either of the API's forms.
#[derive(Clone, Copy)]
pub(crate) enum Selector<'a> {
    Labels(&'a Labels),
    Full(&'a meta::LabelSelector),
}

impl Selector<'_> {
    fn index_values(self, namespace: &str) -> Vec<String> {
        match self {
            Self::Labels(all) => {
                labels::index_values(namespace, all.iter().map(|(key, value)| (&**key, &**value)))
            }
            Self::Full(selector) => labels::index_values(namespace, labels::required(selector)),
        }
    }

    fn matches(self, found: Option<&Labels>) -> bool {
        let has = |(key, value): (&String, &String)| found.and_then(|found| found.get(key)) == Some(value);
        match self {
            Self::Labels(all) => all.iter().all(has),
            Self::Full(selector) if selector.match_expressions.is_none() => {
                selector.match_labels.iter().flatten().all(has)
            }
            Self::Full(selector) => labels::selects(Some(selector), found),
        }
    }
}

/// Returns the selector of an object; `None` if it selects nothing.
pub(crate) type SelectorOf<K> = fn(&K) -> Option<Selector<'_>>;

/// Objects by the labels that they select.
pub(crate) struct BySelector<K> {
    index: Index<K>,
    selector_of: SelectorOf<K>,
}

impl<K> Clone for BySelector<K> {
    fn clone(&self) -> Self {
        Self { index: self.index.clone(), selector_of: self.selector_of }
    }
}

impl<K: Object> BySelector<K> {
    /// Adds the index to an informer.
    pub(crate) fn add_to(objects: &Informer<K>, selector_of: SelectorOf<K>) -> Self {
        let index = objects.index(move |object| {
            let namespace = object.meta().namespace.as_deref().unwrap_or_default();
            selector_of(object).map(|selector| selector.index_values(namespace)).unwrap_or_default()
        });
        Self { index, selector_of }
    }

    /// Calls `found` with the key of each object that selects this one.
    pub(crate) fn each_selecting(&self, selected: &ObjectMeta, found: impl Fn(ObjectKey)) {
        let namespace = selected.namespace.as_deref().unwrap_or_default();
        let own = selected.labels.as_ref();
        let values = labels::lookup_values(namespace, own, &|value| self.index.count(value) > 0);

        for object in values.iter().flat_map(|value| self.index.get(value)) {
            if (self.selector_of)(&object).is_some_and(|selector| selector.matches(own)) {
                found(ObjectKey::of(&*object));
            }
        }
    }
}

/// The Service's selector; `None` if its endpoints are not derived from pods.
pub(crate) fn service_selector(service: &Service) -> Option<&Labels> {
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return None;
    }
    spec.selector.as_ref().filter(|selector| !selector.is_empty())
}

pub(crate) fn by_service_selector(services: &Informer<Service>) -> BySelector<Service> {
    BySelector::add_to(services, |service| service_selector(service).map(Selector::Labels))
}
