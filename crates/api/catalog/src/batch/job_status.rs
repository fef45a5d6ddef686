//! Validation of `jobs/status`. Controllers named by `spec.managedBy` write it too, so its invariants are enforced here.

use std::collections::BTreeSet;

use api_machinery::clock;
use api_machinery::field::Errors;
use serde_json::Value;

use super::indexes;
use crate::at::At;
use crate::check;
use crate::fill::has_condition;

const COMPLETE: &str = "Complete";
const FAILED: &str = "Failed";
const FAILURE_TARGET: &str = "FailureTarget";
const CRITERIA_MET: &str = "SuccessCriteriaMet";

/// Follows upstream's `ValidateJobStatusUpdate`.
pub(super) fn validate(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    let spec = root.get("spec");
    let status = root.get("status");
    let old_status = old_root.get("status");

    validate_counts(&spec, &status, &old_status, errors);
    validate_conditions(&status.get("conditions"), new, old, errors);
    validate_times(&status, &old_status, new, old, errors);
    validate_index_sets(&spec, &status, errors);

    let uncounted = status.get("uncountedTerminatedPods");
    let mut seen = BTreeSet::new();
    for list in ["succeeded", "failed"] {
        for uid in uncounted.get(list).items() {
            if uid.is_empty() {
                uid.invalid_text(errors, "must not be empty");
            } else if !seen.insert(uid.text()) {
                uid.duplicate(errors);
            }
        }
    }

    if has_condition(new, COMPLETE) || has_condition(new, FAILED) {
        validate_finished(&spec, &status, errors);
    }
}

fn validate_finished(spec: &At, status: &At, errors: &mut Errors) {
    for field in ["active", "terminating"] {
        if status.get(field).int() > Some(0) {
            status.get(field).invalid(errors, format!("{field}>0 is invalid for finished job"));
        }
    }

    let never_started = spec.get("suspend").flag() && spec.get("completions").int() == Some(0);
    if !status.get("startTime").is_set() && !never_started {
        status.get("startTime").required(errors, "startTime is required for finished job");
    }

    let uncounted = status.get("uncountedTerminatedPods");
    if !uncounted.get("succeeded").is_empty() || !uncounted.get("failed").is_empty() {
        uncounted.invalid(errors, "must be empty for finished job");
    }
}

fn validate_counts(spec: &At, status: &At, old_status: &At, errors: &mut Errors) {
    let count = |status: &At, field: &str| status.get(field).int().unwrap_or(0);
    for field in ["active", "succeeded", "failed", "ready", "terminating"] {
        check::not_negative(&status.get(field), errors);
    }
    if status.get("ready").int() > Some(count(status, "active")) {
        status.get("ready").invalid(errors, "cannot set more ready pods than active");
    }

    // Scaling an elastic Indexed Job down drops completed indexes.
    let elastic = spec.get("completionMode").text() == "Indexed"
        && spec.get("completions").int() == spec.get("parallelism").int();
    for field in ["failed", "succeeded"] {
        if count(status, field) < count(old_status, field) && !(elastic && field == "succeeded") {
            status.get(field).invalid_as(
                errors,
                count(status, field),
                format!("cannot decrease the {field} counter"),
            );
        }
    }
}

fn validate_conditions(list: &At, new: &Value, old: &Value, errors: &mut Errors) {
    let mut reject = |detail: String| list.invalid_without_value(errors, &format!("cannot {detail}"));

    for (one, other) in [
        (COMPLETE, FAILED),
        (COMPLETE, FAILURE_TARGET),
        (CRITERIA_MET, FAILED),
        (CRITERIA_MET, FAILURE_TARGET),
    ] {
        if has_condition(new, one) && has_condition(new, other) {
            reject(format!("set {one}=True and {other}=true conditions"));
        }
    }

    for (terminal, interim) in [(FAILED, FAILURE_TARGET), (COMPLETE, CRITERIA_MET)] {
        if has_condition(new, terminal) && !has_condition(new, interim) {
            reject(format!("set {terminal}=True condition without the {interim}=true condition"));
        }
    }
    if new["spec"]["successPolicy"].is_object()
        && has_condition(new, COMPLETE)
        && !has_condition(new, CRITERIA_MET)
    {
        reject("set Complete=True for Job with SuccessPolicy unless SuccessCriteriaMet=True".to_owned());
    }

    for kind in [FAILED, COMPLETE, FAILURE_TARGET, CRITERIA_MET] {
        if has_condition(old, kind) && !has_condition(new, kind) {
            let qualifier = if kind == CRITERIA_MET { "" } else { "terminal " };
            reject(format!("disable the {qualifier}{kind}=True condition"));
        }
    }
    if has_condition(old, COMPLETE) && !has_condition(old, CRITERIA_MET) && has_condition(new, CRITERIA_MET) {
        reject("set SuccessCriteriaMet=True for Job already has Complete=true conditions".to_owned());
    }
}

fn validate_times(status: &At, old_status: &At, new: &Value, old: &Value, errors: &mut Errors) {
    let start = status.get("startTime");
    let end = status.get("completionTime");
    match (end.is_set(), has_condition(new, COMPLETE)) {
        (true, false) => {
            end.invalid(errors, "cannot set completionTime when there is no Complete=True condition")
        }
        (false, true) => end.required(errors, "completionTime is required for Complete jobs"),
        _ => {}
    }

    if let Some(started_at) = clock::parse(start.text())
        && let Some(completed_at) = clock::parse(end.text())
        && completed_at < started_at
    {
        end.invalid(errors, "must be equal to or after `startTime`");
    }
    if end.is_set() && old_status.get("completionTime").is_set() {
        check::immutable(&end, &old_status.get("completionTime"), errors);
    }

    // Resuming a Job starts its clock again.
    let suspended = new["spec"]["suspend"] == true || has_condition(old, "Suspended");
    if old_status.get("startTime").is_set()
        && start.value() != old_status.get("startTime").value()
        && !suspended
    {
        start.invalid(errors, "field is immutable for unsuspended job once set");
    }
}

fn validate_index_sets(spec: &At, status: &At, errors: &mut Errors) {
    let completed = status.get("completedIndexes");
    let failed = status.get("failedIndexes");
    let per_index = spec.get("backoffLimitPerIndex").is_set();

    if let Some(completions) = spec.get("completions").int() {
        if let Err(problem) = indexes::parse(completed.text(), completions) {
            completed.invalid(errors, format!("error parsing completedIndexes: {problem}"));
        }
        if per_index && let Err(problem) = indexes::parse(failed.text(), completions) {
            failed.invalid(errors, format!("error parsing failedIndexes: {problem}"));
        }
        if let Some(index) = indexes::overlap(completed.text(), failed.text(), completions) {
            failed.invalid(errors, format!("failedIndexes and completedIndexes overlap at index: {index}"));
        }
    }

    if !completed.is_empty() && spec.get("completionMode").text() != "Indexed" {
        completed.invalid(errors, "cannot set non-empty completedIndexes when non-indexed completion mode");
    }
    if failed.is_set() && !per_index {
        failed.invalid(errors, "cannot set non-null failedIndexes when backoffLimitPerIndex is null");
    }
}
