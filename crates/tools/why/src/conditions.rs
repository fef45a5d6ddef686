//! The conditions that mean the same in every kind.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::Cause;
use crate::text::Quoted;

const HEALTHY_CONDITIONS: [&str; 13] = [
    "Ready",
    "Available",
    "Established",
    "NamesAccepted",
    "Accepted",
    "Programmed",
    "ResolvedRefs",
    "Synced",
    "Healthy",
    "Succeeded",
    "AbleToScale",
    "ScalingActive",
    // After Flux has rolled an upgrade back, only this one still says why it failed.
    "Released",
];
const FAILURE_CONDITIONS: [&str; 4] = ["Failed", "Degraded", "Stalled", "Denied"];

pub fn failing_condition(condition: &Value) -> Option<Cause> {
    let kind = condition["type"].str_or_empty();
    let status = condition["status"].str_or_empty();
    let fails = (HEALTHY_CONDITIONS.contains(&kind) && status == "False")
        || (FAILURE_CONDITIONS.contains(&kind) && status == "True");
    fails.then(|| condition_cause(condition))
}

pub fn condition_cause(condition: &Value) -> Cause {
    let (kind, status) = (condition.str_field("type"), condition.str_field("status"));
    let mut details = vec![condition["reason"].str_or_empty(), condition["message"].str_or_empty().trim()];
    details.retain(|detail| !detail.is_empty());
    Cause::new(text!("its condition {} is {}: {}", kind, status, Quoted::new(&details.join(": "))))
}

/// The message of a condition that has this status.
pub fn condition<'a>(object: &'a Value, kind: &str, status: &str) -> Option<&'a str> {
    let found = object
        .array_at("/status/conditions")
        .iter()
        .find(|one| one["type"] == kind && one["status"] == status)?;
    Some(found.str_field("message"))
}
