//! The text of the annotations in which `autoscaling/v1` keeps the fields of `v2`.

use serde_json::{Map, Value};
use small_code::StableSort;

/// An order of field names that agrees with each of the Go structs that upstream encodes.
const FIELD_ORDER: &str = "type status lastTransitionTime reason message kind name apiVersion target metricName \
    metricSelector targetValue currentValue targetAverageUtilization currentAverageUtilization targetAverageValue \
    currentAverageValue selector averageValue container matchLabels matchExpressions \
    ScaleUp ScaleDown StabilizationWindowSeconds SelectPolicy Policies Tolerance Type Value PeriodSeconds";

/// Compact JSON with upstream's order of fields. Clients see it as a string.
pub(super) fn encode(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(encode).collect::<Vec<_>>().join(",")),
        Value::Object(fields) => encode_object(fields),
        scalar => scalar.to_string(),
    }
}

fn encode_object(object: &Map<String, Value>) -> String {
    let mut fields: Vec<(&String, &Value)> = object.iter().collect();
    fields.stable_sort_by_key(|(name, _)| {
        FIELD_ORDER.split_whitespace().position(|known| known == name.as_str()).unwrap_or(usize::MAX)
    });

    let mut members = Vec::with_capacity(fields.len());
    for (name, value) in fields {
        // The keys of `matchLabels` are not struct fields, so they keep their order.
        let text = if name == "matchLabels" { value.to_string() } else { encode(value) };
        members.push(format!("{}:{text}", Value::from(name.as_str())));
    }
    format!("{{{}}}", members.join(","))
}
