//! Remembers that a container was killed for lack of memory, after it has come back or its pod has been replaced.

use std::collections::BTreeMap;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Event;
use pod_rules::status;
use serde_json::Value;

use crate::explanation::cause_kind::CauseKind;
use crate::explanation::{Cause, has_kind};
use crate::general::subject::PodSubject;
use crate::general::warnings::count;
use crate::snapshot::event_log::subject_uid;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS, format_seconds, owned_by};
use crate::text::Text;

pub const FIX: &str = "Raise resources.limits.memory, or reduce its memory use.";
const REASON: &str = "OOMKilled";
/// A kill that repeats an earlier one is a problem for so long. A single one is a note.
const RECENT_SECONDS: i64 = 3600;
/// The API server cuts `generateName` to this length, and appends five characters.
const MAX_PREFIX_BYTES: usize = 58;
const SUFFIX_BYTES: usize = 5;

/// The kills of one container.
#[derive(Clone, Copy)]
struct Kills {
    count: i32,
    seconds_since_last: i64,
}

impl Kills {
    const NONE: Kills = Kills { count: 0, seconds_since_last: i64::MAX };

    fn add(&mut self, snapshot: &ClusterSnapshot, event: &Event) {
        self.count = self.count.saturating_add(count(event));
        self.seconds_since_last = self.seconds_since_last.min(snapshot.event_age(event));
    }

    fn to_cause(self, circumstance: Text) -> Cause {
        let mut what = Text::from("it was OOMKilled");
        if self.count > 1 {
            what = text!("{} {} times, last", what, self.count);
        }
        if self.seconds_since_last < i64::MAX {
            what = text!("{} {} ago", what, format_seconds(self.seconds_since_last));
        }

        let cause = Cause::new(text!("{}{}", what, circumstance)).of_kind(CauseKind::OutOfMemory).fix(FIX);
        if self.count > 1 && self.seconds_since_last < RECENT_SECONDS { cause } else { cause.note() }
    }
}

/// The events of kills, each with the name of its container.
fn events(snapshot: &ClusterSnapshot) -> impl Iterator<Item = (&Event, &str)> {
    snapshot.events.with_reason(REASON).filter_map(|event| {
        let (_, rest) = event.involved_object.field_path.as_deref()?.split_once('{')?;
        Some((event, rest.strip_suffix('}')?))
    })
}

/// The earlier kills of a pod's containers, apart from those that `stated` has.
pub fn of_pod(pod: &PodSubject<'_>, stated: &[Cause]) -> Vec<Cause> {
    let snapshot = pod.snapshot;
    let own = Vec::from_iter(events(snapshot).filter(|(event, _)| subject_uid(event) == Some(pod.uid())));

    let mut causes = Vec::new();
    for container in pod.containers() {
        let mut kills = Kills::NONE;
        for (event, _) in own.iter().filter(|(_, name)| *name == container.name()) {
            kills.add(snapshot, event);
        }
        // The status outlasts the event, and other kubelets record none.
        let exit = &container.status["lastState"]["terminated"];
        if kills.count == 0 && exit["reason"] == REASON {
            kills = Kills { count: 1, seconds_since_last: snapshot.seconds_since(&exit["finishedAt"]) };
        }

        let label = container.label();
        let mut about_it = stated.iter().filter(|cause| cause.objects.contains(&label));
        if kills.count == 0
            || about_it.any(|cause| has_kind(std::slice::from_ref(cause), CauseKind::OutOfMemory))
        {
            continue;
        }
        let limit = container.spec["resources"]["limits"]["memory"].as_str();
        let circumstance = limit.map_or_default(|limit| text!("; its memory limit is {}", limit));
        causes.push(kills.to_cause(circumstance).about(label));
    }
    causes
}

/// The kills in a workload's pods that are gone or have ended. Events name no owner, so the pods are known by their names.
pub fn of_replaced_pods(snapshot: &ClusterSnapshot, workload: &Value, stated: &[Cause]) -> Vec<Cause> {
    if has_kind(stated, CauseKind::OutOfMemory) && stated.iter().any(Cause::is_problem) {
        return Vec::new();
    }

    let mut by_container = BTreeMap::new();
    for (event, container) in events(snapshot).take_while(|_| snapshot.has_time()) {
        let name = event.involved_object.name.as_deref().unwrap_or_default();
        let mut pods = snapshot.pods.iter();
        if is_named_after(snapshot, workload, name)
            && !pods.any(|pod| pod.metadata.uid.as_deref() == subject_uid(event) && status::is_active(&**pod))
        {
            by_container.entry(container).or_insert(Kills::NONE).add(snapshot, event);
        }
    }

    // An edit since then may have been the remedy, so these are never more than notes.
    let causes = by_container.into_iter().take(MAX_PARTS).map(|(container, kills)| {
        kills.to_cause(", in a pod that no longer runs".into()).note().about(text!("Container {}", container))
    });
    causes.collect()
}

fn is_named_after(snapshot: &ClusterSnapshot, workload: &Value, pod: &str) -> bool {
    let name = meta::name(workload);
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let rest = pod.strip_prefix(name).and_then(|rest| rest.strip_prefix('-')).unwrap_or_default();
    let has_number_and_suffix = rest
        .split_once('-')
        .is_some_and(|(number, suffix)| is_number(number) && suffix.len() == SUFFIX_BYTES);

    match meta::kind(workload) {
        "StatefulSet" => is_number(rest),
        "Deployment" => {
            let sets = snapshot.replica_sets.iter().map(|set| &set.metadata);
            let mut own = sets.filter(|set| owned_by(set, meta::uid(workload)));
            own.any(|set| is_generated_from(set.name.as_deref().unwrap_or_default(), pod))
        }
        // Its Jobs are named after the minute of their run, and may be gone too.
        "CronJob" => has_number_and_suffix,
        "Job" if workload.str_at("/spec/completionMode") == "Indexed" => has_number_and_suffix,
        "DaemonSet" | "Job" | "ReplicaSet" | "ReplicationController" => is_generated_from(name, pod),
        _ => false,
    }
}

fn is_generated_from(owner: &str, pod: &str) -> bool {
    let prefix = format!("{owner}-");
    let prefix = prefix.get(..MAX_PREFIX_BYTES).unwrap_or(&prefix);
    pod.strip_prefix(prefix).is_some_and(|suffix| suffix.len() == SUFFIX_BYTES && !suffix.contains('-'))
}
