//! Tests of the local-path provisioner.

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use pod_rules::local_path::is_size_enforced;
use pod_rules::size_enforcement::{DirectoryCheck, Enforcement, key as check_key};
use serde_json::{Value, json};

use super::plan::{self, ClaimStep, VolumeStep};

fn parsed<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn claim(spec: &Value, annotations: &Value) -> PersistentVolumeClaim {
    let mut whole = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local-path",
                           "resources": {"requests": {"storage": "1Gi"}}});
    for (key, value) in spec.as_object().into_iter().flatten() {
        whole[key] = value.clone();
    }
    let mut merged = json!({"volume.kubernetes.io/storage-provisioner": "rancher.io/local-path",
                          "volume.kubernetes.io/selected-node": "n1"});
    for (key, value) in annotations.as_object().into_iter().flatten() {
        merged[key] = value.clone();
    }
    let merged: serde_json::Map<String, Value> = merged
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, value)| !value.is_null())
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    parsed(json!({"metadata": {"name": "data", "namespace": "default", "uid": "7", "annotations": merged},
                  "spec": whole, "status": {"phase": "Pending"}}))
}

fn node(annotations: Value) -> Node {
    let labels = json!({"kubernetes.io/hostname": "host1"});
    parsed(json!({"metadata": {"name": "n1", "labels": labels, "annotations": annotations}}))
}

#[test]
fn a_pvc_gets_a_directory_on_the_selected_node() {
    let class = super::default_class();
    let ready = node(json!({"local-path.skiff.dev/folder": "/d/storage"}));
    let step = |spec: Value, annotations: Value, node: Option<&Node>| {
        plan::claim_step(&claim(&spec, &annotations), Some(&class), None, node)
    };
    let ClaimStep::Provision(volume) = step(json!({}), json!({}), Some(&ready)) else { panic!("a volume") };
    let volume = json!(volume);
    assert_eq!(volume["metadata"]["name"], "pvc-7");
    assert_eq!(volume["metadata"]["annotations"]["local-path.skiff.dev/tracked-by"], "7");
    assert_eq!(volume["spec"]["local"]["path"], "/d/storage/pvc-7_default_data");
    assert_eq!(volume["spec"]["capacity"]["storage"], "1Gi");
    assert_eq!(volume["spec"]["claimRef"]["uid"], "7");
    let term = &volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0];
    assert_eq!(term["values"], json!(["host1"]));

    assert_eq!(
        step(json!({}), json!({}), None),
        ClaimStep::ClearSelectedNode("n1".to_owned()),
        "the node is gone"
    );
    assert_eq!(step(json!({}), json!({}), Some(&node(json!({})))), ClaimStep::Nothing, "the node is new");
    let not_ours = json!({"volume.kubernetes.io/storage-provisioner": null});
    assert_eq!(step(json!({}), not_ours, Some(&ready)), ClaimStep::Nothing);
    for refused in [
        (json!({"accessModes": ["ReadWriteMany"]}), json!({})),
        (json!({"volumeMode": "Block"}), json!({})),
        (json!({"dataSource": {"kind": "PersistentVolumeClaim", "name": "a"}}), json!({})),
        (json!({"selector": {}}), json!({})),
        (json!({}), json!({"volume.kubernetes.io/selected-node": null})),
    ] {
        let found = step(refused.0.clone(), refused.1.clone(), Some(&ready));
        assert!(matches!(found, ClaimStep::Refuse(_)), "{refused:?}: {found:?}");
    }
}

#[test]
fn node_path_chooses_the_base_directory_and_other_parameters_are_reported() {
    let ready = node(json!({"local-path.skiff.dev/folder": "/d/storage"}));
    let mut class = super::default_class();
    for (node_path, expected) in [
        ("/mnt/big/", Some("/mnt/big/skiff-volumes/pvc-7_default_data")),
        ("/mnt/skiff-volumes", Some("/mnt/skiff-volumes/pvc-7_default_data")),
        ("/d/storage", Some("/d/storage/pvc-7_default_data")),
        ("", Some("/d/storage/pvc-7_default_data")),
        ("/", None),
        ("/.", None),
        ("mnt", None),
        ("/mnt/../etc", None),
    ] {
        class.parameters = Some(parsed(json!({"nodePath": node_path})));
        let path = match plan::claim_step(&claim(&json!({}), &json!({})), Some(&class), None, Some(&ready)) {
            ClaimStep::Provision(volume) => json!(volume)["spec"]["local"]["path"].clone(),
            ClaimStep::Refuse(_) => Value::Null,
            other => panic!("{other:?}"),
        };
        assert_eq!(path.as_str(), expected, "{node_path}");
        assert_eq!(plan::ignored_parameters(&class), None);
    }
    class.parameters = Some(parsed(json!({"nodePath": "/a", "fsType": "b"})));
    assert!(plan::ignored_parameters(&class).is_some_and(|note| note.ends_with(r#"["fsType"]"#)));
}

#[test]
fn a_pattern_chooses_the_path_below_the_base_directory() {
    let node = node(json!({"local-path.skiff.dev/folder": "/d"}));
    let place = |pattern: &str| {
        let mut class = super::default_class();
        class.parameters = Some(parsed(json!({"pathPattern": pattern, "allowUnsafePathPattern": "true"})));
        assert_eq!(plan::ignored_parameters(&class), None);

        match plan::claim_step(&claim(&json!({}), &json!({})), Some(&class), None, Some(&node)) {
            ClaimStep::Provision(volume) => {
                let volume = json!(volume);
                json!([
                    volume["spec"]["local"]["path"],
                    volume["metadata"]["annotations"]["local-path.skiff.dev/pattern-path"]
                ])
            }
            ClaimStep::RefusePattern(_) => Value::Null,
            other => panic!("{other:?}"),
        }
    };

    assert_eq!(place("{{ .PVC.Namespace }}/{{ .PVC.Name }}/"), json!(["/d/default/data", "default/data"]));
    assert_eq!(
        place("{{ .PVName }}_{{ .PVC.Namespace }}_{{ .PVC.Name }}"),
        json!(["/d/pvc-7_default_data", null])
    );
    assert_eq!(place("../{{ .PVName }}"), Value::Null);

    let mut class = super::default_class();
    class.parameters = Some(parsed(json!({"pathPattern": "shared"})));
    let mut old = node.clone();
    old.status = Some(parsed(json!({"nodeInfo": {"kubeletVersion": "v1.37.1+skiff-0.5.0"}})));
    let step = plan::claim_step(&claim(&json!({}), &json!({})), Some(&class), None, Some(&old));
    let ClaimStep::Provision(volume) = step else { panic!("a volume") };
    assert_eq!(json!(volume)["spec"]["local"]["path"], "/d/pvc-7_default_data", "its kubelet checks no path");
}

#[test]
fn a_resize_only_updates_the_objects() {
    let made = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"});
    let step = |wanted: &str, has: &str, reported: &str| {
        let spec = json!({"volumeName": "v", "resources": {"requests": {"storage": wanted}}});
        let mut claim = claim(&spec, &json!({"pv.kubernetes.io/bind-completed": "yes"}));
        claim.status = Some(parsed(json!({"phase": "Bound", "capacity": {"storage": reported}})));
        let volume: PersistentVolume = parsed(
            json!({"metadata": {"name": "v", "annotations": made}, "spec": {"capacity": {"storage": has},
                   "claimRef": {"namespace": "default", "name": "data", "uid": "7"}}}),
        );
        match plan::claim_step(&claim, None, Some(&volume), None) {
            ClaimStep::ExpandVolume(volume) => {
                format!("volume {}", json!(volume)["spec"]["capacity"]["storage"])
            }
            ClaimStep::RecordExpansion(claim) => {
                format!("claim {}", json!(claim)["status"]["capacity"]["storage"])
            }
            other => format!("{other:?}"),
        }
    };
    assert_eq!(step("1Gi", "1Gi", "1Gi"), "Nothing");
    assert_eq!(step("2Gi", "1Gi", "1Gi"), "volume \"2Gi\"");
    assert_eq!(step("2Gi", "2Gi", "1Gi"), "claim \"2Gi\"");
    assert_eq!(step("1Gi", "2Gi", "2Gi"), "Nothing");
}

#[test]
fn a_pv_is_deleted_after_its_directory() {
    let annotation_key = "remove.local-path.skiff.dev/v";
    let none = node(json!({}));
    let requested = node(json!({annotation_key: "wanted"}));
    let done = node(json!({annotation_key: "done"}));
    let many: serde_json::Map<String, Value> =
        (0..100).map(|number| (format!("{annotation_key}{number}"), json!("wanted"))).collect();
    let busy = node(Value::Object(many));
    let deleted = json!("2026-01-01T00:00:00Z");
    let table = [
        // Phase, policy, since when it is deleted, its node, and what happens.
        ("Bound", "Delete", Value::Null, Some(&none), VolumeStep::Nothing),
        ("Bound", "Delete", deleted.clone(), Some(&none), VolumeStep::Nothing),
        ("Released", "Retain", Value::Null, Some(&none), VolumeStep::Nothing),
        ("Released", "Retain", deleted.clone(), Some(&none), VolumeStep::RemoveFinalizer),
        ("Released", "Delete", Value::Null, Some(&none), VolumeStep::RequestRemoval("n1".to_owned())),
        ("Released", "Delete", Value::Null, Some(&busy), VolumeStep::Nothing),
        ("Released", "Delete", Value::Null, Some(&requested), VolumeStep::Nothing),
        ("Released", "Delete", Value::Null, Some(&done), VolumeStep::Delete),
        ("Released", "Delete", deleted, Some(&done), VolumeStep::RemoveFinalizer),
        ("Released", "Delete", Value::Null, None, VolumeStep::Delete),
    ];
    for (phase, policy, since, node, want) in table {
        let volume: PersistentVolume = parsed(json!({
            "metadata": {"name": "v", "finalizers": [plan::FINALIZER], "deletionTimestamp": since, "annotations": {
                "pv.kubernetes.io/provisioned-by": "rancher.io/local-path", "local.path.provisioner/selected-node": "n1"}},
            "spec": {"persistentVolumeReclaimPolicy": policy}, "status": {"phase": phase},
        }));
        assert_eq!(plan::volume_step(&volume, node), want, "{phase} {policy} {since} {node:?}");
    }
}

#[test]
fn a_pvc_cannot_resize_the_volume_of_another() {
    let claim = claim(&json!({"volumeName": "v"}), &json!({"pv.kubernetes.io/bind-completed": "yes"}));
    let volume: PersistentVolume = parsed(json!({
        "metadata": {"name": "v", "annotations": {"pv.kubernetes.io/provisioned-by": "rancher.io/local-path"}},
        "spec": {"capacity": {"storage": "1Mi"}, "claimRef": {"namespace": "other", "name": "data", "uid": "8"}},
    }));

    assert_eq!(plan::claim_step(&claim, None, Some(&volume), None), ClaimStep::Nothing);
}

#[test]
fn annotations_choose_the_volume_type() {
    let node = node(json!({"local-path.skiff.dev/folder": "/d"}));
    let table = [
        // The annotations of the class and of the PVC, and the PV's type.
        (Some("local"), None, Some("local")),
        (Some("local"), Some("hostPath"), Some("hostPath")),
        (None, Some("Local"), Some("local")),
        (None, None, Some("local")),
        (Some("hostPath"), None, Some("hostPath")),
        (Some("local"), Some("nfs"), None),
        (Some(""), None, None),
    ];

    for (of_class, of_claim, expected) in table {
        let mut class = super::default_class();
        class.metadata.annotations = of_class.map(|name| parsed(json!({"defaultVolumeType": name})));
        let claim = claim(&json!({}), &json!({"volumeType": of_claim}));

        match (plan::claim_step(&claim, Some(&class), None, Some(&node)), expected) {
            (ClaimStep::Provision(volume), Some(field)) => {
                assert_eq!(json!(volume)["spec"][field]["path"], "/d/pvc-7_default_data", "{volume:?}");
            }
            (ClaimStep::Refuse(_), None) => {}
            (step, _) => panic!("{of_class:?}, {of_claim:?}: {step:?}"),
        }
    }
}

/// A node with this result of its check of `/d`.
fn enforcing_node(result: Option<Enforcement>) -> Node {
    let mut check = DirectoryCheck::request("/d");
    check.result = result;
    node(json!({"local-path.skiff.dev/folder": "/d", check_key("/d"): check.encode()}))
}

#[test]
fn a_size_is_enforced_only_where_the_kubelet_has_confirmed_it() {
    let outcome = |parameters: Value, node: Node| {
        let mut class = super::default_class();
        class.parameters = Some(parsed(parameters));
        assert_eq!(plan::ignored_parameters(&class), None);
        match plan::claim_step(&claim(&json!({}), &json!({})), Some(&class), None, Some(&node)) {
            ClaimStep::Provision(volume) => format!("enforced: {}", is_size_enforced(&volume)),
            ClaimStep::Refuse(why) => why.to_owned(),
            ClaimStep::RefuseUnenforceable(why) => why,
            other => format!("{other:?}"),
        }
    };
    let enforced = || json!({"enforceSize": "true"});
    let able = || enforcing_node(Some(Enforcement::Possible));
    let unable = || enforcing_node(Some(Enforcement::impossible("it is tmpfs")));

    assert_eq!(outcome(enforced(), able()), "enforced: true");
    assert_eq!(outcome(enforced(), unable()), "node n1 cannot enforce sizes in /d: it is tmpfs");
    assert_eq!(outcome(enforced(), enforcing_node(None)), "Nothing");
    assert_eq!(outcome(json!({"enforceSize": "true", "nodePath": "/other"}), able()), "Nothing");

    assert_eq!(outcome(json!({}), unable()), "enforced: false");
    assert_eq!(outcome(json!({"enforceSize": "false"}), unable()), "enforced: false");
    for invalid in ["yes", "True", ""] {
        assert!(
            outcome(json!({"enforceSize": invalid}), able()).starts_with("the parameter enforceSize must be")
        );
    }
}

#[test]
fn a_node_keeps_only_the_checks_that_pvcs_wait_for() {
    let node = enforcing_node(Some(Enforcement::Possible));
    let changes = |wanted: &[&str]| {
        Value::from(super::size_checks::annotation_changes(
            &node,
            &wanted.iter().map(|path| (*path).to_owned()).collect(),
        ))
    };

    assert_eq!(changes(&["/d"]), json!({}));
    assert_eq!(
        changes(&["/e"]),
        json!({check_key("/d"): null, check_key("/e"): r#"{"version":1,"directory":"/e"}"#})
    );
}

#[test]
fn the_kubelet_records_the_expansion_of_an_enforced_size() {
    let spec = json!({"volumeName": "v", "resources": {"requests": {"storage": "2Gi"}}});
    let mut claim = claim(&spec, &json!({"pv.kubernetes.io/bind-completed": "yes"}));
    claim.status = Some(parsed(json!({"phase": "Bound", "capacity": {"storage": "1Gi"}})));
    let step = |capacity: &str| {
        let annotations = json!({"pv.kubernetes.io/provisioned-by": "rancher.io/local-path", "local-path.skiff.dev/size-enforced": "true"});
        let volume = json!({"metadata": {"name": "v", "annotations": annotations}, "spec": {"capacity": {"storage": capacity},
                            "claimRef": {"namespace": "default", "name": "data", "uid": "7"}}});
        plan::claim_step(&claim, None, Some(&parsed(volume)), None)
    };

    assert!(matches!(step("1Gi"), ClaimStep::ExpandVolume(_)));
    assert_eq!(step("2Gi"), ClaimStep::Nothing);
}
