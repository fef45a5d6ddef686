//! Validation of `fieldRef` and `resourceFieldRef`, in environment variables and in volumes.

use api_machinery::field::Errors;
use api_machinery::names;

use crate::at::At;
use crate::check::resources;

/// The downward API fields allowed in environment variables.
pub(crate) const ENV_FIELDS: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];

/// The downward API fields allowed in volumes.
pub(crate) const VOLUME_FIELDS: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];

/// All field paths that a `v1` field reference can name.
const KNOWN_FIELDS: &[&str] = &[
    "metadata.annotations",
    "metadata.labels",
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.restartPolicy",
    "spec.serviceAccountName",
    "spec.schedulerName",
    "status.phase",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
    "spec.host",
];

/// Follows upstream's `validateObjectFieldSelector`.
pub(crate) fn validate_field_ref(at: &At, supported: &[&str], errors: &mut Errors) {
    let version = at.get("apiVersion");
    let path = at.get("fieldPath");
    if !version.must_be_set(errors) || !path.must_be_set(errors) {
        return;
    }
    if version.text() != "v1" {
        return path.invalid(
            errors,
            format!("error converting fieldPath: unsupported pod version: {}", version.text()),
        );
    }

    let subscript = path.text().strip_suffix("']").and_then(|text| text.split_once("['"));
    if let Some((map, key)) = subscript.filter(|(map, _)| !map.is_empty()) {
        let key = match map {
            "metadata.annotations" => key.to_lowercase(),
            "metadata.labels" => key.to_owned(),
            _ => {
                let detail = "error converting fieldPath: field label does not support subscript";
                return path.invalid(errors, format!("{detail}: {}", path.text()));
            }
        };
        for message in names::is_qualified_name(&key) {
            at.invalid_as(errors, key.as_str(), message);
        }
        return;
    }

    if !KNOWN_FIELDS.contains(&path.text()) {
        return path.invalid(
            errors,
            format!("error converting fieldPath: field label not supported: {}", path.text()),
        );
    }

    let name = if path.text() == "spec.host" { "spec.nodeName" } else { path.text() };
    if !supported.contains(&name) {
        path.not_supported_as(errors, name, supported);
    }
}

const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

/// Follows upstream's `validateContainerResourceFieldSelector`.
pub(crate) fn validate_resource_ref(at: &At, in_volume: bool, errors: &mut Errors) {
    let resource = at.get("resource");
    if in_volume && at.get("containerName").is_empty() {
        at.get("containerName").required(errors, "");
    } else if resource.must_be_set(errors)
        && !RESOURCES.contains(&resource.text())
        && !is_huge_pages(resource.text())
    {
        resource.not_supported(errors, RESOURCES);
    }

    let divisor = at.get("divisor");
    if resources::is_zero(&divisor) {
        return;
    }

    let canonical = resources::canonical_text(&divisor);
    let (allowed, detail): (&[&str], &str) = match resource.text() {
        "limits.cpu" | "requests.cpu" => (&["1m", "1"], "1m and 1 are supported with the cpu resource"),
        "limits.memory" | "requests.memory" => (
            BYTE_DIVISORS,
            "1, 1k, 1M, 1G, 1T, 1P, 1E, 1Ki, 1Mi, 1Gi, 1Ti, 1Pi, 1Ei are supported with the memory resource",
        ),
        "limits.ephemeral-storage" | "requests.ephemeral-storage" => (
            BYTE_DIVISORS,
            "1, 1k, 1M, 1G, 1T, 1P, 1E, 1Ki, 1Mi, 1Gi, 1Ti, 1Pi, 1Ei are supported with the local ephemeral storage resource",
        ),
        other if is_huge_pages(other) => (
            BYTE_DIVISORS,
            "1, 1k, 1M, 1G, 1T, 1P, 1E, 1Ki, 1Mi, 1Gi, 1Ti, 1Pi, 1Ei are supported with the hugepages resource",
        ),
        _ => return,
    };
    if !allowed.contains(&canonical.as_str()) {
        divisor.invalid_as(errors, resource.text(), format!("only divisor's values {detail}"));
    }
}

const BYTE_DIVISORS: &[&str] =
    &["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];

fn is_huge_pages(resource: &str) -> bool {
    ["limits.hugepages-", "requests.hugepages-"].iter().any(|prefix| resource.starts_with(prefix))
}
