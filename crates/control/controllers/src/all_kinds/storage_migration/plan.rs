//! The status of a StorageVersionMigration. Pure.

use std::time::Duration;

use api_machinery::value_ext::ValueExt;
use jiff::{SignedDuration, Timestamp};
use kube::core::DynamicObject;
use serde_json::{Value, json};

/// How long to wait for an unknown resource: its CRD may have been created with the migration.
const GRACE: SignedDuration = SignedDuration::from_mins(1);
/// The recheck interval meanwhile.
pub const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The result of rewriting the objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Every object is written.
    Complete,
    /// An object could not be written.
    Failed(String),
    /// The migration was deleted.
    Gone,
}

/// The phase of a migration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    Running,
    Succeeded,
    Failed(String),
}

/// Whether it has succeeded or failed.
pub fn is_done(migration: &DynamicObject) -> bool {
    let conditions = migration.data["status"]["conditions"].array_or_empty();
    conditions.iter().any(|condition| is_true(condition, "Succeeded") || is_true(condition, "Failed"))
}

fn is_true(condition: &Value, kind: &str) -> bool {
    condition["type"] == kind && condition["status"] == "True"
}

/// The group and the plural of the resource to migrate.
pub fn target_resource(migration: &DynamicObject) -> (&str, &str) {
    let resource = &migration.data["spec"]["resource"];
    (resource.str_field("group"), resource.str_field("resource"))
}

/// The delay before checking again for a missing resource; `None` if the migration no longer waits for it.
pub fn may_appear(migration: &DynamicObject, now: Timestamp) -> Option<Duration> {
    let created = migration.metadata.creation_timestamp.as_ref()?.0;
    (now.duration_since(created) < GRACE).then_some(RECHECK_INTERVAL)
}

/// The conditions of a migration that has entered `phase`. A final phase makes `Running` false.
pub fn conditions(migration: &DynamicObject, phase: &Phase, now: Timestamp) -> Vec<Value> {
    let (kind, reason, message) = match phase {
        Phase::Running => ("Running", "StorageVersionMigrationInProgress", ""),
        Phase::Succeeded => ("Succeeded", "StorageVersionMigrationSucceeded", ""),
        Phase::Failed(message) => ("Failed", "StorageVersionMigrationFailed", message.as_str()),
    };

    let known = migration.data["status"]["conditions"].array_or_empty();
    let mut all: Vec<Value> = known.iter().filter(|condition| condition["type"] != kind).cloned().collect();
    let stamp = Value::from(api_machinery::clock::rfc3339(now));
    for condition in all.iter_mut().filter(|condition| is_true(condition, "Running")) {
        condition["status"] = "False".into();
        condition["lastTransitionTime"] = stamp.clone();
    }

    let same = known.iter().find(|condition| is_true(condition, kind));
    let since = same.map_or(stamp, |condition| condition["lastTransitionTime"].clone());
    all.push(json!({"type": kind, "status": "True", "reason": reason, "message": message, "lastTransitionTime": since}));
    all
}
