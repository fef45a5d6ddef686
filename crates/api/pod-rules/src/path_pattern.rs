//! The StorageClass parameter `pathPattern`, which chooses a volume's path below its base directory.
//!
//! In rancher/local-path-provisioner it is a Go template over `.PVName` and the PVC's metadata, `.PVC`. This evaluates the actions
//! that read one of those values, and refuses all others.

use k8s_openapi::api::core::v1::PersistentVolume;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::volumes::annotation;

/// The StorageClass parameter.
pub const PARAMETER: &str = "pathPattern";
/// The PV annotation with what its pattern gave.
pub const PATTERN_PATH: &str = "local-path.skiff.dev/pattern-path";
/// The directory in which a node keeps deleted volumes, in each base directory.
pub const DELETED_DIRECTORY: &str = ".deleted";
/// The directory in which a node records the volume of each path that a pattern has chosen, in each base directory.
pub const OWNERS_DIRECTORY: &str = ".owners";
const MAX_BYTES: usize = 1024;
const MAX_NAME_BYTES: usize = 255;

/// Why a pattern gives no path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// An action has no end.
    #[error("the parameter pathPattern has {{{{ without }}}}")]
    Unclosed,
    /// An action does more than read a value.
    #[error(
        "the parameter pathPattern has the action {0:?}, but may only read .PVName, .PVC.Name, .PVC.Namespace, .PVC.UID, and a \
         key of .PVC.Labels or .PVC.Annotations"
    )]
    Unsupported(String),
    /// The PVC lacks a label or an annotation.
    #[error("the parameter pathPattern reads {0:?}, which the PVC does not have")]
    Missing(String),
    /// The result is not a path that a volume may have.
    #[error(
        "the parameter pathPattern must give a path of up to {MAX_BYTES} bytes without .., {DELETED_DIRECTORY}, {OWNERS_DIRECTORY}, \
         control characters or the directory of another volume"
    )]
    Invalid,
}

/// The relative path of the PV `volume`, for the PVC with this metadata.
pub fn render(pattern: &str, volume: &str, claim: &ObjectMeta) -> Result<String, PatternError> {
    let mut path = String::new();
    let mut rest = pattern;
    while let Some((text, after)) = rest.split_once("{{") {
        let (action, following) = after.split_once("}}").ok_or(PatternError::Unclosed)?;

        // As in Go, a hyphen at either end of an action removes the white space beside it.
        let (text, action) =
            action.strip_prefix("- ").map_or((text, action), |action| (text.trim_end(), action));
        let (action, following) =
            action.strip_suffix(" -").map_or((action, following), |action| (action, following.trim_start()));

        path += text;
        path += evaluate(action.trim(), volume, claim)?;
        if path.len() > MAX_BYTES {
            return Err(PatternError::Invalid);
        }
        rest = following;
    }
    path += rest;

    let names: Vec<&str> = path.split('/').filter(|name| !matches!(*name, "" | ".")).collect();
    let path = names.join("/");
    if is_valid(&path, volume) { Ok(path) } else { Err(PatternError::Invalid) }
}

fn evaluate<'a>(action: &str, volume: &'a str, claim: &'a ObjectMeta) -> Result<&'a str, PatternError> {
    let unsupported = || PatternError::Unsupported(format!("{action:.100}"));
    let words: Vec<&str> = action.split_whitespace().collect();
    let (map, key) = match words[..] {
        [".PVName"] => return Ok(volume),
        [".PVC.Name"] => return Ok(claim.name.as_deref().unwrap_or_default()),
        [".PVC.Namespace"] => return Ok(claim.namespace.as_deref().unwrap_or_default()),
        [".PVC.UID"] => return Ok(claim.uid.as_deref().unwrap_or_default()),
        [field] => field.rsplit_once('.').ok_or_else(unsupported)?,
        ["index", map, key] => (map, key.strip_circumfix('"', '"').ok_or_else(unsupported)?),
        _ => return Err(unsupported()),
    };

    let values = match map {
        ".PVC.Labels" => &claim.labels,
        ".PVC.Annotations" => &claim.annotations,
        _ => return Err(unsupported()),
    };
    let value = values.as_ref().and_then(|values| values.get(key));
    value.map(String::as_str).ok_or_else(|| PatternError::Missing(format!("{action:.100}")))
}

/// Whether the PV `volume` may have this relative path. A PVC's author may have chosen any part of it.
pub fn is_valid(path: &str, volume: &str) -> bool {
    let is_valid_name = |name: &str| {
        // Directories that are named after a PV belong to it, and go with it.
        let named_volume = name.split_once('_').map(|(prefix, _)| prefix);
        let is_of_another = named_volume.is_some_and(|named| {
            named != volume && (named.starts_with("pvc-") || named.starts_with("restored-"))
        });

        !["", ".", "..", DELETED_DIRECTORY, OWNERS_DIRECTORY].contains(&name)
            && name.len() <= MAX_NAME_BYTES
            && !is_of_another
    };
    path.len() <= MAX_BYTES && !path.contains(char::is_control) && path.split('/').all(is_valid_name)
}

/// The base directory and the rest of `path`, if the PV's pattern chose that. After a move, a volume has the usual name.
pub fn split<'a>(volume: &'a PersistentVolume, path: &'a str) -> Option<(&'a str, &'a str)> {
    let relative = annotation(&volume.metadata, PATTERN_PATH)?;
    let base = path.trim_end_matches('/').strip_suffix(relative)?.strip_suffix('/')?;
    Some((base, relative))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn render_with(pattern: &str, annotation: &str) -> Result<String, PatternError> {
        let claim = json!({"name": "db", "namespace": "shop", "uid": "7", "labels": {"app": "web"},
            "annotations": {"example.com/path": annotation}});
        render(pattern, "pvc-7", &serde_json::from_value(claim).expect("metadata"))
    }

    #[test]
    fn actions_read_the_pv_and_the_pvc() {
        for (pattern, expected) in [
            ("{{ .PVC.Namespace }}/{{ .PVC.Name }}/", "shop/db"),
            ("/{{.PVName}}_{{.PVC.UID}}//./x", "pvc-7_7/x"),
            ("a {{- .PVC.Labels.app -}} b", "awebb"),
            (r#"{{ .PVC.Name }}/{{ index .PVC.Annotations "example.com/path" }}"#, "db/my/files"),
        ] {
            assert_eq!(render_with(pattern, "my/files").as_deref(), Ok(expected), "{pattern}");
        }

        assert_eq!(render_with("{{ .PVName", ""), Err(PatternError::Unclosed));
        assert!(matches!(render_with("{{ .PVC.Labels.tier }}", ""), Err(PatternError::Missing(_))));
        for pattern in
            ["{{ .PVC.Spec }}", "{{ if .PVName }}a{{ end }}", "{{ .PVName | printf \"%s\" }}", "{{}}"]
        {
            assert!(matches!(render_with(pattern, ""), Err(PatternError::Unsupported(_))), "{pattern}");
        }
    }

    #[test]
    fn a_pvc_cannot_leave_the_base_directory_or_enter_another_volume() {
        let long = "x".repeat(256);
        for chosen in
            ["", ".", "../etc", "a/../../b", ".deleted/a/data", ".owners", "pvc-8_shop_db/x", "a\nb", &long]
        {
            let rendered = render_with(r#"{{ index .PVC.Annotations "example.com/path" }}"#, chosen);
            assert_eq!(rendered, Err(PatternError::Invalid), "{chosen:?}");
        }
    }
}
