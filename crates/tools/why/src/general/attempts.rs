//! Custom resources that record one attempt at something, such as a backup. They are kept after a failure has ceased to matter.

use std::collections::BTreeMap;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::general::conditions::group_of;
use crate::snapshot::ClusterSnapshot;

const KIND_ENDINGS: [&str; 8] =
    ["Backup", "Challenge", "Order", "Request", "Restore", "Run", "Snapshot", "Workflow"];
const END_FIELDS: [&str; 4] = ["completionTime", "completionTimestamp", "finishedAt", "stoppedAt"];
/// The labels that name the schedule of an attempt without an owner.
const SCHEDULE_LABELS: [&str; 2] = ["velero.io/schedule-name", "cnpg.io/scheduled-backup"];
/// For so long, the failure of an attempt without a successor is a problem.
const RELEVANT_SECONDS: i64 = 24 * 3600;

pub fn is_attempt(object: &Value) -> bool {
    let kind = meta::kind(object);
    group_of(object).contains('.')
        && !kind.starts_with("Scheduled")
        && KIND_ENDINGS.iter().any(|ending| kind.ends_with(ending))
}

/// Whether it is an attempt that ended long ago, and is not the latest of a schedule.
pub fn is_history(snapshot: &ClusterSnapshot, object: &Value) -> bool {
    let mut ends = END_FIELDS.iter().map(|field| &object["status"][field]);
    is_attempt(object)
        && schedule_of(object).is_none()
        && ends.any(|end| end.is_string() && snapshot.seconds_since(end) > RELEVANT_SECONDS)
}

fn schedule_of(object: &Value) -> Option<&str> {
    SCHEDULE_LABELS.iter().find_map(|label| meta::label(object, label))
}

/// What the attempts at one thing have in common. The runs that belong to one owner are its steps, and not attempts at it.
fn series(object: &Value) -> Option<(&str, &str, &str)> {
    let kind = meta::kind(object);
    if !is_attempt(object) || kind.ends_with("Run") || kind == "Challenge" || meta::is_deleting(object) {
        return None;
    }
    let owner = schedule_of(object).or(meta::controller(object).map(|owner| owner.str_field("uid")))?;
    Some((kind, meta::namespace(object), owner))
}

/// Removes the attempts that a later one of the same owner or schedule has replaced.
pub fn drop_superseded(objects: &mut Vec<&Value>) {
    let mut latest = BTreeMap::new();
    for object in objects.iter().copied() {
        if let Some(series) = series(object) {
            let time = latest.entry(series).or_insert("");
            *time = object.str_at("/metadata/creationTimestamp").max(*time);
        }
    }

    objects.retain(|object| {
        series(object).is_none_or(|series| latest[&series] == object.str_at("/metadata/creationTimestamp"))
    });
}
