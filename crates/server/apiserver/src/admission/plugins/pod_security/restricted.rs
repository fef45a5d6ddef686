//! The checks that the level `restricted` has beyond those of `baseline`, in upstream's order.

use std::collections::BTreeSet;

use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::CollectBTree;

use super::baseline::{describe_added_capabilities, masked_proc, seccomp_fields};
use super::violation::{
    Check, Violation, container_names_where, describe_containers, describe_offenders, join_quoted, pluralize,
    security_context_field, uses_user_namespace,
};
use crate::types::references::spec;

pub(super) static CHECKS: [Check; 7] = [
    Check { id: "allowPrivilegeEscalation", since: 8, evaluate: privilege_escalation },
    Check { id: "capabilities_restricted", since: 22, evaluate: capabilities },
    Check { id: "procMount_restricted", since: 35, evaluate: masked_proc },
    Check { id: "restrictedVolumes", since: 0, evaluate: volumes },
    Check { id: "runAsNonRoot", since: 0, evaluate: run_as_non_root },
    Check { id: "runAsUser", since: 23, evaluate: run_as_user },
    Check { id: "seccompProfile_restricted", since: 19, evaluate: seccomp },
];

/// The `baseline` checks that these replace, and since which version.
pub(super) const OVERRIDES: [(&str, u32); 4] = [
    ("capabilities_baseline", 22),
    ("procMount", 35),
    ("hostPathVolumes", 0),
    ("seccompProfile_baseline", 19),
];

const VOLUMES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];
const TRUE: Option<&Value> = Some(&Value::Bool(true));
const FALSE: Option<&Value> = Some(&Value::Bool(false));

/// Linux-specific checks do not apply to Windows pods.
fn is_windows(pod: &Value, minor: u32) -> bool {
    minor >= 25 && pod.str_at("/spec/os/name") == "windows"
}

fn privilege_escalation(pod: &Value, minor: u32) -> Option<Violation> {
    let forbidden = container_names_where(pod, |container| {
        security_context_field(container, "/allowPrivilegeEscalation") != FALSE
    });
    if forbidden.is_empty() || is_windows(pod, minor) {
        return None;
    }

    let offenders = describe_containers(&forbidden);
    let detail = format!("{offenders} must set securityContext.allowPrivilegeEscalation=false");
    Some(Violation::new("allowPrivilegeEscalation != false", detail))
}

fn capabilities(pod: &Value, minor: u32) -> Option<Violation> {
    if is_windows(pod, minor) {
        return None;
    }

    let not_dropping = container_names_where(pod, |container| {
        let dropped = security_context_field(container, "/capabilities/drop").and_then(Value::as_array);
        !dropped.into_iter().flatten().any(|name| name == "ALL")
    });

    let mut details = Vec::new();
    if !not_dropping.is_empty() {
        let offenders = describe_containers(&not_dropping);
        details.push(format!("{offenders} must set securityContext.capabilities.drop=[\"ALL\"]"));
    }
    details.extend(describe_added_capabilities(pod, &["NET_BIND_SERVICE"]));
    (!details.is_empty()).then(|| Violation::new("unrestricted capabilities", details.join("; ")))
}

fn volumes(pod: &Value, _: u32) -> Option<Violation> {
    let forbidden: Vec<&Value> = pod
        .array_at("/spec/volumes")
        .iter()
        .filter(|volume| !VOLUMES.contains(&volume_type(volume)))
        .collect();
    if forbidden.is_empty() {
        return None;
    }

    let kinds: BTreeSet<&str> = forbidden.iter().map(|volume| volume_type(volume)).collect_btree();
    let noun = pluralize(forbidden.len(), "volume", "volumes");
    let uses = pluralize(forbidden.len(), "uses", "use");
    let types = pluralize(kinds.len(), "restricted volume type", "restricted volume types");
    let names = join_quoted(forbidden.iter().map(|volume| volume.str_field("name")));
    let kinds = join_quoted(kinds);
    Some(Violation::new("restricted volume types", format!("{noun} {names} {uses} {types} {kinds}")))
}

fn volume_type(volume: &Value) -> &str {
    for (field, source) in volume.as_object().into_iter().flatten() {
        if field != "name" && !source.is_null() {
            return field;
        }
    }
    "unknown"
}

fn run_as_non_root(pod: &Value, minor: u32) -> Option<Violation> {
    if minor >= 35 && uses_user_namespace(pod) {
        return None;
    }

    let field = "/runAsNonRoot";
    let reason = "runAsNonRoot != true";
    if let Some(offenders) = describe_offenders(pod, |holder| security_context_field(holder, field) == FALSE)
    {
        return Some(Violation::new(
            reason,
            format!("{offenders} must not set securityContext.runAsNonRoot=false"),
        ));
    }

    // Containers inherit the pod's value.
    if security_context_field(spec(pod), field) == TRUE {
        return None;
    }
    let unset = describe_containers_without(pod, field)?;
    Some(Violation::new(reason, format!("pod or {unset} must set securityContext.runAsNonRoot=true")))
}

fn run_as_user(pod: &Value, minor: u32) -> Option<Violation> {
    if minor >= 35 && uses_user_namespace(pod) {
        return None;
    }

    let offenders = describe_offenders(pod, |holder| {
        security_context_field(holder, "/runAsUser").and_then(Value::as_i64) == Some(0)
    })?;
    Some(Violation::new("runAsUser=0", format!("{offenders} must not set runAsUser=0")))
}

fn seccomp(pod: &Value, minor: u32) -> Option<Violation> {
    if is_windows(pod, minor) {
        return None;
    }
    if let Some(forbidden) = seccomp_fields(pod) {
        return Some(forbidden);
    }

    let field = "/seccompProfile";
    if security_context_field(spec(pod), field).is_some() {
        return None;
    }
    let unset = describe_containers_without(pod, field)?;
    let wanted = "must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"";
    Some(Violation::new("seccompProfile", format!("pod or {unset} {wanted}")))
}

/// Names the containers whose security context lacks a field, if there are any.
fn describe_containers_without(pod: &Value, field: &str) -> Option<String> {
    let names = container_names_where(pod, |container| security_context_field(container, field).is_none());
    if names.is_empty() { None } else { Some(describe_containers(&names)) }
}
