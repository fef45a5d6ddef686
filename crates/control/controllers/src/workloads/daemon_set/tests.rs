//! Table tests of the DaemonSet controller.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Node;
use pod_rules::partial::PartialPod;
use serde_json::{Value, json};

use super::backoff::FailedPodBackoff;
use super::plan::{Plan, Snapshot};
use super::pod::{self, Eligibility, NodeConstraints};

fn now() -> Timestamp {
    "2026-03-01T12:00:00Z".parse().expect("a literal")
}

fn set(spec: &Value) -> DaemonSet {
    let whole = json!({
        "metadata": {"name": "agent", "namespace": "n", "uid": "set", "generation": 2},
        "spec": {
            "selector": {"matchLabels": {"app": "agent"}}, "updateStrategy": {"type": "RollingUpdate"},
            "template": {"metadata": {"labels": {"app": "agent"}}, "spec": {"containers": []}},
        },
    });
    let whole = api_machinery::patch::merge::apply(&whole, &json!({"spec": spec}));
    serde_json::from_value(whole).expect("a DaemonSet")
}

/// `a` is a plain node; `a:NoSchedule` has a taint of that effect, `a/zone=1` a label.
fn nodes(text: &str) -> Vec<Arc<Node>> {
    let node = |word: &str| {
        let (word, label) = word.split_once('/').unwrap_or((word, ""));
        let (name, effect) = word.split_once(':').unwrap_or((word, ""));
        let taints =
            if effect.is_empty() { json!([]) } else { json!([{"key": "special", "effect": effect}]) };
        let labels = label.split_once('=').map_or(json!({}), |(key, value)| json!({ key: value }));
        let node = json!({"metadata": {"name": name, "labels": labels}, "spec": {"taints": taints}});
        Arc::new(serde_json::from_value(node).expect("a node"))
    };
    text.split_whitespace().map(node).collect()
}

/// `a1` is a healthy pod of the new template on node `a`; `o` of the old one, `u` unready, `d` being deleted, `f` failed,
/// `s` succeeded, `w` waits for its node.
fn pods(text: &str) -> Vec<Arc<PartialPod>> {
    let pod = |(index, word): (usize, &str)| {
        let marks = word.trim_start_matches(|letter: char| !letter.is_ascii_digit());
        let node = &word[..word.len() - marks.len()];
        let has = |mark: char| marks.contains(mark);
        let (ready, phase) = match marks {
            _ if has('f') => ("False", "Failed"),
            _ if has('s') => ("False", "Succeeded"),
            _ if has('u') => ("False", "Running"),
            _ => ("True", "Running"),
        };
        let at = |seconds: i64| api_machinery::clock::rfc3339(now() - SignedDuration::from_secs(seconds));
        let older = 100 - i64::try_from(index).expect("few");
        let mut pod = json!({
            "metadata": {"name": word, "creationTimestamp": at(older),
                "labels": {"controller-revision-hash": if has('o') { "old" } else { "new" }}},
            "spec": {"containers": []},
            "status": {"phase": phase, "conditions": [{"type": "Ready", "status": ready, "lastTransitionTime": at(5)}]},
        });
        if has('d') {
            pod["metadata"]["deletionTimestamp"] = at(1).into();
        }
        let field = json!([{"key": "metadata.name", "operator": "In", "values": [node]}]);
        let required = json!({"nodeSelectorTerms": [{"matchFields": field}]});
        if has('w') {
            pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
                required;
        } else {
            pod["spec"]["nodeName"] = node.into();
        }
        Arc::new(serde_json::from_value(pod).expect("a pod"))
    };
    text.split_whitespace().enumerate().map(pod).collect()
}

fn planned(set: &DaemonSet, there: &str, text: &str) -> Plan {
    let nodes = nodes(there);
    let pods = pods(text);
    Snapshot::new(set, &nodes, &pods, "new", now()).plan(|node| node == "resting")
}

/// `+a` creates a pod for node `a`, `-a1` deletes one.
fn reported(plan: &Plan) -> String {
    let name = |pod: &Arc<PartialPod>| pod.metadata.name.clone().expect("named");
    let made = plan.create.iter().map(|node| format!("+{node}"));
    made.chain(plan.delete.iter().map(|pod| format!("-{}", name(pod)))).collect::<Vec<_>>().join(" ")
}

#[test]
fn every_node_gets_one_pod() {
    let set = set(&json!({}));
    for (there, pods, expected) in [
        ("a b", "", "+a +b"),
        ("a b", "a1", "+b"),
        // A terminating pod blocks its replacement.
        ("a", "a1d", ""),
        // Unless it has stopped.
        ("a", "a1fd", "+a"),
        // A pod that names no node is left alone.
        ("a", "a1 2", ""),
        // Of two pods on a node, the older is kept.
        ("a", "a1 a2", "-a2"),
        ("a", "a1w a2", "-a1w"),
        ("a", "a1f", "-a1f"),
        ("a", "a1s a2", "-a1s"),
        ("resting", "resting1f", ""),
        ("resting", "resting1s", "-resting1s"),
        // NoSchedule prevents new pods, and NoExecute also evicts existing ones.
        ("a:NoSchedule", "", ""),
        ("a:NoSchedule", "a1", ""),
        ("a:NoExecute", "a1 a2d", "-a1"),
        // The pod's node was deleted before the pod was bound.
        ("a", "a1 b1w b2", "-b1w"),
    ] {
        assert_eq!(reported(&planned(&set, there, pods)), expected, "{there}: {pods}");
    }
}

#[test]
fn old_pods_are_replaced_a_few_at_a_time() {
    let rolling = |most: Value| set(&json!({"updateStrategy": {"rollingUpdate": {"maxUnavailable": most}}}));
    for (most, pods, expected) in [
        (json!(1), "a1o b1o c1o", "-a1o"),
        (json!(2), "a1o b1o c1o", "-a1o -b1o"),
        (json!("50%"), "a1o b1o c1o", "-a1o -b1o"),
        (json!(1), "a1u b1o c1o", ""),
        (json!(1), "a1d b1o c1o", ""),
        // An unavailable pod is replaced first, and counts against the limit.
        (json!(1), "a1o b1ou c1o", "-b1ou"),
        (json!(2), "a1o b1ou c1o", "-b1ou -a1o"),
        (json!(1), "a1 b1 c1", ""),
    ] {
        assert_eq!(reported(&planned(&rolling(most.clone()), "a b c", pods)), expected, "{most}: {pods}");
    }
    let on_delete = set(&json!({"updateStrategy": {"type": "OnDelete"}}));
    assert_eq!(reported(&planned(&on_delete, "a b", "a1o b1o")), "");
}

#[test]
fn with_surge_the_new_one_comes_first() {
    let most = json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}});
    for (pods, expected) in [
        ("a1o b1o", "+a"),
        ("a1o a2u b1o", ""),
        ("a1o a2 b1o", "-a1o"),
        ("a1 b1o", "+b"),
        // An unavailable pod gets its surge pod at once.
        ("a1o b1ou", "+b +a"),
        ("a1ou a2u b1", "-a1ou"),
        ("a1d b1", "+a"),
        ("a1o a2o a3 b1", "-a1o -a2o"),
    ] {
        assert_eq!(reported(&planned(&set(&most), "a b", pods)), expected, "{pods}");
    }
}

#[test]
fn a_surge_removes_old_pods_from_tainted_nodes() {
    let set = set(&json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}}));
    for (pods, expected) in [("a1 b1o", "-b1o"), ("a1u b1o", ""), ("a1u b1ou", "-b1ou"), ("a1 b1", "")] {
        assert_eq!(reported(&planned(&set, "a b:NoSchedule", pods)), expected, "{pods}");
    }
}

#[test]
fn the_template_generation_marks_a_pod_as_updated() {
    let at_generation = |generation: &str| {
        let mut set = set(&json!({}));
        let annotation = ("deprecated.daemonset.template.generation".to_owned(), generation.to_owned());
        set.metadata.annotations = Some([annotation].into());
        set
    };
    let pod = PartialPod::try_from(&pod::new_pod(&at_generation("3"), "a", "old")).expect("a pod");
    assert!(pod::is_updated(&at_generation("3"), &pod, "new"));
    assert!(!pod::is_updated(&at_generation("4"), &pod, "new"));
    assert!(
        pod::is_updated(&at_generation("4"), &pods("a1")[0], "new"),
        "earlier releases set only the hash"
    );
}

#[test]
fn default_tolerations_replace_only_their_equals() {
    let limited = json!({"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
    let by_value = json!({"key": "node.kubernetes.io/not-ready", "operator": "Equal", "value": "x", "effect": "NoExecute"});
    let set = set(&json!({"template": {"spec": {"tolerations": [limited, by_value]}}}));
    let tolerations = pod::new_pod(&set, "a", "hash").spec.and_then(|spec| spec.tolerations).expect("some");
    assert_eq!(tolerations.len(), 7);
    assert_eq!(tolerations[0].key.as_deref(), Some("node.kubernetes.io/unreachable"));
    assert_eq!(tolerations[0].toleration_seconds, None);
    assert_eq!(tolerations[1].value.as_deref(), Some("x"));
}

#[test]
fn revisions_with_pods_count_against_the_history_limit() {
    let revision = |hash: &str| {
        let metadata = json!({"name": hash, "labels": {"controller-revision-hash": hash}});
        Arc::new(
            serde_json::from_value(json!({"metadata": metadata, "data": {}, "revision": 1}))
                .expect("a revision"),
        )
    };
    let all = ["old", "unused", "new"].map(revision).to_vec();
    let history = crate::workloads::revisions::History { newest: revision("new"), all };
    assert_eq!(super::history::beyond_limit(&history, &pods("a1o"), 1), [revision("unused")]);
    assert_eq!(super::history::beyond_limit(&history, &pods("a1o"), 2), []);
}

#[test]
fn eligible_nodes_are_selected() {
    let selector = json!({"template": {"spec": {"nodeSelector": {"zone": "1"}}}});
    let tolerant = json!({"template": {"spec": {"tolerations": [{"key": "special", "operator": "Exists"}]}}});
    let named = json!({"template": {"spec": {"nodeName": "b"}}});
    for (spec, node, expected) in [
        (&json!({}), "a", Eligibility::Wanted),
        (&json!({}), "a:NoSchedule", Eligibility::Tolerated),
        (&json!({}), "a:NoExecute", Eligibility::Unwanted),
        (&json!({}), "a:PreferNoSchedule", Eligibility::Wanted),
        (&tolerant, "a:NoExecute", Eligibility::Wanted),
        (&selector, "a/zone=1", Eligibility::Wanted),
        (&selector, "a/zone=2", Eligibility::Unwanted),
        (&named, "a", Eligibility::Unwanted),
        (&named, "b", Eligibility::Wanted),
    ] {
        assert_eq!(NodeConstraints::of(&set(spec)).eligibility(&nodes(node)[0]), expected, "{spec} {node}");
    }
}

#[test]
fn a_new_pod_has_node_affinity_and_default_tolerations() {
    let set = set(&json!({"template": {"spec": {"hostNetwork": true, "affinity": {"nodeAffinity": {
        "requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
            {"matchExpressions": [{"key": "zone", "operator": "Exists"}]}]}}}}}}));
    let pod = pod::new_pod(&set, "a", "hash");
    let cached = PartialPod::try_from(&pod).expect("a pod");
    assert_eq!((pod::node_of(&cached), pod::revision_hash(&cached)), ("a", "hash"));
    let spec = pod.spec.expect("a spec");
    assert_eq!(spec.node_name, None, "the scheduler binds it");
    let keys: Vec<_> = spec.tolerations.iter().flatten().filter_map(|one| one.key.as_deref()).collect();
    assert_eq!(keys.len(), 7);
    assert!(keys.contains(&"node.kubernetes.io/network-unavailable"));
}

#[test]
fn the_status_counts_nodes() {
    let set = set(&json!({"minReadySeconds": 10}));
    let nodes = nodes("a b c d:NoExecute");
    let pods = pods("a1 b1ou d1");
    let world = Snapshot::new(&set, &nodes, &pods, "new", now());
    let status = world.status(0);
    let found = [
        status.desired_number_scheduled,
        status.current_number_scheduled,
        status.number_misscheduled,
        status.number_ready,
        status.number_available.unwrap_or(0),
        status.number_unavailable.unwrap_or(0),
        status.updated_number_scheduled.unwrap_or(0),
    ];
    assert_eq!(found, [3, 2, 1, 1, 0, 3, 1]);
    assert_eq!(world.next_available(), Some(now() + SignedDuration::from_secs(5)));
}

#[test]
fn failed_pod_backoff_grows() {
    let backoffs = FailedPodBackoff::default();
    let second = SignedDuration::from_secs(1);
    let mut set = set(&json!({}));
    assert_eq!(backoffs.ends_at(&set, "a", now()), None);
    backoffs.record_failure(&set, "a", now());
    assert_eq!(backoffs.ends_at(&set, "a", now()), Some(now() + second));
    assert_eq!(backoffs.ends_at(&set, "b", now()), None);
    let later = now() + second;
    assert_eq!(backoffs.ends_at(&set, "a", later), None);
    backoffs.record_failure(&set, "a", later);
    assert_eq!(backoffs.ends_at(&set, "a", later), Some(later + second * 2));
    let much_later = now() + SignedDuration::from_hours(1);
    backoffs.record_failure(&set, "a", much_later);
    assert_eq!(backoffs.ends_at(&set, "a", much_later), Some(much_later + second));
    set.metadata.generation = Some(3);
    assert_eq!(backoffs.ends_at(&set, "a", much_later), None, "an edit ends the backoff");
}

#[test]
fn pods_on_deleted_nodes_are_part_of_a_rolling_update() {
    let set = set(&json!({}));
    assert_eq!(reported(&planned(&set, "a", "a1o gone1u")), "", "it counts as unavailable");
    assert_eq!(reported(&planned(&set, "a", "a1o gone1ou")), "-gone1ou");
}

#[test]
fn a_revision_without_the_hash_label_is_known_by_its_name() {
    let revision = json!({"metadata": {"name": "agent-restored"}, "data": {}, "revision": 1});
    let revision = serde_json::from_value(revision).expect("a revision");
    assert_eq!(super::history::hash_of(&revision), "agent-restored");
}
