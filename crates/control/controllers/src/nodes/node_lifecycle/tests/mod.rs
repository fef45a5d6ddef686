//! Table tests of heartbeats, taints, zones and eviction deadlines.

mod outage;

use std::collections::BTreeSet;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::plan::{self, EvictionPermission, Health};
use super::policy::{Policy, interval};
use super::zones::{Mode, Zones};

fn parsed<T: serde::de::DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn at(minutes: i64) -> Timestamp {
    Timestamp::from_second(minutes * 60).unwrap()
}

/// `Ready=True`, `MemoryPressure=False`, `cordoned`, and taints as `key:Effect`, short for `node.kubernetes.io/key`.
fn node(words: &str) -> Node {
    let mut conditions = Vec::new();
    let mut taints = Vec::new();
    let mut cordoned = None;
    for word in words.split_whitespace() {
        match (word.split_once('='), word.split_once(':')) {
            (Some((kind, status)), _) => {
                conditions
                    .push(json!({"type": kind, "status": status, "lastTransitionTime": at(10).to_string()}));
            }
            (_, Some((key, effect))) => taints.push(taint(key, effect)),
            _ => cordoned = Some(true),
        }
    }
    parsed(json!({"metadata": {"name": "n"}, "spec": {"taints": taints, "unschedulable": cordoned},
                  "status": {"conditions": conditions}}))
}

fn taint(key: &str, effect: &str) -> Taint {
    let key = if key.contains('/') { key.to_owned() } else { format!("node.kubernetes.io/{key}") };
    Taint { key, effect: effect.to_owned(), ..Taint::default() }
}

fn words(taints: &[Taint]) -> String {
    let word = |taint: &Taint| {
        let key = taint.key.strip_prefix("node.kubernetes.io/").unwrap_or(&taint.key);
        format!("{key}:{}", taint.effect)
    };
    taints.iter().map(word).collect::<Vec<_>>().join(" ")
}

#[test]
fn silence_becomes_unknown_after_the_grace() {
    let reported = "Ready=True MemoryPressure=False DiskPressure=False PIDPressure=False";
    let unknown = "Ready=Unknown MemoryPressure=Unknown DiskPressure=Unknown PIDPressure=Unknown";
    let left = |seconds| Some(Duration::from_secs(seconds));
    // Conditions, seconds of silence; time left, or the reasons that the conditions get.
    let cases = [
        (reported, 0, left(50), ""),
        (reported, 49, left(1), ""),
        (reported, 50, None, "NodeStatusUnknown NodeStatusUnknown NodeStatusUnknown NodeStatusUnknown"),
        (
            "Ready=False",
            50,
            None,
            "NodeStatusUnknown NodeStatusNeverUpdated NodeStatusNeverUpdated NodeStatusNeverUpdated",
        ),
        ("", 50, left(10), ""),
        (
            "",
            60,
            None,
            "NodeStatusNeverUpdated NodeStatusNeverUpdated NodeStatusNeverUpdated NodeStatusNeverUpdated",
        ),
        (unknown, 500, None, ""),
    ];
    for (conditions, silence, left, reasons) in cases {
        let health =
            plan::health(&node(conditions), Duration::from_secs(silence), &Policy::default(), at(20));
        match health {
            Health::Alive(time) => assert_eq!(Some(time), left, "{conditions} {silence}"),
            Health::Silent => assert_eq!((left, reasons), (None, ""), "{conditions} {silence}"),
            Health::Lost(after) => {
                let reason = |condition: &NodeCondition| condition.reason.clone().unwrap_or_default();
                assert_eq!(
                    after.iter().map(reason).collect::<Vec<_>>().join(" "),
                    reasons,
                    "{conditions} {silence}"
                );
                assert!(after.iter().all(|condition| condition.status == "Unknown"));
                assert_eq!(after[0].last_transition_time.as_ref().unwrap().0, at(20));
            }
        }
    }
}

#[test]
fn taints_follow_conditions() {
    use EvictionPermission::{Granted, Revoked, Withheld};
    // The node, and its desired taints if they differ from the current ones.
    let cases = [
        ("Ready=True", Granted, None),
        ("Ready=True not-ready:NoSchedule", Granted, Some("")),
        ("", Granted, Some("not-ready:NoSchedule")),
        ("not-ready:NoSchedule", Granted, None),
        ("Ready=False", Granted, Some("not-ready:NoSchedule not-ready:NoExecute")),
        ("Ready=Unknown", Granted, Some("unreachable:NoSchedule unreachable:NoExecute")),
        ("Ready=Unknown", Withheld, Some("unreachable:NoSchedule")),
        ("Ready=Unknown", Revoked, Some("unreachable:NoSchedule")),
        ("Ready=Unknown unreachable:NoSchedule unreachable:NoExecute", Withheld, None),
        (
            "Ready=Unknown unreachable:NoSchedule unreachable:NoExecute",
            Revoked,
            Some("unreachable:NoSchedule"),
        ),
        (
            "Ready=Unknown not-ready:NoSchedule not-ready:NoExecute",
            Withheld,
            Some("unreachable:NoSchedule unreachable:NoExecute"),
        ),
        ("Ready=True unreachable:NoSchedule unreachable:NoExecute", Withheld, Some("")),
        (
            "Ready=True MemoryPressure=True DiskPressure=True PIDPressure=True NetworkUnavailable=True",
            Granted,
            Some(
                "memory-pressure:NoSchedule disk-pressure:NoSchedule network-unavailable:NoSchedule \
               pid-pressure:NoSchedule",
            ),
        ),
        ("Ready=True MemoryPressure=False memory-pressure:NoSchedule", Granted, Some("")),
        ("Ready=True MemoryPressure=Unknown", Granted, None),
        ("Ready=True cordoned", Granted, Some("unschedulable:NoSchedule")),
        ("Ready=True unschedulable:NoSchedule", Granted, Some("")),
        // Other taints are kept, in their order.
        (
            "Ready=True a/b:NoSchedule not-ready:NoSchedule out-of-service:NoExecute",
            Granted,
            Some("a/b:NoSchedule out-of-service:NoExecute"),
        ),
        (
            "Ready=False a/b:NoExecute",
            Granted,
            Some("a/b:NoExecute not-ready:NoSchedule not-ready:NoExecute"),
        ),
    ];
    for (state, permission, expected) in cases {
        let found = plan::wanted_taints(&node(state), permission, at(1));
        assert_eq!(found.as_deref().map(words).as_deref(), expected, "{state} {permission:?}");
    }
}

#[test]
fn a_worsening_condition_keeps_its_start_time() {
    let mut silent = node("Ready=Unknown not-ready:NoExecute");
    silent.spec.as_mut().unwrap().taints.as_mut().unwrap()[0].time_added =
        Some(k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(3)));
    assert!(!plan::begins_eviction(&silent));
    let taints = plan::wanted_taints(&silent, EvictionPermission::Granted, at(5)).unwrap();
    let added: Vec<Timestamp> = taints.iter().map(|taint| taint.time_added.as_ref().unwrap().0).collect();
    assert_eq!(
        (words(&taints).as_str(), added),
        ("unreachable:NoSchedule unreachable:NoExecute", vec![at(5), at(3)])
    );
}

#[test]
fn pods_of_an_unhealthy_node_are_not_ready_unless_they_became_ready_since() {
    let pod = |ready: &str, since: i64| -> PartialPod {
        parsed(json!({"metadata": {"deletionTimestamp": at(9).to_string()}, "status": {"conditions": [
            {"type": "Ready", "status": ready, "lastTransitionTime": at(since).to_string()}]}}))
    };
    // Node (its conditions changed at minute 10), pod ready, since when.
    let cases = [
        ("Ready=True", "True", 5, false),
        ("Ready=Unknown", "True", 5, true),
        ("Ready=Unknown", "True", 10, true),
        ("Ready=Unknown", "True", 11, false),
        ("Ready=False", "True", 5, false),
        ("Ready=Unknown", "False", 5, false),
        ("", "True", 5, false),
    ];
    for (state, ready, since, expected) in cases {
        assert_eq!(
            plan::is_stale_ready(&pod(ready, since), &node(state)),
            expected,
            "{state} {ready} {since}"
        );
    }
}

#[test]
fn pods_are_evicted_when_their_toleration_expires() {
    let tolerating = |key: &str, seconds: Option<i64>| json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
    let five = tolerating("node.kubernetes.io/unreachable", Some(300));
    let ever = tolerating("a/b", None);
    let added = |key: &str, minute: Option<i64>| {
        let time_added =
            minute.map(|minute| k8s_openapi::apimachinery::pkg::apis::meta::v1::Time(at(minute)));
        Taint { time_added, ..taint(key, "NoExecute") }
    };
    // Tolerations, taints, minute of binding; minute of eviction. First observed at minute 20.
    type Case = (Vec<Value>, Vec<Taint>, i64, Option<i64>);
    let cases: [Case; 8] = [
        (vec![five.clone()], vec![], 1, None),
        (vec![five.clone()], vec![added("unreachable", Some(10))], 1, Some(15)),
        (vec![five.clone()], vec![added("unreachable", None)], 1, Some(25)),
        // The pod was bound after the taint was added.
        (vec![five.clone()], vec![added("unreachable", Some(10))], 12, Some(17)),
        (vec![five.clone()], vec![added("unreachable", Some(10)), added("a/b", Some(11))], 1, Some(20)),
        (vec![ever.clone()], vec![added("a/b", Some(11))], 1, None),
        (vec![five, ever], vec![added("unreachable", Some(10)), added("a/b", Some(11))], 1, Some(15)),
        (vec![], vec![taint("unreachable", "NoSchedule")], 1, None),
    ];
    for (tolerations, taints, arrived, expected) in cases {
        let pod: PartialPod =
            parsed(json!({"spec": {"tolerations": tolerations, "containers": []}, "status": {"conditions": [
            {"type": "PodScheduled", "status": "True", "lastTransitionTime": at(arrived).to_string()}]}}));
        assert_eq!(
            plan::eviction_time(&pod, &taints, None, at(20)),
            expected.map(at),
            "{taints:?} {tolerations:?}"
        );
    }
}

fn zoned(zone: &str, state: &str) -> Node {
    let mut node = node(state);
    node.metadata.labels = Some([("topology.kubernetes.io/zone".to_owned(), zone.to_owned())].into());
    node
}

/// Nodes of zones by number, ready or not: `a:3+2` is three ready and two others.
fn zones(words: &str) -> Zones {
    let mut zones = Zones::default();
    for word in words.split(' ') {
        let (zone, counts) = word.split_once(':').unwrap();
        let (ready, failed) = counts.split_once('+').unwrap();
        for (state, count) in [("Ready=True", ready), ("Ready=Unknown", failed)] {
            for number in 0..count.parse().unwrap() {
                let node = zoned(zone, state);
                zones.observe_node(&format!("{zone}-{state}-{number}"), Some(&node), Instant::now());
            }
        }
    }
    zones
}

#[test]
fn the_more_of_a_zone_fails_the_less_is_evicted() {
    let cases = [
        ("a:1+1", Mode::Normal),
        ("a:0+1", Mode::Lifted),
        ("a:0+5 b:0+1", Mode::Lifted),
        ("a:0+5 b:1+0", Mode::Normal),
        ("a:1+2", Mode::Normal),
        ("a:2+3", Mode::Halted),
        ("a:3+3", Mode::Normal),
        ("a:20+40", Mode::Slow),
        ("a:40+20", Mode::Normal),
    ];
    for (state, expected) in cases {
        assert_eq!(zones(state).mode("a-Ready=Unknown-0"), expected, "{state}");
    }
}

#[test]
fn nodes_of_a_zone_are_evicted_one_at_a_time() {
    let mut zones = zones("a:9+3 b:9+1");
    let start = Instant::now();
    let wait = |seconds| Err(Some(Duration::from_secs(seconds)));
    assert_eq!(zones.take_eviction_token("a-Ready=Unknown-0", &BTreeSet::new(), start), Ok(()));
    assert_eq!(zones.take_eviction_token("a-Ready=Unknown-1", &BTreeSet::new(), start), wait(10));
    assert_eq!(
        zones.take_eviction_token("b-Ready=Unknown-0", &BTreeSet::new(), start),
        Ok(()),
        "another zone has its own pace"
    );
    assert_eq!(
        zones.take_eviction_token("a-Ready=Unknown-1", &BTreeSet::new(), start + Duration::from_secs(4)),
        wait(6)
    );
    assert_eq!(
        zones.take_eviction_token("a-Ready=Unknown-1", &BTreeSet::new(), start + Duration::from_secs(10)),
        Ok(())
    );
}

#[test]
fn missed_renewals_count_before_a_node_is_lost() {
    let silent: BTreeSet<String> = (0..3).map(|number| format!("a-Ready=True-{number}")).collect();
    // The given node is the only one in its zone that is known to be lost.
    let cases = [
        ("a:3+1 b:1+0", Ok(())),
        ("a:4+1 b:1+0", Err(Some(Duration::from_secs(10)))),
        ("a:7+1 b:1+0", Ok(())),
        ("a:3+1 b:0+1", Err(Some(Duration::from_secs(10)))),
    ];
    for (state, expected) in cases {
        assert_eq!(
            zones(state).take_eviction_token("a-Ready=Unknown-0", &silent, Instant::now()),
            expected,
            "{state}"
        );
    }
}

#[test]
fn after_a_pause_each_node_gets_its_grace_period() {
    let start = Instant::now();
    let later = |seconds| start + Duration::from_secs(seconds);
    // Nodes that become ready one by one after a start, and whether the last one's pods may be evicted at once.
    for (state, back, at_once) in [("a:2+3", 1, false), ("a:0+2", 1, false), ("a:3+3", 2, true)] {
        let mut zones = zones(state);
        for number in 1..=back {
            zones.observe_node(&format!("a-Ready=Unknown-{number}"), Some(&zoned("a", "Ready=True")), start);
        }
        let mut send_request =
            |seconds| zones.take_eviction_token("a-Ready=Unknown-0", &BTreeSet::new(), later(seconds));
        let expected = if at_once { Ok(()) } else { Err(Some(Duration::from_secs(20))) };
        assert_eq!(send_request(30), expected, "{state}");
        assert_eq!(send_request(50), Ok(()), "{state}");
    }
}

#[test]
fn only_mode_changes_are_reported() {
    let mut zones = Zones::default();
    let now = Instant::now();
    assert!(zones.observe_node("x", Some(&node("Ready=True")), now));
    assert!(!zones.observe_node("x", Some(&node("Ready=True")), now));
    assert!(!zones.observe_node("y", Some(&node("Ready=Unknown")), now));
    assert!(zones.observe_node("x", Some(&node("Ready=False")), now), "the last one that was ready");
    assert!(!zones.observe_node("y", None, now));
    assert!(zones.observe_node("x", None, now));
}

#[test]
fn evictions_follow_the_configured_rate() {
    assert_eq!(interval(0.1), Some(Duration::from_secs(10)));
    assert_eq!(
        (interval(0.0), interval(-1.0), interval(f64::NAN), interval(1e-300)),
        (None, None, None, None)
    );
    let mut zones = Zones::new(Policy { eviction_rate: 2.0, ..Policy::default() });
    let now = Instant::now();
    zones.observe_node("a", Some(&node("Ready=False")), now);
    zones.observe_node("b", Some(&node("Ready=True")), now);
    assert_eq!(zones.take_eviction_token("a", &BTreeSet::new(), now), Ok(()));
    assert_eq!(zones.take_eviction_token("a", &BTreeSet::new(), now), Err(Some(Duration::from_millis(500))));
    let mut never = Zones::new(Policy { eviction_rate: 0.0, ..Policy::default() });
    never.observe_node("a", Some(&node("Ready=False")), now);
    never.observe_node("b", Some(&node("Ready=True")), now);
    assert_eq!(never.take_eviction_token("a", &BTreeSet::new(), now), Err(None));
    let patient = Policy { grace: Duration::from_secs(70), ..Policy::default() };
    let reported = node("Ready=True");
    let health = plan::health(&reported, Duration::from_secs(60), &patient, at(20));
    assert_eq!(health, Health::Alive(Duration::from_secs(10)));
}

#[test]
fn a_scheduled_eviction_keeps_its_time_unless_a_taint_is_not_tolerated() {
    let toleration =
        json!({"key": "a/b", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 60});
    let pod: PartialPod = parsed(json!({"spec": {"tolerations": [toleration]}}));
    let time = |keys: &[&str]| {
        let taints: Vec<Taint> = keys.iter().map(|key| taint(key, "NoExecute")).collect();
        plan::eviction_time(&pod, &taints, Some(at(30)), at(20))
    };
    assert_eq!(time(&["a/b"]), Some(at(30)));
    assert_eq!(time(&["a/b", "c/d"]), Some(at(20)));
    assert_eq!(time(&[]), None);
}

fn labelled(state: &str, labels: Value) -> Node {
    let mut node = node(state);
    node.metadata.labels = parsed(labels);
    node
}

#[test]
fn excluded_nodes_do_not_count_towards_the_health_of_a_zone() {
    let excluded = |zone: &str, state: &str| {
        labelled(
            state,
            json!({"topology.kubernetes.io/zone": zone, "node.kubernetes.io/exclude-disruption": ""}),
        )
    };
    // The other nodes, an excluded one, and the mode of its zone.
    for (others, node, expected) in [
        ("a:0+2", excluded("a", "Ready=True"), Mode::Lifted),
        ("a:1+2", excluded("a", "Ready=Unknown"), Mode::Normal),
        ("a:2+3", excluded("a", "Ready=True"), Mode::Halted),
        ("a:0+2", excluded("b", "Ready=Unknown"), Mode::Normal),
    ] {
        let mut zones = zones(others);
        zones.observe_node("excluded", Some(&node), Instant::now());
        assert_eq!(zones.mode("excluded"), expected, "{others}");
    }
}

#[test]
fn the_deprecated_zone_label_counts() {
    let mut zones = zones("a:2+3");
    let node = labelled("Ready=Unknown", json!({"failure-domain.beta.kubernetes.io/zone": "a"}));
    zones.observe_node("old", Some(&node), Instant::now());
    assert_eq!(zones.mode("old"), Mode::Halted);
}

#[test]
fn beta_labels_follow_the_stable_ones() {
    for (labels, expected) in [
        (json!({"kubernetes.io/os": "linux"}), json!({"beta.kubernetes.io/os": "linux"})),
        (
            json!({"kubernetes.io/arch": "arm64", "beta.kubernetes.io/arch": "x"}),
            json!({"beta.kubernetes.io/arch": "arm64"}),
        ),
        (json!({"kubernetes.io/os": "linux", "beta.kubernetes.io/os": "linux"}), json!({})),
        (json!({"beta.kubernetes.io/os": "linux"}), json!({})),
    ] {
        assert_eq!(json!(plan::outdated_beta_labels(&labelled("", labels))), expected);
    }
}
