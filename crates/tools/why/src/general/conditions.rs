//! Tells failing conditions from healthy ones, in any kind.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::snapshot::polarity::{FAILURE_WORDS, NEGATIONS, Polarity, Words, names_failure, polarity};
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};
use crate::text::Quoted;

/// For so long, a controller may say that it is still at work, or does not know.
const MAX_PROGRESS_SECONDS: i64 = 900;

/// In a reason, these say that the controller is on its way.
const PROGRESS_WORDS: &str =
    "creating initializing pending progressing provisioning reconciling started starting updating";
/// And these that somebody has switched the object off.
const PAUSE_WORDS: &str = "disabled hibernated paused stopped suspended";

/// The group, type and status of conditions that mean a failure only in that group.
const FAILURES: [(&str, &str, &str); 6] = [
    ("cilium.io", "cilium.io/NoMatchingNode", "True"),
    ("keda.sh", "Fallback", "True"),
    ("longhorn.io", "MountPropagation", "False"),
    ("longhorn.io", "RequiredPackages", "False"),
    ("longhorn.io", "Scheduled", "False"),
    ("longhorn.io", "TooManySnapshots", "True"),
];

/// The group and type of conditions that are false in a healthy installation.
const OPTIONAL: [(&str, &str); 3] = [
    // While the Workload waits in its queue, and after it has finished.
    ("kueue.x-k8s.io", "PodsReady"),
    // Only the second data engine and shared volumes need these.
    ("longhorn.io", "HugePagesAvailable"),
    ("longhorn.io", "NFSClientInstalled"),
];

pub fn failing_condition(condition: &Value) -> Option<Cause> {
    let status = condition.str_field("status");
    let reason = condition.str_field("reason");
    let fails = match polarity(condition.str_field("type")) {
        // prometheus-operator has the status `Degraded`.
        Polarity::Healthy if status != "Unknown" => !matches!(status, "True" | ""),
        // Argo CD's conditions have no status, and exist only while they hold.
        Polarity::Failing => matches!(status, "True" | ""),
        _ if status == "True" => reason == "Error",
        _ => names_failure(reason),
    };
    fails.then(|| condition_cause(condition))
}

pub fn condition_cause(condition: &Value) -> Cause {
    let kind = condition.str_field("type");
    let status = condition["status"].as_str().unwrap_or("True");
    let mut details = vec![condition.str_field("reason"), condition.str_field("message").trim()];
    details.retain(|detail| !detail.is_empty());
    Cause::new(text!("its condition {} is {}: {}", kind, status, Quoted::new(&details.join(": "))))
        .of_kind(CauseKind::FailingCondition)
}

/// The failing conditions of an object, apart from those whose type is `accounted` for.
pub fn causes(snapshot: &ClusterSnapshot, object: &Value, accounted: &[&str]) -> Vec<Cause> {
    // A route has conditions for each of its parents, a policy for its ancestors, and a ServiceMonitor for its bindings.
    let status = &object["status"];
    let mut statuses = vec![status];
    for field in status.as_object().into_iter().flat_map(|fields| fields.values()) {
        statuses.push(field);
        statuses.extend(field.array_or_empty().iter().take(MAX_PARTS));
    }

    let conditions = statuses.into_iter().flat_map(|status| status["conditions"].array_or_empty());
    conditions
        .filter(|condition| !accounted.contains(&condition.str_field("type")))
        .filter_map(|condition| weigh(snapshot, object, condition))
        .collect()
}

/// A failure that is intended or part of normal progress is a note.
fn weigh(snapshot: &ClusterSnapshot, object: &Value, condition: &Value) -> Option<Cause> {
    let group = group_of(object);
    let kind = condition.str_field("type");
    let status = condition.str_field("status");
    if FAILURES.contains(&(group, kind, status)) {
        return Some(condition_cause(condition));
    }
    // Longhorn creates its default backup target without a URL.
    if OPTIONAL.contains(&(group, kind))
        || (group == "longhorn.io" && object["spec"]["backupTargetURL"] == "")
    {
        return None;
    }

    let changed = &condition["lastTransitionTime"];
    let is_recent = snapshot.seconds_since(changed) < MAX_PROGRESS_SECONDS;
    let Some(cause) = failing_condition(condition) else {
        let is_stuck =
            matches!(kind, "Ready" | "Available") && status == "Unknown" && changed.is_string() && !is_recent;
        return is_stuck.then(|| condition_cause(condition));
    };

    let reason = condition.str_field("reason");
    let words = Words::of(reason);
    // CloudNativePG's `LastBackupSucceeded` is false for as long as the next backup runs.
    let is_progress = (words.include(PROGRESS_WORDS) && is_recent) || reason == "BackupStarted";
    Some(if words.include(FAILURE_WORDS) || words.include(NEGATIONS) || status != "False" {
        cause
    } else if words.include(PAUSE_WORDS) {
        cause.dormant()
    } else if is_progress {
        cause.note()
    } else {
        cause
    })
}

/// The API group of an object; empty for the core group.
pub fn group_of(object: &Value) -> &str {
    meta::api_version(object).rsplit_once('/').map_or("", |(group, _)| group)
}

/// The message of a condition that has this status.
pub fn condition<'a>(object: &'a Value, kind: &str, status: &str) -> Option<&'a str> {
    let found = object
        .array_at("/status/conditions")
        .iter()
        .find(|one| one["type"] == kind && one["status"] == status)?;
    Some(found.str_field("message"))
}
