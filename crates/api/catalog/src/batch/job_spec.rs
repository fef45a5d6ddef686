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

pub(super) fn validate(spec: &At, e: &mut Errors) {
    for field in [
        "parallelism",
        "completions",
        "activeDeadlineSeconds",
        "backoffLimit",
        "ttlSecondsAfterFinished",
        "backoffLimitPerIndex",
        "maxFailedIndexes",
    ] {
        check::not_negative(&spec.get(field), e);
    }
    if spec.get("maxFailedIndexes").is_set() && !spec.get("backoffLimitPerIndex").is_set() {
        spec.get("backoffLimitPerIndex").required(e, "when maxFailedIndexes is specified");
    }
    let manager = spec.get("managedBy");
    if manager.is_set() {
        crate::networking::domain_prefixed_path(&manager, e);
        if manager.text().len() > MAX_MANAGED_BY {
            manager.too_long(e, MAX_MANAGED_BY);
        }
    }
    completion_mode(spec, e);
    let failure = spec.get("podFailurePolicy");
    let success = spec.get("successPolicy");
    at_most(&failure.get("rules"), MAX_RULES, e);
    failure.get("rules").items().for_each(|rule| failure_rule(&rule, spec, e));
    match spec.get("completionMode").text() {
        _ if !success.is_set() => {}
        "Indexed" => success_rules(&success.get("rules"), spec.get("completions").int().unwrap_or(0), e),
        _ => success.invalid(e, NEEDS_INDEXED),
    }
    let replacements: &[&str] =
        if failure.is_set() { &["Failed"] } else { &["Failed", "TerminatingOrFailed"] };
    check::one_of(&spec.get("podReplacementPolicy"), replacements, e);
    let template = spec.get("template");
    pod::validate::template(&template, e);
    let pod = template.get("spec");
    let policy = pod.get("restartPolicy");
    match policy.text() {
        // The default of pods does not suit a Job, which has none of its own.
        "" | "Always" => policy.required_value(e, &["OnFailure", "Never"]),
        "OnFailure" if failure.is_set() => {
            policy.invalid(e, "only \"Never\" is supported when podFailurePolicy is specified")
        }
        _ => check::one_of(&policy, &["OnFailure", "Never"], e),
    }
}

fn at_most(list: &At, most: usize, e: &mut Errors) {
    if list.len() > most {
        list.too_many(e, list.len(), most);
    }
}

fn completion_mode(spec: &At, e: &mut Errors) {
    let mode = spec.get("completionMode");
    let completions = spec.get("completions");
    let parallelism = spec.get("parallelism");
    let per_index = spec.get("backoffLimitPerIndex");
    let failed = spec.get("maxFailedIndexes");
    check::one_of(&mode, &["NonIndexed", "Indexed"], e);
    if !mode.is_set() || mode.text() == "NonIndexed" {
        [&per_index, &failed]
            .into_iter()
            .filter(|at| at.is_set())
            .for_each(|at| at.invalid(e, NEEDS_INDEXED));
    }
    if mode.text() != "Indexed" {
        return;
    }
    let above = |at: &At, most: i64| at.int().is_some_and(|count| count > most);
    if !completions.is_set() {
        completions.required(e, "when completion mode is Indexed");
    }
    if above(&parallelism, MAX_INDEXED) {
        parallelism.invalid(
            e,
            format!("must be less than or equal to {MAX_INDEXED} when completion mode is Indexed"),
        );
    }
    if completions.int().is_some_and(|completions| above(&failed, completions)) {
        failed.invalid(e, "must be less than or equal to completions");
    }
    if above(&failed, MAX_INDEXED) {
        failed.invalid(e, format!("must be less than or equal to {MAX_INDEXED}"));
    }
    if above(&completions, MAX_INDEXED) && per_index.is_set() {
        if !failed.is_set() {
            failed.required(e, &format!("must be specified when completions is above {MAX_INDEXED}"));
        }
        for count in
            [&parallelism, &failed].into_iter().filter(|count| above(count, MAX_WITH_MANY_COMPLETIONS))
        {
            count.invalid(e, format!("must be less than or equal to {MAX_WITH_MANY_COMPLETIONS} when completions are above {MAX_INDEXED} and used with backoff limit per index"));
        }
    }
}

/// As [`check::required_one_of`], with the values in the message of a missing one.
fn required_choice(at: &At, supported: &[&str], e: &mut Errors) {
    if at.is_empty() {
        return at.required(e, &format!("valid values: [\"{}\"]", supported.join("\" \"")));
    }
    check::one_of(at, supported, e);
}

fn failure_rule(rule: &At, spec: &At, e: &mut Errors) {
    let action = rule.get("action");
    let codes = rule.get("onExitCodes");
    let conditions = rule.get("onPodConditions");
    required_choice(&action, &["Count", "FailIndex", "FailJob", "Ignore"], e);
    if action.text() == "FailIndex" && !spec.get("backoffLimitPerIndex").is_set() {
        action.invalid(e, "requires the backoffLimitPerIndex to be set");
    }
    if codes.is_set() {
        exit_codes(&codes, &spec.get("template").get("spec"), e);
    }
    at_most(&conditions, MAX_RULES, e);
    for pattern in conditions.items() {
        pod::scheduling::qualified(&pattern.get("type"), e);
        required_choice(&pattern.get("status"), &["False", "True", "Unknown"], e);
    }
    match (codes.is_set(), !conditions.is_empty()) {
        (true, true) => {
            rule.invalid_without_value(e, "specifying both OnExitCodes and OnPodConditions is not supported")
        }
        (false, false) => {
            rule.invalid_without_value(e, "specifying one of OnExitCodes and OnPodConditions is required")
        }
        _ => {}
    }
}

fn exit_codes(codes: &At, pod: &At, e: &mut Errors) {
    let operator = codes.get("operator");
    let container = codes.get("containerName");
    let values = codes.get("values");
    required_choice(&operator, &["In", "NotIn"], e);
    let named_in = |list: &str| pod.get(list).array().iter().any(|one| one["name"] == container.text());
    if container.is_set() && !named_in("containers") && !named_in("initContainers") {
        container.invalid(e, "must be one of the container or initContainer names in the pod template");
    }
    if values.is_empty() {
        values.invalid(e, "at least one value is required");
    }
    at_most(&values, MAX_EXIT_CODES, e);
    let mut seen = BTreeSet::new();
    for value in values.items() {
        if operator.text() == "In" && value.int() == Some(0) {
            value.invalid(e, "must not be 0 for the In operator");
        }
        if !seen.insert(value.int()) {
            value.duplicate(e);
        }
    }
    if !values.array().iter().map(Value::as_i64).is_sorted() {
        values.invalid(e, "must be ordered");
    }
}

fn success_rules(rules: &At, completions: i64, e: &mut Errors) {
    if rules.is_empty() {
        rules.required(e, "at least one rules must be specified when the successPolicy is specified");
    }
    at_most(rules, MAX_RULES, e);
    for rule in rules.items() {
        let count = rule.get("succeededCount");
        let listed = rule.get("succeededIndexes");
        if !count.is_set() && !listed.is_set() {
            rule.required(e, "at least one of succeededCount or succeededIndexes must be specified");
        }
        if listed.text().len() > MAX_SUCCEEDED_INDEXES {
            listed.too_long(e, MAX_SUCCEEDED_INDEXES);
        }
        let intervals = indexes::parse(listed.text(), completions).unwrap_or_else(|problem| {
            listed.invalid(e, format!("error parsing succeededIndexes: {problem}"));
            Vec::new()
        });
        let total: i64 = intervals.iter().map(|(first, last)| last - first + 1).sum();
        check::not_negative(&count, e);
        if count.int() > Some(completions) {
            count.invalid(
                e,
                format!("must be less than or equal to {completions} (the number of specified completions)"),
            );
        }
        if listed.is_set() && count.int() > Some(total) {
            count.invalid(e, format!("must be less than or equal to {total} (the number of indexes in the specified succeededIndexes field)"));
        }
    }
}
