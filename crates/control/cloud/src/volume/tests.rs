//! Tests of the volume plan.

use api_client::ObjectKey;
use api_machinery::patch::merge;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::plan::{self, ClaimStep};
use crate::provider::Volume;

const OURS: &str = "ebs.aws.skiff.dev";

fn claim(changes: &Value) -> PersistentVolumeClaim {
    let plain = json!({
        "metadata": {"namespace": "default", "name": "data", "uid": "u1"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1500Mi"}}},
    });
    serde_json::from_value(merge::apply(&plain, changes)).expect("a claim")
}

fn class(changes: &Value) -> StorageClass {
    let plain = json!({"metadata": {"name": "ebs"}, "provisioner": OURS, "parameters": {"type": "gp3"}});
    serde_json::from_value(merge::apply(&plain, changes)).expect("a class")
}

#[test]
fn the_next_step_of_a_pvc() {
    let zone_of = |node: &str| (node == "n1").then(|| "z1".to_owned());
    let step = |changes: Value, of: &Value, node: Option<&str>| match plan::claim_step(
        &claim(&changes),
        Some(&class(of)),
        OURS,
        node,
        &zone_of,
    ) {
        Ok(ClaimStep::Provision(spec)) => format!("{} {}Gi {:?}", spec.name, spec.gibibytes, spec.zone),
        Ok(other) => format!("{other:?}"),
        Err(error) => error.to_string(),
    };
    let now = json!({});
    let later = json!({"volumeBindingMode": "WaitForFirstConsumer"});
    let leaves = json!({"metadata": {"deletionTimestamp": "2026-03-01T12:00:00Z"}});
    let selected = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "n1"}}});
    assert_eq!(step(json!({}), &now, None), "pvc-u1 2Gi None");
    assert_eq!(step(json!({}), &later, None), "Wait");
    assert_eq!(step(json!({}), &later, Some("n1")), "pvc-u1 2Gi Some(\"z1\")");
    assert_eq!(step(selected, &later, None), "pvc-u1 2Gi Some(\"z1\")");
    assert_eq!(step(json!({"spec": {"volumeName": "x"}}), &now, None), "Bound");
    assert_eq!(step(json!({}), &json!({"provisioner": "other"}), None), "Nothing");
    assert_eq!(step(leaves.clone(), &now, None), "Nothing");
    assert_eq!(
        step(
            merge::apply(&leaves, &json!({"metadata": {"finalizers": [plan::finalizer(OURS)]}})),
            &now,
            None
        ),
        "CleanUp"
    );
    assert_eq!(step(json!({"spec": {"selector": {}}}), &now, None), "claim Selector is not supported");
    let cloned = json!({"spec": {"dataSource": {"kind": "PersistentVolumeClaim", "name": "a"}}});
    assert!(step(cloned, &now, None).starts_with("dataSource is not supported"));
    let many = step(json!({"spec": {"accessModes": ["ReadWriteMany"]}}), &now, None);
    assert_eq!(many, "access mode ReadWriteMany is not supported: a volume attaches to one node");
}

#[test]
fn a_pvc_that_is_bound_to_its_own_volume_is_never_cleaned_up() {
    let own = ObjectKey::new("", "pvc-u1");
    for (volume, deleted, expected) in [
        ("pvc-u1", None, ClaimStep::RemoveFinalizer),
        ("pvc-u1", Some("2026-03-01T12:00:00Z"), ClaimStep::RemoveFinalizer),
        ("static", None, ClaimStep::Bound),
        ("static", Some("2026-03-01T12:00:00Z"), ClaimStep::CleanUp),
    ] {
        let metadata = json!({"finalizers": [plan::finalizer(OURS)], "deletionTimestamp": deleted});
        let held = claim(&json!({"metadata": metadata, "spec": {"volumeName": volume}}));
        assert_eq!(plan::claim_step(&held, None, OURS, None, &|_: &str| None), Ok(expected), "{volume}");
        assert_eq!(plan::is_bound_to_another(&held, &own), volume == "static");
    }
    assert!(!plan::is_bound_to_another(&claim(&json!({})), &own));
}

#[test]
fn a_persistent_volume_has_its_zone_and_handle() {
    let made = Volume { handle: "vol-1".to_owned(), gibibytes: 2, zone: "z1".to_owned() };
    let volume = plan::persistent_volume(&claim(&json!({})), &class(&json!({})), OURS, &made);
    let volume: PersistentVolume = serde_json::from_value(volume).expect("a volume");
    assert_eq!(plan::provisioned_handle(&volume, OURS), Some("vol-1"));
    assert_eq!(plan::provisioned_handle(&volume, "other"), None);
    assert_eq!(plan::claim_of(&volume), ObjectKey::new("default", "data"));
    assert_eq!(plan::capacity_gibibytes(&volume), 2);
}

#[test]
fn a_volume_without_a_pod_goes_to_an_allowed_zone_that_has_nodes() {
    let zone = |allowed: &[&str], configured| {
        let terms = json!([{"matchLabelExpressions": [{"key": plan::ZONE_LABEL, "values": allowed}]}]);
        let of_nodes = ["c".to_owned(), "b".to_owned()].into();
        plan::fallback_zone(&class(&json!({"allowedTopologies": terms})), configured, of_nodes)
            .expect("a zone")
    };
    assert_eq!([zone(&[], None), zone(&[], Some("d"))], ["b", "d"]);
    assert_eq!([zone(&["a", "c"], Some("d")), zone(&["a"], None)], ["c", "a"]);
}

#[test]
fn a_legacy_finalizer_is_removed() {
    let metadata = |held: &str| k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta {
        finalizers: Some(vec![held.to_owned(), "others/too".to_owned()]),
        ..Default::default()
    };
    for held in [OURS.to_owned(), plan::finalizer(OURS)] {
        assert!(plan::has_finalizer(&metadata(&held), OURS), "{held}");
        assert_eq!(plan::without_finalizer(&metadata(&held), OURS)["finalizers"], json!(["others/too"]));
    }
    assert!(!plan::has_finalizer(&metadata("another"), OURS));
}
