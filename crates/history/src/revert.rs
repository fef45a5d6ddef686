//! The object that a revert writes.

use serde_json::{Map, Value};
use small_code::CollectBTree;

/// The metadata that is a part of a version. The rest belongs to the server and to controllers.
const RESTORED_METADATA: [&str; 5] = ["name", "namespace", "generateName", "labels", "annotations"];
/// The fields that an existing object keeps. With its `resourceVersion`, a concurrent change is a conflict.
const KEPT_METADATA: [&str; 4] = ["uid", "resourceVersion", "finalizers", "ownerReferences"];
/// The fields that the server derives from a Job's UID, and rejects on another Job.
const JOB_LABELS: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];

/// An old version as it is written over `current`, or as it is created again. A new object has no owners: if they are
/// gone, the garbage collector would delete it at once.
pub fn desired(version: &Value, current: Option<&Value>) -> Value {
    let pick = |object: &Value, fields: &[&str]| -> Map<String, Value> {
        fields
            .iter()
            .filter_map(|field| Some(((*field).to_owned(), object["metadata"].get(field)?.clone())))
            .collect_btree()
    };
    let (mut object, mut metadata) =
        (version.as_object().cloned().unwrap_or_default(), pick(version, &RESTORED_METADATA));
    object.remove("status");
    if let Some(current) = current {
        metadata.extend(pick(current, &KEPT_METADATA));
        object.extend(current.get("status").map(|status| ("status".to_owned(), status.clone())));
    }
    object.insert("metadata".to_owned(), metadata.into());
    let mut object = Value::Object(object);
    let is_job = object["apiVersion"] == "batch/v1" && object["kind"] == "Job";
    if is_job && current.is_none() && object["spec"]["manualSelector"] != true {
        for labels in ["/metadata/labels", "/spec/template/metadata/labels", "/spec/selector/matchLabels"] {
            if let Some(labels) = object.pointer_mut(labels).and_then(Value::as_object_mut) {
                labels.retain(|key, _| !JOB_LABELS.contains(&key.as_str()));
            }
        }
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_what_users_own_is_restored() {
        let version = json!({"spec": {"a": 1}, "status": {"s": 1}, "metadata": {"name": "x", "labels": {"l": "1"}, "uid": "old",
            "deletionTimestamp": "t", "finalizers": ["f"], "ownerReferences": [{"uid": "o"}], "managedFields": [{}]}});
        assert_eq!(
            desired(&version, None),
            json!({"metadata": {"name": "x", "labels": {"l": "1"}}, "spec": {"a": 1}})
        );
        let current = json!({"spec": {"b": 2}, "status": {"s": 2},
            "metadata": {"name": "x", "annotations": {"n": "2"}, "uid": "new", "resourceVersion": "9", "finalizers": ["g"]}});
        let expected = json!({"spec": {"a": 1}, "status": {"s": 2},
            "metadata": {"name": "x", "labels": {"l": "1"}, "uid": "new", "resourceVersion": "9", "finalizers": ["g"]}});
        assert_eq!(desired(&version, Some(&current)), expected);
    }
}
