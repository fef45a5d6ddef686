//! Warns of a CronJob that upstream would run at other hours. Upstream reads a schedule without `timeZone` in the zone of the
//! controller manager's host, and Skiff reads it in UTC on every host.

use api_machinery::cron::Schedule;
use api_machinery::value_ext::ValueExt;

use crate::types::AdmissionRequest;

/// `host_zone` is `None` on a server whose time is UTC.
pub fn warn(host_zone: Option<&str>, request: &AdmissionRequest<'_>) -> Option<String> {
    let host_zone = host_zone?;
    if request.resource.group != "batch" || request.resource.plural != "cronjobs" {
        return None;
    }

    let spec = &request.object.as_deref()?["spec"];
    let is_unchanged = |old: &serde_json::Value| {
        ["schedule", "timeZone"].iter().all(|field| old["spec"][*field] == spec[*field])
    };
    if spec["timeZone"].is_string() || request.old.is_some_and(is_unchanged) {
        return None;
    }

    let schedule = Schedule::parse(spec.str_field("schedule")).ok()?;
    schedule.depends_on_time_zone().then(|| {
        format!("spec.timeZone is not set, so the schedule is in UTC, and not in the server's time zone {host_zone}")
    })
}
