//! Table tests of the StatefulSet controller.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};

use super::identity;
use super::plan::{Action, Plan, Revisions, plan};
use super::retention::Replica;

fn now() -> Timestamp {
    "2026-03-01T12:00:00Z".parse().expect("a literal")
}

fn set(spec: &Value) -> StatefulSet {
    let whole = json!({
        "metadata": {"name": "db", "namespace": "n", "uid": "set", "generation": 2},
        "spec": {
            "serviceName": "db", "replicas": 3, "podManagementPolicy": "OrderedReady",
            "selector": {"matchLabels": {"app": "db"}}, "updateStrategy": {"type": "RollingUpdate"},
            "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [],
                "volumes": [{"name": "data", "emptyDir": {}}, {"name": "tmp", "emptyDir": {}}]}},
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
        },
    });
    let whole = api_machinery::patch::merge::apply(&whole, &json!({"spec": spec}));
    serde_json::from_value(whole).expect("a StatefulSet")
}

/// `0` is a healthy pod of the new revision; `0o` of the old one, `0u` unready, `0d` being deleted, `0f` failed,
/// `0l` without its name label.
fn pods(text: &str) -> Vec<Arc<PartialPod>> {
    let pod = |word: &str| {
        let digits = word.trim_end_matches(char::is_alphabetic);
        let marks = &word[digits.len()..];
        let revision = if marks.contains('o') { "old" } else { "new" };
        let ready = if marks.contains('u') { "False" } else { "True" };
        let phase = if marks.contains('f') { "Failed" } else { "Running" };
        let since = api_machinery::clock::rfc3339(now() - SignedDuration::from_secs(5));
        let mut pod = json!({
            "metadata": {"name": format!("db-{digits}"), "labels": {"controller-revision-hash": revision}},
            "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": since}]},
        });
        if !marks.contains('l') {
            pod["metadata"]["labels"][identity::POD_NAME] = pod["metadata"]["name"].clone();
        }
        if marks.contains('d') {
            pod["metadata"]["deletionTimestamp"] = since.into();
        }
        Arc::new(serde_json::from_value(pod).expect("a pod"))
    };
    text.split_whitespace().map(pod).collect()
}

fn planned(set: &StatefulSet, text: &str) -> Plan {
    let revisions = Revisions { current: "old".to_owned(), update: "new".to_owned(), collisions: 0 };
    plan(set, &revisions, &pods(text), now())
}

/// `+0new` creates, `-db-0` deletes, `=0` restores labels. Pods that are kept are not shown.
fn reported(plan: &Plan) -> String {
    let name = |pod: &PartialPod| pod.metadata.name.clone().expect("named");
    let words = plan.actions.iter().filter_map(|action| match action {
        Action::CreatePod { ordinal, revision } => Some(format!("+{ordinal}{revision}")),
        Action::DeletePod(pod) => Some(format!("-{}", name(pod))),
        Action::RestoreLabels { ordinal, .. } => Some(format!("={ordinal}")),
        Action::EnsureClaims { .. } | Action::CondemnClaims { .. } => None,
    });
    words.collect::<Vec<_>>().join(" ")
}

#[test]
fn pods_are_handled_in_order() {
    let partition = json!({"updateStrategy": {"rollingUpdate": {"partition": 2}}});
    let parallel = json!({"podManagementPolicy": "Parallel"});
    let two = json!({"podManagementPolicy": "Parallel", "updateStrategy": {"rollingUpdate": {"maxUnavailable": 2}}});
    let on_delete = json!({"updateStrategy": {"type": "OnDelete"}});
    let fewer = json!({"replicas": 1});
    let slow = json!({"minReadySeconds": 10});
    let start = json!({"ordinals": {"start": 5}});
    let table = [
        // Scaling up.
        (json!({}), "", "+0new"),
        (json!({}), "0", "+1new"),
        (json!({}), "0u", ""),
        (json!({}), "0d", ""),
        (json!({}), "0 2", "+1new"),
        (json!({}), "0f", "-db-0"),
        (json!({}), "0fd 1 2", ""),
        (slow.clone(), "0", ""),
        (start.clone(), "", "+5new"),
        (parallel.clone(), "", "+0new +1new +2new"),
        (parallel, "1ud", "+0new +2new"),
        // Scaling down, from the highest ordinal, and only while all pods are healthy.
        (fewer.clone(), "0 1 2", "-db-2"),
        (fewer.clone(), "0 1 2d", ""),
        (fewer.clone(), "0u 1 2", ""),
        (fewer.clone(), "0 1 2u", "-db-2"),
        (fewer.clone(), "0 1u 2u", ""),
        (json!({"replicas": 0}), "0u 1u 2u", ""),
        (json!({"replicas": 1, "podManagementPolicy": "Parallel"}), "0 1 2", "-db-2 -db-1"),
        // Updating, from the last one.
        (json!({}), "0o 1o 2o", "-db-2"),
        (json!({}), "0o 1o 2", "-db-1"),
        (json!({}), "0o 1o 2u", ""),
        (json!({}), "0o 1o 2od", ""),
        (json!({}), "0 1 2", ""),
        (partition.clone(), "0o 1o 2o", "-db-2"),
        (partition.clone(), "0o 1o 2", ""),
        (partition.clone(), "0o", "+1old"),
        (partition, "0o 1o", "+2new"),
        (on_delete.clone(), "0o 1o 2o", ""),
        (on_delete, "0o 1o", "+2new"),
        (two.clone(), "0o 1o 2o", "-db-2 -db-1"),
        (two.clone(), "0o 1o 2u", "-db-1"),
        (two, "0o 1u 2u", ""),
    ];
    for (spec, pods, expected) in table {
        assert_eq!(reported(&planned(&set(&spec), pods)), expected, "{spec} {pods}");
    }
}

#[test]
fn a_parallel_update_keeps_its_order_and_its_limit() {
    for (max_unavailable, pods, expected) in [
        (json!(1), "0ou 1o 2o", "-db-2"),
        (json!(1), "0ou 1ou 2ou", "-db-2"),
        (json!(1), "0ou 1o 2u", ""),
        (json!(1), "0o 1o 2od", ""),
        (json!(1), "0o 1o 2of", "-db-2"),
        (json!(2), "0ou 1o 2o", "-db-2"),
        (json!(2), "0ou 1ou 2ou", ""),
        (json!("50%"), "0o 1o 2o", "-db-2"),
        (json!("67%"), "0o 1o 2o", "-db-2 -db-1"),
        (json!("10%"), "0o 1o 2o", "-db-2"),
    ] {
        let strategy = json!({"rollingUpdate": {"maxUnavailable": max_unavailable}});
        let set = set(&json!({"podManagementPolicy": "Parallel", "updateStrategy": strategy}));
        assert_eq!(reported(&planned(&set, pods)), expected, "{max_unavailable} {pods}");
    }
}

#[test]
fn an_update_is_not_complete_while_a_pod_is_missing() {
    let set = set(&json!({"updateStrategy": {"rollingUpdate": {"partition": 1}}}));
    for pods in ["1 2", "", "0 1 2 3"] {
        assert_eq!(planned(&set, pods).status.current_revision.as_deref(), Some("old"), "{pods}");
    }
}

#[test]
fn a_removed_name_label_is_restored() {
    assert_eq!(reported(&planned(&set(&json!({})), "0 1l 2")), "=1");
    assert_eq!(reported(&planned(&set(&json!({})), "0 1lu 2l")), "", "an ordered set waits for the pod");
    assert_eq!(reported(&planned(&set(&json!({"podManagementPolicy": "Parallel"})), "0 1lu 2l")), "=1 =2");
}

#[test]
fn a_pod_with_a_foreign_name_is_released_and_never_adopted() {
    let set = set(&json!({}));
    let selector = pod_rules::labels::compile(Some(&set.spec.selector)).expect("a selector");
    let pod = |name: &str, owners: Value| {
        let metadata = json!({"name": name, "labels": {"app": "db"}, "ownerReferences": owners});
        Arc::new(serde_json::from_value(json!({"metadata": metadata})).expect("a pod"))
    };
    let owned = json!([crate::framework::controller_ref::owner_reference(&set)]);
    let pods = [pod("db-0", owned.clone()), pod("copy", owned), pod("db--1", json!([]))];
    let claims = super::plan::group_pods(&set, &selector, &pods);
    assert_eq!(claims.owned, pods[..1]);
    assert_eq!(claims.release, pods[1..2]);
    assert_eq!(claims.adopt, []);
}

#[test]
fn a_pod_that_an_update_deleted_comes_back_updated_while_the_status_is_behind() {
    let mut set = set(&json!({}));
    set.status = Some(planned(&set, "0o 1o 2o").status);
    assert_eq!(reported(&planned(&set, "0o 1o")), "+2new");
    assert_eq!(reported(&planned(&set, "0o 2")), "+1new");
    assert_eq!(reported(&planned(&set, "1o 2")), "+0old", "the update has not reached it");
}

#[test]
fn the_status_is_reported() {
    let status = planned(&set(&json!({})), "0o 1o 2u").status;
    assert_eq!((status.replicas, status.ready_replicas, status.available_replicas), (3, Some(2), Some(2)));
    assert_eq!((status.current_replicas, status.updated_replicas), (Some(2), Some(1)));
    assert_eq!(status.current_revision.as_deref(), Some("old"));
    let status = planned(&set(&json!({})), "0 1 2").status;
    assert_eq!(status.current_revision.as_deref(), Some("new"), "the update is complete");
    assert_eq!((status.current_replicas, status.updated_replicas), (Some(3), Some(3)));
    let slow = planned(&set(&json!({"minReadySeconds": 10})), "0");
    assert_eq!(slow.requeue_at, Some(now() + SignedDuration::from_secs(5)));
    assert_eq!((slow.status.ready_replicas, slow.status.available_replicas), (Some(1), Some(0)));
}

#[test]
fn a_pod_has_its_name_and_its_claims() {
    let set = set(&json!({}));
    let pod = identity::new_pod(&set, &set.spec.template, "new", 1);
    let spec = pod.spec.as_ref().expect("a spec");
    assert_eq!((spec.hostname.as_deref(), spec.subdomain.as_deref()), (Some("db-1"), Some("db")));
    let volumes: Vec<_> = spec.volumes.iter().flatten().collect();
    let claim = volumes.iter().find_map(|volume| volume.persistent_volume_claim.as_ref());
    assert_eq!(claim.map(|claim| claim.claim_name.as_str()), Some("data-db-1"));
    assert_eq!(volumes[0].name, "data", "PVCs come first");
    assert_eq!(pod.metadata.generate_name.as_deref(), Some("db-"));
    assert_eq!(volumes.len(), 2, "the template's own volume of that name is replaced");
    assert_eq!(
        pod.metadata.labels.as_ref().map(|labels| labels["apps.kubernetes.io/pod-index"].as_str()),
        Some("1")
    );
    for (name, ordinal) in
        [("db-0", Some(0)), ("db-12", Some(12)), ("db-01", None), ("db-", None), ("db-x", None)]
    {
        assert_eq!(identity::ordinal(&set, name), ordinal, "{name}");
    }
}

#[test]
fn pvc_owners_follow_the_retention_policy() {
    let table = [
        // when deleted, when scaled, leaving -> kinds of the owners
        ("Retain", "Retain", false, None),
        ("Delete", "Retain", false, Some("StatefulSet")),
        ("Delete", "Retain", true, Some("StatefulSet")),
        ("Retain", "Delete", false, None),
        ("Retain", "Delete", true, Some("Pod")),
        ("Delete", "Delete", false, Some("StatefulSet")),
        ("Delete", "Delete", true, Some("Pod")),
    ];
    for (deleted, scaled, leaving, expected) in table {
        let policy = json!({"whenDeleted": deleted, "whenScaled": scaled});
        let set = set(&json!({"persistentVolumeClaimRetentionPolicy": policy}));
        let claim = identity::pvcs_of(&set, 2).remove(0).object;
        let mut pod =
            PartialPod::try_from(&identity::new_pod(&set, &set.spec.template, "new", 2)).expect("a pod");
        pod.metadata.uid = Some("pod".to_owned());
        let replica = Replica { set: &set, ordinal: 2, pod: Some(&pod), condemned: leaving };
        let owners = replica.desired_owners(&claim);
        let kind = owners.as_ref().and_then(|owners| owners.first()).map(|owner| owner.kind.as_str());
        assert_eq!(kind, expected, "{deleted} {scaled} {leaving}");
        if let Some(owners) = owners {
            assert_eq!(owners[0].controller, Some(true));
            let mut reported = claim.clone();
            reported.metadata.owner_references = Some(owners);
            assert_eq!(replica.desired_owners(&reported), None, "once is enough");
        }
    }
}

fn deleting_set() -> StatefulSet {
    set(&json!({"persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete", "whenScaled": "Delete"}}))
}

fn pvc(owners: &[&Value]) -> PersistentVolumeClaim {
    serde_json::from_value(json!({"metadata": {"name": "data-db-2", "ownerReferences": owners}}))
        .expect("a PVC")
}

#[test]
fn a_pvc_with_another_controller_is_left_alone() {
    let set = deleting_set();
    let replica = Replica { set: &set, ordinal: 2, pod: None, condemned: false };
    let other = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": "c", "uid": "c", "controller": true});
    assert_eq!(replica.desired_owners(&pvc(&[&other])), None);
    let ours = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "db", "uid": "set"});
    assert_eq!(replica.desired_owners(&pvc(&[&other, &ours])), pvc(&[&other]).metadata.owner_references);
    let upgraded = replica.desired_owners(&pvc(&[&ours])).expect("earlier releases did not set `controller`");
    assert_eq!(upgraded.iter().map(|owner| owner.controller).collect::<Vec<_>>(), [Some(true)]);
}

#[test]
fn a_new_pod_waits_for_the_pvc_of_its_scaled_away_predecessor() {
    let set = deleting_set();
    let replica = Replica { set: &set, ordinal: 2, pod: None, condemned: false };
    let doomed = pvc(&[&json!({"apiVersion": "v1", "kind": "Pod", "name": "db-2", "uid": "gone"})]);
    assert!(replica.is_scaled_away(&doomed));
    assert_eq!(replica.desired_owners(&doomed), None);
    assert!(!replica.is_scaled_away(&pvc(&[])));
    assert_eq!(identity::possible_sets("pg-data-my-db-2").collect::<Vec<_>>(), ["data-my-db", "my-db", "db"]);
}

#[test]
fn an_update_is_complete_before_its_pods_are_available() {
    let status = planned(&set(&json!({"minReadySeconds": 10})), "0 1 2").status;
    assert_eq!(status.available_replicas, Some(0));
    assert_eq!(status.current_revision.as_deref(), Some("new"));
}

#[test]
fn the_work_of_a_reconcile_does_not_grow_with_replicas() {
    for replicas in [10_000, i32::MAX] {
        let parallel =
            planned(&set(&json!({"replicas": replicas, "podManagementPolicy": "Parallel"})), "0 9000o");
        let actions = reported(&parallel);
        assert_eq!(actions.split(' ').count(), 500);
        assert!(actions.starts_with("+1") && actions.ends_with("+500new"), "{actions}");
        assert_eq!(parallel.status.replicas, 2);

        assert_eq!(reported(&planned(&set(&json!({"replicas": replicas})), "0 9000")), "+1new");
    }
}
