//! NodeDeclaredFeatureValidator and PodResizeValidator: they refuse a resize that the pod's node could never carry out.

use api_machinery::meta;
use api_machinery::status::{ApiError, Cause};
use api_machinery::value_ext::ValueExt;
use pod_rules::amounts::{self, Side};
use pod_rules::declared_features::{INIT_CONTAINER_RESIZE, POD_LEVEL_RESIZE};
use serde_json::{Value, json};

use super::{forbidden, is_core_resource};
use crate::types::{AdmissionRequest, Lookup};

/// A change to the spec of a pod that has a node.
struct Resize<'a> {
    old: &'a Value,
    new: &'a Value,
    node_name: &'a str,
}

impl<'a> Resize<'a> {
    fn of(request: &'a AdmissionRequest<'_>) -> Option<Self> {
        if !is_core_resource(request, "pods", "resize") {
            return None;
        }
        let old = &request.old?["spec"];
        let new = &request.object.as_deref()?["spec"];
        let node_name = new.str_field("nodeName");
        (!node_name.is_empty() && old != new).then_some(Resize { old, new, node_name })
    }

    fn required_features(&self) -> Vec<&'static str> {
        let mut features = Vec::new();
        if is_resized(self.old, self.new) {
            features.push(POD_LEVEL_RESIZE);
        }
        let mut containers =
            self.old.array_field("initContainers").iter().zip(self.new.array_field("initContainers"));
        if containers.any(|(old, new)| old["restartPolicy"] != "Always" && is_resized(old, new)) {
            features.push(INIT_CONTAINER_RESIZE);
        }
        features
    }
}

/// Compares the `resources` of two containers or two pod specs.
fn is_resized(old: &Value, new: &Value) -> bool {
    [Side::Requests, Side::Limits].into_iter().any(|side| side.of(old) != side.of(new))
}

fn has_feature(node: &Value, feature: &str) -> bool {
    node.array_at("/status/declaredFeatures").iter().any(|name| name == feature)
}

/// The node must declare the features that this kind of resize needs.
pub async fn validate_features(lookup: &dyn Lookup, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(resize) = Resize::of(request) else { return Ok(()) };
    let mut missing = resize.required_features();
    if missing.is_empty() {
        return Ok(());
    }

    let name = resize.node_name;
    let Some(node) = lookup.get("", "nodes", "", name).await? else {
        return Err(forbidden(request, format_args!("node {name:?} not found")));
    };
    missing.retain(|feature| !has_feature(&node, feature));
    if missing.is_empty() {
        return Ok(());
    }

    let missing = missing.join(", ");
    Err(forbidden(
        request,
        format_args!("pod update requires features {missing} which are not available on node {name:?}"),
    ))
}

/// The node must run Linux, and be large enough for the pod alone. What it has not reported is left to its kubelet.
pub async fn validate_capacity(lookup: &dyn Lookup, request: &AdmissionRequest<'_>) -> Result<(), ApiError> {
    let Some(Resize { new, node_name, .. }) = Resize::of(request) else { return Ok(()) };
    let Some(node) = lookup.get("", "nodes", "", node_name).await? else { return Ok(()) };
    // Vertical autoscalers read the cause.
    let refuse = |reason: &str, message: String| {
        let cause = Cause { reason: reason.to_owned(), message: String::new(), field: String::new() };
        Err(forbidden(request, message).with_cause(cause))
    };

    if let Some(system) = meta::label(&node, "kubernetes.io/os").filter(|system| *system != "linux") {
        let message =
            format!("pod resize is only supported on linux nodes, node {node_name:?} is {system:?}");
        return refuse("UnsupportedPlatform", message);
    }

    let requests = amounts::of_pod(&json!({"spec": new}), Side::Requests);
    let allocatable = amounts::read(node.pointer("/status/allocatable"));
    let mut shortages = Vec::new();
    for resource in ["cpu", "memory"] {
        if let (Some(requested), Some(allocatable)) = (requests.get(resource), allocatable.get(resource))
            && requested > allocatable
        {
            let [requested, allocatable] = [requested, allocatable]
                .map(|amount| if resource == "cpu" { amount.millis() } else { amount.units() });
            shortages.push(format!("{resource}, requested: {requested}, allocatable: {allocatable}"));
        }
    }
    if shortages.is_empty() {
        return Ok(());
    }
    refuse("NodeCapacity", format!("node didn't have enough allocatable resources: {}", shortages.join("; ")))
}
