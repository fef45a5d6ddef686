//! Volume binding: where pods with PVCs can run, and which PVs they get.

use std::sync::Arc;

use component::ObjectKey;
use component::api::Decode;
use scheduler::cache::SchedulerCache;
use scheduler::decide::{Decision, decide};
use scheduler::preempt::Preemption;
use serde_json::{Value, json};

use crate::{cache, key, pending, place};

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
            let mut names: Vec<&str> = slots.iter().map(|slot| cache.name(*slot)).collect();
            names.sort_unstable();
            names.join(" ")
        }
        Decision::Refuse(refusal) => refusal.message(&pending, &Preemption::Victims(0, Vec::new())),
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
        (vec!["bound", "made"], "b".to_owned()),
        (vec!["local", "second"], all("2 node(s) didn't find available persistent volumes to bind")),
        (vec!["large"], all("2 node(s) didn't find available persistent volumes to bind")),
        (vec!["far"], all("2 node(s) didn't match PersistentVolume's node affinity")),
        (vec!["lost"], all("2 node(s) unavailable due to one or more pvc(s) bound to non-existent pv(s)")),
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
    cache.volumes_mut().forget(&first.usage.claims);
    assert_eq!(decided(&cache, &using(&["second"])), "b");
}

#[test]
fn a_claim_of_one_pod_is_no_other_pods() {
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
