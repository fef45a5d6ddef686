//! Validates `loadBalancerSourceRanges` and its annotation, so that a restriction is never stored without effect.

use serde_json::Value;

use super::{Errors, LOAD_BALANCER};
use crate::at::At;
use crate::check;

const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

fn validated_fields(service: &Value) -> [&Value; 3] {
    let spec = &service["spec"];
    [&spec["type"], &spec["loadBalancerSourceRanges"], &service["metadata"]["annotations"][ANNOTATION]]
}

/// Stored Services stay updatable as long as their ranges and type do not change.
pub(super) fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    if validated_fields(new) != validated_fields(old) {
        validate(new, errors);
    }
}

pub(crate) fn validate(service: &Value, errors: &mut Errors) {
    let root = At::root(service);
    let spec = root.get("spec");
    let metadata = root.get("metadata");
    let annotations = metadata.get("annotations");

    // Upstream's message spells the field with a capital letter.
    let field =
        spec.child_with_value("LoadBalancerSourceRanges", spec.get("loadBalancerSourceRanges").value());
    let effective = if field.is_empty() { annotations.key(ANNOTATION) } else { field };
    if effective.is_set() && spec.get("type").text() != LOAD_BALANCER {
        effective.forbidden(errors, "may only be used when `type` is 'LoadBalancer'");
    }

    let annotation = effective.text().trim();
    if annotation.is_empty() {
        return;
    }
    for range in annotation.split(',').map(str::trim) {
        if let Some(problem) = check::cidr_problem(range) {
            effective.invalid_as(errors, range, problem);
        }
    }
}
