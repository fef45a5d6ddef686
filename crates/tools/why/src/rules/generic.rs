//! Explains kinds without rules of their own: by what they own and depend on. `general` adds what they report.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, PROBLEM, Reference};
use crate::general::conditions::{condition, group_of};
use crate::rules::add_ons;
use crate::services::tls;
use crate::snapshot::ClusterSnapshot;

/// `dependents` are the problems of what it owns.
pub fn diagnose(snapshot: &ClusterSnapshot, object: &Value, dependents: Vec<Cause>) -> Diagnosis {
    let group = group_of(object);
    let mut causes = add_ons::causes(snapshot, group, object);
    causes.extend(dependents);
    causes.extend(references(group, object));
    causes.extend(tls::causes(snapshot, object));

    let state = if causes.iter().any(Cause::is_problem) { PROBLEM } else { NO_PROBLEM };
    (state.into(), causes)
}

/// The Service of an APIService or a webhook; `None` if it has a URL instead.
pub fn service_reference(reference: &Value) -> Option<Cause> {
    Some(Reference::object("services", reference["namespace"].as_str()?, reference["name"].as_str()?))
}

/// What an object depends on. Kinds whose status is reliable are only followed if they fail.
fn references(group: &str, object: &Value) -> Vec<Cause> {
    let spec = &object["spec"];
    let namespace = object["metadata"]["namespace"].str_or_empty();

    match (group, object["kind"].str_or_empty()) {
        ("apiregistration.k8s.io", "APIService") if condition(object, "Available", "False").is_some() => {
            service_reference(&spec["service"]).into_iter().collect()
        }
        ("admissionregistration.k8s.io", _) => object["webhooks"]
            .array_or_empty()
            .iter()
            .filter_map(|webhook| service_reference(&webhook["clientConfig"]["service"]))
            .collect(),
        ("apiextensions.k8s.io", _) => {
            Vec::from_iter(service_reference(&spec["conversion"]["webhook"]["clientConfig"]["service"]))
        }
        ("", "Endpoints") => {
            vec![Reference::object("services", namespace, object["metadata"]["name"].str_or_empty())]
        }
        _ => Vec::new(),
    }
}
