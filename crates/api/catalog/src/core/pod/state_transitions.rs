//! A status update may not report a terminated container as running or waiting again, unless that container restarts.

use std::collections::BTreeSet;

use api_machinery::field::Errors;
use serde_json::Value;
use small_code::CollectBTree;

use crate::at::At;
use crate::fill::{at, items, text};

/// Whether the container with this name in a pod spec restarts after this exit code.
type MayRestart = fn(spec: &Value, name: &str, exit_code: i64) -> bool;

/// Follows upstream's `ValidateContainerStateTransition` and its variants for init and ephemeral containers.
pub(super) fn validate(status: &At, old_status: &At, spec: &Value, errors: &mut Errors) {
    let lists: [(&str, MayRestart); 3] = [
        ("containerStatuses", regular_container_restarts),
        ("initContainerStatuses", init_container_restarts),
        ("ephemeralContainerStatuses", |_, _, _| false),
    ];
    for (list, may_restart) in lists {
        forbid_leaving_terminated(&status.get(list), &old_status.get(list), spec, may_restart, errors);
    }
}

fn forbid_leaving_terminated(new: &At, old: &At, spec: &Value, may_restart: MayRestart, errors: &mut Errors) {
    let not_terminated: BTreeSet<&str> = new
        .array()
        .iter()
        .filter(|status| at(status, &["state", "terminated"]).is_none())
        .map(|status| text(status, "name"))
        .collect_btree();

    for (index, before) in old.array().iter().enumerate() {
        let Some(terminated) = at(before, &["state", "terminated"]) else { continue };
        let name = text(before, "name");
        let exit_code = terminated["exitCode"].as_i64().unwrap_or(0);
        if not_terminated.contains(name) && !may_restart(spec, name, exit_code) {
            new.index(index)
                .get("state")
                .forbidden(errors, "may not be transitioned to non-terminated state");
        }
    }
}

fn regular_container_restarts(spec: &Value, name: &str, exit_code: i64) -> bool {
    container_restarts(spec, "containers", name, exit_code)
}

/// The pod's policy is enough for an init container, because all of them run again in a new sandbox.
fn init_container_restarts(spec: &Value, name: &str, exit_code: i64) -> bool {
    policy_restarts(spec, exit_code) || container_restarts(spec, "initContainers", name, exit_code)
}

/// A container's own rules come first, then its own policy, then the pod's.
fn container_restarts(spec: &Value, list: &str, name: &str, exit_code: i64) -> bool {
    let Some(container) = items(spec, list).find(|container| text(container, "name") == name) else {
        return false;
    };

    let policy_holder = if text(container, "restartPolicy").is_empty() { spec } else { container };
    items(container, "restartPolicyRules").any(|rule| rule_matches(rule, exit_code))
        || policy_restarts(policy_holder, exit_code)
        || has_rule_to_restart_all(spec)
}

/// Whether the `restartPolicy` of a pod spec or of a container restarts after this exit code.
fn policy_restarts(holder: &Value, exit_code: i64) -> bool {
    match text(holder, "restartPolicy") {
        "Always" => true,
        "OnFailure" => exit_code != 0,
        _ => false,
    }
}

fn rule_matches(rule: &Value, exit_code: i64) -> bool {
    let codes = &rule["exitCodes"];
    let is_listed = codes["values"].as_array().is_some_and(|values| values.contains(&exit_code.into()));
    is_listed == (codes["operator"] == "In")
}

fn has_rule_to_restart_all(spec: &Value) -> bool {
    items(spec, "containers")
        .chain(items(spec, "initContainers"))
        .flat_map(|container| items(container, "restartPolicyRules"))
        .any(|rule| rule["action"] == "RestartAllContainers")
}
