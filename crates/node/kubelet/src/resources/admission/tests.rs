//! Admission predicates and preemption, on a node with 2 CPUs and a limit of 4 pods.

use pod_rules::resources::spec_requests;
use serde_json::{Value, json};

use super::*;
use crate::rules::pod::{name, spec};

fn pod(name: &str, container: Value, mut spec: Value) -> Pod {
    spec["containers"] = json!([container]);
    spec["containers"][0]["name"] = json!("c");
    serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).expect("a pod")
}

fn requesting(resource: &str, amount: &str) -> Value {
    json!({"resources": {"requests": {resource: amount}}})
}

fn verdict(pod: &Pod, others: &[Pod], taint: &str) -> String {
    let allocatable = json!({"cpu": "2", "memory": "1Ki", "pods": "4", "x.io/a": "1", "x.io/device": "0"});
    let node = json!({"metadata": {"labels": {"zone": "a"}}, "spec": {"taints": [{"key": "k", "effect": taint}]},
        "status": {"allocatable": allocatable}});
    let node = serde_json::from_value(node).expect("a node");
    let admitted = |pod: &Pod| AdmittedPod { pod: Arc::new(pod.clone()), requests: spec_requests(spec(pod)) };
    let others: Vec<_> = others.iter().map(admitted).collect();
    match evaluate(pod, &node, &others, &["x.io/device".to_owned()].into()) {
        AdmissionVerdict::Admit => "admit".to_owned(),
        AdmissionVerdict::Preempt(victims) => {
            victims.iter().map(|victim| name(victim)).collect::<Vec<_>>().join(" ")
        }
        AdmissionVerdict::Reject { reason, message } => format!("{reason}: {message}"),
    }
}

#[test]
fn each_predicate_has_upstreams_reason() {
    let port =
        |protocol: &str| json!({"ports": [{"containerPort": 1, "hostPort": 80, "protocol": protocol}]});
    let others = [pod("a", requesting("cpu", "1500m"), json!({})), pod("b", port("TCP"), json!({}))];
    let none = || json!({});
    for (container, spec, expected) in [
        (requesting("cpu", "500m"), json!({"nodeSelector": {"zone": "a"}}), "admit"),
        (
            requesting("cpu", "501m"),
            json!({"nodeSelector": {"zone": "b"}}),
            "OutOfcpu: Node didn't have enough resource: cpu, requested: 501, used: 1500, capacity: 2000",
        ),
        (none(), json!({"overhead": {"memory": "2Ki"}}), "OutOfmemory: "),
        (requesting("ephemeral-storage", "1"), none(), "OutOfephemeral-storage: "),
        (requesting("hugepages-2Mi", "2Mi"), none(), "OutOfhugepages-2Mi: "),
        (requesting("x.io/a", "2"), none(), "OutOfx.io/a: "),
        (requesting("x.io/unlisted", "2"), none(), "admit"),
        (requesting("x.io/device", "2"), none(), "admit"),
        (port("UDP"), none(), "admit"),
        (port("TCP"), none(), "NodePorts: Predicate NodePorts failed: node(s) didn't have free ports"),
        (none(), json!({"nodeSelector": {"zone": "b"}}), "NodeAffinity: Predicate NodeAffinity failed: "),
        (none(), json!({"os": {"name": "windows"}, "nodeSelector": {"zone": "b"}}), "PodOSNotSupported: "),
    ] {
        let found = verdict(&pod("new", container, spec), &others, "NoSchedule");
        assert!(found.starts_with(expected), "{found}, not {expected}");
    }
    let mut plain = pod("new", none(), none());
    assert!(verdict(&plain, &vec![plain.clone(); 4], "NoSchedule").starts_with("OutOfpods: "));
    assert!(verdict(&plain, &[], "NoExecute").starts_with("TaintToleration: "));
    plain.metadata.labels = Some([("kubernetes.io/os".to_owned(), "windows".to_owned())].into());
    assert!(verdict(&plain, &[], "NoSchedule").starts_with("PodOSSelectorNodeLabelDoesNotMatch: "));
}

#[test]
fn a_critical_pod_preempts_as_little_as_possible() {
    let critical = || json!({"priority": 2_000_000_000});
    let all = json!({"cpu": "1", "memory": "1"});
    let others = [
        pod("guaranteed", json!({"resources": {"requests": all, "limits": all}}), json!({})),
        pod("large", requesting("cpu", "600m"), json!({})),
        pod("small", requesting("cpu", "300m"), json!({})),
        pod("critical", requesting("cpu", "100m"), critical()),
    ];
    for (cpu, expected) in [
        ("0", "small"),
        ("300m", "small"),
        ("400m", "large"),
        ("900m", "large small"),
        ("1", "guaranteed"),
        ("1200m", "guaranteed small"),
    ] {
        assert_eq!(verdict(&pod("new", requesting("cpu", cpu), critical()), &others, "NoSchedule"), expected);
    }
    let found = verdict(&pod("new", requesting("cpu", "2"), critical()), &others, "NoSchedule");
    assert!(
        found.starts_with("UnexpectedAdmissionError: ") && found.ends_with("[(res: cpu, q: 100), ]"),
        "{found}"
    );
}
