//! Keeps the Node's conditions equal to a report and the findings. A healthy Node has none of them, and so looks as it does upstream.

use api_client::Api;
use api_machinery::clock::rfc3339;
use k8s_openapi::api::core::v1::{Node, NodeCondition};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use pod_rules::node_problems;
use serde_json::{Value, json};

use crate::findings::{Finding, TEST_FAILED};
use crate::node::TestedNode;
use crate::report::Report;

pub async fn publish(node: &TestedNode, report: Option<&Report>, findings: &[Finding]) -> kube::Result<()> {
    let api = Api::<Node>::all(node.kubelet_client.clone());
    let name = &node.settings.name;
    let stored = api.get(name).await?.status.and_then(|status| status.conditions).unwrap_or_default();

    let changes = plan_changes(&stored, report, findings, node.context.clock.now());
    if !changes.is_empty() {
        let patch = json!({"status": {"conditions": changes}});
        api.patch_status(name, &PatchParams::default(), &Patch::Strategic(patch)).await?;
    }
    Ok(())
}

/// The entries of a strategic merge patch. There is no report until the agent's first test has ended.
fn plan_changes(
    stored: &[NodeCondition],
    report: Option<&Report>,
    findings: &[Finding],
    now: Timestamp,
) -> Vec<Value> {
    let mut changes = Vec::new();
    for kind in node_problems::ALL {
        let old = stored.iter().find(|condition| condition.type_ == kind);
        let Some((reason, message)) = problem(kind, report, findings) else {
            if old.is_some_and(|old| is_over(old, report)) {
                changes.push(json!({"type": kind, "$patch": "delete"}));
            }
            continue;
        };

        if old.is_none_or(|old| old.message.as_ref() != Some(&message)) {
            let since = old.and_then(|old| old.last_transition_time.as_ref()).map_or(now, |time| time.0);
            changes.push(json!({
                "type": kind, "status": "True", "reason": reason, "message": message,
                "lastHeartbeatTime": rfc3339(now), "lastTransitionTime": rfc3339(since),
            }));
        }
    }
    changes
}

/// The reason and the message of a condition, if it is true.
fn problem(kind: &str, report: Option<&Report>, findings: &[Finding]) -> Option<(&'static str, String)> {
    let mut reason = None;
    let mut messages = Vec::new();
    if let Some(message) = report.and_then(|report| report.problem(kind)) {
        reason = Some(TEST_FAILED);
        messages.push(message);
    }

    for finding in findings.iter().filter(|finding| finding.condition == kind) {
        reason.get_or_insert(finding.reason);
        messages.push(finding.message.clone());
    }
    Some((reason?, messages.join("\n")))
}

/// For a condition that nothing reports now. What a test has found stands until a test has had a result.
fn is_over(old: &NodeCondition, report: Option<&Report>) -> bool {
    let Some(report) = report else { return false };
    old.reason.as_deref() != Some(TEST_FAILED) || !report.is_postponed(&old.type_)
}

#[cfg(test)]
mod tests {
    use pod_rules::node_problems::{POD_NETWORK_PROBLEM, PODS_CANNOT_START, PROCESS_PROBLEM};

    use super::*;
    use crate::report::{Check, Outcome};

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn report(condition: &str, outcome: Outcome) -> Report {
        Report::new(vec![Check::new(condition, outcome, "a check")])
    }

    fn stored(changes: Vec<Value>) -> Vec<NodeCondition> {
        serde_json::from_value(changes.into()).expect("conditions")
    }

    #[test]
    fn a_failure_stands_until_its_check_has_had_an_answer() {
        let changes = |stored: &[NodeCondition], outcome| {
            plan_changes(stored, Some(&report(POD_NETWORK_PROBLEM, outcome)), &[], NOW)
        };
        assert!(changes(&[], Outcome::Passed).is_empty());

        let stored = stored(changes(&[], Outcome::Failed));
        assert!(changes(&stored, Outcome::Failed).is_empty());
        assert!(changes(&stored, Outcome::Postponed).is_empty());
        assert!(plan_changes(&stored, None, &[], NOW).is_empty());

        let no_runtime = report(PODS_CANNOT_START, Outcome::Postponed);
        assert!(plan_changes(&stored, Some(&no_runtime), &[], NOW).is_empty());
        assert_eq!(
            changes(&stored, Outcome::Passed),
            [json!({"type": POD_NETWORK_PROBLEM, "$patch": "delete"})]
        );
    }

    #[test]
    fn a_failure_from_before_an_upgrade_stands_until_a_test_passes() {
        let fixture = include_str!("../../../testing/e2e/fixtures/node-state/node-f59f7a7e.json");
        let node: Node = serde_json::from_str(fixture).expect("a Node");
        let stored = node.status.and_then(|status| status.conditions).expect("conditions");
        let changes = |outcome| plan_changes(&stored, Some(&report(PODS_CANNOT_START, outcome)), &[], NOW);

        let removals: Vec<_> =
            stored.iter().map(|old| json!({"type": old.type_, "$patch": "delete"})).collect();
        assert!(!changes(Outcome::Postponed).contains(&removals[0]));
        assert_eq!(changes(Outcome::Passed), removals);
    }

    #[test]
    fn a_finding_comes_and_goes_whatever_the_test_says() {
        let findings = [Finding::new(PROCESS_PROBLEM, "ProcessKeepsFailing", "DNS keeps failing", "Wait.")];
        for outcome in [Outcome::Passed, Outcome::Postponed] {
            let report = report(PODS_CANNOT_START, outcome);
            let stored = stored(plan_changes(&[], Some(&report), &findings, NOW));
            assert_eq!(stored[0].reason.as_deref(), Some("ProcessKeepsFailing"));

            let afterwards = plan_changes(&stored, Some(&report), &[], NOW);
            assert_eq!(afterwards, [json!({"type": PROCESS_PROBLEM, "$patch": "delete"})]);
        }
    }
}
