//! Tests of the node lifecycle plan.

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};

use super::plan::{Action, needs_check, plan};
use crate::node::plan::SHUTDOWN_TAINT;
use crate::provider::InstanceState;

fn node(ready: &str, taints: &[&str]) -> Node {
    let taints: Vec<Value> = taints.iter().map(|key| json!({"key": key, "effect": "NoSchedule"})).collect();
    let value = json!({
        "metadata": {"name": "n1", "resourceVersion": "7"}, "spec": {"taints": taints},
        "status": {"conditions": [{"type": "Ready", "status": ready}]},
    });
    serde_json::from_value(value).expect("a node")
}

#[test]
fn only_initialized_unready_nodes_are_checked() {
    let cases = [
        ("True", None, false),
        ("False", None, true),
        ("Unknown", None, true),
        ("Unknown", Some("node.cloudprovider.kubernetes.io/uninitialized"), false),
    ];
    for (ready, taint, expected) in cases {
        assert_eq!(needs_check(&node(ready, taint.as_slice())), expected, "{ready} {taint:?}");
    }
}

#[test]
fn an_instance_must_be_missing_twice() {
    let silent = node("Unknown", &[]);
    assert_eq!(plan(&silent, Some(InstanceState::Gone), false), Action::Recheck);
    assert_eq!(plan(&silent, Some(InstanceState::Gone), true), Action::Delete);
    assert_eq!(plan(&silent, Some(InstanceState::On), true), Action::Recheck);
    assert_eq!(plan(&node("True", &[]), None, true), Action::Nothing);
}

#[test]
fn the_taint_comes_and_goes_and_others_stay() {
    let taints = |action| match action {
        Action::Taint(change) => {
            assert_eq!(change["metadata"]["resourceVersion"], "7");
            change["spec"]["taints"].clone()
        }
        other => panic!("{other:?}"),
    };
    let own = json!({"key": "own", "effect": "NoSchedule"});
    let off = json!({"key": SHUTDOWN_TAINT, "effect": "NoSchedule"});
    assert_eq!(taints(plan(&node("Unknown", &["own"]), Some(InstanceState::Off), false)), json!([own, off]));
    let marked = node("Unknown", &["own", SHUTDOWN_TAINT]);
    assert_eq!(plan(&marked, Some(InstanceState::Off), false), Action::Recheck);
    assert_eq!(taints(plan(&marked, Some(InstanceState::On), false)), json!([own]));
    assert_eq!(taints(plan(&node("True", &[SHUTDOWN_TAINT]), None, false)), json!([]));
}
