//! RuntimeClass: applies the overhead and the scheduling constraints of a pod's RuntimeClass.

use std::sync::Arc;

use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use pod_rules::amounts;
use serde_json::{Value, json};

use super::{forbidden, is_core_resource, object_to_create};
use crate::types::{AdmissionRequest, Lookup, Operation};

const OVERHEAD_MISMATCH: &str = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";

async fn class_of(
    lookup: &dyn Lookup,
    request: &AdmissionRequest<'_>,
) -> Result<Option<Arc<Value>>, ApiError> {
    let pod = request.object.as_deref();
    let name = pod.map(|pod| pod.str_at("/spec/runtimeClassName")).unwrap_or_default();
    if request.operation != Operation::Create || !is_core_resource(request, "pods", "") || name.is_empty() {
        return Ok(None);
    }

    match lookup.get("node.k8s.io", "runtimeclasses", "", name).await? {
        Some(class) => Ok(Some(class)),
        None => Err(forbidden(request, format_args!("pod rejected: RuntimeClass {name:?} not found"))),
    }
}

fn class_overhead(class: &Value) -> Option<&Value> {
    class.pointer("/overhead/podFixed").filter(|overhead| overhead.is_object())
}

fn is_same_overhead(a: &Value, b: &Value) -> bool {
    amounts::read(Some(a)) == amounts::read(Some(b))
}

pub async fn admit(lookup: &dyn Lookup, request: &mut AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(class) = class_of(lookup, request).await? else { return Ok(()) };
    let Some(spec) = object_to_create(request, "pods").and_then(|pod| pod.get_mut("spec")) else {
        return Ok(());
    };

    if let Some(overhead) = class_overhead(&class) {
        let has_overhead = spec["overhead"].as_object().is_some_and(|amounts| !amounts.is_empty());
        if has_overhead && !is_same_overhead(&spec["overhead"], overhead) {
            return Err(forbidden(request, OVERHEAD_MISMATCH));
        }
        spec["overhead"] = overhead.clone();
    }

    if let Some(scheduling) = class.get("scheduling")
        && let Some(conflict) = merge_scheduling(spec, scheduling)
    {
        return Err(forbidden(request, conflict));
    }
    Ok(())
}

/// Merges the class's node selector and tolerations into the pod's, and reports conflicts.
fn merge_scheduling(spec: &mut Value, scheduling: &Value) -> Option<String> {
    let of_class = scheduling.get("nodeSelector").and_then(Value::as_object);
    if of_class.is_some_and(|of_class| !of_class.is_empty()) && !spec["nodeSelector"].is_object() {
        spec["nodeSelector"] = json!({});
    }
    for (key, value) in of_class.into_iter().flatten() {
        if let Some(of_pod) = spec["nodeSelector"].get(key)
            && of_pod != value
        {
            return Some(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; pod.spec.nodeSelector[{key}] = {}",
                value.str_or_empty(),
                of_pod.str_or_empty()
            ));
        }
        spec["nodeSelector"][key] = value.clone();
    }

    let tolerations = spec.array_field("tolerations").iter().chain(scheduling.array_field("tolerations"));
    let merged = without_redundant(&tolerations.collect::<Vec<_>>());
    if !merged.is_empty() {
        spec["tolerations"] = merged.into();
    }
    None
}

/// Drops the tolerations that another one covers. Of equal ones, the first stays, as in upstream's `MergeTolerations`.
fn without_redundant(tolerations: &[&Value]) -> Vec<Value> {
    let mut kept: Vec<Value> = Vec::new();
    for (position, toleration) in tolerations.iter().copied().enumerate() {
        let mut later = tolerations[position + 1..].iter().filter(|other| **other != toleration);
        if !kept.iter().any(|other| covers(other, toleration))
            && !later.any(|other| covers(other, toleration))
        {
            kept.push(toleration.clone());
        }
    }
    kept
}

/// Whether `wide` tolerates all that `narrow` does, and for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let is_same = |field| wide.str_at(field) == narrow.str_at(field);
    let any_value = wide["operator"] == "Exists";
    let covers_key = is_same("/key") || (any_value && wide.str_field("key").is_empty());
    let covers_effect = is_same("/effect") || wide.str_field("effect").is_empty();

    let is_equality = matches!(wide.str_field("operator"), "" | "Equal") && narrow["operator"] == "Equal";
    let covers_value = any_value || (is_equality && is_same("/value"));

    let seconds = |toleration: &Value| toleration["tolerationSeconds"].as_i64().unwrap_or(i64::MAX);
    let covers_time = wide["effect"] != "NoExecute" || seconds(wide) >= seconds(narrow);

    wide == narrow || (covers_key && covers_effect && covers_value && covers_time)
}

/// The overhead must match the RuntimeClass.
pub async fn validate(lookup: &dyn Lookup, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    if request.operation != Operation::Create || !is_core_resource(request, "pods", "") {
        return Ok(());
    }

    let class = class_of(lookup, request).await?;
    let of_pod = request.object.as_deref().and_then(|pod| pod.pointer("/spec/overhead"));
    let of_pod = of_pod.filter(|of_pod| of_pod.is_object());

    let why = match (class.as_deref().and_then(class_overhead), of_pod) {
        (Some(of_class), of_pod) if !of_pod.is_some_and(|of_pod| is_same_overhead(of_pod, of_class)) => {
            OVERHEAD_MISMATCH
        }
        (None, Some(_)) => {
            "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"
        }
        _ => return Ok(()),
    };
    Err(forbidden(request, why))
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Objects, Write, resource};
    use super::*;
    use api_machinery::resource::Scope;

    #[test]
    fn tolerations_that_others_cover_are_dropped() {
        let evicted_after = |seconds: i64| json!({"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        let one_value = json!({"key": "k", "operator": "Equal", "value": "v", "effect": "NoSchedule"});
        let any_value = json!({"key": "k", "operator": "Exists", "effect": "NoSchedule"});
        let merged = without_redundant(&[
            &evicted_after(300),
            &one_value,
            &any_value,
            &evicted_after(600),
            &any_value,
        ]);
        assert_eq!(merged, [any_value, evicted_after(600)]);
    }

    #[tokio::test]
    async fn runtime_classes_are_applied_to_pods() {
        let toleration = json!({"key": "sandbox", "operator": "Exists"});
        let class = json!({"metadata": {"name": "sandbox"}, "handler": "h", "overhead": {"podFixed": {"cpu": "100m"}},
            "scheduling": {"nodeSelector": {"sandbox": "yes"}, "tolerations": [toleration]}});
        let plain = json!({"metadata": {"name": "plain"}, "handler": "h"});
        let lookup = Objects::of(&[
            ("node.k8s.io", "runtimeclasses", class),
            ("node.k8s.io", "runtimeclasses", plain),
        ]);
        let table = [
            (
                json!({"runtimeClassName": "sandbox", "nodeSelector": {"zone": "a"}, "overhead": {"cpu": "0.1"}, "tolerations": [toleration]}),
                Ok(
                    json!({"runtimeClassName": "sandbox", "nodeSelector": {"zone": "a", "sandbox": "yes"}, "overhead": {"cpu": "100m"}, "tolerations": [toleration]}),
                ),
            ),
            (
                json!({"runtimeClassName": "sandbox"}),
                Ok(
                    json!({"runtimeClassName": "sandbox", "nodeSelector": {"sandbox": "yes"}, "overhead": {"cpu": "100m"}, "tolerations": [toleration]}),
                ),
            ),
            (json!({"runtimeClassName": "plain"}), Ok(json!({"runtimeClassName": "plain"}))),
            (json!({}), Ok(json!({}))),
            (json!({"runtimeClassName": "sandbox", "overhead": {"cpu": "1"}}), Err(OVERHEAD_MISMATCH)),
            (
                json!({"runtimeClassName": "sandbox", "nodeSelector": {"sandbox": "no"}}),
                Err(
                    "conflict: runtimeClass.scheduling.nodeSelector[sandbox] = yes; pod.spec.nodeSelector[sandbox] = no",
                ),
            ),
            (json!({"runtimeClassName": "x"}), Err("pod rejected: RuntimeClass \"x\" not found")),
            (
                json!({"runtimeClassName": "plain", "overhead": {"cpu": "1"}}),
                Err("pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead"),
            ),
        ];
        for (spec, want) in table {
            let pod = json!({"metadata": {"name": "p"}, "spec": spec});
            let mut write = Write::new(
                Operation::Create,
                resource("", "Pod", "pods", Scope::Namespaced),
                "a",
                Some(pod),
                None,
            );
            let mut result = admit(&*lookup, &mut write.request()).await;
            if result.is_ok() {
                result = validate(&*lookup, &write.request()).await;
            }
            let found = result.map(|()| write.object.expect("still there")["spec"].clone());
            let found = found.map_err(|error| error.message().replace("pods \"p\" is forbidden: ", ""));
            assert_eq!(found, want.map_err(str::to_owned), "{spec}");
        }
    }
}
