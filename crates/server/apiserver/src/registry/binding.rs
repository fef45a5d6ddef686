//! `pods/NAME/binding` and `bindings`: assigns a pod to a node, once.
//!
//! Admission sees the Binding. The pod's field managers, defaults and rules do not apply, so only the affected fields
//! are read and written.

use api_machinery::clock::rfc3339;
use api_machinery::field::{Errors, Path};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use api_machinery::{meta, partial};
use bytes::Bytes;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::changes;
use super::context::{MAX_ATTEMPTS, Registry};
use super::create::complete_subresource_body;
use super::owner_references::{self, Stage};
use super::reply::Reply;
use super::states::StateReader;
use crate::admission::plugins::topology_labels;
use crate::call::decode::{self, Body};
use crate::call::query::WriteOptions;
use crate::call::{AdmissionAttributes, ResourceCall};
use crate::storage::watch::CachedObject;
use crate::storage::{self, Committed};

/// The pod fields that a binding reads.
const BINDING_FIELDS: [&str; 9] = [
    "/metadata/annotations",
    "/metadata/deletionTimestamp",
    "/metadata/labels",
    "/metadata/name",
    "/metadata/uid",
    "/spec/nodeName",
    "/spec/schedulingGates",
    "/status/conditions",
    "/status/nominatedNodeName",
];

pub async fn bind(
    registry: &Registry,
    call: &ResourceCall,
    body: &Body,
    warnings: &mut Vec<String>,
) -> Result<Reply, ApiError> {
    let options = WriteOptions::parse(&call.query, "CreateOptions")?;
    let mut binding = decode::untyped(body, warnings)?;
    let api_version = meta::api_version(&binding);
    if !matches!((api_version, meta::kind(&binding)), ("v1" | "", "Binding" | "")) {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({api_version}) does not match the expected API version (v1)"
        )));
    }
    warnings.extend(owner_references::deduplicate(&mut binding, Stage::Request));

    let name = match (call.info.name.as_str(), meta::name(&binding)) {
        ("", name) => name.to_owned(),
        (requested, "") => requested.to_owned(),
        (requested, name) if requested == name => name.to_owned(),
        (requested, name) => {
            return Err(ApiError::bad_request(format!(
                "name in URL does not match name in Binding object: {requested} and {name}"
            )));
        }
    };
    complete_subresource_body(call, "v1", "Binding", &mut binding)?;
    meta::set_name(&mut binding, &name);

    let create_options = options.to_value("CreateOptions");
    let admission = AdmissionAttributes::creating(call, options.dry_run, &create_options);
    registry.admission.mutate(&admission, Some(&mut binding), warnings).await?;
    validate(&binding, &name)?;
    registry.admission.validate(&admission, Some(&mut binding), warnings).await?;

    let mut pod_call = call.for_object(&call.namespace, &name);
    // The pod's entry, also when the request came through `bindings`.
    pod_call.stored =
        registry.cache.catalog().find("", "v1", "pods").ok_or_else(ApiError::no_such_path)?.clone();
    pod_call.resource = pod_call.stored.clone();
    commit_binding(registry, &pod_call, &binding, options.dry_run).await?;
    Ok(Reply::created())
}

/// Writes a binding into its pod, retrying on conflicts.
async fn commit_binding(
    registry: &Registry,
    pod_call: &ResourceCall,
    binding: &Value,
    dry_run: bool,
) -> Result<(), ApiError> {
    let mut states = StateReader::new(registry, pod_call, !dry_run);
    for _ in 0..MAX_ATTEMPTS {
        let stored = states.read().await?;
        let bytes = match encode_bound_pod(&stored, binding, registry.clock.now()) {
            Ok(_) if dry_run => return Ok(()),
            Ok(bytes) => bytes,
            Err(error) => {
                if states.is_final(&stored, Err(&error)).await? {
                    return Err(error);
                }
                // The error was about an outdated state from the watch cache.
                continue;
            }
        };

        registry.sections.carry_over(&pod_call.stored, &stored.bytes(), &bytes);
        let txn = storage::replace_txn(&pod_call.store_key(), stored.revision, bytes.clone());
        if let Committed::Done(revision) = registry.backend.commit(txn).await? {
            changes::record(registry, pod_call, &pod_call.store_key(), revision, Some(&stored), Some(&bytes));
            return Ok(());
        }
    }

    Err(ApiError::stale("", "pods", &pod_call.info.name))
}

/// The stored bytes of the pod after the binding.
fn encode_bound_pod(stored: &CachedObject, binding: &Value, now: Timestamp) -> Result<Bytes, ApiError> {
    let mut old = partial::read(&stored.bytes(), &BINDING_FIELDS).map_err(ApiError::internal)?;
    meta::set_resource_version(&mut old, stored.revision);
    let mut new = assign_node(old.clone(), binding, now)?;

    let mut errors = Errors::new();
    meta::validate_meta_update(&new, &old, &mut errors);
    if !errors.is_empty() {
        return Err(ApiError::invalid("", "Pod", stored.name(), errors));
    }

    meta::set_text(&mut new, "resourceVersion", "");
    let bound = partial::write(&stored.bytes(), &new).map_err(ApiError::internal)?;
    if new["status"]["nominatedNodeName"].is_null() { Ok(bound) } else { clear_nomination(&bound) }
}

/// A partial write removes no field, so the whole status is replaced in two steps.
fn clear_nomination(pod: &[u8]) -> Result<Bytes, ApiError> {
    let mut part = partial::read(pod, &["/status"]).map_err(ApiError::internal)?;
    if let Some(status) = part["status"].as_object_mut() {
        status.remove("nominatedNodeName");
    }

    let without_status = partial::write(pod, &json!({"status": null})).map_err(ApiError::internal)?;
    partial::write(&without_status, &part).map_err(ApiError::internal)
}

fn target_node(binding: &Value) -> &str {
    binding.str_at("/target/name")
}

fn validate(binding: &Value, name: &str) -> Result<(), ApiError> {
    let mut errors = Errors::new();
    let path = Path::new("target");
    let kind = binding.str_at("/target/kind");
    if !matches!(kind, "" | "Node") {
        errors.not_supported(&path.child("kind"), kind, &["Node", "<empty>"]);
    }
    if target_node(binding).is_empty() {
        errors.required(&path.child("name"), "");
    }
    if errors.is_empty() { Ok(()) } else { Err(ApiError::invalid("", "Binding", name, errors)) }
}

/// The checks and changes of upstream's `setPodNodeAndMetadata`.
fn assign_node(mut pod: Value, binding: &Value, now: Timestamp) -> Result<Value, ApiError> {
    let name = meta::name(&pod).to_owned();
    let conflict = |why: String| Err(ApiError::conflict("", "pods/binding", &name, why));

    for (field, expected, found) in [
        ("UID", meta::uid(binding), meta::uid(&pod)),
        ("ResourceVersion", meta::resource_version(binding), meta::resource_version(&pod)),
    ] {
        if !expected.is_empty() && expected != found {
            return conflict(format!(
                "Precondition failed: {field} in precondition: {expected}, {field} in object meta: {found}"
            ));
        }
    }

    if meta::is_deleting(&pod) {
        return conflict(format!("pod {name} is being deleted, cannot be assigned to a host"));
    }
    let node = pod.str_at("/spec/nodeName");
    if !node.is_empty() {
        return conflict(format!("pod {name} is already assigned to node {node:?}"));
    }
    if !pod.array_at("/spec/schedulingGates").is_empty() {
        return conflict(format!("pod {name} has non-empty .spec.schedulingGates"));
    }

    pod["spec"]["nodeName"] = target_node(binding).into();
    for (key, value) in meta::annotations(binding).into_iter().flatten() {
        meta::set_annotation(&mut pod, key, value.str_or_empty());
    }
    topology_labels::copy_to_pod(binding, &mut pod);
    set_scheduled(&mut pod, now);
    Ok(pod)
}

fn set_scheduled(pod: &mut Value, now: Timestamp) {
    if !pod["status"].is_object() {
        pod["status"] = json!({});
    }
    let conditions = &mut pod["status"]["conditions"];
    if !conditions.is_array() {
        *conditions = json!([]);
    }
    let Some(conditions) = conditions.as_array_mut() else { return };

    let mut scheduled = json!({
        "type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": rfc3339(now),
    });
    match conditions.iter_mut().find(|condition| condition["type"] == "PodScheduled") {
        Some(existing) => {
            if existing["status"] == "True" {
                scheduled["lastTransitionTime"] = existing["lastTransitionTime"].clone();
            }
            *existing = scheduled;
        }
        None => conditions.push(scheduled),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_is_bound_once() {
        let pod = json!({"metadata": {"name": "p", "uid": "u"}, "spec": {}});
        let binding = json!({"metadata": {"name": "p", "annotations": {"a": "b"}}, "target": {"kind": "Node", "name": "n"}});
        let now = Timestamp::UNIX_EPOCH;
        let bound = assign_node(pod.clone(), &binding, now).expect("free");
        assert_eq!(bound["spec"]["nodeName"], "n");
        assert_eq!(bound["metadata"]["annotations"]["a"], "b");
        assert_eq!(bound["status"]["conditions"][0]["status"], "True");
        let error = assign_node(bound, &binding, now).expect_err("bound");
        assert_eq!(
            error.message(),
            "Operation cannot be fulfilled on pods/binding \"p\": pod p is already assigned to node \"n\""
        );
        let other = json!({"metadata": {"name": "p", "uid": "v"}, "target": {"name": "n"}});
        assert_eq!(assign_node(pod, &other, now).expect_err("another pod").code(), 409);
    }

    #[test]
    fn the_rest_of_a_pod_stays_and_what_a_binding_brings_is_validated() {
        let mut pod = json!({
            "metadata": {"name": "p", "labels": {"a": "b"}, "generation": 1, "managedFields": [{"manager": "m"}]},
            "spec": {"containers": [{"name": "c"}]}, "status": {"phase": "Pending", "conditions": [{"type": "Other"}]},
        });
        let bind = |pod: &Value, binding: &Value| {
            encode_bound_pod(
                &CachedObject::new("n/p", storage::encode(pod).expect("a pod"), 7),
                binding,
                Timestamp::UNIX_EPOCH,
            )
        };
        let binding = json!({"metadata": {"labels": {"c": "d"}}, "target": {"name": "n"}});
        let stored: Value = serde_json::from_slice(&bind(&pod, &binding).expect("bound")).expect("JSON");
        assert_eq!(stored, assign_node(pod.clone(), &binding, Timestamp::UNIX_EPOCH).expect("bound"));
        for (metadata, code) in
            [(json!({"labels": {"no key": ""}}), 422), (json!({"resourceVersion": "6"}), 409)]
        {
            let binding = json!({"metadata": metadata, "target": {"name": "n"}});
            assert_eq!(bind(&pod, &binding).expect_err("refused").code(), code);
        }
        pod["spec"]["schedulingGates"] = json!([{"name": "g"}]);
        assert_eq!(bind(&pod, &binding).expect_err("gated").code(), 409);
    }
}
