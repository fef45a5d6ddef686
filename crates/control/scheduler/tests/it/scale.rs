//! What a scheduling cycle reads does not grow with the cluster, and what it leaves out cannot matter.

use std::collections::BTreeSet;
use std::sync::Arc;

use scheduler::cache::SchedulerCache;
use scheduler::decide::{Decision, decide, find_feasible_slots};
use scheduler::inter_pod::InterPodState;
use scheduler::nominations::NominatedSlots;
use scheduler::pod_info::{PendingPod, update_matters};
use scheduler::profile::config::profiles;
use scheduler::scheduler::{Action, ReportOutcome, Scheduler};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{cache, key, merge, node, pending, place, pod, requesting};

/// A thousand nodes in four zones, of which node 777 alone has the label `rare`.
fn large() -> SchedulerCache {
    let mut cache = SchedulerCache::default();
    for number in 0..1000 {
        let mut labels = json!({"zone": (number / 250).to_string()});
        if number == 777 {
            labels["rare"] = "yes".into();
        }
        let name = format!("n{number}");
        cache.set_node(&name, node(&name, &json!({"metadata": {"labels": labels}})));
    }
    cache
}

fn searched(cache: &mut SchedulerCache, pending: &PendingPod) -> Vec<usize> {
    cache.begin_cycle(pending);
    find_feasible_slots(cache, pending, &InterPodState::of(cache, pending), &NominatedSlots::default())
}

/// A pod of an application whose pods must be on different nodes.
fn app(name: &str) -> Value {
    let labels = json!({"instance": "prod", "name": name});
    let term = json!({"labelSelector": {"matchLabels": labels}, "topologyKey": "kubernetes.io/hostname"});
    let affinity = json!({"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}});
    json!({"metadata": {"labels": labels}, "spec": {"affinity": affinity}})
}

#[test]
fn each_cycle_scores_a_hundred_other_nodes_from_all_zones() {
    let mut cache = large();
    let mut all = BTreeSet::new();
    for _ in 0..10 {
        let slots = searched(&mut cache, &pending(&json!({})));
        assert_eq!(slots.len(), 100);
        assert_eq!(slots.iter().map(|slot| slot / 250).collect::<BTreeSet<_>>().len(), 4);
        all.extend(slots);
    }
    assert_eq!(all.len(), 1000);
}

#[test]
fn a_configured_percentage_is_scored() {
    let mut cache = large();
    for (percentage, expected) in [(1, 100), (30, 300), (100, 1000)] {
        let profile = profiles(&[], Some(percentage)).expect("valid").get("").expect("the default").clone();
        assert_eq!(searched(&mut cache, &PendingPod::of(pod("new", &json!({})), profile)).len(), expected);
    }
}

#[test]
fn the_one_node_that_a_pod_needs_or_prefers_is_found() {
    let mut cache = large();
    place(&mut cache, "friend", "n777", &json!({"metadata": {"labels": {"app": "friend"}}}));
    let rare = json!({"matchExpressions": [{"key": "rare", "operator": "Exists"}]});
    let friend =
        json!({"labelSelector": {"matchLabels": {"app": "friend"}}, "topologyKey": "kubernetes.io/hostname"});
    let preferred = |term: Value| json!({"preferredDuringSchedulingIgnoredDuringExecution": [term]});
    for spec in [
        json!({"nodeSelector": {"rare": "yes"}}),
        json!({"affinity": {"nodeAffinity": preferred(json!({"weight": 1, "preference": rare}))}}),
        json!({"affinity": {"podAffinity": preferred(json!({"weight": 1, "podAffinityTerm": friend}))}}),
    ] {
        let pending = pending(&json!({"spec": spec}));
        cache.begin_cycle(&pending);
        assert_eq!(decide(&cache, &pending), Decision::Assign(vec![777]), "{spec}");
    }
}

#[test]
fn a_cycle_reads_only_the_groups_and_terms_of_its_application() {
    let mut cache = cache(&[("n", json!({}))]);
    for number in 0..200 {
        place(&mut cache, &format!("pod-{number}"), "n", &app(&format!("app-{number}")));
    }
    let usage = pending(&app("app-7")).info;
    let term = Arc::clone(&usage.constraints.as_ref().expect("constraints").anti_affinity[0]);
    assert_eq!(cache.pod_index().candidates_for(&term).len(), 1);
    assert_eq!(cache.pod_index().candidate_terms(&usage.identity).len(), 1);
    cache.remove_pod(&key("pod-7"));
    assert!(cache.pod_index().candidates_for(&term).is_empty());
    assert!(cache.pod_index().candidate_terms(&usage.identity).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_pod_that_waits_for_another_is_not_retried_for_unrelated_pods() {
    let mut scheduler = Scheduler::default();
    let now = Instant::now();
    scheduler.node_changed("n", Some(node("n", &json!({}))));
    for name in ["web", "stranger"] {
        let mut bound = app(name);
        merge(&mut bound, &json!({"spec": {"nodeName": "n"}}));
        scheduler.pod_changed(&key(name), Some(pod(name, &bound)), now);
    }
    scheduler.pod_changed(&key("new"), Some(pod("new", &app("web"))), now);
    scheduler.requeue_pods(now);
    let Some(Action::Report(report)) = scheduler.next(now, |_| 0) else { panic!("its sibling is there") };
    scheduler.report_finished(&report, ReportOutcome::Unchanged, now);
    for (gone, unschedulable) in [("stranger", 1), ("web", 0)] {
        scheduler.pod_changed(&key(gone), None, now);
        scheduler.requeue_pods(now);
        assert_eq!(scheduler.queue().lengths().unschedulable, unschedulable, "after {gone}");
    }
    assert!(matches!(scheduler.next(now, |_| 0), Some(Action::Bind { .. })));
}

#[test]
fn only_some_updates_of_a_bound_pod_matter() {
    let mut bound = requesting(json!({"cpu": "1"}));
    bound["spec"]["nodeName"] = "n".into();
    let resized =
        json!([{"name": "c", "allocatedResources": {"cpu": "2"}, "resources": {"requests": {"cpu": "2"}}}]);
    for (change, matters) in [
        (json!({"status": {"phase": "Running", "podIP": "10.0.0.1"}}), false),
        (json!({"status": {"phase": "Failed"}}), true),
        (json!({"status": {"containerStatuses": resized}}), true),
        (json!({"metadata": {"labels": {"a": "b"}}}), true),
        (json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}), true),
    ] {
        let mut changed = bound.clone();
        merge(&mut changed, &change);
        assert_eq!(update_matters(&pod("a", &bound), &pod("a", &changed)), matters, "{change}");
    }
}
