//! Keeps the Node's conditions equal to a report. A healthy Node has none of them, and so looks as it does upstream.

use api_client::Api;
use api_machinery::clock::rfc3339;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use pod_rules::node_problems;
use serde_json::{Value, json};

use crate::node::TestedNode;
use crate::report::Report;

pub async fn publish(node: &TestedNode, report: &Report) -> kube::Result<()> {
    let api = Api::<Node>::all(node.kubelet_client.clone());
    let name = &node.settings.name;
    let stored = api.get(name).await?.status.and_then(|status| status.conditions).unwrap_or_default();

    let changes = plan_changes(&stored, report, node.context.clock.now());
    if !changes.is_empty() {
        let patch = json!({"status": {"conditions": changes}});
        api.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
    }
    Ok(())
}

/// The entries of a strategic merge patch.
fn plan_changes(stored: &[NodeCondition], report: &Report, now: Timestamp) -> Vec<Value> {
    let mut changes = Vec::new();
    for kind in node_problems::ALL {
        let old = stored.iter().find(|condition| condition.type_ == kind);
        let Some(message) = report.problem(kind) else {
            if old.is_some() && !report.is_postponed(kind) {
                changes.push(json!({"type": kind, "$patch": "delete"}));
            }
            continue;
        };

        if old.is_none_or(|old| old.message.as_ref() != Some(&message)) {
            let since = old.and_then(|old| old.last_transition_time.as_ref()).map_or(now, |time| time.0);
            changes.push(json!({
                "type": kind, "status": "True", "reason": "SelfTestFailed", "message": message,
                "lastHeartbeatTime": rfc3339(now), "lastTransitionTime": rfc3339(since),
            }));
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use pod_rules::node_problems::{POD_NETWORK_PROBLEM, PODS_CANNOT_START};

    use super::*;
    use crate::report::{Check, Outcome};

    #[test]
    fn a_failure_stands_until_its_check_has_had_an_answer() {
        let changes = |stored: &[NodeCondition], outcome| {
            plan_changes(
                stored,
                &Report::new(vec![Check::new(POD_NETWORK_PROBLEM, outcome, "no DNS")]),
                Timestamp::UNIX_EPOCH,
            )
        };
        assert!(changes(&[], Outcome::Passed).is_empty());

        let stored: Vec<NodeCondition> =
            serde_json::from_value(changes(&[], Outcome::Failed).into()).expect("conditions");
        assert!(changes(&stored, Outcome::Failed).is_empty());
        assert!(changes(&stored, Outcome::Postponed).is_empty());

        let no_runtime = Report::new(vec![Check::new(PODS_CANNOT_START, Outcome::Postponed, "no runtime")]);
        assert!(plan_changes(&stored, &no_runtime, Timestamp::UNIX_EPOCH).is_empty());
        assert_eq!(
            changes(&stored, Outcome::Passed),
            [json!({"type": POD_NETWORK_PROBLEM, "$patch": "delete"})]
        );
    }
}
