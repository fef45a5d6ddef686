//! The wording of violations, and helpers that the checks share.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::StableSort;

use crate::types::references::containers;

pub(super) const SECCOMP_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
pub(super) const SECCOMP_CONTAINER: &str = "container.seccomp.security.alpha.kubernetes.io/";

/// One control of the Pod Security Standards.
pub(super) struct Check {
    /// Upstream's name.
    pub id: &'static str,
    /// The minor version of Kubernetes that introduced it.
    pub since: u32,
    /// Evaluates a pod as of a minor version.
    pub evaluate: fn(&Value, u32) -> Option<Violation>,
}

/// A failed check and its details.
pub(super) struct Violation {
    reason: String,
    detail: String,
}

impl Violation {
    pub(super) fn new(reason: impl Into<String>, detail: impl Into<String>) -> Violation {
        Violation { reason: reason.into(), detail: detail.into() }
    }
}

pub(super) fn join_reasons(violations: &[Violation]) -> String {
    violations.iter().map(|violation| violation.reason.as_str()).collect::<Vec<_>>().join(", ")
}

pub(super) fn join_details(violations: &[Violation]) -> String {
    let shown = violations.iter().map(|violation| match violation.detail.as_str() {
        "" => violation.reason.clone(),
        detail => format!("{} ({detail})", violation.reason),
    });
    shown.collect::<Vec<_>>().join(", ")
}

/// `"a", "b"`.
pub(super) fn join_quoted<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let names: Vec<&str> = names.into_iter().collect();
    if names.is_empty() { String::new() } else { format!("\"{}\"", names.join("\", \"")) }
}

pub(super) fn pluralize<'a>(count: usize, one: &'a str, several: &'a str) -> &'a str {
    if count == 1 { one } else { several }
}

/// `container "a"` or `containers "a", "b"`.
pub(super) fn describe_containers(names: &[&str]) -> String {
    format!("{} {}", pluralize(names.len(), "container", "containers"), join_quoted(names.iter().copied()))
}

pub(super) fn container_names_where(pod: &Value, holds: impl Fn(&Value) -> bool) -> Vec<&str> {
    containers(pod)
        .filter(|container| holds(container))
        .map(|container| container.str_field("name"))
        .collect()
}

/// A field of the security context of a pod or a container, if it is set.
pub(super) fn security_context_field<'a>(holder: &'a Value, field: &str) -> Option<&'a Value> {
    holder.get("securityContext")?.pointer(field).filter(|value| !value.is_null())
}

/// Names where a bad value is set: the pod, containers, or both. `None` if nowhere.
pub(super) fn describe_offenders(pod: &Value, is_bad: impl Fn(&Value) -> bool) -> Option<String> {
    let mut offenders = Vec::new();
    if pod.get("spec").is_some_and(&is_bad) {
        offenders.push("pod".to_owned());
    }
    let containers = container_names_where(pod, &is_bad);
    if !containers.is_empty() {
        offenders.push(describe_containers(&containers));
    }

    if offenders.is_empty() { None } else { Some(offenders.join(" and ")) }
}

/// Values that are not allowed, in order, each once, at a field of the security context of the pod and its containers.
pub(super) fn forbidden_values<'a>(pod: &'a Value, field: &str, allowed: &[&str]) -> Vec<&'a str> {
    let holders = pod.get("spec").into_iter().chain(containers(pod));
    let found = holders.filter_map(|holder| security_context_field(holder, field)).filter_map(Value::as_str);
    let mut bad: Vec<&str> = found.filter(|value| !allowed.contains(value)).collect();
    bad.stable_sort();
    bad.dedup();
    bad
}

/// Whether the pod uses a user namespace, which relaxes some checks.
pub(super) fn uses_user_namespace(pod: &Value) -> bool {
    pod.pointer("/spec/hostUsers") == Some(&Value::Bool(false))
}
