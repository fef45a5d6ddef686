//! Table tests of the disruption controller.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde_json::{Value, json};

use super::plan::{OwnerScale, SelectedPod, plan, status_differs};

fn now() -> Timestamp {
    "2026-03-01T12:00:00Z".parse().expect("a literal")
}

fn ago(seconds: i64) -> String {
    api_machinery::clock::rfc3339(now() - SignedDuration::from_secs(seconds))
}

fn budget(spec: &Value, status: &Value) -> PodDisruptionBudget {
    let metadata = json!({"name": "b", "namespace": "n", "generation": 3});
    let mut whole = json!({"metadata": metadata, "spec": spec});
    if !status.is_null() {
        whole["status"] = status.clone();
    }
    serde_json::from_value(whole).expect("a budget")
}

fn pod(name: &str, ready: bool, deleting: bool, owner_scale: OwnerScale) -> SelectedPod {
    let state = if ready { "True" } else { "False" };
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "n"},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": state}]},
    });
    if deleting {
        pod["metadata"]["deletionTimestamp"] = ago(1).into();
    }
    SelectedPod { pod: Arc::new(serde_json::from_value(pod).expect("a pod")), owner_scale }
}

fn owned(size: i32) -> OwnerScale {
    OwnerScale::Known { uid: "set".to_owned(), replicas: size }
}

/// `healthy` ready pods and `other` that are not, of an owner that wants `size`.
fn pods(healthy: usize, other: usize, size: i32) -> Vec<SelectedPod> {
    (0..healthy + other).map(|n| pod(&format!("p{n}"), n < healthy, false, owned(size))).collect()
}

#[test]
fn allowed_disruptions() {
    let table = [
        // spec, healthy, not healthy, wanted by the owner -> expected, desired, allowed
        (json!({"minAvailable": 2}), 3, 0, 3, (3, 2, 1)),
        (json!({"minAvailable": 3}), 3, 0, 5, (3, 3, 0)),
        (json!({"minAvailable": 2}), 2, 2, 4, (4, 2, 0)),
        (json!({"minAvailable": "50%"}), 5, 0, 5, (5, 3, 2)),
        (json!({"minAvailable": "100%"}), 3, 0, 3, (3, 3, 0)),
        (json!({"minAvailable": "0%"}), 3, 0, 3, (3, 0, 3)),
        (json!({"maxUnavailable": 1}), 5, 0, 5, (5, 4, 1)),
        (json!({"maxUnavailable": 1}), 3, 0, 5, (5, 4, 0)),
        (json!({"maxUnavailable": "30%"}), 7, 0, 7, (7, 4, 3)),
        (json!({"maxUnavailable": "100%"}), 2, 0, 2, (2, 0, 2)),
        (json!({"maxUnavailable": 9}), 2, 0, 2, (2, 0, 2)),
        (json!({"minAvailable": 0}), 0, 0, 0, (0, 0, 0)),
        (json!({}), 2, 0, 2, (0, 0, 0)),
    ];
    for (spec, healthy, other, size, expected) in table {
        let plan = plan(&budget(&spec, &Value::Null), &pods(healthy, other, size), now());
        let status = &plan.status;
        let found = [status.expected_pods, status.desired_healthy, status.disruptions_allowed];
        assert_eq!(
            found,
            [expected.0, expected.1, expected.2].map(Some),
            "{spec} {healthy}+{other} of {size}"
        );
        assert_eq!(status.current_healthy, i32::try_from(healthy).ok());
        assert_eq!(status.observed_generation, Some(3));
        let condition = &status.conditions.as_ref().expect("one")[0];
        let reason = if expected.2 > 0 { "SufficientPods" } else { "InsufficientPods" };
        assert_eq!(condition.reason, reason);
    }
}

#[test]
fn evictions_that_do_not_show_yet_count_until_they_are_late() {
    let status = |seconds: i64| {
        json!({"currentHealthy": 3, "desiredHealthy": 1, "disruptionsAllowed": 1, "expectedPods": 3,
               "disruptedPods": {"p0": ago(seconds)}})
    };
    let spec = json!({"minAvailable": 1});
    let fresh = plan(&budget(&spec, &status(30)), &pods(3, 0, 3), now());
    assert_eq!((fresh.status.current_healthy, fresh.status.disruptions_allowed), (Some(2), Some(1)));
    assert_eq!(fresh.recheck, Some(now() + SignedDuration::from_secs(90)));
    let late = plan(&budget(&spec, &status(120)), &pods(3, 0, 3), now());
    assert_eq!((late.status.current_healthy, late.not_deleted.len()), (Some(3), 1));
    assert_eq!((late.recheck, late.status.disrupted_pods), (None, None));
    let mut shown = pods(2, 0, 3);
    shown.push(pod("p9", true, true, owned(3)));
    shown[0] = pod("p0", true, true, owned(3));
    let shown = plan(&budget(&spec, &status(30)), &shown, now());
    assert_eq!((shown.status.current_healthy, shown.status.disrupted_pods), (Some(1), None));
}

#[test]
fn an_unknown_scale_allows_no_disruption() {
    let spec = json!({"maxUnavailable": 1});
    let lost = [pod("p", true, false, OwnerScale::Missing)];
    let reported = plan(
        &budget(
            &spec,
            &json!({"currentHealthy": 4, "desiredHealthy": 1, "disruptionsAllowed": 3, "expectedPods": 4}),
        ),
        &lost,
        now(),
    );
    assert_eq!((reported.status.disruptions_allowed, reported.status.current_healthy), (Some(0), Some(4)));
    assert_eq!(reported.failure.expect("one").to_string(), "found no controllers for pod \"p\"");
    assert_eq!(reported.status.observed_generation, None, "the counts are not those of this spec");
    assert_eq!(reported.status.conditions.expect("one")[0].reason, "SyncFailed");
    let bare = [pod("p", true, false, OwnerScale::Unmanaged)];
    let reported = plan(&budget(&spec, &Value::Null), &bare, now());
    assert!(reported.unmanaged);
    assert_eq!((reported.status.expected_pods, reported.status.disruptions_allowed), (Some(0), Some(0)));
    let reported = plan(&budget(&json!({"minAvailable": 1}), &Value::Null), &bare, now());
    assert!(!reported.unmanaged, "a plain number needs no owner");
}

#[test]
fn nothing_new_is_not_written() {
    let spec = json!({"minAvailable": 1});
    let first = plan(&budget(&spec, &Value::Null), &pods(2, 0, 2), now());
    assert!(status_differs(None, &first.status));
    let known = serde_json::to_value(&first.status).expect("it has a form");
    let again = budget(&spec, &known);
    let later = plan(&again, &pods(2, 0, 2), now() + SignedDuration::from_secs(60));
    assert!(!status_differs(again.status.as_ref(), &later.status));
    let fewer = plan(&again, &pods(1, 1, 2), now());
    assert!(status_differs(again.status.as_ref(), &fewer.status));
}

#[test]
fn a_stricter_status_never_waits() {
    let status = |healthy: i32| k8s_openapi::api::policy::v1::PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(8),
        expected_pods: Some(10),
        disruptions_allowed: Some((healthy - 8).max(0)),
        ..Default::default()
    };
    for (old, new, urgent) in
        [(10, 9, true), (9, 8, true), (8, 7, true), (7, 6, false), (7, 9, false), (9, 10, true)]
    {
        assert_eq!(super::plan::is_urgent(Some(&status(old)), &status(new), 10), urgent, "{old} to {new}");
    }
}

#[test]
fn only_a_disruption_that_does_not_take_place_becomes_stale() {
    let stale_at = |reason: &str, changes: Value| {
        let condition = json!({"type": "DisruptionTarget", "status": "True", "reason": reason, "lastTransitionTime": ago(20)});
        let pod = json!({"metadata": {}, "status": {"phase": "Running", "conditions": [condition]}});
        let pod = api_machinery::patch::merge::apply(&pod, &changes);
        super::stale_conditions::stale_at(&serde_json::from_value(pod).expect("a pod"))
    };
    let preemption = "PreemptionByScheduler";
    assert_eq!(stale_at(preemption, json!({})), Some(now() + SignedDuration::from_secs(100)));
    assert_eq!(stale_at("TerminationByKubelet", json!({})), None);
    assert_eq!(stale_at(preemption, json!({"status": {"phase": "Failed"}})), None);
    assert_eq!(stale_at(preemption, json!({"metadata": {"deletionTimestamp": ago(1)}})), None);
}
