//! Table tests of the CronJob controller.

use std::sync::Arc;

use api_client::events::reference;
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::{Value, json};

use super::plan::{Plan, plan};

fn at(clock: &str) -> Timestamp {
    format!("2026-03-01T{clock}Z").parse().expect("a time of day")
}

fn cron(spec: &Value, last: &str) -> CronJob {
    let mut whole = json!({
        "metadata": {"name": "tick", "namespace": "n", "uid": "cron", "creationTimestamp": "2026-03-01T10:00:30Z"},
        "spec": {
            "schedule": "*/10 * * * *", "concurrencyPolicy": "Allow", "suspend": false,
            "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1,
            "jobTemplate": {"metadata": {"labels": {"a": "b"}}, "spec": {"template": {}}},
        },
        "status": {},
    });
    if !last.is_empty() {
        whole["status"]["lastScheduleTime"] = at(last).to_string().into();
    }
    serde_json::from_value(api_machinery::patch::merge::apply(&whole, &json!({"spec": spec})))
        .expect("a CronJob")
}

/// `10:10` runs, `10:10c` is complete, `10:10f` has failed; `10:10u` runs and is not in `status.active`.
fn jobs(text: &str) -> Vec<Arc<Job>> {
    let job = |word: &str| {
        let clock = word.trim_end_matches(char::is_alphabetic);
        let due = at(&format!("{clock}:00"));
        let name = format!("tick-{}", due.as_second() / 60);
        let over = match &word[clock.len()..] {
            "c" => json!([{"type": "Complete", "status": "True"}]),
            "f" => json!([{"type": "Failed", "status": "True"}]),
            _ => json!([]),
        };
        let owner = crate::framework::controller_ref::owner_reference(&cron(&json!({}), ""));
        let job = json!({"metadata": {"name": name, "uid": word, "ownerReferences": [owner]}, "spec": {"template": {}},
            "status": {"startTime": due.to_string(), "completionTime": due.to_string(), "conditions": over}});
        Arc::new(serde_json::from_value(job).expect("a job"))
    };
    text.split_whitespace().map(job).collect()
}

/// `+10:10` creates the Job of that time, `-10:10c` deletes one, `"Reason"` is an event.
fn reported(plan: &Plan) -> String {
    let clock = |job: &Job| {
        let due = &job.metadata.annotations.as_ref().expect("one")["batch.kubernetes.io/cronjob-scheduled-timestamp"];
        due[11..16].to_owned()
    };
    let made = plan.run.iter().map(|run| format!("+{}", clock(&run.job)));
    let deleted = plan.prune.iter().chain(plan.run.iter().flat_map(|run| &run.replace));
    let gone = deleted.map(|job| format!("-{}", job.metadata.uid.as_deref().expect("one")));
    let events = plan.events.iter().map(|event| format!("{:?}", event.reason));
    made.chain(gone).chain(events).collect::<Vec<_>>().join(" ")
}

/// Plans with the Jobs that have no mark in `status.active`.
fn planned(mut cron: CronJob, known: &str, now: &str) -> Plan {
    let active = known.split_whitespace().filter(|word| !word.ends_with(char::is_alphabetic));
    cron.status.as_mut().expect("one").active = Some(active.map(|word| reference(&*jobs(word)[0])).collect());
    plan(&cron, &jobs(known), at(now))
}

#[test]
fn due_jobs() {
    let deadline = |seconds: i64| json!({"startingDeadlineSeconds": seconds});
    for (spec, last, now, known, expected) in [
        (json!({}), "", "10:05:00", "", ""),
        (json!({}), "", "10:10:00", "", "+10:10"),
        (json!({}), "10:10:00", "10:10:01", "10:10", ""),
        (json!({}), "10:10:00", "10:20:05", "10:10", "+10:20"),
        // Only the last one that was missed.
        (json!({}), "10:10:00", "10:45:00", "10:10c", "+10:40"),
        // The Job was created, but the status was not written.
        (json!({}), "10:10:00", "10:20:05", "10:20u", "+10:20"),
        (json!({"concurrencyPolicy": "Replace"}), "10:10:00", "10:20:05", "10:20u", "+10:20"),
        // A manual Job is outside the concurrency policy.
        (
            json!({"concurrencyPolicy": "Forbid"}),
            "10:10:00",
            "10:20:00",
            "10:15u",
            "+10:20 \"UnexpectedJob\"",
        ),
        (
            json!({"concurrencyPolicy": "Replace"}),
            "10:10:00",
            "10:20:00",
            "10:15u",
            "+10:20 \"UnexpectedJob\"",
        ),
        (
            json!({"schedule": "@every 10s", "concurrencyPolicy": "Replace"}),
            "10:10:00",
            "10:10:15",
            "10:10",
            "",
        ),
        (json!({"schedule": "0 0 30 2 *"}), "", "11:50:00", "", "\"InvalidSchedule\""),
        (
            json!({"schedule": "CRON_TZ=Asia/Kathmandu 46 15 * * *"}),
            "",
            "10:01:00",
            "",
            "+10:01 \"UnsupportedSchedule\"",
        ),
        (json!({"timeZone": "Nowhere", "suspend": true}), "", "11:50:00", "", "\"UnknownTimeZone\""),
        (
            json!({"schedule": "* * * * *", "startingDeadlineSeconds": 9000}),
            "10:00:00",
            "11:50:00",
            "",
            "+11:50 \"TooManyMissedTimes\"",
        ),
        (json!({"suspend": true}), "", "10:10:00", "", ""),
        // Late by five seconds.
        (deadline(4), "10:10:00", "10:20:05", "", ""),
        (deadline(6), "10:10:00", "10:20:05", "", "+10:20"),
        (json!({"concurrencyPolicy": "Forbid"}), "10:10:00", "10:20:00", "10:10", "\"JobAlreadyActive\""),
        (json!({"concurrencyPolicy": "Forbid"}), "10:10:00", "10:20:00", "10:10c", "+10:20"),
        (json!({"concurrencyPolicy": "Replace"}), "10:10:00", "10:20:00", "10:10", "+10:20 -10:10"),
        (json!({"schedule": "* * * * *"}), "10:00:00", "11:50:00", "", "+11:50 \"TooManyMissedTimes\""),
        (json!({"schedule": "* * *"}), "", "11:50:00", "", "\"UnparseableSchedule\""),
        (json!({"timeZone": "Nowhere"}), "", "11:50:00", "", "\"UnknownTimeZone\""),
        (json!({"schedule": "46 15 * * *", "timeZone": "Asia/Kathmandu"}), "", "10:01:00", "", "+15:46"),
    ] {
        let plan = planned(cron(&spec, last), known, now);
        assert_eq!(reported(&plan), expected, "{spec} {last} {now} {known}");
    }
}

#[test]
fn finished_jobs_beyond_the_history_limit_are_deleted() {
    let known = "10:10c 10:20f 10:30c 10:40f 10:50c 11:00c 11:10";
    let plan = planned(cron(&json!({}), "11:10:00"), known, "11:11:00");
    assert_eq!(reported(&plan), "-10:10c -10:20f");
    assert_eq!(plan.requeue_at, Some(at("11:20:00")));
    let mut terminating = cron(&json!({"successfulJobsHistoryLimit": 0}), "11:00:00");
    terminating.metadata.deletion_timestamp = terminating.metadata.creation_timestamp.clone();
    let plan = planned(terminating, known, "11:21:00");
    assert_eq!(plan.prune.len(), 5);
    assert!(plan.run.is_none());
}

#[test]
fn the_status_follows_the_jobs() {
    let mut cron = cron(&json!({}), "11:10:00");
    let status = cron.status.as_mut().expect("one");
    let known = |uid: &str| reference(&*jobs(uid)[0]);
    status.active = Some(vec![known("10:10c"), known("10:20"), known("10:30")]);
    let plan = plan(&cron, &jobs("10:10c 10:20"), at("11:11:00"));
    assert_eq!(reported(&plan), "\"SawCompletedJob\" \"MissingJob\"");
    assert_eq!(
        plan.events[0].message,
        format!("Saw completed job: tick-{}, condition: Complete", at("10:10:00").as_second() / 60)
    );
    assert_eq!(plan.status.active.expect("one").len(), 1);
    assert_eq!(plan.status.last_successful_time.expect("one").0, at("10:10:00"));
}

#[test]
fn after_a_long_suspension_only_the_latest_missed_run_starts() {
    for (schedule, latest, next) in [
        ("* * * * *", "11:50:00", "11:51:00"),
        ("*/7 9 * * *", "09:56:00", ""),
        ("0 3 * * *", "03:00:00", ""),
        ("@every 1h", "11:17:00", "12:17:00"),
    ] {
        for last in ["2026-01-30T00:17:00Z", "1971-01-01T00:17:00Z"] {
            let mut cron = cron(&json!({"schedule": schedule}), "");
            cron.status = serde_json::from_value(json!({"lastScheduleTime": last})).expect("a status");
            let plan = plan(&cron, &[], at("11:50:30"));
            assert_eq!(plan.run.expect("a run").scheduled, at(latest), "{schedule} {last}");
            assert!(next.is_empty() || plan.requeue_at == Some(at(next)), "{schedule} {last}");
        }
    }
}

#[test]
fn history_keeps_a_job_that_never_started_and_counts_terminating_ones() {
    let pruned = |change: fn(&mut Job), changed: usize| {
        let mut known = jobs("10:10f 10:20f");
        change(Arc::make_mut(&mut known[changed]));
        reported(&plan(&cron(&json!({}), "10:20:00"), &known, at("10:25:00")))
    };
    assert_eq!(pruned(|job| job.status.get_or_insert_default().start_time = None, 0), "-10:20f");
    let terminate = |job: &mut Job| job.metadata.deletion_timestamp = Some(Time(at("10:24:00")));
    assert_eq!(pruned(terminate, 1), "-10:10f");
    assert_eq!(pruned(terminate, 0), "");
}
