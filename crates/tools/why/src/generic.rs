//! Explains kinds without rules of their own: by their conditions, what they own and what they refer to.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, PROBLEM, Reference};
use crate::snapshot::{ClusterSnapshot, event_text};
use crate::text::Quoted;

const HEALTHY_CONDITIONS: [&str; 12] = [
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
];
const FAILURE_CONDITIONS: [&str; 4] = ["Failed", "Degraded", "Stalled", "Denied"];

/// Failing conditions, or else the latest warning event, and then `dependents`, the problems of what it owns.
pub fn diagnose(snapshot: &ClusterSnapshot, object: &Value, dependents: Vec<Cause>) -> Diagnosis {
    // A route, such as one of a service mesh, has conditions for each of its parents.
    let statuses = [&object["status"]].into_iter().chain(object["status"]["parents"].array_or_empty());
    let mut causes: Vec<Cause> = statuses
        .flat_map(|status| status["conditions"].array_or_empty())
        .filter_map(failing_condition)
        .collect();

    // Conditions are current, and a warning may be from before they became true.
    let has_conditions = !object["status"]["conditions"].array_or_empty().is_empty();
    if !has_conditions
        && causes.is_empty()
        && let Some(event) = snapshot.latest_warning(object["metadata"]["uid"].str_or_empty(), |_| true)
    {
        causes.push(Cause::new(event_text(event)));
    }

    causes.extend(dependents);
    let state = if causes.iter().any(Cause::is_problem) { PROBLEM } else { NO_PROBLEM };
    causes.extend(references(object, !causes.is_empty()));
    (state.into(), causes)
}

pub fn failing_condition(condition: &Value) -> Option<Cause> {
    let kind = condition["type"].str_or_empty();
    let status = condition["status"].str_or_empty();
    let fails = (HEALTHY_CONDITIONS.contains(&kind) && status == "False")
        || (FAILURE_CONDITIONS.contains(&kind) && status == "True");
    if !fails {
        return None;
    }

    let mut details = vec![condition["reason"].str_or_empty(), condition["message"].str_or_empty()];
    details.retain(|detail| !detail.is_empty());
    Some(Cause::new(text!("its condition {} is {}: {}", kind, status, Quoted::new(&details.join(": ")))))
}

/// The Service of an APIService or a webhook; `None` if it has a URL instead.
pub fn service_reference(reference: &Value) -> Option<Cause> {
    Some(Reference::object("services", reference["namespace"].as_str()?, reference["name"].as_str()?))
}

/// What an object depends on. Kinds whose status is reliable are only followed if they fail.
fn references(object: &Value, fails: bool) -> Vec<Cause> {
    let spec = &object["spec"];
    let namespace = object["metadata"]["namespace"].str_or_empty();
    let group = object["apiVersion"].str_or_empty().rsplit_once('/').map_or("", |(group, _)| group);

    match (group, object["kind"].str_or_empty()) {
        ("apiregistration.k8s.io", "APIService") if fails => {
            service_reference(&spec["service"]).into_iter().collect()
        }
        ("admissionregistration.k8s.io", _) => object["webhooks"]
            .array_or_empty()
            .iter()
            .filter_map(|webhook| service_reference(&webhook["clientConfig"]["service"]))
            .collect(),
        ("", "Endpoints") => {
            vec![Reference::object("services", namespace, object["metadata"]["name"].str_or_empty())]
        }
        _ => Vec::new(),
    }
}
