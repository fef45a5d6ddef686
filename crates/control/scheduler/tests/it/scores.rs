//! Scoring tests.

use std::sync::Arc;

use scheduler::cache::SchedulerCache;
use scheduler::decide::{Decision, decide};
use scheduler::inter_pod::InterPodState;
use scheduler::pod_info::PendingPod;
use scheduler::profile::Profile;
use serde_json::{Value, json};

use crate::{cache, node, pending, place, pod, requesting};

/// The best nodes among `a`, `b` and `c`.
fn best(nodes: [Value; 3], there: &[(&str, Value)], pod: &Value) -> Vec<String> {
    let [a, b, c] = nodes;
    let mut cache = cache(&[("a", a), ("b", b), ("c", c)]);
    for (position, (on, over)) in there.iter().enumerate() {
        place(&mut cache, &format!("there-{position}"), on, over);
    }
    among(&mut cache, &pending(pod))
}

/// The best nodes for a pod.
pub fn among(cache: &mut SchedulerCache, pending: &PendingPod) -> Vec<String> {
    cache.begin_cycle(pending);
    match decide(cache, pending) {
        Decision::Assign(slots) => slots.into_iter().map(|slot| cache.node_name(slot).to_owned()).collect(),
        Decision::Refuse(refusal) => panic!("{refusal:?}"),
    }
}

#[test]
fn the_best_nodes() {
    let plain = || [json!({}), json!({}), json!({})];
    let soft = json!({"spec": {"taints": [{"key": "k", "effect": "PreferNoSchedule"}]}});
    let cpu = requesting(json!({"cpu": "1"}));
    let even = requesting(json!({"cpu": "1", "memory": "2Gi"}));
    let owned = json!({"metadata": {"ownerReferences": [
        {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "owner", "controller": true}]}});
    let has_node_preference = json!({"spec": {"affinity": {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 1, "preference": {"matchExpressions": [{"key": "fast", "operator": "Exists"}]}}]}}}});
    let fast = json!({"metadata": {"labels": {"fast": ""}}});
    let zoned = |zone: &str| json!({"metadata": {"labels": {"topology.kubernetes.io/zone": zone}}});
    let image = json!({"spec": {"containers": [{"name": "c", "image": "registry.test:5000/app"}]}});
    let having = json!({"status": {"images": [{"names": ["registry.test:5000/app:latest"], "sizeBytes": 900_000_000}]}});
    let cases: Vec<(&str, Vec<String>, Vec<&str>)> = vec![
        ("equal nodes are equal", best(plain(), &[], &json!({})), vec!["a", "b", "c"]),
        ("the emptiest", best(plain(), &[("a", even.clone()), ("b", even.clone())], &even), vec!["c"]),
        (
            "pods without requests count too",
            best(plain(), &[("a", json!({})), ("c", json!({}))], &json!({})),
            vec!["b"],
        ),
        (
            "the balanced one",
            best(
                plain(),
                &[("a", cpu.clone()), ("b", requesting(json!({"memory": "2Gi"}))), ("c", even)],
                &cpu,
            ),
            vec!["b"],
        ),
        ("no soft taint", best([soft.clone(), json!({}), soft], &[("b", cpu.clone())], &cpu), vec!["b"]),
        (
            "the preferred one",
            best([json!({}), fast, json!({})], &[("b", cpu.clone())], &has_node_preference),
            vec!["b"],
        ),
        (
            "away from its siblings",
            best(plain(), &[("a", owned.clone()), ("b", owned.clone()), ("c", cpu)], &owned),
            vec!["c"],
        ),
        (
            "away from its siblings' zone",
            best([zoned("1"), zoned("1"), zoned("2")], &[("a", owned.clone()), ("c", json!({}))], &owned),
            vec!["c"],
        ),
        ("where its image is", best([json!({}), having, json!({})], &[], &image), vec!["b"]),
    ];
    for (what, found, expected) in cases {
        assert_eq!(found, expected, "{what}");
    }
}

#[test]
fn a_pod_that_requests_only_a_gpu_is_not_scored_for_balance() {
    let gpu = json!({"example.com/gpu": "1"});
    let with_gpu = || json!({"status": {"allocatable": gpu}});
    let there = [
        ("a", requesting(json!({"cpu": "2", "memory": "1Mi"}))),
        ("b", requesting(json!({"cpu": "1500m", "memory": "3Gi"}))),
    ];
    assert_eq!(best([with_gpu(), with_gpu(), json!({})], &there, &requesting(gpu.clone())), ["a"]);
}

#[test]
fn a_pod_weighs_the_logarithm_of_the_scored_domains_in_the_spread_score() {
    let zoned = |zone: &str| json!({"metadata": {"labels": {"zone": zone}}});
    let mut cache = cache(&[("a", zoned("1")), ("b", zoned("1")), ("c", zoned("2"))]);
    let peer = json!({"metadata": {"labels": {"app": "web"}}});
    for (name, node) in [("first", "a"), ("second", "a"), ("third", "b")] {
        place(&mut cache, name, node, &peer);
    }
    for (topology_key, max_skew, nodes, expected) in [
        // ln(3 + 2) for each pod, rounded.
        ("kubernetes.io/hostname", 1, &["a", "b", "c"][..], &[3, 2, 0][..]),
        // ln(2 + 2) for each pod, and maxSkew - 1.
        ("zone", 2, &["a", "b", "c"], &[5, 5, 1]),
        // ln(1 + 2) for each pod: the zone without a feasible node does not count.
        ("zone", 1, &["a", "b"], &[3, 3]),
    ] {
        let constraint = json!({"topologyKey": topology_key, "maxSkew": max_skew, "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": {"matchLabels": {"app": "web"}}});
        let pending = pending(&json!({"spec": {"topologySpreadConstraints": [constraint]}}));
        cache.begin_cycle(&pending);
        let slots: Vec<usize> = nodes.iter().map(|name| cache.slot(name).expect("a node")).collect();
        let scores = InterPodState::of(&cache, &pending).spread_scores(&slots).expect("a soft constraint");
        assert_eq!(scores.into_iter().flatten().collect::<Vec<_>>(), expected, "{topology_key} {nodes:?}");
    }
}

/// Memoized node results must also be valid for the next pod.
#[test]
fn nodes_are_rescored_when_they_or_the_pod_change() {
    let profile = Arc::new(Profile::new("default-scheduler"));
    let tolerating = json!({"spec": {"tolerations": [{"operator": "Exists"}]}});
    let of = |name: &str, over: &Value| PendingPod::of(pod(name, over), profile.clone());
    let tainted = json!({"spec": {"taints": [{"key": "k", "effect": "NoSchedule"}]}});
    let mut cache = cache(&[("a", tainted.clone()), ("b", json!({}))]);
    assert_eq!(among(&mut cache, &of("first", &json!({}))), ["b"]);
    assert_eq!(among(&mut cache, &of("second", &json!({}))), ["b"]);
    assert_eq!(among(&mut cache, &of("tolerant", &tolerating)), ["a", "b"]);
    cache.set_node("a", node("a", &json!({})));
    cache.set_node("b", node("b", &tainted));
    assert_eq!(among(&mut cache, &of("third", &json!({}))), ["a"]);
    cache.set_node("c", node("c", &json!({})));
    cache.remove_node("a");
    assert_eq!(among(&mut cache, &of("fourth", &json!({}))), ["c"]);
}
