//! Applies the rules of an object's kind, and then the general ones.
//!
//! Like all parts before it, this one sends no request: it sees only the snapshot.

pub(crate) mod add_ons;
pub(crate) mod generic;
pub(crate) mod pruning;
pub(crate) mod refusals;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::connections::network_policies;
use crate::explanation::{
    Cause, Diagnosis, Explanation, NO_PROBLEM, PROBLEM, merge_causes, replace_placeholders,
};
use crate::general::conditions::group_of;
use crate::general::{self, attempts};
use crate::pods::{self, nodes, oom_kills, permissions, pvcs};
use crate::services::{self, gateways, ingresses};
use crate::snapshot::{self, ClusterSnapshot};
use crate::text::Text;
use crate::workloads::{self, autoscalers, deletion, helm_charts, helm_releases, jobs, suspects};

/// How many levels of owned objects are explained. Owner references may form a cycle.
const MAX_OWNER_DEPTH: usize = 3;

/// Explains an object, as far as the snapshot goes.
pub fn explain(snapshot: &ClusterSnapshot, object: &Value) -> Explanation {
    let mut explanation = diagnose(snapshot, object);
    replace_placeholders(&mut explanation.causes, &mut |_| Vec::new());
    explanation.unseen.extend(snapshot.evidence.take_gaps().unseen);
    explanation
}

/// Explains an object, with placeholders for what lies outside the snapshot.
pub fn diagnose(snapshot: &ClusterSnapshot, object: &Value) -> Explanation {
    let mut explanation = diagnose_with_dependents(snapshot, object, MAX_OWNER_DEPTH);
    if explanation.has_problem() && object["metadata"]["deletionTimestamp"].is_null() {
        explanation.is_down = is_down(object);
        // A change that has yet to reach the pods is not the cause, and may be the cure.
        if !explanation.causes.iter().any(Cause::blocks_change) {
            explanation.causes.extend(suspects::recent_changes(snapshot, object));
        }
    }

    pruning::prune(&mut explanation.causes);
    refusals::revise(snapshot, object, &mut explanation.causes);
    explanation
}

/// Whether the state that the rules of its kind give an object reads as good news even beside a problem.
fn is_good_news(object: &Value, state: &Text) -> bool {
    let workloads::Availability { available, desired } = workloads::availability(object);
    match meta::kind(object) {
        "Deployment" | "StatefulSet" | "DaemonSet" => available >= desired && desired > 0,
        "CronJob" => object["status"]["lastScheduleTime"].is_string(),
        "Service" => !state.starts_with("has 0 "),
        "Ingress" => !object.array_at("/status/loadBalancer/ingress").is_empty(),
        _ => false,
    }
}

/// Whether an object with a problem serves nothing.
fn is_down(object: &Value) -> bool {
    match object.str_field("kind") {
        "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet" | "DaemonSet" => {
            workloads::availability(object).available == 0
        }
        "Pod" if object["spec"]["restartPolicy"] != "Always" => false,
        "Pod" | "Node" => crate::general::conditions::condition(object, "Ready", "True").is_none(),
        "Service"
        | "Ingress"
        | "Gateway"
        | "HTTPRoute"
        | "APIService"
        | "MutatingWebhookConfiguration"
        | "ValidatingWebhookConfiguration" => true,
        _ => false,
    }
}

fn diagnose_with_dependents(snapshot: &ClusterSnapshot, object: &Value, depth: usize) -> Explanation {
    let dependents = || causes_of_dependents(snapshot, object, depth);
    let (mut state, mut causes) = match deletion::pending_cause(snapshot, object, &dependents) {
        Some(ending) => ("is being deleted".into(), vec![ending]),
        None => diagnose_by_kind(snapshot, object)
            .unwrap_or_else(|| generic::diagnose(snapshot, object, dependents())),
    };
    causes.extend(pvcs::failed_deletion(snapshot, object));
    let had_problem = causes.iter().any(Cause::is_problem);

    // Much fails in an object that is on its way out, which matters only if it stays. `pods` applies the general rules itself,
    // since workloads get there directly.
    let is_deleting = meta::is_deleting(object);
    let is_pod = meta::api_version(object) == "v1" && meta::kind(object) == "Pod";
    let needs_general_rules = if is_deleting { had_problem } else { !is_pod };
    if needs_general_rules {
        general::extend(snapshot, object, &mut causes);
        causes.extend(oom_kills::of_replaced_pods(snapshot, object, &causes));
    }
    if !is_deleting && attempts::is_history(snapshot, object) {
        state = "has ended".into();
        causes = causes.into_iter().map(Cause::note).collect();
    }

    if !is_deleting && causes.iter().any(Cause::is_problem) {
        if state == NO_PROBLEM.into() {
            state = PROBLEM.into();
        } else if !had_problem || is_good_news(object, &state) {
            state = text!("{}, but has a problem", state);
        }
    }

    causes.extend(network_policies::causes(snapshot, object).into_iter().map(Cause::note));
    Explanation {
        state,
        causes: merge_causes(causes),
        unseen: snapshot.unseen.clone(),
        ..Explanation::about(object)
    }
}

fn causes_of_dependents(snapshot: &ClusterSnapshot, owner: &Value, depth: usize) -> Vec<Cause> {
    if depth == 0 || !snapshot.may_examine() {
        return Vec::new();
    }

    let mut causes = Vec::new();
    for owned in snapshot.dependents(owner.str_at("/metadata/uid")).take_while(|_| snapshot.may_examine()) {
        let explanation = diagnose_with_dependents(snapshot, &owned, depth - 1);
        if !explanation.causes.is_empty() {
            causes.push(explanation.into_cause(owner.str_at("/metadata/namespace")));
        }
    }
    merge_causes(causes)
}

fn diagnose_network_policy(snapshot: &ClusterSnapshot, policy: &Value) -> Diagnosis {
    let mut causes = Vec::new();
    if let Some(labels) = policy["spec"]["podSelector"].get("matchLabels")
        && snapshot.pods_with(labels).is_empty()
    {
        causes.push(workloads::unmatched_selector(snapshot, labels));
    }
    (NO_PROBLEM.into(), causes)
}

/// `None` if the kind has no rules of its own, or the object does not decode.
fn diagnose_by_kind(snapshot: &ClusterSnapshot, object: &Value) -> Option<Diagnosis> {
    match (group_of(object), object["kind"].str_or_empty()) {
        ("", "Pod") => snapshot::decode_as(object).map(|pod| pods::diagnose(snapshot, &pod)),
        ("", "PersistentVolumeClaim") => {
            snapshot::decode_as(object).map(|claim| pvcs::diagnose(snapshot, &claim))
        }
        ("", "PersistentVolume") => snapshot::decode_as(object).map(|volume| pvcs::diagnose_volume(&volume)),
        ("policy", "PodDisruptionBudget") => {
            snapshot::decode_as(object).map(|budget| workloads::diagnose_disruption_budget(snapshot, &budget))
        }
        ("", "Secret" | "ConfigMap") if helm_releases::is_unsettled(object) => {
            Some(helm_releases::diagnose(snapshot, object))
        }
        ("", "Service") => Some(services::diagnose(snapshot, object)),
        ("", "Node") => snapshot::decode_as(object).map(|node| nodes::diagnose(snapshot, &node)),
        ("networking.k8s.io", "Ingress") => Some(ingresses::diagnose(snapshot, object)),
        (gateways::GROUP, "GatewayClass") => Some(gateways::diagnose_class(snapshot, object)),
        (gateways::GROUP, "Gateway") => Some(gateways::diagnose_gateway(snapshot, object)),
        (gateways::GROUP, kind) if kind.ends_with("Route") => {
            Some(gateways::diagnose_route(snapshot, object))
        }
        ("networking.k8s.io", "NetworkPolicy") => Some(diagnose_network_policy(snapshot, object)),
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => {
            Some(permissions::diagnose_binding(snapshot, object))
        }
        ("autoscaling", "HorizontalPodAutoscaler") => Some(autoscalers::diagnose(snapshot, object)),
        ("helm.cattle.io", "HelmChart") => Some(helm_charts::diagnose(snapshot, object)),
        ("batch", "Job") => Some(jobs::diagnose_job(snapshot, object)),
        ("batch", "CronJob") => Some(jobs::diagnose_cron_job(snapshot, object)),
        ("apps", "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet")
        | ("", "ReplicationController") => Some(workloads::diagnose(snapshot, object)),
        _ => None,
    }
}
