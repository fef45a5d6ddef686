//! Validation of a JobSpec, in a Job or in a CronJob's template: counts, failure policy and success policy.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use serde_json::Value;

use super::indexes;
use crate::at::At;
use crate::check;
use crate::core::pod;
use crate::fill::{Fill, each_mut, fill};

const MAX_INDEXED: i64 = 100_000;
/// The limit of parallelism and of failed indexes with more completions than [`MAX_INDEXED`].
const MAX_WITH_MANY_COMPLETIONS: i64 = 10_000;
const MAX_RULES: usize = 20;
const MAX_EXIT_CODES: usize = 255;
const MAX_MANAGED_BY: usize = 63;
const MAX_SUCCEEDED_INDEXES: usize = 64 << 10;
const NEEDS_INDEXED: &str = "requires indexed completion mode";

pub(super) fn default_failure_policy(spec: &mut Value) {
    let Some(policy) = spec.get_mut("podFailurePolicy") else { return };
    for pattern in each_mut(policy, "rules").flat_map(|rule| each_mut(rule, "onPodConditions")) {
        fill(pattern, &[("status", Fill::Text("True"))]);
    }
}

/// Follows upstream's `validateJobSpec`.
pub(super) fn validate(spec: &At, errors: &mut Errors) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        check::not_negative(&spec.get(field), errors);
    }
    if spec.get("maxFailedIndexes").is_set() && !spec.get("backoffLimitPerIndex").is_set() {
        spec.get("backoffLimitPerIndex").required(errors, "when maxFailedIndexes is specified");
    }

    let manager = spec.get("managedBy");
    if manager.is_set() {
        crate::networking::validate_domain_prefixed_path(&manager, errors);
        if manager.text().len() > MAX_MANAGED_BY {
            manager.too_long(errors, MAX_MANAGED_BY);
        }
    }
    validate_completion_mode(spec, errors);

    let failure = spec.get("podFailurePolicy");
    check::max_items(&failure.get("rules"), MAX_RULES, errors);
    for rule in failure.get("rules").items() {
        validate_failure_rule(&rule, spec, errors);
    }

    let success = spec.get("successPolicy");
    if success.is_set() {
        if spec.get("completionMode").text() == "Indexed" {
            let completions = spec.get("completions").int().unwrap_or(0);
            validate_success_rules(&success.get("rules"), completions, errors);
        } else {
            success.invalid(errors, NEEDS_INDEXED);
        }
    }

    let replacements: &[&str] =
        if failure.is_set() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    check::one_of(&spec.get("podReplacementPolicy"), replacements, errors);

    let template = spec.get("template");
    pod::validate::template(&template, errors);
    let pod = template.get("spec");
    let policy = pod.get("restartPolicy");
    match policy.text() {
        // Pods default to `Always`, which a Job cannot use, so that value is reported as missing.
        "" | "Always" => policy.required_value(errors, &["OnFailure", "Never"]),
        "OnFailure" if failure.is_set() => {
            policy.invalid(errors, "only \"Never\" is supported when podFailurePolicy is specified")
        }
        _ => check::one_of(&policy, &["OnFailure", "Never"], errors),
    }
}

fn validate_completion_mode(spec: &At, errors: &mut Errors) {
    let mode = spec.get("completionMode");
    let completions = spec.get("completions");
    let parallelism = spec.get("parallelism");
    let per_index = spec.get("backoffLimitPerIndex");
    let max_failed = spec.get("maxFailedIndexes");

    check::one_of(&mode, &["NonIndexed", "Indexed"], errors);
    if !mode.is_set() || mode.text() == "NonIndexed" {
        for at in [&per_index, &max_failed].into_iter().filter(|at| at.is_set()) {
            at.invalid(errors, NEEDS_INDEXED);
        }
    }
    if mode.text() != "Indexed" {
        return;
    }

    let exceeds = |at: &At, max: i64| at.int().is_some_and(|count| count > max);
    if !completions.is_set() {
        completions.required(errors, "when completion mode is Indexed");
    }
    if exceeds(&parallelism, MAX_INDEXED) {
        parallelism.invalid(
            errors,
            format!("must be less than or equal to {MAX_INDEXED} when completion mode is Indexed"),
        );
    }

    if completions.int().is_some_and(|completions| exceeds(&max_failed, completions)) {
        max_failed.invalid(errors, "must be less than or equal to completions");
    }
    if exceeds(&max_failed, MAX_INDEXED) {
        max_failed.invalid(errors, format!("must be less than or equal to {MAX_INDEXED}"));
    }

    if exceeds(&completions, MAX_INDEXED) && per_index.is_set() {
        if !max_failed.is_set() {
            max_failed
                .required(errors, &format!("must be specified when completions is above {MAX_INDEXED}"));
        }
        for count in [&parallelism, &max_failed] {
            if exceeds(count, MAX_WITH_MANY_COMPLETIONS) {
                let detail = format!(
                    "must be less than or equal to {MAX_WITH_MANY_COMPLETIONS} when completions are above \
                     {MAX_INDEXED} and used with backoff limit per index"
                );
                count.invalid(errors, detail);
            }
        }
    }
}

/// As [`check::required_one_of`], with the values in the message of a missing one.
fn validate_required_choice(at: &At, supported: &[&str], errors: &mut Errors) {
    if at.is_empty() {
        return at.required(errors, &format!("valid values: [\"{}\"]", supported.join("\" \"")));
    }
    check::one_of(at, supported, errors);
}

/// Follows upstream's `validatePodFailurePolicyRule`.
fn validate_failure_rule(rule: &At, spec: &At, errors: &mut Errors) {
    let action = rule.get("action");
    let codes = rule.get("onExitCodes");
    let conditions = rule.get("onPodConditions");

    validate_required_choice(&action, &["Count", "FailIndex", "FailJob", "Ignore"], errors);
    if action.text() == "FailIndex" && !spec.get("backoffLimitPerIndex").is_set() {
        action.invalid(errors, "requires the backoffLimitPerIndex to be set");
    }

    if codes.is_set() {
        validate_exit_codes(&codes, &spec.get("template").get("spec"), errors);
    }
    check::max_items(&conditions, MAX_RULES, errors);
    for pattern in conditions.items() {
        pod::scheduling::validate_qualified_name(&pattern.get("type"), errors);
        validate_required_choice(&pattern.get("status"), &["False", "True", "Unknown"], errors);
    }

    match (codes.is_set(), !conditions.is_empty()) {
        (true, true) => rule.invalid_without_value(
            errors,
            "specifying both OnExitCodes and OnPodConditions is not supported",
        ),
        (false, false) => rule
            .invalid_without_value(errors, "specifying one of OnExitCodes and OnPodConditions is required"),
        _ => {}
    }
}

fn validate_exit_codes(codes: &At, pod: &At, errors: &mut Errors) {
    let operator = codes.get("operator");
    let container = codes.get("containerName");
    let values = codes.get("values");
    validate_required_choice(&operator, &["In", "NotIn"], errors);

    let named_in =
        |list: &str| pod.get(list).array().iter().any(|candidate| candidate["name"] == container.text());
    if container.is_set() && !named_in("containers") && !named_in("initContainers") {
        container.invalid(errors, "must be one of the container or initContainer names in the pod template");
    }

    if values.is_empty() {
        values.invalid(errors, "at least one value is required");
    }
    check::max_items(&values, MAX_EXIT_CODES, errors);

    let mut seen = BTreeSet::new();
    for value in values.items() {
        if operator.text() == "In" && value.int() == Some(0) {
            value.invalid(errors, "must not be 0 for the In operator");
        }
        if !seen.insert(value.int()) {
            value.duplicate(errors);
        }
    }

    if !values.array().iter().map(Value::as_i64).is_sorted() {
        values.invalid(errors, "must be ordered");
    }
}

/// Follows upstream's `validateSuccessPolicy`.
fn validate_success_rules(rules: &At, completions: i64, errors: &mut Errors) {
    if rules.is_empty() {
        rules.required(errors, "at least one rules must be specified when the successPolicy is specified");
    }
    check::max_items(rules, MAX_RULES, errors);

    for rule in rules.items() {
        let count = rule.get("succeededCount");
        let listed = rule.get("succeededIndexes");
        if !count.is_set() && !listed.is_set() {
            rule.required(errors, "at least one of succeededCount or succeededIndexes must be specified");
        }

        if listed.text().len() > MAX_SUCCEEDED_INDEXES {
            listed.too_long(errors, MAX_SUCCEEDED_INDEXES);
        }
        let intervals = indexes::parse(listed.text(), completions).unwrap_or_else(|problem| {
            listed.invalid(errors, format!("error parsing succeededIndexes: {problem}"));
            Vec::new()
        });
        let total: i64 = intervals.iter().map(|interval| interval.last - interval.first + 1).sum();

        check::not_negative(&count, errors);
        if count.int() > Some(completions) {
            count.invalid(
                errors,
                format!("must be less than or equal to {completions} (the number of specified completions)"),
            );
        }
        if listed.is_set() && count.int() > Some(total) {
            count.invalid(errors, format!("must be less than or equal to {total} (the number of indexes in the specified succeededIndexes field)"));
        }
    }
}
