//! Keeps the hours of CronJobs. The old cluster reads a schedule without `timeZone` in the zone of its server, and Skiff in UTC, so
//! the import writes that zone into the CronJobs. The API does not show it, but their last runs tell the candidates apart. Pure.

use anyhow::Result;
use api_machinery::clock;
use api_machinery::cron::Schedule;
use api_machinery::value_ext::ValueExt;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::Value;
use settings::time_zone::is_utc;

use crate::copy::Objects;
use crate::plan::Plan;

const CRON_JOBS: &str = "cronjobs.batch";

/// The zones that the old server may have.
pub struct Candidates {
    /// The likeliest first.
    pub zones: Vec<String>,
    /// Whether the first can be taken although no CronJob has run yet.
    pub is_first_reliable: bool,
}

/// What runs the old cluster's CronJobs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum OldServer {
    LocalK3s,
    RemoteK3s,
    /// Other distributions run the controller manager in a container, whose zone is UTC.
    Other,
}

impl Candidates {
    /// `configured` has the zones of k3s's service and of this machine, and `shell` is the user's `TZ`.
    pub fn new(old_server: OldServer, configured: Vec<String>, shell: Option<String>) -> Candidates {
        let is_first_reliable = match old_server {
            OldServer::LocalK3s => !configured.is_empty(),
            OldServer::RemoteK3s => false,
            OldServer::Other => true,
        };

        let mut zones = configured;
        let position_of_utc = if old_server == OldServer::LocalK3s { zones.len() } else { 0 };
        zones.insert(position_of_utc, "UTC".to_owned());
        // A service does not have the shell's zone, so that counts only if it explains more runs than the others.
        zones.extend(shell);
        Candidates { zones, is_first_reliable }
    }
}

/// The zone of an IANA name, in the spelling that the API accepts.
pub fn find_zone(name: &str) -> Option<TimeZone> {
    TimeZone::get(name).ok().filter(|zone| zone.iana_name() == Some(name))
}

/// The schedule of a CronJob that names no zone. One with a `TZ=` prefix does not parse.
fn schedule_without_zone(cron_job: &Value) -> Option<Schedule> {
    if cron_job["spec"]["timeZone"].is_string() {
        return None;
    }
    Schedule::parse(cron_job.str_at("/spec/schedule")).ok()
}

/// The candidate that explains the most last runs. `None` if the zone matters and cannot be told.
pub fn infer(objects: &Objects, candidates: &Candidates) -> Option<String> {
    let mut matters = false;
    let mut runs = Vec::new();
    for cron_job in objects.list(CRON_JOBS) {
        if let Some(schedule) = schedule_without_zone(&cron_job).filter(Schedule::depends_on_time_zone) {
            matters = true;
            runs.extend(
                clock::parse(cron_job.str_at("/status/lastScheduleTime")).map(|time| (schedule, time)),
            );
        }
    }

    let first =
        candidates.zones.first().filter(|name| candidates.is_first_reliable && find_zone(name).is_some());
    if !matters {
        return Some(first.map_or("UTC", String::as_str).to_owned());
    }
    if runs.is_empty() {
        return first.cloned();
    }

    // A schedule may have been changed since its last run, so half of them are enough.
    let mut best: Option<(usize, &String)> = None;
    for name in &candidates.zones {
        let Some(zone) = find_zone(name) else { continue };
        let explained =
            runs.iter().filter(|(schedule, time)| is_scheduled_at(schedule, *time, &zone)).count();
        if explained * 2 >= runs.len() && best.is_none_or(|(most, _)| explained > most) {
            best = Some((explained, name));
        }
    }
    best.map(|(_, name)| name.clone())
}

fn is_scheduled_at(schedule: &Schedule, time: Timestamp, zone: &TimeZone) -> bool {
    let Ok(before) = time.checked_sub(SignedDuration::from_secs(1)) else { return false };
    schedule.next(&before.to_zoned(zone.clone())).is_some_and(|next| next.timestamp() == time)
}

/// Writes the zone into the CronJobs that have none. No field manager owns it, so Helm and `kubectl apply` leave it.
pub fn apply(plan: &mut Plan, zone: &str) -> Result<()> {
    let cron_jobs = Vec::from_iter(
        plan.objects.list(CRON_JOBS).filter(|cron_job| schedule_without_zone(cron_job).is_some()),
    );
    if cron_jobs.is_empty() {
        return Ok(());
    }
    if is_utc(zone) {
        plan.notes.insert(
            "CronJobs without a timeZone run in UTC. If the old server has another zone, pass --time-zone."
                .to_owned(),
        );
        return Ok(());
    }

    for mut cron_job in cron_jobs {
        cron_job["spec"]["timeZone"] = zone.into();
        plan.objects.insert(CRON_JOBS, &cron_job)?;
    }
    plan.notes.insert(format!(
        "CronJobs without a timeZone get the old server's, {zone}; --time-zone names another. Add it to their manifests, since new \
         ones run in UTC."
    ));
    Ok(())
}
