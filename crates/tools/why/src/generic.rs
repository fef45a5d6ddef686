//! Explains kinds without rules of their own: by their conditions, what they own and what they refer to.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::add_ons;
use crate::conditions::failing_condition;
use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, PROBLEM, Reference};
use crate::snapshot::{ClusterSnapshot, event_text};

/// Failing conditions, or else the latest warning event, and then `dependents`, the problems of what it owns.
pub fn diagnose(snapshot: &ClusterSnapshot, object: &Value, dependents: Vec<Cause>) -> Diagnosis {
    // A route, such as one of a service mesh, has conditions for each of its parents, and a gateway's policy for its ancestors.
    let status = &object["status"];
    let statuses =
        [status].into_iter().chain(status.array_field("parents")).chain(status.array_field("ancestors"));
    let mut causes: Vec<Cause> = statuses
        .flat_map(|status| status["conditions"].array_or_empty())
        .filter_map(failing_condition)
        .collect();

    let group = object["apiVersion"].str_or_empty().rsplit_once('/').map_or("", |(group, _)| group);
    causes.extend(add_ons::causes(snapshot, group, object));

    // Conditions are current, and a warning may be from before they became true.
    let has_conditions = !status.array_field("conditions").is_empty() || status["readyToUse"] == true;
    if !has_conditions
        && causes.is_empty()
        && let Some(event) = snapshot.latest_warning(object["metadata"]["uid"].str_or_empty(), |_| true)
    {
        causes.push(Cause::new(event_text(event)));
    }

    causes.extend(dependents);
    let state = if causes.iter().any(Cause::is_problem) { PROBLEM } else { NO_PROBLEM };
    causes.extend(references(group, object, !causes.is_empty()));
    (state.into(), causes)
}

/// The Service of an APIService or a webhook; `None` if it has a URL instead.
pub fn service_reference(reference: &Value) -> Option<Cause> {
    Some(Reference::object("services", reference["namespace"].as_str()?, reference["name"].as_str()?))
}

/// What an object depends on. Kinds whose status is reliable are only followed if they fail.
fn references(group: &str, object: &Value, fails: bool) -> Vec<Cause> {
    let spec = &object["spec"];
    let namespace = object["metadata"]["namespace"].str_or_empty();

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
