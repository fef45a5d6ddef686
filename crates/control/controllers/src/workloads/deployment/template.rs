//! Finds the ReplicaSet with a Deployment's pod template (ignoring the hash label), and builds a new one, named and
//! labelled by the template's hash.
//!
//! The hash has upstream's form, but not its value. Templates are compared for equality, so a ReplicaSet that another
//! controller manager or an earlier release created is still found.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::sync::{Arc, LazyLock};

use api_client::api::to_json_value;
use api_machinery::normalize;
use api_machinery::resource::Resource;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, ReplicaSetSpec};
use k8s_openapi::api::core::v1::PodTemplateSpec;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use small_code::StableSort;

use super::revision;
use crate::framework::controller_ref;

/// The label that distinguishes the pods of a Deployment's ReplicaSets.
pub(crate) const HASH_LABEL: &str = "pod-template-hash";
/// Upstream's characters for the decimal digits of a hash. Relabelling rules for logs and metrics rely on their being hexadecimal.
const DIGITS: &[u8; 10] = b"456789bcdf";
/// Stored data: the characters of an earlier release's hashes.
const LEGACY_DIGITS: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
const HASH_LENGTH: usize = 10;
/// What a name of 253 characters leaves for the Deployment's name, beside a hyphen and the hash.
const MAX_PREFIX_LENGTH: usize = 253 - 1 - HASH_LENGTH;

static POD_TEMPLATES: LazyLock<&Resource> =
    LazyLock::new(|| api_catalog::catalog().get("", "v1", "podtemplates").expect("a built-in resource"));

fn without_hash_label(template: &PodTemplateSpec) -> Value {
    let mut template = template.clone();
    if let Some(labels) = template.metadata.as_mut().and_then(|metadata| metadata.labels.as_mut()) {
        labels.remove(HASH_LABEL);
    }
    to_json_value(&template).expect("a typed object is always JSON")
}

/// The template as the API server would store it now.
///
/// Stored data: an earlier release stored zero values, and they stay in a ReplicaSet or ControllerRevision after the next write has
/// dropped them from its owner.
fn normal_form(template: &PodTemplateSpec) -> Value {
    let mut object = json!({});
    object["template"] = without_hash_label(template);
    normalize::with_defaults(&POD_TEMPLATES, &mut object);
    object
}

/// Drops nulls and empty lists and maps. Hashes of released versions depend on exactly this.
fn drop_empty_values(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.values_mut().for_each(drop_empty_values);
            fields.retain(|name, field| !is_empty_field(name, field));
        }
        Value::Array(items) => items.iter_mut().for_each(drop_empty_values),
        _ => {}
    }
}

fn is_empty_field(name: &str, field: &Value) -> bool {
    // An empty map equals none, but an empty object (`emptyDir: {}`) is significant.
    const MAPS: [&str; 7] =
        ["labels", "annotations", "nodeSelector", "limits", "requests", "matchLabels", "metadata"];

    match field {
        Value::Null => true,
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty() && MAPS.contains(&name),
        _ => false,
    }
}

/// Whether they are equal but for the hash label, which is far cheaper than comparing normal forms.
fn equal_ignoring_hash(one: &PodTemplateSpec, two: &PodTemplateSpec) -> bool {
    let metadata = |template: &PodTemplateSpec| {
        let mut metadata = template.metadata.clone().unwrap_or_default();
        metadata.labels.get_or_insert_default().remove(HASH_LABEL);
        metadata
    };
    one.spec == two.spec && metadata(one) == metadata(two)
}

pub(crate) fn are_equivalent(one: &PodTemplateSpec, two: &PodTemplateSpec) -> bool {
    equal_ignoring_hash(one, two) || normal_form(one) == normal_form(two)
}

/// The set with the Deployment's template.
///
/// Stored data: an earlier release may have created several that differ in zero values only. The one that was rolled out last has the
/// pods. Of those with the same revision it is the oldest.
pub(crate) fn find_new(deployment: &Deployment, sets: &[Arc<ReplicaSet>]) -> Option<usize> {
    let mut order: Vec<usize> = (0..sets.len()).collect();
    order.stable_sort_by_key(|index| {
        (Reverse(revision::of(&sets[*index].metadata)), creation_order(&sets[*index]))
    });
    let find = |matches: &dyn Fn(&PodTemplateSpec) -> bool| {
        order.iter().copied().find(|index| sets[*index].spec.template.as_ref().is_some_and(matches))
    };

    let wanted = &deployment.spec.template;
    let normal = LazyCell::new(|| normal_form(wanted));
    let exact = find(&|template| equal_ignoring_hash(template, wanted) || normal_form(template) == *normal);
    if exact.is_some() {
        return exact;
    }

    // Writing a quantity in another notation does not advance the generation, so it must not start a rollout.
    find(&|template| {
        normalize::is_equivalent(&normal_form(template), &normal, Some(POD_TEMPLATES.schema.view()))
    })
}

/// Sorts older sets first.
pub(crate) fn creation_order(set: &ReplicaSet) -> (Option<jiff::Timestamp>, Option<&str>) {
    (set.metadata.creation_timestamp.as_ref().map(|time| time.0), set.metadata.name.as_deref())
}

/// A short name of the template. `collisions` counts how often the name was taken by something else.
pub(crate) fn hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    hash_with_digits(template, collisions, DIGITS)
}

/// Stored data: the hash that an earlier release gave the template.
pub(crate) fn legacy_hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    hash_with_digits(template, collisions, LEGACY_DIGITS)
}

fn hash_with_digits(template: &PodTemplateSpec, collisions: Option<i32>, digits: &[u8]) -> String {
    let mut digest = Sha256::new();
    let mut value = without_hash_label(template);
    drop_empty_values(&mut value);
    digest.update(value.to_string());
    if let Some(collisions) = collisions {
        digest.update(collisions.to_be_bytes());
    }

    let bytes = digest.finalize();
    let mut number = bytes.iter().take(8).fold(0u64, |number, byte| (number << 8) | u64::from(*byte));
    let base = digits.len() as u64;
    let mut text = String::with_capacity(HASH_LENGTH);
    for _ in 0..HASH_LENGTH {
        text.push(char::from(digits[(number % base) as usize]));
        number /= base;
    }
    text
}

pub(crate) fn new_set(deployment: &Deployment) -> ReplicaSet {
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count);
    let spec = &deployment.spec;
    let hash = hash(&spec.template, collisions);

    let mut template = spec.template.clone();
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut selector = spec.selector.clone();
    selector.match_labels.get_or_insert_default().insert(HASH_LABEL.to_owned(), hash.clone());

    let name = deployment.metadata.name.as_deref().unwrap_or_default();
    let prefix = name.get(..MAX_PREFIX_LENGTH).unwrap_or(name);
    ReplicaSet {
        metadata: ObjectMeta {
            name: Some(format!("{prefix}-{hash}")),
            namespace: deployment.metadata.namespace.clone(),
            labels: Some(labels),
            owner_references: Some(vec![controller_ref::owner_reference(deployment)]),
            ..ObjectMeta::default()
        },
        spec: ReplicaSetSpec {
            replicas: Some(0),
            min_ready_seconds: spec.min_ready_seconds,
            selector,
            template: Some(template),
        },
        status: None,
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::apps::v1::ControllerRevision;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

    use super::*;
    use crate::workloads::revisions::{self, RevisionWrite};

    fn template(spec: Value) -> PodTemplateSpec {
        serde_json::from_value(json!({"metadata": {"labels": {"app": "a"}}, "spec": spec}))
            .expect("a template")
    }

    /// As the first release stored it.
    fn with_zero_values() -> PodTemplateSpec {
        template(json!({"hostNetwork": false, "tolerations": [],
            "volumes": [{"name": "v", "rbd": {"image": "i", "monitors": ["m"], "pool": ""}}],
            "containers": [{"name": "c", "image": "i", "env": [{"name": "A", "value": ""}],
                "volumeMounts": [{"name": "v", "mountPath": "/v", "readOnly": false}]}]}))
    }

    /// The same after any write.
    fn rewritten() -> PodTemplateSpec {
        template(json!({"volumes": [{"name": "v", "rbd": {"image": "i", "monitors": ["m"], "pool": "rbd"}}],
            "containers": [{"name": "c", "image": "i", "env": [{"name": "A"}], "resources": {},
                "volumeMounts": [{"name": "v", "mountPath": "/v"}]}]}))
    }

    fn deployment(template: PodTemplateSpec) -> Deployment {
        let mut deployment = Deployment::default();
        deployment.spec.template = template;
        deployment
    }

    fn set(template: PodTemplateSpec, revision: i64) -> Arc<ReplicaSet> {
        let mut set = new_set(&deployment(template));
        set.metadata.annotations = Some([(revision::REVISION.to_owned(), revision.to_string())].into());
        set.metadata.name = Some(format!("set-{revision}"));
        Arc::new(set)
    }

    #[test]
    fn a_rewritten_deployment_keeps_its_replica_set() {
        assert_eq!(find_new(&deployment(rewritten()), &[set(with_zero_values(), 1)]), Some(0));
        assert_eq!(find_new(&deployment(with_zero_values()), &[set(rewritten(), 1)]), Some(0));
    }

    #[test]
    fn of_equal_replica_sets_the_one_rolled_out_last_stays() {
        let sets = [set(with_zero_values(), 1), set(rewritten(), 2)];
        assert_eq!(find_new(&deployment(rewritten()), &sets), Some(1));
    }

    #[test]
    fn another_notation_of_a_quantity_is_the_same_template_unless_a_set_has_it() {
        let limited = |memory: &str| {
            template(json!({"containers": [{"name": "c", "resources": {"limits": {"memory": memory}}}]}))
        };
        let sets = [set(limited("1024"), 1), set(limited("1Ki"), 2)];
        assert_eq!(find_new(&deployment(limited("1024")), &sets[1..]), Some(0));
        assert_eq!(find_new(&deployment(limited("1024")), &sets), Some(0));
        assert_eq!(find_new(&deployment(limited("1025")), &sets), None);
    }

    #[test]
    fn a_rewritten_owner_keeps_its_controller_revision() {
        let newest = |template: &PodTemplateSpec, known: &[Arc<ControllerRevision>]| {
            revisions::plan_newest(
                &ObjectMeta::default(),
                OwnerReference::default(),
                template,
                known,
                &[],
                0,
                "hash",
            )
        };
        let RevisionWrite::Create(stored) = newest(&with_zero_values(), &[]) else {
            panic!("there is no revision")
        };
        let stored = [Arc::new(*stored)];
        assert_eq!(newest(&rewritten(), &stored), RevisionWrite::UpToDate(stored[0].clone()));
    }

    #[test]
    fn a_zero_behind_a_pointer_is_another_template() {
        let automount = json!({"containers": [], "automountServiceAccountToken": false});
        assert!(!are_equivalent(&template(automount), &template(json!({"containers": []}))));
    }

    #[test]
    fn legacy_hashes_are_those_of_the_first_release() {
        assert_eq!(legacy_hash(&with_zero_values(), None), "x6lclw5594");
    }
}
