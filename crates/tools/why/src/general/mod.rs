//! The rules that apply to every object after those of its kind, so that "no problem" means that nothing visible says otherwise.
//!
//! This part also has what the rules of several kinds read: changes, logs, certificates, and the sources of a pod's
//! configuration. It knows none of those rules.

pub(crate) mod attempts;
pub(crate) mod certificate;
pub(crate) mod changes;
pub(crate) mod conditions;
pub(crate) mod lasting_problems;
pub(crate) mod log_lines;
pub(crate) mod logs;
pub(crate) mod references;
pub(crate) mod schedules;
pub(crate) mod sources;
pub(crate) mod subject;
pub(crate) mod warnings;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use pod_rules::{host_ports, volume_data};
use serde_json::{Value, json};

use self::conditions::group_of;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::{Cause, quotes};
use crate::snapshot::polarity::names_failure;
use crate::snapshot::{ClusterSnapshot, owned_by};
use crate::text::Quoted;

/// The conditions from which `pods` derives a pod's state.
const POD_CONDITIONS: [&str; 7] = [
    "PodScheduled",
    "PodReadyToStartContainers",
    "Initialized",
    "ContainersReady",
    "Ready",
    "DisruptionTarget",
    "PodResizePending",
];
/// Where kinds without conditions put their state. The last two are Argo CD's.
const STATE_FIELDS: [&str; 5] = ["phase", "state", "result", "health/status", "operationState/phase"];
const ERROR_FIELDS: [&str; 4] = ["error", "attachError", "detachError", "failureMessage"];
const DETAIL_FIELDS: [&str; 6] =
    ["message", "reason", "failureReason", "phaseReason", "errorSummary", "error"];

/// Adds what the rules of the object's kind have not stated in `causes`.
pub fn extend(snapshot: &ClusterSnapshot, object: &Value, causes: &mut Vec<Cause>) {
    if let Some(accounted) = accounted_conditions(object, causes) {
        let failing = conditions::causes(snapshot, object, &accounted);
        causes.splice(..0, failing);
    }
    // In a copy, few controllers run, and its events and clock are not the cluster's.
    if snapshot.is_copy {
        return;
    }

    if group_of(object).contains('.') {
        let failure = reported_failure(object, causes);
        causes.splice(..0, failure);
        causes.extend(references::causes(snapshot, object, causes));
    }
    causes.extend(schedules::causes(snapshot, object));
    causes.extend(warnings::causes(snapshot, object, causes));
    causes.extend(warnings_of_intermediates(snapshot, object, causes));
}

/// The types of conditions that the rules of the object's kind interpret; `None` if they do so with all.
fn accounted_conditions<'a>(object: &'a Value, causes: &[Cause]) -> Option<Vec<&'a str>> {
    let types: &[&str] = match (group_of(object), meta::kind(object)) {
        ("", "Node" | "Namespace") | ("autoscaling", "HorizontalPodAutoscaler") => return None,
        ("gateway.networking.k8s.io", kind) if kind.starts_with("Gateway") || kind.ends_with("Route") => {
            return None;
        }
        ("", "Pod") => {
            let gates =
                object.array_at("/spec/readinessGates").iter().map(|gate| gate.str_field("conditionType"));
            return Some(gates.chain(POD_CONDITIONS).collect());
        }
        ("", "Service") => &[host_ports::CONDITION],
        ("helm.cattle.io", "HelmChart")
            if object.array_at("/status/conditions").iter().any(|one| one["type"] == "Ready") =>
        {
            return None;
        }
        // Whatever those rules have found is behind these.
        _ if causes.is_empty() => &[],
        ("", "PersistentVolumeClaim") => &[volume_data::DATA_MISSING],
        ("apps", _) | ("", "ReplicationController") => &["Available", "Progressing", "ReplicaFailure"],
        ("batch", "Job") => &["Failed", "FailureTarget"],
        _ => &[],
    };
    Some(types.to_vec())
}

/// A failure in a field of the status, as kinds without conditions report it.
fn reported_failure(object: &Value, stated: &[Cause]) -> Option<Cause> {
    let status = &object["status"];
    for field in STATE_FIELDS {
        let state = status.str_at(&format!("/{field}"));
        // Argo CD keeps its last operation after the application has got in sync without it.
        let is_outdated = field == "operationState/phase" && status["sync"]["status"] == "Synced";
        if !names_failure(state) || is_outdated {
            continue;
        }

        let parent = field.split_once('/').map_or(status, |(parent, _)| &status[parent]);
        let what = text!("its status.{} is {}", field.replace('/', "."), state);
        let what =
            match DETAIL_FIELDS.iter().map(|field| parent.str_field(field)).find(|text| !text.is_empty()) {
                Some(detail) if quotes(stated, detail) => return None,
                Some(detail) => text!("{}: {}", what, Quoted::new(detail)),
                None => what,
            };
        return Some(Cause::new(what).of_kind(CauseKind::FailedState));
    }

    ERROR_FIELDS.into_iter().find_map(|field| {
        let message = status[field].as_str().or(status[field]["message"].as_str())?;
        let is_new = !message.is_empty() && !quotes(stated, message);
        is_new.then(|| {
            Cause::new(text!("its status.{} is {}", field, Quoted::new(message)))
                .of_kind(CauseKind::FailedState)
        })
    })
}

/// A Deployment stands for its ReplicaSets, and a CronJob for its Jobs.
fn warnings_of_intermediates(snapshot: &ClusterSnapshot, owner: &Value, stated: &[Cause]) -> Vec<Cause> {
    let (api_version, kind, all) = match (group_of(owner), meta::kind(owner)) {
        ("apps", "Deployment") => {
            ("apps/v1", "ReplicaSet", Vec::from_iter(snapshot.replica_sets.iter().map(|set| &set.metadata)))
        }
        ("batch", "CronJob") => {
            ("batch/v1", "Job", Vec::from_iter(snapshot.jobs.iter().map(|job| &job.metadata)))
        }
        _ => return Vec::new(),
    };

    let mut causes = Vec::new();
    for metadata in all.into_iter().filter(|metadata| owned_by(metadata, meta::uid(owner))) {
        let identity = json!({"name": metadata.name, "namespace": metadata.namespace, "uid": metadata.uid});
        let object = json!({"apiVersion": api_version, "kind": kind, "metadata": identity});
        let found = warnings::causes(snapshot, &object, stated).into_iter();
        causes.extend(found.map(|cause| cause.about(text!("{} {}", kind, meta::name(&object)))));
    }
    causes
}
