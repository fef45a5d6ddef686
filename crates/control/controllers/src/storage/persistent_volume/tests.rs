//! Tests of the PV controller: tables, and that the steps of a binding converge.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use serde_json::{Value, json};

use super::plan::{self, ClaimContext, Step, Write};

fn parsed<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn merge(base: &mut Value, over: &Value) {
    match (base, over) {
        (Value::Object(base), Value::Object(over)) => {
            for (field, value) in over {
                merge(base.entry(field).or_insert(Value::Null), value);
            }
        }
        (base, over) => *base = over.clone(),
    }
}

fn claim(over: &Value) -> PersistentVolumeClaim {
    let mut claim = json!({
        "metadata": {"name": "c", "namespace": "n", "uid": "1"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "a",
                 "resources": {"requests": {"storage": "1Gi"}}},
        "status": {"phase": "Pending"},
    });
    merge(&mut claim, over);
    parsed(claim)
}

fn volume(over: &Value) -> PersistentVolume {
    let mut volume = json!({
        "metadata": {"name": "v"},
        "spec": {"accessModes": ["ReadWriteOnce"], "storageClassName": "a", "capacity": {"storage": "2Gi"},
                 "persistentVolumeReclaimPolicy": "Retain"},
        "status": {"phase": "Available"},
    });
    merge(&mut volume, over);
    parsed(volume)
}

fn class(provisioner: &str, mode: &str) -> StorageClass {
    parsed(json!({"metadata": {"name": "a"}, "provisioner": provisioner, "volumeBindingMode": mode}))
}

/// The write, and the reason of the event.
fn shown(step: &Step) -> (&'static str, &'static str) {
    let write = step.write.as_ref().map_or("", |write| match write {
        Write::Claim(_) => "claim",
        Write::ClaimStatus(_) => "claim status",
        Write::Volume(_) => "volume",
        Write::VolumeStatus(_) => "volume status",
    });
    (write, step.event.as_ref().map_or("", |event| event.reason))
}

#[test]
fn a_claim_that_no_volume_fits() {
    let provisioner = "volume.kubernetes.io/storage-provisioner";
    let old = "volume.beta.kubernetes.io/storage-provisioner";
    let selected = json!({"metadata": {"annotations": {"volume.kubernetes.io/selected-node": "n1"}}});
    let reported = json!({"metadata": {"annotations": {provisioner: "x/y", old: "x/y"}}});
    let none = json!({"spec": {"storageClassName": null}});
    let empty = json!({"spec": {"storageClassName": ""}});
    let mut empty_by_annotation =
        json!({"metadata": {"annotations": {"volume.beta.kubernetes.io/storage-class": ""}}});
    merge(&mut empty_by_annotation, &none);
    let table = [
        // Claim, class, default class, pods that wait, what happens.
        (&json!({}), Some(class("x/y", "Immediate")), None, 0, ("claim", "ExternalProvisioning")),
        (&reported, Some(class("x/y", "Immediate")), None, 0, ("", "ExternalProvisioning")),
        (&json!({}), Some(class("x/y", "WaitForFirstConsumer")), None, 0, ("", "WaitForFirstConsumer")),
        (&json!({}), Some(class("x/y", "WaitForFirstConsumer")), None, 1, ("", "WaitForPodScheduled")),
        (&selected, Some(class("x/y", "WaitForFirstConsumer")), None, 1, ("claim", "ExternalProvisioning")),
        (
            &json!({}),
            Some(class("kubernetes.io/no-provisioner", "Immediate")),
            None,
            0,
            ("", "ProvisioningFailed"),
        ),
        (&json!({}), None, None, 0, ("", "ProvisioningFailed")),
        (&none, None, None, 0, ("", "FailedBinding")),
        (&none, None, Some("b"), 0, ("claim", "")),
        (&empty, None, Some("b"), 0, ("", "FailedBinding")),
        (&json!({"spec": {"volumeName": "later"}}), None, Some("b"), 0, ("", "")),
        (&json!({}), Some(class("kubernetes.io/rbd", "Immediate")), None, 0, ("", "ProvisioningFailed")),
        (&empty_by_annotation, None, Some("b"), 0, ("", "FailedBinding")),
        (
            &json!({"spec": {"volumeName": "later"}, "status": {"phase": "Lost"}}),
            None,
            None,
            0,
            ("claim status", ""),
        ),
    ];
    for (over, class, default_class, pods, want) in table {
        let waiting = vec!["p".to_owned(); pods];
        let related = ClaimContext {
            class: class.as_ref(),
            default_class,
            waiting: &waiting,
            ..ClaimContext::default()
        };
        assert_eq!(shown(&plan::claim_step(&claim(over), &related)), want, "{over} {class:?}");
    }
}

#[test]
fn a_claim_that_names_a_volume() {
    let held =
        |name: &str, uid: &str| json!({"spec": {"claimRef": {"namespace": "n", "name": name, "uid": uid}}});
    let named = json!({"spec": {"volumeName": "v"}});
    let mut bound = json!({"metadata": {"annotations": {"pv.kubernetes.io/bind-completed": "yes"}},
                           "status": {"phase": "Bound"}});
    let reference_lost = bound.clone();
    merge(&mut bound, &named);
    let terminating = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
    let mut terminating_claim = terminating.clone();
    merge(&mut terminating_claim, &named);
    let table = [
        (&named, None, ("", "")),
        (&named, Some(json!({})), ("volume", "")),
        (&named, Some(held("c", "")), ("volume", "")),
        (&named, Some(held("c", "1")), ("volume status", "")),
        (&named, Some(held("other", "")), ("", "FailedBinding")),
        (&named, Some(json!({"spec": {"capacity": {"storage": "1Mi"}}})), ("", "VolumeMismatch")),
        (&named, Some(json!({"spec": {"storageClassName": "b"}})), ("", "VolumeMismatch")),
        (&named, Some(json!({"spec": {"volumeAttributesClassName": "b"}})), ("", "VolumeMismatch")),
        (&named, Some(terminating.clone()), ("", "VolumeMismatch")),
        (&terminating_claim, Some(held("c", "1")), ("volume status", "")),
        (&bound, Some(held("c", "")), ("claim status", "ClaimMisbound")),
        (&bound, None, ("claim status", "ClaimLost")),
        (&reference_lost, None, ("claim status", "ClaimLost")),
        (&bound, Some(held("c", "2")), ("claim status", "ClaimMisbound")),
        (&bound, Some(json!({})), ("volume", "")),
    ];
    for (over, found, want) in table {
        let found = found.map(|over| volume(&over));
        let related = ClaimContext { named: found.as_ref(), ..ClaimContext::default() };
        assert_eq!(shown(&plan::claim_step(&claim(over), &related)), want, "{over} {found:?}");
    }
}

#[test]
fn a_volume_follows_its_claim() {
    let deletes = json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}});
    let made = json!({"metadata": {"annotations": {"pv.kubernetes.io/provisioned-by": "x/y"}}});
    let by_us = json!({"metadata": {"annotations": {"pv.kubernetes.io/bound-by-controller": "yes"}}});
    let phase = |phase: &str| json!({"status": {"phase": phase}});
    let csi = json!({"spec": {"csi": {"driver": "d", "volumeHandle": "h"}}});
    let migrated = json!({"metadata": {"annotations": {"pv.kubernetes.io/migrated-to": "d"}}});
    let recycles = json!({"spec": {"persistentVolumeReclaimPolicy": "Recycle"}});
    let named = |name: &str| Some(json!({"spec": {"volumeName": name}}));
    let table = [
        // Further fields of the PersistentVolume, its PVC, and the expected step.
        (vec![phase("Available")], named("v"), ("volume status", "")),
        (vec![phase("Bound")], named("v"), ("", "")),
        (vec![phase("Bound")], Some(json!({})), ("", "")),
        (vec![phase("Bound")], None, ("volume status", "")),
        (vec![phase("Released")], None, ("", "")),
        (vec![phase("Released"), deletes.clone()], None, ("volume status", "VolumeFailedDelete")),
        (vec![phase("Released"), deletes.clone(), made.clone()], None, ("", "")),
        (vec![phase("Released"), deletes.clone(), csi], None, ("", "")),
        (vec![phase("Released"), deletes.clone(), migrated], None, ("", "")),
        (vec![phase("Bound")], Some(json!({"spec": {"volumeMode": "Block"}})), ("", "VolumeMismatch")),
        (vec![phase("Released"), recycles], None, ("volume status", "VolumeFailedRecycle")),
        (vec![phase("Failed"), deletes.clone()], None, ("", "")),
        (vec![phase("Bound"), by_us], named("other"), ("volume", "")),
        (vec![phase("Bound"), deletes, made], named("other"), ("volume status", "")),
    ];
    for (overs, held_by, want) in table {
        let mut over = json!({"spec": {"claimRef": {"namespace": "n", "name": "c", "uid": "1"}}});
        for more in overs.iter() {
            merge(&mut over, more);
        }
        let held_by = held_by.map(|over| claim(&over));
        assert_eq!(shown(&plan::volume_step(&volume(&over), held_by.as_ref())), want, "{over} {held_by:?}");
    }
    assert_eq!(shown(&plan::volume_step(&volume(&phase("Pending")), None)), ("volume status", ""));
}

#[test]
fn binding_resumes_after_any_write() {
    let mut claim = claim(&json!({}));
    let mut volume = volume(&json!({}));
    let mut steps = Vec::new();
    while steps.len() < 10 {
        let candidates = [Arc::new(volume.clone())];
        let named = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_ref()).map(|_| &volume);
        let related = ClaimContext { named, candidates: &candidates, ..ClaimContext::default() };
        let step = plan::claim_step(&claim, &related);
        steps.push(shown(&step).0);
        match step.write {
            Some(Write::Claim(changed) | Write::ClaimStatus(changed)) => claim = *changed,
            Some(Write::Volume(changed) | Write::VolumeStatus(changed)) => volume = *changed,
            None => break,
        }
    }
    assert_eq!(steps, ["volume", "volume status", "claim", "claim status", ""]);
    let status = claim.status.expect("a status");
    assert_eq!(status.phase.as_deref(), Some("Bound"));
    assert_eq!(json!(status.capacity), json!({"storage": "2Gi"}));
    let annotations = json!(claim.metadata.annotations);
    assert_eq!(
        annotations,
        json!({"pv.kubernetes.io/bind-completed": "yes", "pv.kubernetes.io/bound-by-controller": "yes"})
    );
}

#[test]
fn the_newest_default_class() {
    let class = |name: &str, day: &str, default: &str| -> Arc<StorageClass> {
        let key = "storageclass.kubernetes.io/is-default-class";
        parsed(json!({"provisioner": "x", "metadata": {"name": name, "annotations": {key: default},
            "creationTimestamp": format!("2026-01-{day}T00:00:00Z")}}))
    };
    let classes = [
        class("a", "01", "true"),
        class("b", "02", "true"),
        class("c", "02", "true"),
        class("d", "03", "no"),
    ];
    assert_eq!(plan::default_class(&classes), Some("b"));
    assert_eq!(plan::default_class(&classes[3..]), None);
}

#[test]
fn a_claim_takes_the_volume_with_the_fewest_access_modes() {
    let offer = |name: &str, size: &str, modes: &[&str]| {
        let spec = json!({"capacity": {"storage": size}, "accessModes": modes});
        Arc::new(volume(&json!({"metadata": {"name": name}, "spec": spec})))
    };
    let reserved =
        json!({"spec": {"accessModes": ["ReadOnlyMany"], "claimRef": {"namespace": "n", "name": "c"}}});
    let candidates = [
        Arc::new(volume(&reserved)),
        offer("shared", "5Gi", &["ReadWriteOnce", "ReadWriteMany"]),
        offer("large", "20Gi", &["ReadWriteOnce"]),
        offer("single", "10Gi", &["ReadWriteOnce"]),
    ];
    for (offered, expected) in [(4, Some("single")), (2, Some("shared")), (1, None)] {
        let related = ClaimContext { candidates: &candidates[..offered], ..ClaimContext::default() };
        let chosen = match plan::claim_step(&claim(&json!({})), &related).write {
            Some(Write::Volume(volume)) => volume.metadata.name,
            _ => None,
        };
        assert_eq!(chosen.as_deref(), expected);
    }
}

#[test]
fn the_status_of_a_bound_claim() {
    let volume = volume(&json!({
        "metadata": {"annotations": {"volume.alpha.kubernetes.io/pre-resize-capacity": "1Gi"}},
        "spec": {"claimRef": {"namespace": "n", "name": "c", "uid": "1"}, "volumeAttributesClassName": "gold"},
        "status": {"phase": "Bound"},
    }));
    let bound = |size: &str| json!({"phase": "Bound", "accessModes": ["ReadWriteOnce"], "capacity": {"storage": size}});
    let mut first = bound("1Gi");
    first["currentVolumeAttributesClassName"] = "gold".into();
    let mut other_modes = bound("7Gi");
    other_modes["accessModes"] = json!(["ReadWriteMany"]);
    for (before, expected) in [
        (json!({"phase": "Pending"}), first),
        (json!({"phase": "Lost"}), bound("1Gi")),
        (other_modes, bound("7Gi")),
        (bound("7Gi"), Value::Null),
    ] {
        let metadata = json!({"annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        let claim = claim(&json!({"metadata": metadata, "spec": {"volumeName": "v"}, "status": before}));
        let related = ClaimContext { named: Some(&volume), ..ClaimContext::default() };
        let written = match plan::claim_step(&claim, &related).write {
            Some(Write::ClaimStatus(claim)) => json!(claim.status),
            _ => Value::Null,
        };
        assert_eq!(written, expected, "{before}");
    }
}
