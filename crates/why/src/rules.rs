//! Selects the rules for an object's kind.

use serde_json::Value;

use crate::explanation::{Cause, Diagnosis, Explanation, merged};
use crate::snapshot::{self, ClusterSnapshot};
use crate::{deletion, network_policies, pods, pvcs, services, workloads};

/// Explains an object.
pub fn explain(snapshot: &ClusterSnapshot, object: &Value) -> Explanation {
    let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (state, mut causes) = match deletion::of(snapshot, object) {
        Some(ending) => ("is being deleted".to_owned(), vec![ending]),
        None => by_kind(snapshot, object),
    };
    causes.extend(network_policies::causes(&snapshot.network, object));
    Explanation {
        api_version: text("/apiVersion"),
        kind: text("/kind"),
        namespace: text("/metadata/namespace"),
        name: text("/metadata/name"),
        state,
        causes: merged(causes),
        unseen: snapshot.unseen.clone(),
    }
}

fn by_kind(snapshot: &ClusterSnapshot, object: &Value) -> Diagnosis {
    let text = |field: &str| object[field].as_str().unwrap_or_default();
    let group = text("apiVersion").rsplit_once('/').map_or("", |(group, _)| group);
    let known = match (group, text("kind")) {
        ("", "Pod") => snapshot::typed(object).map(|pod| pods::diagnose(snapshot, &pod)),
        ("", "PersistentVolumeClaim") => {
            snapshot::typed(object).map(|claim| pvcs::diagnose(snapshot, &claim))
        }
        ("", "Service") => snapshot::typed(object).map(|service| services::diagnose(snapshot, &service)),
        ("", "Node") => snapshot::typed(object).map(|node| pods::node(&node)),
        ("networking.k8s.io", "Ingress") => Some(services::ingress(snapshot, object)),
        ("apps", "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet")
        | ("", "ReplicationController")
        | ("batch", "Job" | "CronJob") => Some(workloads::diagnose(snapshot, object)),
        _ => None,
    };
    known.unwrap_or_else(|| conditions(snapshot, object))
}

/// The fallback for any kind: failing conditions, or else the latest warning event.
fn conditions(snapshot: &ClusterSnapshot, object: &Value) -> Diagnosis {
    const HEALTHY_CONDITIONS: [&str; 10] = [
        "Ready",
        "Available",
        "Established",
        "NamesAccepted",
        "Accepted",
        "Programmed",
        "Synced",
        "Healthy",
        "Succeeded",
        "ScalingActive",
    ];
    const FAILURE_CONDITIONS: [&str; 4] = ["Failed", "Degraded", "Stalled", "Denied"];
    let mut causes = Vec::new();
    for condition in object.pointer("/status/conditions").and_then(Value::as_array).into_iter().flatten() {
        let text = |field: &str| condition[field].as_str().unwrap_or_default();
        let (kind, status) = (text("type"), text("status"));
        if (HEALTHY_CONDITIONS.contains(&kind) && status == "False")
            || (FAILURE_CONDITIONS.contains(&kind) && status == "True")
        {
            let message = [text("reason"), text("message")].into_iter().filter(|message| !message.is_empty());
            let message = message.collect::<Vec<_>>().join(": ");
            causes.push(Cause::new(format!("its condition {kind} is {status}: {message}")));
        }
    }
    if causes.is_empty() {
        let uid = object.pointer("/metadata/uid").and_then(Value::as_str).unwrap_or_default();
        causes.extend(snapshot.warning(uid, |_| true).map(|event| Cause::new(snapshot::event_text(event))));
    }
    let state = if causes.is_empty() { "reports no problem" } else { "has a problem" };
    (state.to_owned(), causes)
}
