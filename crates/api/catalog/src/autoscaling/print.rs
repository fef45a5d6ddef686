//! Table cells of HorizontalPodAutoscalers.

use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use jiff::Timestamp;
use serde_json::Value;

use super::metrics::find_source;
use crate::fill::{at, get, text};
use crate::print::{NONE, integer_or_zero};

/// The metrics that a table cell lists before "+ N more".
const MAX_LISTED: usize = 2;

pub(super) fn reference(autoscaler: &Value, _: Timestamp) -> Value {
    let target = &autoscaler["spec"]["scaleTargetRef"];
    Value::from(format!("{}/{}", text(target, "kind"), text(target, "name")))
}

pub(super) fn least(autoscaler: &Value, _: Timestamp) -> Value {
    match get(&autoscaler["spec"], "minReplicas") {
        Some(min_replicas) => Value::from(min_replicas.to_string()),
        None => Value::from("<unset>"),
    }
}

pub(super) fn max_replicas(autoscaler: &Value, _: Timestamp) -> Value {
    Value::from(integer_or_zero(&autoscaler["spec"]["maxReplicas"]))
}

pub(super) fn replicas(autoscaler: &Value, _: Timestamp) -> Value {
    Value::from(integer_or_zero(&autoscaler["status"]["currentReplicas"]))
}

pub(super) fn targets(autoscaler: &Value, _: Timestamp) -> Value {
    let current = &autoscaler["status"]["currentMetrics"];
    let specs = autoscaler["spec"]["metrics"].array_or_empty();
    let all: Vec<String> =
        specs.iter().enumerate().map(|(index, spec)| format_metric(spec, &current[index])).collect();
    match all.len() {
        0 => Value::from(NONE),
        n if n > MAX_LISTED => {
            Value::from(format!("{} + {} more...", all[..MAX_LISTED].join(", "), n - MAX_LISTED))
        }
        _ => Value::from(all.join(", ")),
    }
}

/// One metric as `current/target`.
fn format_metric(spec: &Value, status: &Value) -> String {
    let Some(kind) = find_source(text(spec, "type")) else { return "<unknown type>".to_owned() };
    let source = &spec[kind.field];
    let current = &status[kind.field]["current"];
    let target = &source["target"];
    let average = get(target, "averageValue").is_some();
    match kind.field {
        "resource" | "containerResource" if average => {
            format!(
                "{}: {}/{}",
                text(source, "name"),
                format_quantity(current, "averageValue"),
                format_quantity(target, "averageValue")
            )
        }
        "resource" | "containerResource" => {
            let percent = |value: &Value, unknown: &str| match get(value, "averageUtilization") {
                Some(percent) => format!("{percent}%"),
                None => unknown.to_owned(),
            };
            format!(
                "{}: {}/{}",
                text(source, "name"),
                percent(current, "<unknown>"),
                percent(target, "<auto>")
            )
        }
        "pods" => format!(
            "{}/{}",
            format_quantity(current, "averageValue"),
            format_quantity(target, "averageValue")
        ),
        _ if average => {
            format!(
                "{}/{} (avg)",
                format_quantity(current, "averageValue"),
                format_quantity(target, "averageValue")
            )
        }
        _ => format!("{}/{}", format_quantity(current, "value"), format_quantity(target, "value")),
    }
}

fn format_quantity(values: &Value, field: &str) -> String {
    match at(values, &[field]).and_then(Quantity::from_json) {
        Some(quantity) => quantity.to_string(),
        None => "<unknown>".to_owned(),
    }
}
