//! Table cells of ComponentStatuses.

use jiff::Timestamp;
use serde_json::Value;

use crate::fill::text;

fn healthy_condition(status: &Value) -> Option<&Value> {
    status["conditions"].as_array()?.iter().find(|condition| condition["type"] == "Healthy")
}

pub(crate) fn health(status: &Value, _: Timestamp) -> Value {
    match healthy_condition(status) {
        Some(condition) if condition["status"] == "True" => "Healthy".into(),
        Some(_) => "Unhealthy".into(),
        None => "Unknown".into(),
    }
}

pub(crate) fn condition_field_cell(status: &Value, field: &str) -> Value {
    healthy_condition(status).map(|condition| text(condition, field)).unwrap_or_default().into()
}
