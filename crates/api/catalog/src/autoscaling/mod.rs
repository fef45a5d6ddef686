//! `autoscaling`: HorizontalPodAutoscalers, stored as `v2`; `v1` is a view of it.

mod annotation;
mod metrics;
mod print;
mod validate;
mod view;

use std::sync::Arc;

use api_machinery::resource::{Cell, Column, Resource, Rules};
use api_machinery::schema::Arena;
use serde_json::{Value, json};

use crate::entry::{GroupVersion, column, columns_reading, computed, texts, with_status};
use crate::fill::{Fill, fill, get, object_at, set};

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let v2 =
        GroupVersion { arena, group: "autoscaling", version: "v2", package: "io.k8s.api.autoscaling.v2" };
    let v1 =
        GroupVersion { arena, group: "autoscaling", version: "v1", package: "io.k8s.api.autoscaling.v1" };

    vec![autoscaler_resource(&v2), Resource { view_of: Some(view::VIEW), ..autoscaler_resource(&v1) }]
}

fn autoscaler_resource(group_version: &GroupVersion) -> Resource {
    Resource {
        short_names: texts(&["hpa"]),
        categories: texts(&["all"]),
        subresources: with_status(),
        has_generation: true,
        columns: table(),
        rules: Rules {
            default: defaults,
            // Clients require a status.
            prepare_create: |autoscaler| set(autoscaler, "status", json!({"desiredReplicas": 0})),
            validate: validate::autoscaler,
            validate_status_update: validate::status,
            ..Rules::default()
        },
        ..group_version.kind("HorizontalPodAutoscaler", "horizontalpodautoscalers")
    }
}

fn table() -> Vec<Column> {
    columns_reading(
        &["spec", "status"],
        &[
            column("Reference", "string", computed(print::reference)),
            column("Targets", "string", computed(print::targets)),
            column("MinPods", "string", computed(print::min_replicas)),
            column("MaxPods", "string", computed(print::max_replicas)),
            column("Replicas", "string", computed(print::replicas)),
            column("Age", "string", Cell::Age),
        ],
    )
}

/// Follows upstream's `SetDefaults_HorizontalPodAutoscaler`. Without a metric, the target is 80% of the requested CPU.
fn defaults(autoscaler: &mut Value) {
    let Some(spec) = object_at(autoscaler, &["spec"]) else { return };
    fill(spec, &[("minReplicas", Fill::Int(1))]);

    if get(spec, "metrics").and_then(Value::as_array).is_none_or(Vec::is_empty) {
        let target = json!({"type": "Utilization", "averageUtilization": 80});
        set(spec, "metrics", json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]));
    }

    if let Some(behavior) = spec.get_mut("behavior").filter(|behavior| behavior.is_object()) {
        let policy = |kind: &str, value: i64| json!({"type": kind, "value": value, "periodSeconds": 15});
        default_rules(behavior, "scaleUp", json!([policy("Pods", 4), policy("Percent", 100)]));
        default_rules(behavior, "scaleDown", json!([policy("Percent", 100)]));
        if let Some(up) = object_at(behavior, &["scaleUp"]) {
            fill(up, &[("stabilizationWindowSeconds", Fill::Int(0))]);
        }
    }
}

fn default_rules(behavior: &mut Value, direction: &str, policies: Value) {
    let Some(rules) = object_at(behavior, &[direction]) else { return };
    fill(rules, &[("selectPolicy", Fill::TextIfAbsent("Max"))]);
    if get(rules, "policies").is_none() {
        set(rules, "policies", policies);
    }
}
