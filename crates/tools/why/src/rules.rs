//! Selects the rules for an object's kind.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::{Diagnosis, Explanation, merge_causes, replace_placeholders};
use crate::snapshot::{self, ClusterSnapshot};
use crate::{deletion, generic, network_policies, nodes, pods, pvcs, services, workloads};

/// How many levels of owned objects are explained. Owner references may form a cycle.
const MAX_OWNER_DEPTH: usize = 3;

/// Explains an object, as far as the snapshot goes.
pub fn explain(snapshot: &ClusterSnapshot, object: &Value) -> Explanation {
    let mut explanation = diagnose(snapshot, object);
    replace_placeholders(&mut explanation.causes, &mut |_| Vec::new());
    explanation
}

/// Explains an object, with placeholders for what lies outside the snapshot.
pub fn diagnose(snapshot: &ClusterSnapshot, object: &Value) -> Explanation {
    with_dependents(snapshot, object, MAX_OWNER_DEPTH)
}

fn with_dependents(snapshot: &ClusterSnapshot, object: &Value, depth: usize) -> Explanation {
    let text = |pointer: &str| object.str_at(pointer).to_owned();
    let dependents = || {
        let owned = if depth == 0 { Vec::new() } else { snapshot.dependents(&text("/metadata/uid")) };
        let explained = owned.iter().map(|owned| with_dependents(snapshot, owned, depth - 1));
        let troubled = explained.filter(|explanation| !explanation.causes.is_empty());
        merge_causes(
            troubled.map(|explanation| explanation.into_cause(&text("/metadata/namespace"))).collect(),
        )
    };
    let (state, mut causes) = match deletion::pending_cause(snapshot, object, &dependents) {
        Some(ending) => ("is being deleted".to_owned(), vec![ending]),
        None => {
            by_kind(snapshot, object).unwrap_or_else(|| generic::diagnose(snapshot, object, dependents()))
        }
    };
    causes.extend(network_policies::causes(&snapshot.network, object));
    Explanation {
        api_version: text("/apiVersion"),
        kind: text("/kind"),
        namespace: text("/metadata/namespace"),
        name: text("/metadata/name"),
        state,
        causes: merge_causes(causes),
        unseen: snapshot.unseen.clone(),
    }
}

fn by_kind(snapshot: &ClusterSnapshot, object: &Value) -> Option<Diagnosis> {
    let text = |field: &str| object[field].str_or_empty();
    let group = text("apiVersion").rsplit_once('/').map_or("", |(group, _)| group);
    match (group, text("kind")) {
        ("", "Pod") => snapshot::decode_as(object).map(|pod| pods::diagnose(snapshot, &pod)),
        ("", "PersistentVolumeClaim") => {
            snapshot::decode_as(object).map(|claim| pvcs::diagnose(snapshot, &claim))
        }
        ("", "PersistentVolume") => snapshot::decode_as(object).map(|volume| pvcs::diagnose_volume(&volume)),
        ("policy", "PodDisruptionBudget") => {
            snapshot::decode_as(object).map(|budget| workloads::diagnose_disruption_budget(snapshot, &budget))
        }
        ("", "Service") => snapshot::decode_as(object).map(|service| services::diagnose(snapshot, &service)),
        ("", "Node") => snapshot::decode_as(object).map(|node| nodes::diagnose(&node)),
        ("networking.k8s.io", "Ingress") => Some(services::diagnose_ingress(snapshot, object)),
        ("apps", "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet")
        | ("", "ReplicationController")
        | ("batch", "Job" | "CronJob") => Some(workloads::diagnose(snapshot, object)),
        _ => None,
    }
}
