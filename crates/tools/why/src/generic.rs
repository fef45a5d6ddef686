//! Explains kinds without rules of their own: by their conditions, what they own and what they refer to.

use serde_json::Value;

use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, PROBLEM, Reference};
use crate::snapshot::{ClusterSnapshot, event_text};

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

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Failing conditions, or else the latest warning event, and then `dependents`, the problems of what it owns.
pub fn diagnose(snapshot: &ClusterSnapshot, object: &Value, dependents: Vec<Cause>) -> Diagnosis {
    // A Gateway API route has conditions for each of its parents.
    let statuses = [&object["status"]].into_iter().chain(items(&object["status"]["parents"]));
    let mut causes: Vec<Cause> =
        statuses.flat_map(|status| items(&status["conditions"])).filter_map(failing).collect();
    // An autoscaler's conditions are current; its warnings from before the first metrics are not.
    if causes.is_empty() && object["kind"] != "HorizontalPodAutoscaler" {
        let warning = snapshot.warning(text(&object["metadata"]["uid"]), |_| true);
        causes.extend(warning.map(|event| Cause::new(event_text(event))));
    }
    causes.extend(dependents);
    let state = if causes.is_empty() { NO_PROBLEM } else { PROBLEM };
    causes.extend(references(object, !causes.is_empty()));
    (state.to_owned(), causes)
}

fn failing(condition: &Value) -> Option<Cause> {
    let kind = text(&condition["type"]);
    let status = text(&condition["status"]);
    let fails = (HEALTHY_CONDITIONS.contains(&kind) && status == "False")
        || (FAILURE_CONDITIONS.contains(&kind) && status == "True");
    let message = [text(&condition["reason"]), text(&condition["message"])];
    let message: Vec<&str> = message.into_iter().filter(|message| !message.is_empty()).collect();
    fails.then(|| Cause::new(format!("its condition {kind} is {status}: {}", message.join(": "))))
}

/// The Service of an APIService or a webhook; `None` if it has a URL instead.
pub fn service(reference: &Value) -> Option<Cause> {
    Some(Reference::object("services", reference["namespace"].as_str()?, reference["name"].as_str()?))
}

/// What an object depends on. Kinds whose status is reliable are only followed if they fail.
fn references(object: &Value, fails: bool) -> Vec<Cause> {
    let spec = &object["spec"];
    let namespace = text(&object["metadata"]["namespace"]);
    let group =
        |value: &Value| text(&value["apiVersion"]).rsplit_once('/').map_or("", |(group, _)| group).to_owned();
    match (group(object).as_str(), text(&object["kind"])) {
        ("autoscaling", "HorizontalPodAutoscaler") if fails => {
            let target = &spec["scaleTargetRef"];
            let resource = format!("{}.{}", text(&target["kind"]), group(target));
            vec![Reference::object(&resource, namespace, text(&target["name"]))]
        }
        ("apiregistration.k8s.io", "APIService") if fails => service(&spec["service"]).into_iter().collect(),
        ("admissionregistration.k8s.io", _) => items(&object["webhooks"])
            .filter_map(|webhook| service(&webhook["clientConfig"]["service"]))
            .collect(),
        ("gateway.networking.k8s.io", _) => {
            let backends = items(&spec["rules"]).flat_map(|rule| items(&rule["backendRefs"]));
            let services = backends.filter(|backend| ["", "Service"].contains(&text(&backend["kind"])));
            let of = |backend: &Value| {
                Reference::object(
                    "services",
                    backend["namespace"].as_str().unwrap_or(namespace),
                    text(&backend["name"]),
                )
            };
            services.map(of).collect()
        }
        ("", "Endpoints") => {
            vec![Reference::object("services", namespace, text(&object["metadata"]["name"]))]
        }
        _ => Vec::new(),
    }
}
