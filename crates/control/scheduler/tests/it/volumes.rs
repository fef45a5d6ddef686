//! Volume binding: where pods with PVCs can run, and which PVs they get.

use std::sync::Arc;

use api_client::ObjectKey;
use api_client::api::Decode;
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, VolumeAttachment};
use scheduler::cache::SchedulerCache;
use scheduler::decide::{Decision, decide, rejected_nodes};
use scheduler::preempt::Preemption;
use scheduler::reject::Reject;
use scheduler::volumes::Conflict;
use serde_json::{Value, json};

use crate::{cache, key, node, pending, place, profiles};

fn parsed<T: Decode>(value: &Value) -> Arc<T> {
    Arc::new(T::decode(&value.to_string()).expect("an object"))
}

/// A pod that uses these claims.
fn using(claims: &[&str]) -> Value {
    let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
    json!({"spec": {"volumes": claims.iter().map(volume).collect::<Vec<_>>()}})
}

fn set_claim(cache: &mut SchedulerCache, name: &str, class: &str, annotations: &Value, spec: &Value) {
    let mut whole = json!({"accessModes": ["ReadWriteOnce"], "storageClassName": class,
                           "resources": {"requests": {"storage": "1Gi"}}});
    for (key, value) in spec.as_object().into_iter().flatten() {
        whole[key] = value.clone();
    }
    let claim = json!({"metadata": {"name": name, "namespace": "default", "uid": name, "annotations": annotations},
                       "spec": whole});
    cache.volumes_mut().set_claim(&key(name), Some(parsed(&claim)));
}

fn set_volume(cache: &mut SchedulerCache, name: &str, class: &str, node: &str) {
    let term =
        json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    let volume = json!({"metadata": {"name": name}, "status": {"phase": "Available"}, "spec": {
        "accessModes": ["ReadWriteOnce"], "storageClassName": class, "capacity": {"storage": "1Gi"},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
    cache.volumes_mut().set_volume(name, Some(parsed(&volume)));
}

/// Two nodes and three StorageClasses: dynamic, static, and with immediate binding.
fn cluster() -> SchedulerCache {
    let mut cache = cache(&[("a", json!({})), ("b", json!({}))]);
    for (name, provisioner, mode) in [
        ("made", "x/y", "WaitForFirstConsumer"),
        ("local", "kubernetes.io/no-provisioner", "WaitForFirstConsumer"),
        ("now", "x/y", "Immediate"),
    ] {
        let class =
            json!({"metadata": {"name": name}, "provisioner": provisioner, "volumeBindingMode": mode});
        cache.volumes_mut().set_class(name, Some(parsed(&class)));
    }
    cache
}

/// The names of the best nodes, or the failure message.
fn decided(cache: &SchedulerCache, pod: &Value) -> String {
    let pending = pending(pod);
    match decide(cache, &pending) {
        Decision::Assign(slots) => {
            let mut names: Vec<&str> = slots.iter().map(|slot| cache.node_name(*slot)).collect();
            names.sort_unstable();
            names.join(" ")
        }
        Decision::Refuse(refusal) => {
            refusal.message(&pending, &Preemption::Victims { slot: 0, victims: Vec::new() })
        }
    }
}

#[test]
fn claims_decide_where_a_pod_runs() {
    let mut cache = cluster();
    let bound = json!({"pv.kubernetes.io/bind-completed": "yes"});
    set_volume(&mut cache, "on-b", "local", "b");
    set_volume(&mut cache, "elsewhere", "local", "c");
    set_claim(&mut cache, "made", "made", &json!({}), &json!({}));
    set_claim(&mut cache, "chosen", "made", &json!({"volume.kubernetes.io/selected-node": "a"}), &json!({}));
    set_claim(&mut cache, "local", "local", &json!({}), &json!({}));
    set_claim(&mut cache, "second", "local", &json!({}), &json!({}));
    set_claim(
        &mut cache,
        "large",
        "local",
        &json!({}),
        &json!({"resources": {"requests": {"storage": "2Gi"}}}),
    );
    set_claim(&mut cache, "now", "now", &json!({}), &json!({}));
    set_claim(&mut cache, "bound", "now", &bound, &json!({"volumeName": "on-b"}));
    set_claim(&mut cache, "far", "now", &bound, &json!({"volumeName": "elsewhere"}));
    set_claim(&mut cache, "lost", "now", &bound, &json!({"volumeName": "gone"}));
    let all = |why: &str| format!("0/2 nodes are available: {why}.");
    let table = [
        (vec!["made"], "a b".to_owned()),
        (vec!["chosen"], "a".to_owned()),
        (vec!["local"], "b".to_owned()),
        (vec!["local", "local"], "b".to_owned()),
        (vec!["bound", "made"], "b".to_owned()),
        (vec!["local", "second"], all("2 node(s) didn't find available persistent volumes to bind")),
        (vec!["large"], all("2 node(s) didn't find available persistent volumes to bind")),
        (vec!["far"], all("2 node(s) didn't match PersistentVolume's node affinity")),
        (vec!["lost"], all("persistentvolume \"gone\" not found")),
        (vec!["now"], all("pod has unbound immediate PersistentVolumeClaims")),
        (vec!["none"], all("persistentvolumeclaim \"none\" not found")),
    ];
    for (claims, want) in table {
        assert_eq!(decided(&cache, &using(&claims)), want, "{claims:?}");
    }
    let ephemeral = json!({"spec": {"volumes": [{"name": "v", "ephemeral": {}}]}});
    let waits = "waiting for ephemeral volume controller to create the persistentvolumeclaim \"new-v\"";
    assert_eq!(decided(&cache, &ephemeral), all(waits));
    set_claim(&mut cache, "new-v", "made", &json!({}), &json!({}));
    assert_eq!(
        decided(&cache, &ephemeral),
        all("PVC default/new-v was not created for pod default/new (pod is not owner)")
    );
}

#[test]
fn the_zone_labels_of_a_volume_restrict_its_pods() {
    let zone = "topology.kubernetes.io/zone";
    let region = "topology.kubernetes.io/region";
    let beta_zone = "failure-domain.beta.kubernetes.io/zone";
    let labelled = |labels: Value| json!({"metadata": {"labels": labels}});
    let mut cache = cache(&[
        ("a", labelled(json!({zone: "a", region: "r"}))),
        ("b", labelled(json!({zone: "b"}))),
        ("beta", labelled(json!({beta_zone: "b"}))),
    ]);
    set_claim(
        &mut cache,
        "c",
        "",
        &json!({"pv.kubernetes.io/bind-completed": "yes"}),
        &json!({"volumeName": "v"}),
    );
    for (labels, expected) in [
        (json!({zone: "b"}), "b"),
        (json!({beta_zone: "b"}), "b beta"),
        (json!({zone: "a__b"}), "a b"),
        (json!({region: "r"}), "a"),
        (json!({zone: ""}), "a b beta"),
        (json!({zone: "c"}), "0/3 nodes are available: 3 node(s) had no available volume zone."),
    ] {
        cache.volumes_mut().set_volume("v", Some(parsed(&labelled(labels.clone()))));
        assert_eq!(decided(&cache, &using(&["c"])), expected, "{labels}");
    }
    cache.set_node("zoneless", node("zoneless", &json!({})));
    assert_eq!(decided(&cache, &using(&["c"])), "zoneless");
}

#[test]
fn only_readers_share_an_inline_disk_on_a_node() {
    let rbd = |monitors: &[&str]| json!({"rbd": {"monitors": monitors, "pool": "p", "image": "i"}});
    let iscsi = |read_only: bool| json!({"iscsi": {"iqn": "q", "readOnly": read_only}});
    let gce = |name: &str| json!({"gcePersistentDisk": {"pdName": name}});
    let ebs = || json!({"awsElasticBlockStore": {"volumeID": "v", "readOnly": true}});
    let taken = "0/1 nodes are available: 1 node(s) had no available disk.";
    for (there, new, expected) in [
        (iscsi(true), iscsi(true), "a"),
        (iscsi(true), iscsi(false), taken),
        (gce("one"), gce("two"), "a"),
        (gce("one"), gce("one"), taken),
        (ebs(), ebs(), taken),
        (rbd(&["m", "n"]), rbd(&["n"]), taken),
        (rbd(&["m"]), rbd(&["n"]), "a"),
    ] {
        let mut cache = cache(&[("a", json!({}))]);
        place(&mut cache, "there", "a", &json!({"spec": {"volumes": [there]}}));
        assert_eq!(decided(&cache, &json!({"spec": {"volumes": [new]}})), expected, "{there} {new}");
    }
}

#[test]
fn an_empty_term_of_allowed_topologies_matches_no_node() {
    let mut cache = cluster();
    let class = json!({"metadata": {}, "provisioner": "x/y", "volumeBindingMode": "WaitForFirstConsumer",
        "allowedTopologies": [{}]});
    cache.volumes_mut().set_class("nowhere", Some(parsed(&class)));
    set_claim(&mut cache, "c", "nowhere", &json!({}), &json!({}));
    assert!(decided(&cache, &using(&["c"])).contains("2 node(s) didn't find available persistent volumes"));
}

#[test]
fn an_assumed_pv_is_reserved_until_forgotten() {
    let mut cache = cluster();
    set_volume(&mut cache, "on-b", "local", "b");
    set_claim(&mut cache, "first", "local", &json!({}), &json!({}));
    set_claim(&mut cache, "second", "local", &json!({}), &json!({}));
    let first = pending(&using(&["first"]));
    let node = cache.node(cache.slot("b").expect("it is there")).expect("it is there").clone();
    let choices = cache.volumes().choose(&first, &node).expect("there is a volume");
    assert_eq!(choices.len(), 1);
    cache.volumes_mut().assume(&choices, "b");
    assert_eq!(
        decided(&cache, &using(&["first"])),
        "b",
        "a second pod with the same claim goes to its volume"
    );
    assert!(decided(&cache, &using(&["second"])).contains("didn't find available persistent volumes"));
    cache.volumes_mut().forget(&first.info.claims);
    assert_eq!(decided(&cache, &using(&["second"])), "b");
}

#[test]
fn a_pre_bound_pv_of_another_class_does_not_prevent_provisioning() {
    let mut cache = cluster();
    let spec = json!({"accessModes": ["ReadOnlyMany"], "storageClassName": "local", "capacity": {"storage": "1Gi"},
                      "claimRef": {"namespace": "default", "name": "data"}});
    let volume = json!({"metadata": {"name": "other"}, "status": {"phase": "Available"}, "spec": spec});
    cache.volumes_mut().set_volume("other", Some(parsed(&volume)));
    set_claim(&mut cache, "data", "made", &json!({}), &json!({}));
    let choices = cache.volumes().choose(&pending(&using(&["data"])), &node("a", &json!({})));
    assert!(choices.expect("it can be provisioned")[0].volume.is_none());
}

/// A PV of the class `local` that every node reaches.
fn set_network_volume(cache: &mut SchedulerCache, size: &str) {
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "storageClassName": "local", "capacity": {"storage": size}});
    let volume = json!({"metadata": {"name": size}, "status": {"phase": "Available"}, "spec": spec});
    cache.volumes_mut().set_volume(size, Some(parsed(&volume)));
}

#[test]
fn pods_that_share_a_pvc_run_wherever_its_assumed_pv_is_reached() {
    let mut cache = cluster();
    set_network_volume(&mut cache, "1Gi");
    set_claim(&mut cache, "shared", "local", &json!({}), &json!({}));
    let choices = cache.volumes().choose(&pending(&using(&["shared"])), &node("b", &json!({})));
    cache.volumes_mut().assume(&choices.expect("there is a volume"), "b");
    assert_eq!(decided(&cache, &using(&["shared"])), "a b");
}

#[test]
fn the_smallest_pvc_of_a_pod_chooses_first() {
    let mut cache = cluster();
    set_network_volume(&mut cache, "2Gi");
    set_network_volume(&mut cache, "3Gi");
    set_claim(
        &mut cache,
        "large",
        "local",
        &json!({}),
        &json!({"resources": {"requests": {"storage": "2Gi"}}}),
    );
    set_claim(&mut cache, "small", "local", &json!({}), &json!({}));
    let choices = cache.volumes().choose(&pending(&using(&["large", "small"])), &node("a", &json!({})));
    let choices = choices.expect("there are volumes");
    let small = choices.iter().find(|choice| choice.claim.metadata.name.as_deref() == Some("small"));
    let volume = small.and_then(|choice| choice.volume.as_ref()).expect("a PV");
    assert_eq!(volume.metadata.name.as_deref(), Some("2Gi"));
}

#[test]
fn volume_restrictions_come_first_and_can_be_disabled_alone() {
    let mut cache = cluster();
    set_claim(&mut cache, "mine", "local", &json!({}), &json!({"accessModes": ["ReadWriteOncePod"]}));
    place(&mut cache, "there", "a", &using(&["mine"]));
    let disabled = json!({"plugins": {"multiPoint": {"disabled": [{"name": "VolumeRestrictions"}]}}});
    for (profile, expected) in [(json!({}), Conflict::Exclusive), (disabled, Conflict::NoVolume)] {
        let pending = profiles::pending(&using(&["mine"]), profile);
        assert_eq!(rejected_nodes(&cache, &pending)[0].1, Reject::Volumes(expected));
    }
}

#[test]
fn a_profile_without_volume_plugins_does_not_wait_for_a_binding() {
    let mut cache = cluster();
    set_claim(&mut cache, "now", "now", &json!({}), &json!({}));
    let disabled = json!([{"name": "VolumeBinding"}, {"name": "VolumeZone"}]);
    let pending =
        profiles::pending(&using(&["now"]), json!({"plugins": {"multiPoint": {"disabled": disabled}}}));
    assert_eq!(rejected_nodes(&cache, &pending), []);
}

#[test]
fn a_read_write_once_pod_claim_is_exclusive() {
    let mut cache = cluster();
    set_claim(&mut cache, "mine", "made", &json!({}), &json!({"accessModes": ["ReadWriteOncePod"]}));
    assert_eq!(decided(&cache, &using(&["mine"])), "a b");
    place(&mut cache, "there", "a", &using(&["mine"]));
    let why = "node(s) unavailable due to PersistentVolumeClaim with ReadWriteOncePod access mode already in-use by \
               another pod";
    assert_eq!(decided(&cache, &using(&["mine"])), format!("0/2 nodes are available: 2 {why}."));
    cache.remove_pod(&ObjectKey::new("default", "there"));
    assert_eq!(decided(&cache, &using(&["mine"])), "a b");
}

/// A PVC that is bound to a volume of the driver `x/y`.
fn set_disk(cache: &mut SchedulerCache, name: &str) {
    let bound = json!({"pv.kubernetes.io/bind-completed": "yes"});
    set_claim(cache, name, "now", &bound, &json!({"volumeName": name}));
    let volume =
        json!({"metadata": {"name": name}, "spec": {"csi": {"driver": "x/y", "volumeHandle": name}}});
    cache.volumes_mut().set_volume(name, Some(parsed(&volume)));
}

/// Returns whether pods are requeued.
fn set_limit(cache: &mut SchedulerCache, node: &str, count: i32) -> bool {
    let driver = json!({"name": "x/y", "nodeID": node, "allocatable": {"count": count}});
    let csi_node: Arc<CSINode> = parsed(&json!({"metadata": {"name": node}, "spec": {"drivers": [driver]}}));
    cache.volumes_mut().take_moved();
    cache.volumes_mut().set_csi_node(node, Some(&csi_node));
    cache.volumes_mut().take_moved()
}

#[test]
fn volumes_count_once_against_the_limit_of_their_driver_until_they_are_detached() {
    let mut cache = cluster();
    ["one", "two", "three"].iter().for_each(|name| set_disk(&mut cache, name));
    set_claim(&mut cache, "unbound", "made", &json!({}), &json!({}));
    set_volume(&mut cache, "on-b", "local", "b");
    set_claim(&mut cache, "local", "local", &json!({}), &json!({}));
    assert!(set_limit(&mut cache, "a", 0) && set_limit(&mut cache, "b", 2));
    assert!(!set_limit(&mut cache, "b", 2), "an unchanged limit requeues nothing");
    place(&mut cache, "there", "b", &using(&["one"]));
    let full = "0/2 nodes are available: 2 node(s) exceed max volume count.";
    for (claims, want) in [
        (vec!["two"], "b"),
        (vec!["one", "two"], "b"),
        (vec!["two", "local"], "b"),
        (vec!["two", "three"], full),
        (vec!["two", "unbound"], full),
    ] {
        assert_eq!(decided(&cache, &using(&claims)), want, "{claims:?}");
    }

    let spec = json!({"attacher": "x/y", "nodeName": "b", "source": {"persistentVolumeName": "three"}});
    let attachment: Arc<VolumeAttachment> = parsed(&json!({"metadata": {"name": "va"}, "spec": spec}));
    cache.volumes_mut().set_attachment("va", Some(&attachment));
    assert_eq!(decided(&cache, &using(&["two"])), full);
    assert_eq!(decided(&cache, &using(&["three"])), "b");
    assert!(!cache.volumes_mut().take_moved());
    cache.volumes_mut().set_attachment("va", None);
    assert!(cache.volumes_mut().take_moved());
    assert_eq!(decided(&cache, &using(&["two"])), "b");
}

#[test]
fn a_driver_that_publishes_its_capacity_provisions_only_where_that_suffices() {
    let mut cache = cluster();
    set_claim(&mut cache, "c", "made", &json!({}), &json!({}));
    let pod = using(&["c"]);
    assert_eq!(decided(&cache, &pod), "a b");
    let driver: Arc<CSIDriver> = parsed(&json!({"metadata": {}, "spec": {"storageCapacity": true}}));
    cache.volumes_mut().set_driver("x/y", Some(&driver));
    let none = "0/2 nodes are available: 2 node(s) did not have enough free storage.";
    let on_b = json!({"matchLabels": {"kubernetes.io/hostname": "b"}});
    let not_b = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "NotIn", "values": ["b"]}]});
    for (class, topology, capacity, largest, want) in [
        ("made", &on_b, "1Gi", None, "b"),
        ("made", &not_b, "1Gi", None, "a"),
        ("made", &json!({}), "1Gi", None, "a b"),
        ("made", &Value::Null, "1Gi", None, none),
        ("made", &on_b, "1023Mi", None, none),
        ("made", &on_b, "9Gi", Some("1Mi"), none),
        ("now", &on_b, "1Gi", None, none),
    ] {
        let object = json!({"metadata": {}, "storageClassName": class, "nodeTopology": topology,
                            "capacity": capacity, "maximumVolumeSize": largest});
        let published: Arc<CSIStorageCapacity> = parsed(&object);
        cache.volumes_mut().take_moved();
        cache.volumes_mut().set_capacity(&key("pool"), Some(&published));
        assert_eq!(decided(&cache, &pod), want, "{object}");
        assert!(want == none || cache.volumes_mut().take_moved(), "{object}");
    }
    cache.volumes_mut().set_driver("x/y", None);
    assert_eq!(decided(&cache, &pod), "a b");
}

#[test]
fn nodes_are_scored_by_their_storage_capacity() {
    let mut cache = cluster();
    set_claim(&mut cache, "c", "made", &json!({}), &json!({}));
    let driver: Arc<CSIDriver> = parsed(&json!({"metadata": {}, "spec": {"storageCapacity": true}}));
    cache.volumes_mut().set_driver("x/y", Some(&driver));
    for (node, capacity) in [("a", "2Gi"), ("b", "10Gi")] {
        let topology = json!({"matchLabels": {"kubernetes.io/hostname": node}});
        let object = json!({"metadata": {}, "storageClassName": "made", "nodeTopology": topology, "capacity": capacity});
        let published: Arc<CSIStorageCapacity> = parsed(&object);
        cache.volumes_mut().set_capacity(&key(node), Some(&published));
    }
    assert_eq!(decided(&cache, &using(&["c"])), "b");

    let shape = json!([{"utilization": 0, "score": 0}, {"utilization": 100, "score": 10}]);
    let profile = json!({"pluginConfig": [{"name": "VolumeBinding", "args": {"shape": shape}}]});
    let packing = profiles::pending(&using(&["c"]), profile);
    assert_eq!(decide(&cache, &packing), Decision::Assign(vec![cache.slot("a").expect("a node")]));
}

#[test]
fn a_driver_can_keep_pods_off_the_nodes_that_lack_it() {
    let mut cache = cluster();
    set_claim(&mut cache, "c", "made", &json!({}), &json!({}));
    let pod = using(&["c"]);
    let driver: Arc<CSIDriver> =
        parsed(&json!({"metadata": {}, "spec": {"preventPodSchedulingIfMissing": true}}));
    cache.volumes_mut().set_driver("x/y", Some(&driver));
    assert_eq!(
        decided(&cache, &pod),
        "0/2 nodes are available: 2 x/y CSI driver is not installed on the node."
    );

    cache.volumes_mut().take_moved();
    let installed: Arc<CSINode> =
        parsed(&json!({"metadata": {}, "spec": {"drivers": [{"name": "x/y", "nodeID": "b"}]}}));
    cache.volumes_mut().set_csi_node("b", Some(&installed));
    assert!(cache.volumes_mut().take_moved());
    assert_eq!(decided(&cache, &pod), "b");

    cache.volumes_mut().set_driver("x/y", None);
    assert_eq!(decided(&cache, &pod), "a b");
}
