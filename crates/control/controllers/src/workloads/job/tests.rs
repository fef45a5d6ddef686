//! Table tests of the Job controller.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::batch::v1::{Job, JobStatus};
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};

use super::backoff::FailureBackoff;
use super::indexes;
use super::plan::{self, Plan};
use super::pod::{self, Failures, NewPod};
use super::policy::{self, Verdict};

fn now() -> Timestamp {
    "2026-03-01T12:00:00Z".parse().expect("a literal")
}

fn job(spec: &Value, status: &Value) -> Job {
    let started = api_machinery::clock::rfc3339(now() - SignedDuration::from_secs(60));
    let whole = json!({
        "metadata": {"name": "work", "namespace": "n", "uid": "job"},
        "spec": {
            "parallelism": 1, "completions": 1, "backoffLimit": 6, "completionMode": "NonIndexed",
            "template": {"metadata": {"labels": {"app": "work"}}, "spec": {"restartPolicy": "Never", "containers": [{"name": "c"}]}},
        },
        "status": {"startTime": started, "uncountedTerminatedPods": {}},
    });
    let whole = api_machinery::patch::merge::apply(&whole, &json!({"spec": spec, "status": status}));
    serde_json::from_value(whole).expect("a Job")
}

/// `a` runs; `as` has succeeded, `af` failed a minute ago, `af5` with exit code 5, `an` just now; `ad` is being deleted.
/// A `!` behind it: it has no finalizer any more. `a@2` works for index 2.
fn pods(text: &str) -> Vec<Arc<PartialPod>> {
    let pod = |word: &str| {
        let (word, untracked) = word.strip_suffix('!').map_or((word, false), |word| (word, true));
        let (word, index) = word.split_once('@').unwrap_or((word, ""));
        let (name, mark) = word.split_at(1);
        let code =
            mark.trim_start_matches(char::is_alphabetic).parse().unwrap_or(i32::from(!mark.contains('s')));
        let phase = match mark.chars().next() {
            Some('s') => "Succeeded",
            Some('f' | 'n') => "Failed",
            _ => "Running",
        };
        let ago = if mark == "n" { 0 } else { 60 };
        let at = api_machinery::clock::rfc3339(now() - SignedDuration::from_secs(ago));
        let mut pod = json!({
            "metadata": {"name": name, "namespace": "n", "uid": name, "creationTimestamp": at},
            "status": {"phase": phase},
        });
        if !untracked {
            pod["metadata"]["finalizers"] = json!([pod::FINALIZER]);
        }
        if !index.is_empty() {
            pod["metadata"]["annotations"] = json!({"batch.kubernetes.io/job-completion-index": index});
        }
        if phase != "Running" {
            let state = json!({"terminated": {"exitCode": code, "finishedAt": at}});
            pod["status"]["containerStatuses"] = json!([{"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state}]);
        }
        if mark == "d" {
            pod["metadata"]["deletionTimestamp"] = at.into();
        }
        Arc::new(serde_json::from_value(pod).expect("a pod"))
    };
    text.split_whitespace().map(pod).collect()
}

fn planned(spec: &Value, status: &Value, text: &str) -> Plan {
    plan_of(&job(spec, status), &pods(text), &mut FailureBackoff::default())
}

fn plan_of(job: &Job, pods: &[Arc<PartialPod>], backoff: &mut FailureBackoff) -> Plan {
    plan::plan(job, job.spec.as_ref().expect("a spec"), pods, backoff, now())
}

/// The pod that [`pods`] makes of one word, with some fields changed.
fn changed_pod(word: &str, changes: &Value) -> Arc<PartialPod> {
    let pod = serde_json::to_value(pods(word)[0].serializable()).expect("JSON");
    Arc::new(serde_json::from_value(api_machinery::patch::merge::apply(&pod, changes)).expect("a pod"))
}

fn ago(seconds: i64) -> String {
    api_machinery::clock::rfc3339(now() - SignedDuration::from_secs(seconds))
}

/// `+` creates a pod, `+2` one for index 2; `~a` loses its finalizer, `-a` is discarded, `!a` deleted.
fn reported(plan: &Plan) -> String {
    let name = |pod: &Arc<PartialPod>| pod.metadata.name.clone().expect("named");
    let made = plan.create.iter().map(|new| match new.index {
        Some(index) => format!("+{index}"),
        None => "+".to_owned(),
    });
    let sign = |sign: &'static str, pods: &[Arc<PartialPod>]| {
        pods.iter().map(|pod| format!("{sign}{}", name(pod))).collect::<Vec<_>>()
    };
    let gone = [sign("~", &plan.release), sign("-", &plan.discard), sign("!", &plan.delete)].concat();
    made.chain(gone).collect::<Vec<_>>().join(" ")
}

/// Type and reason of the conditions that are true.
fn stands(status: &JobStatus) -> String {
    let all = status.conditions.iter().flatten().filter(|condition| condition.status == "True");
    all.map(|it| format!("{}:{}", it.type_, it.reason.as_deref().unwrap_or_default()))
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn the_right_number_of_pods_runs() {
    for (spec, pods, expected) in [
        (json!({}), "", "+"),
        (json!({}), "a", ""),
        (json!({"completions": 5, "parallelism": 3}), "a", "+ +"),
        (json!({"completions": 5, "parallelism": 3}), "as bs cs", "+ + ~a ~b ~c"),
        (json!({"completions": 2, "parallelism": 5}), "", "+ +"),
        (json!({"completions": null, "parallelism": 2}), "", "+ +"),
        // A work queue Job creates no more pods once one has succeeded.
        (json!({"completions": null, "parallelism": 2}), "as b", "~a"),
        (json!({"completions": null, "parallelism": 1}), "as b c", "~a"),
        (json!({"parallelism": 0}), "a", "-a"),
        (json!({"suspend": true}), "a", "-a"),
        (json!({"suspend": true}), "", ""),
        // The backoff after a failure has passed in one case and not in the other.
        (json!({}), "af", "+ ~a"),
        (json!({}), "an", "~a"),
        (json!({"completions": 3, "parallelism": 3}), "as bn", "~a ~b"),
        // A terminating pod is replaced at once, or after it has terminated.
        (json!({}), "ad!", "+"),
        (json!({"podReplacementPolicy": "Failed"}), "ad", ""),
        (json!({"podReplacementPolicy": "Failed"}), "ad!", ""),
    ] {
        assert_eq!(reported(&planned(&spec, &json!({}), pods)), expected, "{spec}: {pods}");
    }
}

#[test]
fn every_index_gets_one_pod() {
    let spec = |more: Value| {
        let base = json!({"completionMode": "Indexed", "completions": 3, "parallelism": 3});
        api_machinery::patch::merge::apply(&base, &more)
    };
    for (more, status, pods, expected) in [
        (json!({}), json!({}), "", "+0 +1 +2"),
        (json!({}), json!({}), "a@1", "+0 +2"),
        (json!({}), json!({"completedIndexes": "0,1"}), "", "+2"),
        (json!({}), json!({}), "as@0", "+1 +2 ~a"),
        (json!({"parallelism": 1}), json!({}), "as@0", "+1 ~a"),
        // Two pods with the same index, and one with an index out of range.
        (json!({}), json!({}), "a@0 b@0 c@7", "-a -c"),
        // A pod whose index has succeeded meanwhile may finish.
        (json!({}), json!({"completedIndexes": "0"}), "a@0 b@1", ""),
        // The last failed pod of an index is kept until its replacement carries the failure count.
        (json!({"backoffLimitPerIndex": 2}), json!({}), "af@0 b@1 c@2", "+0"),
        (json!({"backoffLimitPerIndex": 2}), json!({}), "af@0 b@1 c@2 d@0", "~a"),
        (json!({"backoffLimitPerIndex": 2}), json!({}), "an@0 b@1 c@2", ""),
        (json!({"backoffLimitPerIndex": 2, "parallelism": 1}), json!({}), "an@0", ""),
        // It is not tried again.
        (json!({"backoffLimitPerIndex": 0}), json!({}), "af@0 b@1 c@2", "~a"),
    ] {
        assert_eq!(
            reported(&planned(&spec(more.clone()), &status, pods)),
            expected,
            "{more} {status}: {pods}"
        );
    }
    let plan = planned(&spec(json!({"backoffLimitPerIndex": 2})), &json!({}), "af@0 b@1 c@2");
    assert_eq!(plan.create, [NewPod { index: Some(0), failures: Some(Failures { counted: 1, ignored: 0 }) }]);
}

#[test]
fn completion_and_failure() {
    let codes = |action: &str| json!({"podFailurePolicy": {"rules": [{"action": action, "onExitCodes": {"operator": "In", "values": [5]}}]}});
    let indexed = |more: Value| {
        let base = json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2});
        api_machinery::patch::merge::apply(&base, &more)
    };
    let met = "SuccessCriteriaMet:CompletionsReached";
    for (spec, status, pods, expected) in [
        (json!({}), json!({}), "as", met.to_owned()),
        (
            json!({}),
            json!({"uncountedTerminatedPods": {"succeeded": ["a"]}}),
            "as!",
            format!("{met} Complete:CompletionsReached"),
        ),
        (json!({"completions": 0}), json!({}), "", format!("{met} Complete:CompletionsReached")),
        (json!({"completions": null}), json!({}), "as b", String::new()),
        (json!({"backoffLimit": 0}), json!({}), "af", "FailureTarget:BackoffLimitExceeded".to_owned()),
        (json!({"backoffLimit": 1}), json!({}), "af", String::new()),
        (
            json!({"backoffLimit": 1}),
            json!({"failed": 1}),
            "af",
            "FailureTarget:BackoffLimitExceeded".to_owned(),
        ),
        (json!({"activeDeadlineSeconds": 60}), json!({}), "a", "FailureTarget:DeadlineExceeded".to_owned()),
        (json!({"activeDeadlineSeconds": 61}), json!({}), "a", String::new()),
        (codes("FailJob"), json!({}), "af5 b", "FailureTarget:PodFailurePolicy".to_owned()),
        (codes("FailJob"), json!({}), "af6", String::new()),
        (
            api_machinery::patch::merge::apply(&codes("Ignore"), &json!({"backoffLimit": 0})),
            json!({}),
            "af5",
            String::new(),
        ),
        (indexed(json!({"backoffLimitPerIndex": 0})), json!({}), "af@0 b@1", String::new()),
        (
            indexed(json!({"backoffLimitPerIndex": 0})),
            json!({}),
            "af@0 bs@1",
            "FailureTarget:FailedIndexes".to_owned(),
        ),
        (
            indexed(json!({"backoffLimitPerIndex": 0, "maxFailedIndexes": 0})),
            json!({}),
            "af@0 b@1",
            "FailureTarget:MaxFailedIndexesExceeded".to_owned(),
        ),
        (
            indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "1"}]}})),
            json!({}),
            "a@0 bs@1",
            "SuccessCriteriaMet:SuccessPolicy".to_owned(),
        ),
        // A rule whose indexes were all scaled away is never met.
        (
            indexed(json!({"successPolicy": {"rules": [{"succeededIndexes": "5"}]}})),
            json!({}),
            "a@0 bs@1",
            String::new(),
        ),
        (json!({"suspend": true}), json!({}), "", "Suspended:JobSuspended".to_owned()),
    ] {
        let plan = planned(&spec, &status, pods);
        assert_eq!(stands(&plan.status), expected, "{spec} {status}: {pods}");
    }
}

#[test]
fn a_failed_job_stops_its_pods_and_counts_them_as_failed() {
    let failed =
        json!([{"type": "FailureTarget", "status": "True", "reason": "DeadlineExceeded", "message": "m"}]);
    let plan = planned(&json!({}), &json!({"conditions": failed}), "a bs");
    assert_eq!(reported(&plan), "~a ~b !a");
    assert_eq!(
        plan.status.uncounted_terminated_pods.clone().expect("some").failed,
        Some(vec!["a".to_owned()])
    );
    assert_eq!(stands(&plan.status), "FailureTarget:DeadlineExceeded", "one still runs");
    let plan = planned(&json!({}), &json!({"conditions": failed}), "");
    assert_eq!(stands(&plan.status), "FailureTarget:DeadlineExceeded Failed:DeadlineExceeded");
}

#[test]
fn a_successful_job_stops_its_pods_without_counting_them() {
    let policy = json!({"rules": [{"succeededIndexes": "1"}]});
    let spec =
        json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2, "successPolicy": policy});
    let plan = planned(&spec, &json!({}), "a@0 bs@1");
    assert_eq!(reported(&plan), "~a ~b !a");
    assert_eq!(plan.status.uncounted_terminated_pods.expect("some").failed, None);
}

#[test]
fn a_terminating_job_counts_its_pods_and_releases_all() {
    let mut job = job(&json!({"completions": 5, "parallelism": 5}), &json!({}));
    job.metadata.deletion_timestamp = job.status.as_ref().and_then(|status| status.start_time.clone());
    let plan = plan_of(&job, &pods("a bs"), &mut FailureBackoff::default());
    assert_eq!(reported(&plan), "~a ~b");
    assert_eq!(plan.status.active, Some(1));
    assert_eq!(plan.status.uncounted_terminated_pods.expect("some").succeeded, Some(vec!["b".to_owned()]));
}

#[test]
fn the_pod_that_has_come_least_far_is_discarded() {
    let ready_for = |word: &str, seconds: i64| {
        let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": ago(seconds)});
        changed_pod(word, &json!({"status": {"conditions": [ready]}}))
    };
    let discarded = |spec: Value, pods: &[Arc<PartialPod>]| {
        reported(&plan_of(&job(&spec, &json!({})), pods, &mut FailureBackoff::default()))
    };
    assert_eq!(discarded(json!({}), &[ready_for("a", 51), ready_for("b", 50)]), "-b");
    let older_but_unready = changed_pod("a@0", &json!({"metadata": {"creationTimestamp": ago(900)}}));
    let indexed = json!({"completionMode": "Indexed", "completions": 2, "parallelism": 2});
    assert_eq!(discarded(indexed, &[older_but_unready, ready_for("b@0", 5)]), "-a");
}

#[test]
fn a_large_job_records_its_pods_in_batches() {
    let pods: Vec<_> =
        (0..600).map(|uid| changed_pod("as", &json!({"metadata": {"uid": uid.to_string()}}))).collect();
    let job = job(&json!({"completions": 600, "parallelism": 600}), &json!({}));
    let plan = plan_of(&job, &pods, &mut FailureBackoff::default());
    assert_eq!(plan.release.len(), 500);
    assert_eq!(plan.create, [], "the others have succeeded all the same");
    assert_eq!(
        plan.status.uncounted_terminated_pods.and_then(|uids| uids.succeeded).expect("some").len(),
        500
    );
}

#[test]
fn the_backoff_outlasts_the_failed_pods() {
    let job = job(&json!({"completions": 9}), &json!({}));
    let mut backoff = FailureBackoff::default();
    for (pods_now, seconds) in [("an", 10), ("an", 10), ("", 10), ("bn", 20), ("", 20), ("cs", 0), ("dn", 10)]
    {
        let wake = plan_of(&job, &pods(pods_now), &mut backoff).requeue_at;
        assert_eq!(wake.map_or(0, |at| at.duration_since(now()).as_secs()), seconds, "{pods_now}");
    }
}

#[test]
fn a_terminating_pod_that_is_still_ready_failed_when_it_was_deleted() {
    let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": ago(900)});
    let metadata = json!({"deletionTimestamp": ago(-28), "deletionGracePeriodSeconds": 30});
    let pod = changed_pod("a", &json!({"metadata": metadata, "status": {"conditions": [ready]}}));
    assert_eq!(pod::finished_at(&pod), now() - SignedDuration::from_secs(2));
}

#[test]
fn every_pod_is_counted_once() {
    let counts = |status: &Value, pods: &str| {
        let status = planned(&json!({"completions": 9}), status, pods).status;
        let noted = status.uncounted_terminated_pods.expect("always told");
        let all = |uids: Option<Vec<String>>| uids.unwrap_or_default().join(",");
        let succeeded = status.succeeded.unwrap_or(0);
        let failed = status.failed.unwrap_or(0);
        format!("{succeeded} {} {failed} {}", all(noted.succeeded), all(noted.failed))
    };
    let noted = json!({"succeeded": 3, "uncountedTerminatedPods": {"succeeded": ["a"], "failed": ["b"]}});
    for (status, pods, expected) in [
        (&json!({}), "as bf c", "0 a 0 b"),
        (&noted, "as bf", "3 a 0 b"),
        (&noted, "as! bf", "4  0 b"),
        (&noted, "bf!", "4  1 "),
        (&noted, "as bf cs", "3 a,c 0 b"),
        // It was terminating when it was recorded, and has succeeded since.
        (&noted, "as bs", "3 a 0 b"),
        // Already counted, and held by another finalizer.
        (&json!({"succeeded": 1}), "as!", "1  0 "),
    ] {
        assert_eq!(counts(status, pods), expected, "{status}: {pods}");
    }
}

#[test]
fn a_suspended_job_starts_anew() {
    let suspended = json!({"conditions": [{"type": "Suspended", "status": "True"}]});
    let status = planned(&json!({}), &suspended, "").status;
    assert_eq!(status.start_time.expect("started").0, now());
    assert_eq!(status.conditions.expect("one")[0].reason.as_deref(), Some("JobResumed"));
}

#[test]
fn a_work_queue_job_that_has_succeeded_is_not_reported_as_suspended() {
    let spec = json!({"completions": null, "parallelism": 2, "suspend": true});
    let plan = planned(&spec, &json!({"succeeded": 1}), "a");
    assert_eq!(plan.discard.len(), 1);
    assert_eq!(plan.status.conditions.unwrap_or_default(), []);
}

#[test]
fn pauses_grow() {
    let wake = |pods: &str| {
        planned(&json!({}), &json!({}), pods).requeue_at.map(|at| at.duration_since(now()).as_secs())
    };
    assert_eq!(wake("an"), Some(10));
    assert_eq!(wake("an bn"), Some(20));
    assert_eq!(wake("an bn cn dn"), Some(80));
    assert_eq!(wake("an bn cn dn en fn gn"), None, "it is over");
    let deadline = planned(&json!({"activeDeadlineSeconds": 90}), &json!({}), "a");
    assert_eq!(deadline.requeue_at.map(|at| at.duration_since(now()).as_secs()), Some(30));
}

#[test]
fn indexes_are_read_and_written() {
    for (text, completions, printed) in [
        ("", 5, ""),
        ("0", 5, "0"),
        ("0,1", 5, "0,1"),
        ("0,1,2,4", 5, "0-2,4"),
        ("0-4", 3, "0-2"),
        ("3-1,x,,2", 5, "2"),
    ] {
        assert_eq!(indexes::to_text(&indexes::parse(text, completions)), printed, "{text}");
    }
}

#[test]
fn failures_are_evaluated() {
    let evaluate = |rule: Value| {
        policy::evaluate(&job(&json!({"podFailurePolicy": {"rules": [rule]}}), &json!({})), &pods("af5")[0])
    };
    let codes = |operator: &str, values: Value| {
        evaluate(json!({"action": "FailIndex", "onExitCodes": {"operator": operator, "values": values}}))
    };
    assert_eq!(codes("In", json!([5])), Verdict::FailIndex);
    assert_eq!(codes("In", json!([6])), Verdict::Count);
    assert_eq!(codes("NotIn", json!([6])), Verdict::FailIndex);
    assert_eq!(codes("NotIn", json!([5])), Verdict::Count);
    let other =
        json!({"action": "Ignore", "onExitCodes": {"containerName": "x", "operator": "In", "values": [5]}});
    assert_eq!(evaluate(other), Verdict::Count);
    let condition = json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]});
    assert_eq!(evaluate(condition), Verdict::Count);
}

#[test]
fn a_new_pod_knows_its_index() {
    let pod = pod::new_pod(
        &job(&json!({}), &json!({})),
        NewPod { index: Some(3), failures: Some(Failures { counted: 1, ignored: 0 }) },
    );
    assert_eq!(pod.metadata.generate_name.as_deref(), Some("work-3-"));
    let cached = PartialPod::try_from(&pod).expect("a pod");
    assert_eq!((pod::index(&cached), Failures::of(&cached).counted), (Some(3), 1));
    assert!(pod::is_tracked(&cached));
    let spec = pod.spec.expect("a spec");
    assert_eq!(spec.hostname.as_deref(), Some("work-3"));
    assert_eq!(spec.containers[0].env.as_ref().expect("one")[0].name, "JOB_COMPLETION_INDEX");
}

#[test]
fn the_last_failure_of_an_index_is_recorded_only_once_it_is_replaced() {
    let spec = json!({"completionMode": "Indexed", "backoffLimitPerIndex": 2});
    let recorded =
        |pods| planned(&spec, &json!({}), pods).status.uncounted_terminated_pods.expect("some").failed;
    assert_eq!(recorded("af@0"), None);
    assert_eq!(recorded("af@0 b@0"), Some(vec!["a".to_owned()]));
}

#[test]
fn a_failure_message_names_regular_containers_first_and_conditions_in_the_pods_order() {
    let init = json!([{"name": "init", "state": {"terminated": {"exitCode": 5}}}]);
    let conditions = json!([{"type": "First", "status": "True"}, {"type": "Second", "status": "True"}]);
    let failed =
        changed_pod("af5", &json!({"status": {"initContainerStatuses": init, "conditions": conditions}}));
    for (mut rule, expected) in [
        (
            json!({"onExitCodes": {"operator": "In", "values": [5]}}),
            "Container c for pod n/a failed with exit code 5",
        ),
        (json!({"onPodConditions": [{"type": "Second"}, {"type": "First"}]}), "Pod n/a has condition First"),
    ] {
        rule["action"] = "FailJob".into();
        let job = job(&json!({"podFailurePolicy": {"rules": [rule]}}), &json!({}));
        let message = format!("{expected} matching FailJob rule at index 0");
        assert_eq!(policy::evaluate(&job, &failed), Verdict::FailJob(message));
    }
}

#[test]
fn a_copied_finalizer_and_a_negative_failure_count_are_ignored() {
    let job = job(&json!({"template": {"metadata": {"finalizers": [pod::FINALIZER]}}}), &json!({}));
    assert_eq!(pod::new_pod(&job, NewPod::default()).metadata.finalizers.expect("some"), [pod::FINALIZER]);
    let annotations = json!({"batch.kubernetes.io/job-index-failure-count": "-1"});
    let failed = changed_pod("af", &json!({"metadata": {"annotations": annotations}}));
    assert_eq!(Failures::of(&failed), Failures::default());
}
