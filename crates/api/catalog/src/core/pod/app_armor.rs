//! The deprecated AppArmor annotations. They select a container's profile, so they are as immutable as the
//! `appArmorProfile` field. A pod's are validated only when they are written: stored pods stay updatable.

use api_machinery::field::Errors;
use api_machinery::meta;
use serde_json::{Value, json};

use crate::at::At;
use crate::fill::{at, each_mut, object_at, set, text};

pub(crate) const PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
pub(crate) const DEPRECATED: &str = r#"deprecated since v1.30; use the "appArmorProfile" field instead"#;
const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// The `appArmorProfile` that the value of an annotation stands for, if it is a valid one.
pub(crate) fn profile_of(annotation: &str) -> Option<Value> {
    match (annotation, annotation.strip_prefix("localhost/")) {
        ("unconfined", _) => Some(json!({"type": "Unconfined"})),
        ("runtime/default", _) => Some(json!({"type": "RuntimeDefault"})),
        (_, Some(name)) if !name.is_empty() && name.trim() == name => {
            Some(json!({"type": "Localhost", "localhostProfile": name}))
        }
        _ => None,
    }
}

/// Sets the field of each container that has only the annotation. Returns the deprecation warnings.
pub(super) fn copy_to_fields(pod: &mut Value) -> Vec<String> {
    const FIELD: [&str; 2] = ["securityContext", "appArmorProfile"];

    let annotated = meta::annotations(pod).filter(|all| all.keys().any(|key| key.starts_with(PREFIX)));
    let (Some(annotations), Some(spec)) = (annotated.cloned(), pod.get_mut("spec")) else {
        return Vec::new();
    };
    if spec["os"]["name"] == "windows" {
        return Vec::new();
    }

    let pod_profile = at(spec, &FIELD).cloned();
    let mut warnings = Vec::new();
    for list in ["initContainers", "containers"] {
        for container in each_mut(spec, list).filter(|container| at(container, &FIELD).is_none()) {
            let key = format!("{PREFIX}{}", text(container, "name"));
            let Some(annotation) = annotations.get(&key).and_then(Value::as_str) else { continue };
            if let Some(profile) = profile_of(annotation) {
                if Some(&profile) == pod_profile.as_ref() {
                    continue;
                }
                if let Some(context) = object_at(container, &["securityContext"]) {
                    set(context, "appArmorProfile", profile);
                }
            }
            warnings.push(format!("metadata.annotations[{key}]: {DEPRECATED}"));
        }
    }
    warnings
}

/// Each annotation of a pod or template names a container and a profile, and agrees with that container's effective field.
pub(super) fn validate(annotations: &At, spec: &At, errors: &mut Errors) {
    validate_annotations(annotations, spec, spec.get("os").get("name").text() != "windows", errors);
}

fn validate_annotations(annotations: &At, spec: &At, against_fields: bool, errors: &mut Errors) {
    let lists = CONTAINER_LISTS.map(|list| spec.get(list));
    let mut positions = None;

    for (key, annotation) in annotations.entries() {
        let Some(name) = key.strip_prefix(PREFIX) else { continue };
        let positions = positions.get_or_insert_with(|| lists.each_ref().map(At::positions_by_name));
        let container =
            lists.iter().zip(positions.iter()).find_map(|(list, at)| Some(list.index(*at.get(name)?)));
        if container.is_none() {
            annotation.invalid_as(errors, name, "container not found");
        }

        let (kind, profile) = match (annotation.text(), annotation.text().strip_prefix("localhost/")) {
            (_, Some(profile)) => ("Localhost", profile),
            ("runtime/default", _) => ("RuntimeDefault", ""),
            ("unconfined", _) => ("Unconfined", ""),
            ("", _) => ("", ""),
            (other, _) => {
                annotation.invalid(errors, format!("invalid AppArmor profile name: {other:?}"));
                ("", "")
            }
        };

        if against_fields && let Some(container) = container {
            require_matching_field(&container, spec, kind, profile, errors);
        }
    }
}

/// The container's `appArmorProfile`, or else the pod's, must have the type and the profile of the annotation.
/// Follows upstream's `validateAppArmorAnnotationsAndFieldsMatchOnCreate`.
fn require_matching_field(container: &At, spec: &At, kind: &str, profile: &str, errors: &mut Errors) {
    let context = container.get("securityContext");
    let pod_profile = spec.get("securityContext").get("appArmorProfile").value();
    let effective_profile = context.get("appArmorProfile").value().or(pod_profile);
    let field = context.child_with_value("appArmorProfile", effective_profile);
    if !matches!(field.get("type").text(), "Localhost" | "RuntimeDefault" | "Unconfined") {
        return;
    }

    if field.get("type").text() != kind {
        field.get("type").forbidden(errors, "apparmor type in annotation and field must match");
    } else if kind == "Localhost" && field.get("localhostProfile").text() != profile {
        field
            .get("localhostProfile")
            .forbidden(errors, "apparmor profile in annotation and field must match");
    }
}

pub(super) fn validate_update(new: &At, old: &At, spec: &At, old_spec: &At, errors: &mut Errors) {
    let error_count = errors.len();
    for (key, before) in old.entries().filter(|(key, _)| key.starts_with(PREFIX)) {
        if new.key(key).value() != before.value() {
            new.key(key).forbidden(errors, "may not remove or update AppArmor annotations");
        }
    }
    for (key, added) in new.entries() {
        if key.starts_with(PREFIX) && !old.key(key).is_set() {
            added.forbidden(errors, "may not add AppArmor annotations");
        }
    }

    let is_renamed =
        |list: &str| spec.get(list).positions_by_name() != old_spec.get(list).positions_by_name();
    let is_annotated = new.entries().any(|(key, _)| key.starts_with(PREFIX));
    if errors.len() > error_count || is_annotated && CONTAINER_LISTS.into_iter().any(is_renamed) {
        validate_annotations(new, spec, false, errors);
    }
}

#[cfg(test)]
mod tests {
    use super::super::{update, validate};
    use super::*;

    fn pod(container: &str, profile: &str) -> Value {
        json!({"metadata": {"annotations": {format!("{PREFIX}{container}"): profile}}, "spec": {"containers": [
            {"name": "a"}, {"name": "b", "securityContext": {"appArmorProfile": {"type": "Unconfined"}}},
        ]}})
    }

    fn error_text(check: impl FnOnce(&mut Errors)) -> String {
        let mut errors = Errors::new();
        check(&mut errors);
        errors.iter().map(|error| error.body()).collect()
    }

    #[test]
    fn annotations_are_validated_and_immutable() {
        let create = |container, profile| error_text(|e| validate::new_pod(&pod(container, profile), e));
        assert_eq!(create("a", "localhost/p") + &create("b", "unconfined"), "");
        assert!(create("typo", "runtime/default").contains("container not found"));
        assert!(create("a", "default").contains("invalid AppArmor profile name"));
        assert!(create("b", "runtime/default").contains("annotation and field must match"));
        let old = pod("a", "runtime/default");
        let change = |container, profile| error_text(|e| update::validate(&pod(container, profile), &old, e));
        assert_eq!(change("a", "runtime/default"), "");
        assert!(change("a", "unconfined").contains("may not remove or update"));
        assert!(change("b", "unconfined").contains("may not add"));
    }
}
