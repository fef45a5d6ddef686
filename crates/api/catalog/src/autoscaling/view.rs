//! Conversion of HPAs to and from `autoscaling/v1`, which has one CPU target in the spec and keeps the other `v2`
//! fields in annotations. As upstream does, a malformed annotation is dropped.

use api_machinery::resource::ViewOf;
use api_machinery::untrusted_json;
use api_machinery::value_ext::ValueExt;
use serde_json::{Map, Value, json};

use super::annotation;
use super::metrics::{MetricRole, to_v1, to_v2};
use crate::fill::{at, at_mut, get, object_at, remove, set, set_if_absent, text};

pub(super) const VIEW: ViewOf = ViewOf {
    group: "autoscaling",
    version: "v2",
    plural: "horizontalpodautoscalers",
    to_stored,
    from_stored,
};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";

/// The only target of `v1`.
const CPU_TARGET: &str = "targetCPUUtilizationPercentage";
const CPU_CURRENT: &str = "currentCPUUtilizationPercentage";

fn to_stored(autoscaler: &mut Value) {
    let metrics = take_annotation(autoscaler, METRICS);
    let current = take_annotation(autoscaler, CURRENT);
    let conditions = take_annotation(autoscaler, CONDITIONS);
    let behavior = take_annotation(autoscaler, BEHAVIOR);

    if let Some(spec) = at_mut(autoscaler, &["spec"]) {
        let mut all = metrics_to_v2(&metrics.unwrap_or_default(), MetricRole::Target);
        if let Some(percent) = remove(spec, CPU_TARGET)
            && !percent.is_null()
        {
            let target = json!({"type": "Utilization", "averageUtilization": percent});
            all.push(json!({"type": "Resource", "resource": {"name": "cpu", "target": target}}));
        }
        if !all.is_empty() {
            set(spec, "metrics", all);
        }

        if let Some(behavior) = behavior {
            set(spec, "behavior", rename_fields(&behavior, &uncapitalized));
        }
    }

    if let Some(status) = at_mut(autoscaler, &["status"]) {
        let cpu = remove(status, CPU_CURRENT).filter(|percent| !percent.is_null()).map(|percent| {
            json!({"type": "Resource", "resource": {"name": "cpu", "current": {"averageUtilization": percent}}})
        });
        // The annotation has all metrics, the CPU's among them.
        let current: Vec<Value> = match current.filter(Value::is_array) {
            Some(all) => metrics_to_v2(&all, MetricRole::Current),
            None => cpu.into_iter().collect(),
        };
        if !current.is_empty() {
            set(status, "currentMetrics", current);
        }

        if let Some(conditions) = conditions.filter(Value::is_array) {
            set(status, "conditions", conditions);
        }
    }

    set(autoscaler, "apiVersion", "autoscaling/v2");
}

fn from_stored(autoscaler: &mut Value) {
    let mut v2_annotations = Map::new();
    let mut annotate = |key: &str, value: Value| {
        if value.as_array().is_none_or(|all| !all.is_empty()) {
            v2_annotations.insert(key.to_owned(), Value::from(annotation::encode(&value)));
        }
    };

    if let Some(spec) = at_mut(autoscaler, &["spec"]) {
        let mut metrics = into_items(remove(spec, "metrics"));
        if let Some(index) = metrics.iter().position(is_cpu_target) {
            let cpu = metrics.remove(index);
            set(spec, CPU_TARGET, cpu["resource"]["target"]["averageUtilization"].clone());
        }
        annotate(METRICS, metrics.iter().filter_map(|metric| to_v1(metric, MetricRole::Target)).collect());
        if let Some(behavior) = remove(spec, "behavior").filter(Value::is_object) {
            annotate(BEHAVIOR, rename_fields(&behavior, &capitalized));
        }
    }

    if let Some(status) = at_mut(autoscaler, &["status"]) {
        set_if_absent(status, "currentReplicas", 0);
        let current = into_items(remove(status, "currentMetrics"));
        let mut cpu = current.iter().rev().filter(|metric| text(&metric["resource"], "name") == "cpu");
        if let Some(percent) = cpu.find_map(|cpu| at(cpu, &["resource", "current", "averageUtilization"])) {
            set(status, CPU_CURRENT, percent.clone());
        }
        annotate(CURRENT, current.iter().filter_map(|metric| to_v1(metric, MetricRole::Current)).collect());
        annotate(CONDITIONS, Value::from(into_items(remove(status, "conditions"))));
    }

    if !v2_annotations.is_empty()
        && let Some(Value::Object(annotations)) = object_at(autoscaler, &["metadata", "annotations"])
    {
        annotations.extend(v2_annotations);
    }
    set(autoscaler, "apiVersion", "autoscaling/v1");
}

fn is_cpu_target(metric: &Value) -> bool {
    let resource = &metric["resource"];
    text(metric, "type") == "Resource"
        && text(resource, "name") == "cpu"
        && get(&resource["target"], "averageUtilization").is_some()
}

fn into_items(value: Option<Value>) -> Vec<Value> {
    match value {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    }
}

fn metrics_to_v2(metrics: &Value, role: MetricRole) -> Vec<Value> {
    metrics.array_or_empty().iter().filter_map(|metric| to_v2(metric, role)).collect()
}

fn take_annotation(autoscaler: &mut Value, key: &str) -> Option<Value> {
    let annotations = at_mut(autoscaler, &["metadata", "annotations"])?;
    let annotation = remove(annotations, key)?;
    untrusted_json::from_str(annotation.as_str()?).ok()
}

/// The behavior annotation uses Go's capitalized field names.
fn rename_fields(value: &Value, name: &impl Fn(&str) -> String) -> Value {
    match value {
        Value::Object(fields) => {
            fields.iter().map(|(field, value)| (name(field), rename_fields(value, name))).collect()
        }
        Value::Array(items) => items.iter().map(|item| rename_fields(item, name)).collect(),
        other => other.clone(),
    }
}

fn capitalized(field: &str) -> String {
    let mut rest = field.chars();
    rest.next().map(|first| first.to_ascii_uppercase()).into_iter().chain(rest).collect()
}

fn uncapitalized(field: &str) -> String {
    let mut rest = field.chars();
    rest.next().map(|first| first.to_ascii_lowercase()).into_iter().chain(rest).collect()
}
