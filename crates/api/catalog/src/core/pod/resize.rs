//! `pods/resize`: in-place changes of a pod's requests and limits (KEP-1287; KEP-5419 for pod-level resources).
//!
//! This validates the request. The kubelet decides whether it fits the node, and applies it.

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::resource::PartialUpdate;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use super::{pod_resources, status, validate};
use crate::at::At;
use crate::check;
use crate::fill::{each_mut, keep_old, remove, text};

pub(crate) const PART: PartialUpdate = PartialUpdate { name: "resize", prepare, validate: validate_resize };

const CONTAINER_LISTS: [&str; 2] = ["containers", "initContainers"];

/// Only resources and resize policies are taken from the request. A list with other containers, or in another order, is
/// kept as sent, for validation to refuse.
fn prepare(new: &mut Value, old: &Value) {
    let requested = super::take_spec_and_reset(new, old);
    let spec = &mut new["spec"];
    keep_old(spec, &requested, "resources");

    for list in CONTAINER_LISTS {
        if !container_names(&requested[list]).eq(container_names(spec.get(list).unwrap_or(&Value::Null))) {
            keep_old(spec, &requested, list);
            continue;
        }
        for (container, requested) in each_mut(spec, list).zip(requested[list].array_or_empty()) {
            keep_old(container, requested, "resources");
            keep_old(container, requested, "resizePolicy");
        }
    }

    pod_resources::keep_if_omitted(new, old);
    pod_resources::default_pod_level_resources(new);
}

fn container_names(containers: &Value) -> impl Iterator<Item = &str> {
    containers.array_or_empty().iter().map(|container| text(container, "name"))
}

/// Reports containers that were added, removed, renamed or reordered. Returns whether the containers are the same.
fn validate_same_containers(spec: &At, old_spec: &At, errors: &mut Errors) -> bool {
    let error_count = errors.len();
    for list in CONTAINER_LISTS {
        let new = spec.get(list);
        let old = old_spec.get(list);
        if new.len() != old.len() {
            new.forbidden(errors, &format!("{list} may not be added or removed on resize"));
            continue;
        }
        for (new, old) in new.items().zip(old.items()) {
            if new.get("name").text() != old.get("name").text() {
                new.get("name")
                    .forbidden(errors, &format!("{list} may not be renamed or reordered on resize"));
            }
        }
    }
    errors.len() == error_count
}

/// Follows upstream's `ValidatePodResize`.
fn validate_resize(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    if meta::annotation(old, super::annotations::MIRROR).is_some() {
        return root.forbidden(errors, "static pods cannot be resized");
    }
    if old["spec"]["os"]["name"] == "windows" {
        return root.forbidden(errors, "windows pods cannot be resized");
    }
    validate::pod(new, errors);

    let spec = root.get("spec");
    let old_spec = At::named("spec", &old["spec"]);
    // Stored data: `status.qosClass` may be Guaranteed in spite of a zero request, so the class is computed.
    let class = status::qos_class(&old["spec"]);
    if status::qos_class(&new["spec"]) != class {
        spec.invalid_as(errors, class, "Pod QOS Class may not change as a result of resizing");
    }
    if !kubelet_supports_resize(old) {
        spec.forbidden(errors, "Pod running on node without support for resize");
    }
    if !validate_same_containers(&spec, &old_spec, errors) {
        return;
    }

    validate_nothing_removed(&spec, &old_spec, "pod-level resource", errors);
    if !changes_only_cpu_and_memory(&spec, &old_spec) {
        spec.forbidden(errors, "only cpu and memory resources are mutable at pod-level");
    }

    for (container, old) in spec.get("containers").items().zip(old_spec.get("containers").items()) {
        validate_nothing_removed(&container, &old, "resource", errors);
        if !changes_only_cpu_and_memory(&container, &old) {
            spec.forbidden(errors, "only cpu and memory resources are mutable");
        }
    }
    for (container, old) in spec.get("initContainers").items().zip(old_spec.get("initContainers").items()) {
        validate_init_container(&container, &old, errors);
    }
}

fn validate_init_container(container: &At, old: &At, errors: &mut Errors) {
    validate_nothing_removed(container, old, "resource", errors);
    if !changes_only_cpu_and_memory(container, old) {
        container
            .forbidden(errors, "only cpu and memory resources for init or sidecar containers are mutable");
    }

    let is_sidecar = container.get("restartPolicy").text() == "Always";
    let needs_restart = container
        .get("resizePolicy")
        .array()
        .iter()
        .any(|policy| policy["restartPolicy"] == "RestartContainer");
    if !is_sidecar && needs_restart && !check::equivalent(container.value(), old.value()) {
        container.forbidden(
            errors,
            "non-sidecar init containers with a resize policy of RestartContainer cannot be resized",
        );
    }
}

/// A kubelet that supports resizing reports the resources of running containers (KEP-1287, version skew).
fn kubelet_supports_resize(pod: &Value) -> bool {
    let mut statuses = pod["status"]["containerStatuses"].array_or_empty().iter();
    let running = statuses.find(|status| status["state"]["running"].is_object());
    running.is_none_or(|status| status["resources"].is_object())
}

/// Requests and limits may be changed or added, but not removed.
fn validate_nothing_removed(new: &At, old: &At, subject: &str, errors: &mut Errors) {
    let new = new.get("resources");
    let old = old.get("resources");
    for side in ["requests", "limits"] {
        let list = new.get(side);
        if old.get(side).entries().any(|(name, _)| !list.key(name).is_set()) {
            list.forbidden(errors, &format!("{subject} {side} cannot be removed"));
        }
    }
}

fn changes_only_cpu_and_memory(new: &At, old: &At) -> bool {
    let new_rest = without_cpu_and_memory(&new.get("resources"));
    let old_rest = without_cpu_and_memory(&old.get("resources"));
    check::equivalent(Some(&new_rest), Some(&old_rest))
        && check::equal_ignoring_empty(new.get("resizePolicy").value(), old.get("resizePolicy").value())
}

fn without_cpu_and_memory(resources: &At) -> Value {
    let mut rest = resources.value().cloned().unwrap_or_else(|| serde_json::json!({}));
    for side in ["requests", "limits"] {
        let Some(list) = rest.get_mut(side).and_then(Value::as_object_mut) else { continue };
        list.retain(|name, _| !matches!(name.as_str(), "cpu" | "memory"));
        if list.is_empty() {
            remove(&mut rest, side);
        }
    }
    rest
}
