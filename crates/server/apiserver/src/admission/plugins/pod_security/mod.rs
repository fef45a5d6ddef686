//! PodSecurity: enforces the Pod Security Standards that namespace labels select.
//!
//! Violations of the `enforce` level are rejected and those of `warn` produce warnings, also for workload templates.
//! Tightening a namespace warns about its existing pods. Violations of `audit` become audit annotations.

mod baseline;
pub mod configuration;
mod levels;
mod metrics;
mod restricted;
mod violation;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::StableSort;

use self::configuration::PodSecuritySettings;
use self::levels::{Level, Policy, Standard};
pub use self::metrics::initialize_metrics;
use self::violation::Violation;
use super::{forbidden, is_core_resource};
use crate::types::references::spec;
use crate::types::telemetry;
use crate::types::{AdmissionRequest, Lookup, Operation, RequestInfo, Scan};

/// Pod subresources that cannot affect the checks.
const IGNORED_SUBRESOURCES: [&str; 8] =
    ["attach", "binding", "eviction", "exec", "log", "portforward", "proxy", "status"];
/// The location of the pod template in each workload resource.
const TEMPLATES: [(&str, &str, &str); 8] = [
    ("", "podtemplates", "/template"),
    ("", "replicationcontrollers", "/spec/template"),
    ("apps", "daemonsets", "/spec/template"),
    ("apps", "deployments", "/spec/template"),
    ("apps", "replicasets", "/spec/template"),
    ("apps", "statefulsets", "/spec/template"),
    ("batch", "cronjobs", "/spec/jobTemplate/spec/template"),
    ("batch", "jobs", "/spec/template"),
];
/// Pods that are checked when a namespace's level is tightened.
const MAX_CHECKED_PODS: usize = 3000;

/// Rejects the request, or returns warnings.
pub async fn validate(
    lookup: &dyn Lookup,
    settings: &PodSecuritySettings,
    request: &AdmissionRequest<'_>,
) -> Result<Vec<String>, ApiError> {
    let Some(object) = request.object.as_deref() else { return Ok(Vec::new()) };
    let resource = request.resource;
    if !matches!(request.operation, Operation::Create | Operation::Update) {
        return Ok(Vec::new());
    }

    if is_core_resource(request, "namespaces", "") {
        return validate_namespace(lookup, settings, request, object).await;
    }

    if resource.group.is_empty() && resource.plural == "pods" {
        let subresource = request.info.subresource.as_str();
        let is_insignificant = request.operation == Operation::Update
            && request.old.is_some_and(|old| !is_significant_update(object, old));
        if IGNORED_SUBRESOURCES.contains(&subresource)
            || is_insignificant
            || is_exempt(settings, request, object)
        {
            return Ok(Vec::new());
        }
        return validate_pod(&namespace_policy(lookup, settings, request).await?, request, object);
    }

    // As in upstream's `ValidatePodController`, a workload is never rejected. Its pods are.
    let Some(template) = pod_template(request, object) else { return Ok(Vec::new()) };
    if is_exempt(settings, request, template) {
        return Ok(Vec::new());
    }
    let policy = namespace_policy(lookup, settings, request).await?;
    audit(&policy, request, template);
    Ok(warn(&policy, request, template))
}

fn pod_template<'a>(request: &AdmissionRequest<'_>, workload: &'a Value) -> Option<&'a Value> {
    if !request.info.subresource.is_empty() {
        return None;
    }

    let resource = request.resource;
    let (_, _, pointer) =
        TEMPLATES.iter().find(|(group, plural, _)| resource.group == *group && resource.plural == *plural)?;
    workload.pointer(pointer).filter(|template| template.is_object())
}

fn is_exempt(settings: &PodSecuritySettings, request: &AdmissionRequest<'_>, pod: &Value) -> bool {
    let is_exempt = settings.exempts(request, pod);
    if is_exempt {
        metrics::record_exemption(request);
    }
    is_exempt
}

/// Whether an update of a workload has its template evaluated.
pub async fn reads_template(lookup: &dyn Lookup, settings: &PodSecuritySettings, info: &RequestInfo) -> bool {
    if info.resource == "pods" || !info.subresource.is_empty() {
        return false;
    }
    let Ok(Some(namespace)) = lookup.get("", "namespaces", "", &info.namespace).await else { return true };
    let (policy, _) = Policy::of(&namespace, &settings.defaults);
    policy.warn.level != Level::Privileged || policy.audit.level != Level::Privileged
}

async fn namespace_policy(
    lookup: &dyn Lookup,
    settings: &PodSecuritySettings,
    request: &AdmissionRequest<'_>,
) -> Result<Policy, ApiError> {
    let name = &request.info.namespace;
    let namespace = lookup.get("", "namespaces", "", name).await;
    let Ok(Some(namespace)) = namespace else {
        metrics::record_failed_lookup(request);
        return Err(namespace
            .err()
            .unwrap_or_else(|| ApiError::internal(format_args!("failed to lookup namespace {name}"))));
    };

    let (policy, errors) = Policy::of(&namespace, &settings.defaults);
    if !errors.is_empty() {
        metrics::record_invalid_labels(request);
        let errors = api_machinery::field::aggregate(&errors.into_vec());
        telemetry::annotate("pod-security.kubernetes.io/error", &format!("Failed to parse policy: {errors}"));
    }
    Ok(policy)
}

fn validate_pod(
    policy: &Policy,
    request: &AdmissionRequest<'_>,
    pod: &Value,
) -> Result<Vec<String>, ApiError> {
    if telemetry::wants_annotations() {
        telemetry::annotate("pod-security.kubernetes.io/enforce-policy", &policy.enforce.to_string());
    }
    audit(policy, request, pod);

    let violations = find_violations(&policy.enforce, pod);
    if violations.is_empty() {
        metrics::record_evaluation(request, "enforce", &policy.enforce, "allow");
        return Ok(warn(policy, request, pod));
    }

    metrics::record_evaluation(request, "enforce", &policy.enforce, "deny");
    let details = violation::join_details(&violations);
    Err(forbidden(request, format_args!("violates PodSecurity \"{}\": {details}", policy.enforce)))
}

fn warn(policy: &Policy, request: &AdmissionRequest<'_>, pod: &Value) -> Vec<String> {
    let Some(violations) = describe_violations(&policy.warn, pod) else { return Vec::new() };
    metrics::record_evaluation(request, "warn", &policy.warn, "deny");
    vec![violations]
}

fn audit(policy: &Policy, request: &AdmissionRequest<'_>, pod: &Value) {
    if let Some(violations) = describe_violations(&policy.audit, pod) {
        metrics::record_evaluation(request, "audit", &policy.audit, "deny");
        telemetry::annotate("pod-security.kubernetes.io/audit-violations", &violations);
    }
}

fn describe_violations(standard: &Standard, pod: &Value) -> Option<String> {
    let violations = find_violations(standard, pod);
    let details = violation::join_details(&violations);
    (!violations.is_empty()).then(|| format!("would violate PodSecurity \"{standard}\": {details}"))
}

fn find_violations(standard: &Standard, pod: &Value) -> Vec<Violation> {
    let restricted_checks: &[_] = match standard.level {
        Level::Privileged => return Vec::new(),
        Level::Baseline => &[],
        Level::Restricted => &restricted::CHECKS,
    };

    baseline::CHECKS
        .iter()
        .chain(restricted_checks)
        .filter(|check| check.since <= standard.minor && !is_overridden(standard, check.id))
        .filter_map(|check| (check.evaluate)(pod, standard.minor))
        .collect()
}

/// A `baseline` check with a stricter counterpart would report the same field twice.
fn is_overridden(standard: &Standard, check_id: &str) -> bool {
    standard.level == Level::Restricted
        && restricted::OVERRIDES.iter().any(|(id, since)| *id == check_id && *since <= standard.minor)
}

/// Whether an update changes images, containers or legacy annotations. Other updates are not evaluated, so a pod that
/// predates the policy can still be managed. Compare upstream's `isSignificantPodUpdate`.
fn is_significant_update(new: &Value, old: &Value) -> bool {
    if changes_annotation(new, old, violation::SECCOMP_POD) {
        return true;
    }

    let is_changed = |container: &Value, before: &Value| {
        let name = container.str_field("name");
        before.str_field("image") != container.str_field("image")
            || changes_annotation(new, old, &format!("{}{name}", violation::SECCOMP_CONTAINER))
    };
    for list in ["containers", "initContainers"] {
        let containers = spec(new).array_field(list);
        let old_containers = spec(old).array_field(list);
        if containers.len() != old_containers.len()
            || containers.iter().zip(old_containers).any(|(container, before)| is_changed(container, before))
        {
            return true;
        }
    }

    let old_ephemeral = spec(old).array_field("ephemeralContainers");
    spec(new).array_field("ephemeralContainers").iter().any(|container| {
        let before =
            old_ephemeral.iter().find(|before| before.str_field("name") == container.str_field("name"));
        before.is_none_or(|before| is_changed(container, before))
    })
}

fn changes_annotation(new: &Value, old: &Value, key: &str) -> bool {
    meta::annotation(new, key) != meta::annotation(old, key)
}

/// Validates new labels, and warns about existing pods that violate a stricter level.
async fn validate_namespace(
    lookup: &dyn Lookup,
    settings: &PodSecuritySettings,
    request: &AdmissionRequest<'_>,
    namespace: &Value,
) -> Result<Vec<String>, ApiError> {
    let (new, errors) = Policy::of(namespace, &settings.defaults);
    let before = request.old.map(|old| Policy::of(old, &settings.defaults));
    let name = meta::name(namespace);

    // Labels that were already invalid do not block other updates.
    let old_errors = before.as_ref().map(|(_, errors)| error_messages(errors)).unwrap_or_default();
    if !errors.is_empty() && error_messages(&errors) != old_errors {
        return Err(ApiError::invalid("", "Namespace", name, errors));
    }

    if let Some((old, _)) = &before
        && !may_be_stricter(&new.enforce, &old.enforce)
    {
        return Ok(Vec::new());
    }
    if settings.exempts_namespace(name) {
        let warning = new.describe_ignored(namespace, &settings.defaults).map(|policy| {
            format!(
                "namespace {name:?} is exempt from Pod Security, and the policy ({policy}) will be ignored"
            )
        });
        return Ok(Vec::from_iter(warning));
    }

    if before.is_none() {
        return Ok(Vec::new());
    }
    existing_pod_warnings(name, &new.enforce, settings, lookup.scan("", "pods", Some(name), "").await?)
}

fn error_messages(errors: &Errors) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

/// Levels can be compared only within one version.
fn may_be_stricter(new: &Standard, old: &Standard) -> bool {
    new.level != Level::Privileged && (new.minor != old.minor || new.level > old.level)
}

/// The warnings about existing pods that violate a new level. One pod at a time is decoded.
fn existing_pod_warnings(
    namespace: &str,
    standard: &Standard,
    settings: &PodSecuritySettings,
    mut pods: Scan<'_>,
) -> Result<Vec<String>, ApiError> {
    let mut pods_by_reasons: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let is_checked =
        |pod: &Result<Arc<Value>, ApiError>| !pod.as_ref().is_ok_and(|pod| settings.exempts_runtime(pod));
    for pod in pods.by_ref().filter(is_checked).take(MAX_CHECKED_PODS) {
        let pod = pod?;
        let violations = find_violations(standard, &pod);
        if !violations.is_empty() {
            pods_by_reasons
                .entry(violation::join_reasons(&violations))
                .or_default()
                .push(meta::name(&pod).to_owned());
        }
    }

    let mut warnings = Vec::new();
    if let (_, Some(unchecked @ 1..)) = pods.size_hint() {
        let all = MAX_CHECKED_PODS + unchecked;
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {MAX_CHECKED_PODS} of {all} existing pods"
        ));
    }
    if !pods_by_reasons.is_empty() {
        warnings.push(format!(
            "existing pods in namespace {namespace:?} violate the new PodSecurity enforce level \"{standard}\""
        ));
    }

    let mut lines: Vec<String> =
        pods_by_reasons.iter().map(|(reasons, names)| describe_violating_pods(names, reasons)).collect();
    lines.stable_sort();
    warnings.extend(lines);
    Ok(warnings)
}

/// The workloads of a namespace whose next pods `baseline` would reject. They may have none now, like a CronJob.
pub async fn find_workloads_above_baseline(
    lookup: &dyn Lookup,
    namespace: &str,
) -> Result<Vec<String>, ApiError> {
    let baseline = Standard { level: Level::Baseline, ..Standard::default() };
    let mut found = Vec::new();
    for (group, plural, pointer) in TEMPLATES {
        // These are left from earlier revisions and runs, or start no pods.
        if matches!(plural, "replicasets" | "jobs" | "podtemplates") {
            continue;
        }
        for workload in lookup.scan(group, plural, Some(namespace), "").await? {
            let workload = workload?;
            let violations = find_violations(&baseline, workload.pointer(pointer).unwrap_or(&Value::Null));
            if !violations.is_empty() {
                let reasons = violation::join_reasons(&violations);
                found.push(format!("{plural}/{}: {reasons}", meta::name(&workload)));
            }
        }
    }
    Ok(found)
}

fn describe_violating_pods(names: &[String], reasons: &str) -> String {
    let first = names.iter().min().map_or("", String::as_str);
    match names.len() {
        1 => format!("{first}: {reasons}"),
        2 => format!("{first} (and 1 other pod): {reasons}"),
        more => format!("{first} (and {} other pods): {reasons}", more - 1),
    }
}

#[cfg(test)]
mod tests;
