//! Evaluates `podFailurePolicy` and `successPolicy`. Pure.

use api_client::ObjectKey;
use k8s_openapi::api::batch::v1::{
    Job, PodFailurePolicyOnExitCodesRequirement, PodFailurePolicyOnPodConditionsPattern, SuccessPolicyRule,
};
use pod_rules::partial::PartialPod;
use pod_rules::view::PodView;

use super::indexes::{self, Indexes};
use super::pod;

/// The action of a pod failure policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Count,
    Ignore,
    FailIndex,
    FailJob(String),
}

/// The verdict of the first rule that a failed pod matches (upstream's `matchPodFailurePolicy`).
pub(crate) fn evaluate(job: &Job, failed: &PartialPod) -> Verdict {
    let policy = job.spec.as_ref().and_then(|spec| spec.pod_failure_policy.as_ref());
    for (number, rule) in policy.into_iter().flat_map(|policy| &policy.rules).enumerate() {
        let codes = rule.on_exit_codes.as_ref().and_then(|codes| match_exit_code(failed, codes));
        let conditions = rule.on_pod_conditions.as_deref().unwrap_or_default();
        let Some(what) = codes.or_else(|| match_condition(failed, conditions)) else { continue };

        return match rule.action.as_str() {
            "Ignore" => Verdict::Ignore,
            "FailIndex" => Verdict::FailIndex,
            "FailJob" => Verdict::FailJob(format!("{what} matching FailJob rule at index {number}")),
            _ => Verdict::Count,
        };
    }
    Verdict::Count
}

/// A container whose exit code matches the rule. Exit code 0 never matches.
fn match_exit_code(pod: &PartialPod, rule: &PodFailurePolicyOnExitCodesRequirement) -> Option<String> {
    for container in pod::containers(pod) {
        let name = &container.name;
        if rule.container_name.as_ref().is_some_and(|wanted| wanted != name) {
            continue;
        }
        let Some(terminated) = container.state.as_ref().and_then(|state| state.terminated.as_ref()) else {
            continue;
        };

        let code = terminated.exit_code;
        let listed = rule.values.contains(&code);
        let matches = if rule.operator == "NotIn" { !listed } else { listed };
        if code != 0 && matches {
            return Some(format!(
                "Container {name} for pod {} failed with exit code {code}",
                ObjectKey::of(pod)
            ));
        }
    }
    None
}

fn match_condition(pod: &PartialPod, patterns: &[PodFailurePolicyOnPodConditionsPattern]) -> Option<String> {
    let found = pod.conditions()?.iter().find(|condition| {
        patterns.iter().any(|pattern| {
            pattern.type_ == condition.type_
                && pattern.status.as_deref().unwrap_or("True") == condition.status
        })
    })?;
    Some(format!("Pod {} has condition {}", ObjectKey::of(pod), found.type_))
}

/// Which rule of the success policy the succeeded indexes meet, if any.
pub(crate) fn matching_success_rule(job: &Job, succeeded: &Indexes, completions: i32) -> Option<usize> {
    let policy = job.spec.as_ref()?.success_policy.as_ref()?;
    policy.rules.iter().position(|rule| meets_success_rule(rule, succeeded, completions))
}

fn meets_success_rule(rule: &SuccessPolicyRule, succeeded: &Indexes, completions: i32) -> bool {
    let reaches_count = |done: usize| {
        rule.succeeded_count.and_then(|count| usize::try_from(count).ok()).is_some_and(|count| done >= count)
    };
    let Some(listed) = &rule.succeeded_indexes else { return reaches_count(succeeded.len()) };

    // A scale-down may have removed some of the listed indexes, or all: then the rule is met by the rest, or never.
    // The intervals are only counted, because one may hold two billion indexes. Validation keeps them from overlapping.
    let mut required = 0;
    let mut done = 0;
    for interval in indexes::intervals(listed, completions) {
        done += succeeded.count_within(&interval);
        required += interval.count();
    }
    done > 0 && (done == required || reaches_count(done))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_success_rule_may_list_billions_of_indexes() {
        let rule = SuccessPolicyRule {
            succeeded_indexes: Some("1-2000000000".to_owned()),
            succeeded_count: Some(2),
        };

        assert!(!meets_success_rule(&rule, &indexes::parse("0,1", i32::MAX), i32::MAX));
        assert!(meets_success_rule(&rule, &indexes::parse("1,2000000000", i32::MAX), i32::MAX));
    }
}
