//! Namespaces whose pods are deleted for a volume.

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;

const MOVE: Change = Change { leaves_node: true, is_serving: true };

fn decode<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).expect("a valid object")
}

/// Each object's UID is its name.
fn metadata(name: &str, owners: &[(&str, &str)]) -> Value {
    let reference = |(index, (kind, name)): (usize, &(&str, &str))| {
        let version = if ["Pod", "Node", "ConfigMap"].contains(kind) { "v1" } else { "apps/v1" };
        json!({"apiVersion": version, "kind": kind, "name": name, "uid": name, "controller": index == 0})
    };
    json!({"name": name, "uid": name, "ownerReferences": Vec::from_iter(owners.iter().enumerate().map(reference))})
}

fn spec(claim: &str) -> Value {
    json!({"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]})
}

fn running(name: &str, owners: &[(&str, &str)], claim: &str) -> Pod {
    let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
    let mut pod: Pod =
        decode(json!({"metadata": metadata(name, owners), "spec": spec(claim), "status": status}));
    pod.spec.get_or_insert_default().node_name = Some("a".to_owned());
    pod
}

fn claim(name: &str, owners: &[(&str, &str)]) -> Arc<PersistentVolumeClaim> {
    Arc::new(decode(json!({"metadata": metadata(name, owners)})))
}

fn workload(kind: Kind, name: &str, owners: &[(&str, &str)], spec: Value) -> Workload {
    Workload { kind, metadata: decode(metadata(name, owners)), template: decode(json!({"spec": spec})) }
}

fn set(replicas: i32, when_scaled: &str) -> StatefulSet {
    let spec = json!({
        "replicas": replicas, "selector": {}, "template": {}, "volumeClaimTemplates": [{"metadata": {"name": "data"}}],
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": when_scaled, "whenDeleted": "Delete"},
    });
    decode(json!({"metadata": metadata("db", &[]), "spec": spec}))
}

fn deletion_time() -> Option<k8s_openapi::apimachinery::pkg::apis::meta::v1::Time> {
    decode(json!("2027-01-01T00:00:00Z"))
}

/// The PVC that is lost if the first pod is deleted for `moved`.
fn lost_claim(tenants: &Tenants, moved: &str) -> Option<String> {
    tenants.check_volumes(&[&tenants.pods[0]], &[moved.to_owned()], false).err().map(|loss| loss.claim)
}

fn labels(tenants: &Tenants, claim: &str) -> Vec<String> {
    let claims = [claim.to_owned()];
    let successors = tenants.successors(&tenants.pods_on("a", &claims), &claims);
    successors.into_iter().map(|successor| successor.label).collect()
}

#[test]
fn no_pvc_goes_with_a_deleted_pod() {
    let with = |claims| Tenants {
        pods: vec![running("web", &[("ReplicaSet", "rs")], "data")],
        workloads: vec![workload(Kind::Job, "child", &[("Pod", "web")], spec("other"))],
        claims,
        ..Tenants::default()
    };

    for (owners, is_lost) in [
        (&[][..], false),
        (&[("Pod", "web")], true),
        (&[("Pod", "another")], false),
        (&[("Pod", "web"), ("ConfigMap", "keeper")], false),
        (&[("Job", "child")], true),
    ] {
        assert_eq!(lost_claim(&with(vec![claim("data", owners)]), "data").is_some(), is_lost, "{owners:?}");
        let beside = with(vec![claim("data", &[]), claim("scratch", owners)]);
        assert_eq!(lost_claim(&beside, "data").as_deref(), is_lost.then_some("scratch"), "{owners:?}");
    }

    let mut deleted = (*claim("data", &[])).clone();
    deleted.metadata.deletion_timestamp = deletion_time();
    assert_eq!(lost_claim(&with(vec![Arc::new(deleted)]), "another").as_deref(), Some("data"));

    let mut evicted = with(vec![claim("data", &[]), claim("scratch", &[("Pod", "web")])]);
    assert_eq!(evicted.check_volumes(&[&evicted.pods[0]], &["data".to_owned()], true), Ok(()));
    evicted.pods[0].metadata.deletion_timestamp = deletion_time();
    assert_eq!(lost_claim(&evicted, "data"), None);
    assert_eq!(lost_claim(&evicted, "scratch").as_deref(), Some("scratch"));
}

#[test]
fn a_stateful_set_deletes_only_the_pvcs_of_a_pod_that_is_scaled_away() {
    for (replicas, when_scaled, is_lost) in [(1, "Delete", false), (0, "Retain", false), (0, "Delete", true)]
    {
        let tenants = Tenants {
            pods: vec![running("db-0", &[("StatefulSet", "db")], "data-db-0")],
            claims: vec![
                claim("data-db-0", &[("StatefulSet", "db")]),
                claim("data-db-1", &[("StatefulSet", "db")]),
            ],
            stateful_sets: vec![set(replicas, when_scaled)],
            ..Tenants::default()
        };
        assert_eq!(lost_claim(&tenants, "data-db-0").is_some(), is_lost, "{replicas} {when_scaled}");
    }
}

#[test]
fn a_pod_is_deleted_only_if_it_is_created_again() {
    let tenants = Tenants {
        pods: vec![running("db-0", &[("StatefulSet", "db")], "data-db-0")],
        workloads: vec![
            workload(Kind::ReplicaSet, "rs", &[], spec("data")),
            workload(Kind::DaemonSet, "ds", &[], spec("data")),
        ],
        stateful_sets: vec![set(3, "Retain")],
        ..Tenants::default()
    };
    let check =
        |name, owners: &[(&str, &str)], change| tenants.check_pod(&running(name, owners, "data"), change);

    assert_eq!(check("p", &[("ReplicaSet", "rs")], MOVE), Ok(()));
    assert_eq!(check("p", &[("Operator", "o")], MOVE), Ok(()));
    assert!(matches!(check("p", &[], MOVE), Err(PodLoss::NoController(_))));
    assert!(matches!(check("p", &[("Job", "j")], MOVE), Err(PodLoss::OfJob(_))));
    assert!(matches!(check("p", &[("ReplicaSet", "gone")], MOVE), Err(PodLoss::OwnerDeleted { .. })));
    assert!(matches!(check("p", &[("Node", "a")], MOVE), Err(PodLoss::OfNode(_))));
    assert!(matches!(check("p", &[("DaemonSet", "ds")], MOVE), Err(PodLoss::OfNode(_))));
    assert_eq!(check("p", &[("DaemonSet", "ds")], Change { leaves_node: false, ..MOVE }), Ok(()));

    let of_set = [("StatefulSet", "db")];
    assert_eq!(check("db-1", &of_set, MOVE), Ok(()));
    assert_eq!(
        check("db-2", &of_set, MOVE),
        Err(PodLoss::Awaits { pod: "db-2".into(), awaited: "db-1".into() })
    );
    assert_eq!(check("db-2", &of_set, Change { is_serving: false, ..MOVE }), Ok(()));
}

#[test]
fn a_successor_has_the_node_name_of_its_template_and_not_that_of_its_pod() {
    for pinned in [None, Some("a")] {
        let mut template = spec("data");
        template["nodeName"] = json!(pinned);
        let tenants = Tenants {
            pods: vec![running("web", &[("ReplicaSet", "rs")], "data")],
            workloads: vec![workload(Kind::ReplicaSet, "rs", &[], template)],
            ..Tenants::default()
        };

        let successors = tenants.successors(&[&tenants.pods[0]], &["data".to_owned()]);
        assert_eq!(
            Vec::from_iter(successors.iter().map(|new| node_name(&new.pod))),
            [pinned.unwrap_or_default()]
        );
    }
}

#[test]
fn workloads_without_pods_have_successors_too() {
    let mut tenants = Tenants {
        workloads: vec![
            workload(Kind::Deployment, "web", &[], spec("data")),
            workload(Kind::ReplicaSet, "rs", &[("Deployment", "web")], spec("data")),
            workload(Kind::CronJob, "report", &[], spec("data")),
            workload(Kind::CronJob, "unrelated", &[], spec("other")),
        ],
        claims: vec![claim("data-db-0", &[]), claim("data-db-1", &[])],
        stateful_sets: vec![set(0, "Retain")],
        ..Tenants::default()
    };
    assert_eq!(labels(&tenants, "data"), ["a pod of Deployment web", "a pod of CronJob report"]);
    assert_eq!(labels(&tenants, "data-db-1"), ["pod db-1"]);

    let absent = tenants.absent_members(&["data-db-1".to_owned()]);
    assert_eq!(Vec::from_iter(absent.iter().map(|pod| name(&pod.metadata))), ["db-0"]);

    tenants.pods.push(running("web-1", &[("ReplicaSet", "rs")], "data"));
    assert_eq!(labels(&tenants, "data"), ["pod web-1", "a pod of CronJob report"]);
}
