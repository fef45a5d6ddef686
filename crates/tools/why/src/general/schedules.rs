//! What should have happened by itself and has not: a scheduled run, a refresh, a renewal, or the signing of a certificate.

use api_machinery::cron::Schedule;
use api_machinery::value_ext::ValueExt;
use api_machinery::{duration, meta};
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::tz::TimeZone;
use serde_json::Value;

use crate::explanation::Cause;
use crate::explanation::cause_kind::CauseKind;
use crate::general::conditions::{condition, group_of};
use crate::snapshot::ClusterSnapshot;
use crate::snapshot::edits::last_edit;

/// How late the CronJob controller may be.
const CRON_JOB_GRACE_SECONDS: i64 = 60;
/// Other controllers poll, or work through a queue.
const GRACE_SECONDS: i64 = 900;
/// Skiff signs a node's request at once, unless that needs an administrator.
const SIGNING_GRACE_SECONDS: i64 = 300;

/// Where custom resources have the time of their last scheduled run.
const LAST_RUN_FIELDS: [&str; 4] =
    ["lastScheduleTime", "lastScheduledTime", "lastBackup", "lastExecutionTime"];
const CHECK_CONTROLLER: &str = "Check that its controller runs, and read its log.";

fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

fn is_overdue(snapshot: &ClusterSnapshot, due: Timestamp, grace_seconds: i64) -> bool {
    snapshot.now.as_second() - due.as_second() > grace_seconds
}

pub fn causes(snapshot: &ClusterSnapshot, object: &Value) -> Vec<Cause> {
    let spec = &object["spec"];
    if spec["suspend"] == true || spec["paused"] == true {
        return Vec::new();
    }

    Vec::from_iter(match (group_of(object), meta::kind(object)) {
        ("certificates.k8s.io", "CertificateSigningRequest") => unsigned_request(snapshot, object),
        (group, _) if group.contains('.') => {
            missed_renewal(snapshot, object).or_else(|| missed_run(snapshot, object))
        }
        _ => None,
    })
}

/// The first time after `last` in the object's `spec.schedule`. Controllers without a time zone are taken to run in UTC.
fn next_run(object: &Value, last: Timestamp) -> Option<Timestamp> {
    let text = object.str_at("/spec/schedule");
    let prefixed = text.strip_prefix("CRON_TZ=").or(text.strip_prefix("TZ="));
    let own_zone = object["spec"]["timeZone"].as_str().or(object["spec"]["timezone"].as_str());
    let (zone, fields) =
        prefixed.and_then(|rest| rest.split_once(' ')).unwrap_or((own_zone.unwrap_or("UTC"), text));

    let next = Schedule::parse(fields.trim()).ok()?.next(&last.to_zoned(TimeZone::get(zone).ok()?))?;
    Some(next.timestamp())
}

/// The time of a CronJob's first run that has not happened, if there is one.
pub fn missed_cron_job_run(snapshot: &ClusterSnapshot, cron: &Value) -> Option<Timestamp> {
    let mut last = time(&cron["status"]["lastScheduleTime"]).or(meta::creation_timestamp(cron))?;
    // With a deadline, the runs from before it was resumed or got its schedule are not made up for.
    if cron["spec"]["startingDeadlineSeconds"].is_number() {
        last = last.max(time(last_edit(cron)).unwrap_or(last));
    }

    let due = next_run(cron, last)?;
    (!snapshot.is_copy && is_overdue(snapshot, due, CRON_JOB_GRACE_SECONDS)).then_some(due)
}

fn missed_run(snapshot: &ClusterSnapshot, object: &Value) -> Option<Cause> {
    let status = &object["status"];
    let mut last = LAST_RUN_FIELDS.iter().find_map(|field| time(&status[field]));
    // Other kinds with a schedule may never record a run.
    if group_of(object) == "velero.io" {
        last = last.or(meta::creation_timestamp(object)).max(time(&status["lastSkipped"]));
    }

    let due = time(&status["nextScheduleTime"])
        .or_else(|| next_run(object, last?))
        .or_else(|| next_refresh(object))?;
    if !is_overdue(snapshot, due, GRACE_SECONDS) {
        return None;
    }
    let cause = Cause::new(text!("it was due to run at {}, and has not", due.to_string()));
    Some(cause.of_kind(CauseKind::MissedSchedule).fix(CHECK_CONTROLLER))
}

/// That of an ExternalSecret. One that fails says so itself.
fn next_refresh(object: &Value) -> Option<Timestamp> {
    let is_periodic = matches!(object.str_at("/spec/refreshPolicy"), "" | "Periodic")
        && object["spec"]["target"]["immutable"] != true;
    let seconds = duration::parse_nanoseconds(object.str_at("/spec/refreshInterval"))? / 1_000_000_000;
    if !is_periodic || seconds <= 0 || condition(object, "Ready", "True").is_none() {
        return None;
    }
    Timestamp::from_second(time(&object["status"]["refreshTime"])?.as_second() + seconds).ok()
}

/// A Certificate of cert-manager stays ready while its renewal fails, and even after its end if the controller is gone.
fn missed_renewal(snapshot: &ClusterSnapshot, object: &Value) -> Option<Cause> {
    let due = time(&object["status"]["renewalTime"])?;
    if !is_overdue(snapshot, due, GRACE_SECONDS) {
        return None;
    }

    let mut what = text!("it was due to be renewed at {}, and has not been", due.to_string());
    if let Some(end) = time(&object["status"]["notAfter"]) {
        let verb = if end < snapshot.now { "expired" } else { "expires" };
        what = text!("{}; it {} at {}", what, verb, end.to_string());
    }
    let fix = "Check its issuer and its latest request, and that its controller runs.";
    Some(Cause::new(what).of_kind(CauseKind::MissedRenewal).fix(fix))
}

/// Nodes renew their certificates with such requests.
fn unsigned_request(snapshot: &ClusterSnapshot, request: &Value) -> Option<Cause> {
    let user = request.str_at("/spec/username");
    let is_decided = request["status"]["certificate"].is_string()
        || ["Denied", "Failed"].iter().any(|kind| condition(request, kind, "True").is_some());
    let is_late = is_overdue(snapshot, meta::creation_timestamp(request)?, SIGNING_GRACE_SECONDS);
    if !user.starts_with("system:node:") || is_decided || !is_late {
        return None;
    }

    let fix = if condition(request, "Approved", "True").is_some() {
        "Check that its signer runs, which for a node is the controller manager."
    } else {
        "If the node may have these names and addresses, approve it with `kubectl certificate approve`."
    };
    let cause = Cause::new(text!("{} does not get its certificate: the request has not been signed", user));
    Some(cause.of_kind(CauseKind::MissedRenewal).fix(fix))
}
