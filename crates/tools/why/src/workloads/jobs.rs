//! Explains Jobs and CronJobs.

use std::sync::Arc;

use api_client::api::to_json_value;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::status;
use serde_json::{Value, json};
use small_code::StableSort;

use crate::explanation::advice::advice;
use crate::explanation::cause_kind::CauseKind;
use crate::explanation::remedy::{self, Effect};
use crate::explanation::{Cause, Diagnosis};
use crate::general::conditions::condition;
use crate::general::log_lines::mentions;
use crate::general::subject::{PodSubject, START_SECONDS};
use crate::general::{schedules, sources};
use crate::pods;
use crate::snapshot::{ClusterSnapshot, event_text, format_seconds, owned_by};
use crate::text::Quoted;
use crate::workloads::{self, number_at};

/// So many failed pods of a Job are no problem yet, if it tries again.
const TOLERATED_FAILURES: i64 = 2;
/// The controller's backoff after that many is 20 seconds.
const MAX_RETRY_SECONDS: i64 = 120;

fn suspension(object: &Value) -> Cause {
    let resume = remedy::patch(object, &json!({"spec": {"suspend": false}}));
    let fix = if object["kind"] == "CronJob" {
        "If it is meant to run, resume it. A run that it has missed may start at once."
    } else {
        "If it is meant to run now, and waits in no queue, resume it."
    };
    Cause::new("it is suspended").note().fix(fix).edit(object, Effect::MayFix, resume)
}

pub fn diagnose_job(snapshot: &ClusterSnapshot, job: &Value) -> Diagnosis {
    if condition(job, "Complete", "True").or_else(|| condition(job, "SuccessCriteriaMet", "True")).is_some() {
        return ("has completed".into(), Vec::new());
    }

    let state = text!(
        "has {} succeeded and {} failed pods",
        number_at(job, "/status/succeeded"),
        number_at(job, "/status/failed")
    );
    let mut pods = snapshot.pods_of(job.str_at("/metadata/uid"));
    if let Some(message) =
        condition(job, "Failed", "True").or_else(|| condition(job, "FailureTarget", "True"))
    {
        let cause = Cause::new(text!("it has failed: {}", Quoted::new(message)));
        let cause = if message.contains("deadline") {
            cause.fix(advice!(
                "Raise its activeDeadlineSeconds of {}, or find out what takes so long.",
                number_at(job, "/spec/activeDeadlineSeconds")
            ))
        } else if pods.is_empty() && job["spec"]["template"]["spec"]["restartPolicy"] == "OnFailure" {
            cause.fix("With restartPolicy OnFailure its pod was deleted with its log. Run it with restartPolicy Never to keep them.")
        } else {
            cause.because(pods::problems(snapshot, &pods))
        };
        return (state, vec![cause]);
    }

    if job["spec"]["suspend"] == true {
        return (state, vec![suspension(job)]);
    }
    if job["spec"]["parallelism"] == 0 {
        return (state, vec![Cause::new("its parallelism is 0, so it starts no pods").note()]);
    }
    if !pods.iter().any(status::is_active) {
        let causes = workloads::unavailability_causes(snapshot, job, 1);
        return (state, excuse_first_failures(snapshot, job, &pods, causes));
    }

    // Retries are what a Job is for, as long as the next attempt gets further.
    let running =
        pods.iter().find(|pod| status::phase(*pod) == "Running").map(|pod| PodSubject::new(snapshot, pod));
    if running.as_ref().is_some_and(|pod| !pod.is_starting()) {
        pods.retain(status::is_active);
    }

    let mut causes = pods::problems(snapshot, &pods);
    causes.extend(running.as_ref().and_then(lingering_sidecar));
    (state, excuse_first_failures(snapshot, job, &pods, causes))
}

/// Turns the causes about a Job's first failed pods into notes, while the next attempt is under way or due.
fn excuse_first_failures(
    snapshot: &ClusterSnapshot,
    job: &Value,
    attempts: &[Arc<Pod>],
    causes: Vec<Cause>,
) -> Vec<Cause> {
    let failed = Vec::from_iter(attempts.iter().filter(|pod| status::phase(*pod) == "Failed"));
    let has_just_failed = |pod: &&Arc<Pod>| {
        let end = status::condition(*pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
        end.is_some_and(|end| snapshot.now.as_second() - end.0.as_second() < MAX_RETRY_SECONDS)
    };
    let is_retried = attempts.iter().any(status::is_active) || failed.iter().any(has_just_failed);
    if !is_retried || number_at(job, "/status/failed") > TOLERATED_FAILURES {
        return causes;
    }

    let labels = Vec::from_iter(failed.iter().map(|pod| pods::pod_label(pod)));
    let is_of_failed_pod = |cause: &Cause| cause.objects.first().is_some_and(|pod| labels.contains(pod));
    causes.into_iter().map(|cause| if is_of_failed_pod(&cause) { cause.note() } else { cause }).collect()
}

/// A pod completes only when all its containers have exited.
fn lingering_sidecar(pod: &PodSubject<'_>) -> Option<Cause> {
    let containers: Vec<_> = pod.containers().into_iter().filter(|container| !container.is_init).collect();
    let finished =
        containers.iter().find(|container| container.status["state"]["terminated"]["exitCode"] == 0)?;
    let running = containers.iter().find(|container| container.running_seconds().is_some())?;

    let is_endless =
        mentions(&running.command_line().join(" "), &["while true", "while :", "tail -f", "infinity"]);
    if !is_endless && pod.snapshot.seconds_since(&finished.termination()?["finishedAt"]) <= START_SECONDS {
        return None;
    }

    let cause = Cause::new(text!(
        "it never completes: container {} has finished, but {} keeps running",
        finished.name(),
        running.name()
    ));
    Some(cause.guess().fix("If that is a sidecar, move it to initContainers with restartPolicy: Always."))
}

pub fn diagnose_cron_job(snapshot: &ClusterSnapshot, cron: &Value) -> Diagnosis {
    let last = &cron["status"]["lastScheduleTime"];
    let state = match last.as_str() {
        Some(time) => text!("was last scheduled at {}", time),
        None => "has not been scheduled yet".into(),
    };
    if cron["spec"]["suspend"] == true {
        return (state, vec![suspension(cron)]);
    }

    let uid = cron.str_at("/metadata/uid");
    let mut jobs: Vec<Value> = snapshot
        .jobs
        .iter()
        .filter(|job| owned_by(&job.metadata, uid))
        .filter_map(|job| to_json_value(job).ok())
        .collect();
    jobs.stable_sort_by_key(|job| snapshot.seconds_since(&job["metadata"]["creationTimestamp"]));

    // A Job that has only just begun says nothing yet, so the one before it counts.
    let mut causes = Vec::new();
    for job in jobs.iter().take(2) {
        let (state, because) = diagnose_job(snapshot, job);
        if !because.is_empty() {
            causes.push(Cause::summary(state, because).about(text!("Job {}", job.str_at("/metadata/name"))));
        }
        if causes.iter().any(Cause::is_problem)
            || job["status"]["completionTime"].is_string()
            || !snapshot.is_new(job)
        {
            break;
        }
    }

    if !causes.iter().any(Cause::is_problem) {
        let missing = sources::missing_for(
            snapshot,
            cron.str_at("/metadata/namespace"),
            &cron["spec"]["jobTemplate"]["spec"]["template"]["spec"],
        );
        if !missing.is_empty() {
            causes.push(Cause::new("its next Job will not start").because(missing));
        }
    }

    // Events from before its last run are outdated. A Job that is created by hand causes UnexpectedJob.
    let is_current = |event: &&_| snapshot.event_age(event) <= snapshot.seconds_since(last);
    let warning = snapshot.latest_warning(uid, |reason| reason != "UnexpectedJob").filter(is_current);
    if let Some(event) = warning {
        let cause = Cause::new(event_text(event)).of_kind(CauseKind::WarningEvent);
        // The controller says this at each look, and follows the schedule all the same.
        causes.push(if event.reason.as_deref() == Some("UnsupportedSchedule") {
            cause.note()
        } else {
            cause
        });
    }

    causes.extend(missed_run(snapshot, cron));
    (state, causes)
}

fn missed_run(snapshot: &ClusterSnapshot, cron: &Value) -> Option<Cause> {
    let last = &cron["status"]["lastScheduleTime"];
    let missed = schedules::missed_cron_job_run(snapshot, cron);
    let skipped = snapshot
        .latest_event(cron.str_at("/metadata/uid"), |event| {
            event.reason.as_deref() == Some("JobAlreadyActive")
        })
        .filter(|event| snapshot.event_age(event) <= snapshot.seconds_since(last));

    if let Some(active) = cron["status"]["active"][0]["name"].as_str()
        && (skipped.is_some() || (missed.is_some() && cron["spec"]["concurrencyPolicy"] == "Forbid"))
    {
        let age = format_seconds(snapshot.seconds_since(last));
        let cause = Cause::new(text!(
            "it skips runs: Job {} is still running after {}, and its concurrencyPolicy is Forbid",
            active,
            age
        ));
        return Some(cause.pending_change().fix("If that Job hangs, delete it: it does not get changes of the CronJob. Set activeDeadlineSeconds to limit later ones."));
    }

    let fix = if cron["spec"]["startingDeadlineSeconds"].is_number() {
        "A run that cannot start within startingDeadlineSeconds is skipped. Raise that, and check that the controller manager runs."
    } else {
        "Check that the controller manager runs, and that its clock is right."
    };
    let cause = Cause::new(text!("it was due to run at {}, and no Job was created", missed?.to_string()));
    Some(cause.of_kind(CauseKind::MissedSchedule).fix(fix))
}
