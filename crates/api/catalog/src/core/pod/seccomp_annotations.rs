//! The deprecated seccomp annotations. They have no effect, but must be well-formed and agree with `seccompProfile`.

use api_machinery::field::Errors;
use serde_json::Value;

use super::volumes;
use crate::at::At;

const POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const CONTAINER_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";

fn profile_type(annotation: &str) -> Option<&'static str> {
    match annotation {
        "runtime/default" | "docker/default" => Some("RuntimeDefault"),
        "unconfined" => Some("Unconfined"),
        _ if annotation.starts_with("localhost/") => Some("Localhost"),
        _ => None,
    }
}

/// Follows upstream's `ValidateSeccompPodAnnotations`.
pub(super) fn validate(annotations: &At, errors: &mut Errors) {
    for (key, value) in annotations.entries() {
        if key != POD && !key.starts_with(CONTAINER_PREFIX) {
            continue;
        }

        // Upstream's path is `annotations.KEY`, not `annotations[KEY]`.
        let annotation = annotations.get(key);
        if let Some(file) = value.text().strip_prefix("localhost/") {
            volumes::validate_descending_path(&At::named(&annotation.path(), &Value::from(file)), errors);
        } else if profile_type(value.text()).is_none() {
            annotation.invalid(errors, "must be a valid seccomp profile");
        }
    }
}

/// Follows upstream's `validateSeccompAnnotationsAndFields`.
pub(super) fn validate_against_fields(annotations: &At, spec: &At, errors: &mut Errors) {
    if annotations.is_empty() {
        return;
    }

    validate_against_field(&annotations.key(POD), spec, errors);
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            let key = format!("{CONTAINER_PREFIX}{}", container.get("name").text());
            validate_against_field(&annotations.key(&key), &container, errors);
        }
    }
}

fn validate_against_field(annotation: &At, holder: &At, errors: &mut Errors) {
    let context = holder.get("securityContext");
    let profile = context.get("seccompProfile");
    let kind = profile.get("type");
    let file = profile.get("localhostProfile");
    if !annotation.is_set() || !matches!(kind.text(), "Localhost" | "RuntimeDefault" | "Unconfined") {
        return;
    }

    if profile_type(annotation.text()) != Some(kind.text()) {
        kind.forbidden(errors, "seccomp type in annotation and field must match");
    } else if annotation.text().strip_prefix("localhost/").is_some_and(|name| name != file.text()) {
        file.forbidden(errors, "seccomp profile in annotation and field must match");
    }
}
