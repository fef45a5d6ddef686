//! Preemption tests.

use pod_rules::labels;
use scheduler::cache::SchedulerCache;
use scheduler::decide::{Decision, decide};
use scheduler::nominations::Nominations;
use scheduler::pod_info::PendingPod;
use scheduler::preempt::{Budget, Budgets, Preemption, find_victims};
use scheduler::scheduler::{Action, ReportOutcome, Scheduler};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::{cache, key, merge, node, pending, place, pod};

/// A pod of so many CPUs and this priority.
fn requesting(cpu: &str, priority: i32) -> Value {
    json!({"metadata": {"labels": {"app": "x"}}, "spec": {"priority": priority,
        "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]}})
}

/// All that an attempt changes and must restore, and the filters' results for the pod.
fn state(cache: &SchedulerCache, pending: &PendingPod) -> String {
    let nodes: Vec<_> = (0..cache.slot_count())
        .map(|slot| {
            (Vec::from_iter(cache.pods_on(slot)), cache.host_ports(slot), cache.lowest_priority(slot))
        })
        .collect();
    let mut groups: Vec<_> = cache.pod_index().groups().map(|group| format!("{group:?}")).collect();
    groups.sort();
    format!("{nodes:?} {groups:?} {:?} {:?} {:?}", cache.resources, cache.volumes(), decide(cache, pending))
}

/// The victims for a pod, on nodes with four CPUs. Existing pods are `NAME CPU PRIORITY`, their names starting with
/// their node's.
fn victims(there: &[(&str, &str, i32)], new: &Value, budgets: &Budgets) -> String {
    let mut cache = cache(&[("a", json!({})), ("b", json!({}))]);
    for (name, cpu, priority) in there {
        place(&mut cache, name, &name[..1], &requesting(cpu, *priority));
    }
    victims_in(cache, new, budgets)
}

fn victims_in(mut cache: SchedulerCache, new: &Value, budgets: &Budgets) -> String {
    let pending = pending(new);
    cache.begin_cycle(&pending);
    let before = state(&cache, &pending);
    let Decision::Refuse(refusal) = decide(&cache, &pending) else { return "fits".to_owned() };
    let found = match find_victims(&mut cache, &pending, &refusal.nodes, budgets, &Nominations::default()) {
        Preemption::Victims { victims, .. } => {
            victims.iter().map(|victim| victim.key.name.clone()).collect::<Vec<_>>().join(" ")
        }
        Preemption::NotEligible(why) => why.to_owned(),
        Preemption::Hopeless(_) => "hopeless".to_owned(),
        Preemption::Off => unreachable!("the usual profile preempts"),
    };
    assert_eq!(state(&cache, &pending), before, "all victims and the pod's cached state are restored");
    found
}

#[test]
fn the_fewest_and_lowest_priority_victims_are_chosen() {
    let none = Budgets::new();
    let new = |cpu: &str| requesting(cpu, 10);
    for (there, cpu, expected) in [
        (&[("a1", "4", 10), ("b1", "4", 20)][..], "1", "hopeless"),
        (&[("a1", "4", 5), ("b1", "4", 3)], "1", "b1"),
        // One victim suffices, and the lowest priority is chosen.
        (&[("a1", "2", 1), ("a2", "2", 5), ("b1", "4", 20)], "2", "a1"),
        (&[("a1", "2", 1), ("a2", "2", 5), ("b1", "4", 20)], "3", "a2 a1"),
        // The victims' highest priority counts before their number.
        (&[("a1", "2", 3), ("a2", "2", 3), ("b1", "4", 4)], "4", "a1 a2"),
        (&[("a1", "2", 3), ("a2", "2", 3), ("b1", "4", 3)], "4", "b1"),
        (&[("a1", "3", 20), ("a2", "1", 1), ("b1", "4", 20)], "2", "hopeless"),
    ] {
        assert_eq!(victims(there, &new(cpu), &none), expected, "{there:?} {cpu}");
    }
    let mut meek = new("1");
    merge(&mut meek, &json!({"spec": {"preemptionPolicy": "Never"}}));
    let there = [("a1", "4", 5), ("b1", "4", 5)];
    assert_eq!(victims(&there, &meek, &none), "not eligible due to preemptionPolicy=Never.");
}

#[test]
fn budgets_are_broken_last() {
    let budget = |allowed| {
        let selector = serde_json::from_value(json!({"matchLabels": {"app": "x"}})).expect("a selector");
        let selector = labels::compile(Some(&selector)).expect("a selector");
        Budgets::from([(key("budget"), Budget { selector, allowed, disrupted_pods: Vec::new() })])
    };
    let there = [("a1", "2", 1), ("a2", "2", 1), ("b1", "4", 2)];
    assert_eq!(victims(&there, &requesting("4", 10), &budget(2)), "a1 a2");
    assert_eq!(
        victims(&there, &requesting("4", 10), &budget(1)),
        "b1",
        "one budget is broken there and none here"
    );
    assert_eq!(
        victims(&there, &requesting("4", 10), &budget(0)),
        "b1",
        "every choice violates the budget, and one violation beats two"
    );
}

fn exhausted_budget(selector: Value) -> Budgets {
    let selector = serde_json::from_value(selector).expect("a selector");
    let selector = labels::compile(Some(&selector)).expect("a selector");
    Budgets::from([(key("budget"), Budget { selector, allowed: 0, disrupted_pods: Vec::new() })])
}

#[test]
fn a_budget_with_an_empty_selector_protects_no_pod() {
    let there = [("a1", "2", 1), ("a2", "2", 1), ("b1", "4", 2)];
    assert_eq!(victims(&there, &requesting("4", 10), &exhausted_budget(json!({}))), "a1 a2");
}

#[test]
fn the_pod_that_started_last_is_preempted() {
    let started = |cpu: &str, created: &str, started: Option<&str>| {
        let mut pod = requesting(cpu, 1);
        let time = |day: &str| format!("2026-01-{day}T00:00:00Z");
        merge(
            &mut pod,
            &json!({"metadata": {"creationTimestamp": time(created)}, "status": {"startTime": started.map(time)}}),
        );
        pod
    };
    for start_of_older in [Some("09"), None] {
        for (node_of_newer, cpu) in [("a", "2"), ("b", "4")] {
            let mut cache = cache(&[("a", json!({})), (node_of_newer, json!({}))]);
            place(&mut cache, "older", "a", &started(cpu, "01", start_of_older));
            place(&mut cache, "newer", node_of_newer, &started(cpu, "02", Some("03")));
            assert_eq!(victims_in(cache, &requesting("2", 10), &Budgets::new()), "older");
        }
    }
}

#[test]
fn the_search_goes_on_past_nodes_where_preemption_fails_or_violates_a_budget() {
    let mut unprotected = requesting("4", 1);
    unprotected["metadata"]["labels"]["app"] = "other".into();
    for priority_of_others in [20, 1] {
        let mut cache = SchedulerCache::default();
        for number in 0..300 {
            let name = format!("n{number}");
            cache.set_node(&name, node(&name, &json!({})));
            if number == 299 {
                place(&mut cache, "victim", &name, &unprotected);
            } else {
                place(&mut cache, &format!("large-{number}"), &name, &requesting("3", priority_of_others));
                place(&mut cache, &format!("small-{number}"), &name, &requesting("1", 1));
            }
        }
        let budgets = exhausted_budget(json!({"matchLabels": {"app": "x"}}));
        assert_eq!(victims_in(cache, &requesting("4", 10), &budgets), "victim");
    }
}

#[test]
fn anti_affinity_victims_are_preempted() {
    let mut new = requesting("1", 10);
    merge(
        &mut new,
        &json!({"spec": {"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [
        {"labelSelector": {"matchLabels": {"app": "x"}}, "topologyKey": "kubernetes.io/hostname"}]}}}}),
    );
    assert_eq!(victims(&[("a1", "1", 5), ("b1", "1", 20)], &new, &Budgets::new()), "a1");
}

/// Reports a successful write to the scheduler.
fn written(scheduler: &mut Scheduler, action: Option<Action>) -> (Vec<String>, String) {
    let Some(Action::Preempt { report, victims, node }) = action else { panic!("{action:?}") };
    assert_eq!(report.write.as_ref().and_then(|write| write.nominated.as_deref()), Some(&*node));
    scheduler.report_finished(&report, ReportOutcome::Unchanged, Instant::now());
    (victims.into_iter().map(|victim| victim.key.name).collect(), node)
}

#[tokio::test(start_paused = true)]
async fn freed_capacity_is_reserved_for_the_preemptor() {
    let mut scheduler = Scheduler::default();
    scheduler.node_changed("a", Some(node("a", &json!({}))));
    let on = |over: &Value| {
        let mut over = over.clone();
        merge(&mut over, &json!({"spec": {"nodeName": "a"}}));
        over
    };
    scheduler.pod_changed(&key("low"), Some(pod("low", &on(&requesting("4", 0)))), Instant::now());
    scheduler.pod_changed(&key("high"), Some(pod("high", &requesting("4", 10))), Instant::now());
    let action = scheduler.next(Instant::now(), |_| 0);
    assert_eq!(written(&mut scheduler, action), (vec!["low".to_owned()], "a".to_owned()));
    // The victim is terminating: it is not preempted twice, and no other pod takes the freed capacity.
    let mut leaving = on(&requesting("4", 0));
    merge(&mut leaving, &json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}));
    scheduler.pod_changed(&key("low"), Some(pod("low", &leaving)), Instant::now());
    scheduler.pod_changed(&key("other"), Some(pod("other", &requesting("1", 5))), Instant::now());
    scheduler.pod_changed(&key("low"), None, Instant::now());
    scheduler.requeue_pods(Instant::now());
    let mut bound = Vec::new();
    while let Some(action) = scheduler.next(Instant::now(), |_| 0) {
        match action {
            Action::Bind { key, .. } => bound.push(key.name),
            Action::Report(report) => {
                scheduler.report_finished(&report, ReportOutcome::Unchanged, Instant::now())
            }
            Action::Preempt { victims, .. } => panic!("{victims:?}"),
        }
    }
    assert_eq!(bound, ["high"]);
}
