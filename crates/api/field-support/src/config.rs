//! Checks a component's configuration file against the field table.

use serde_json::Value;

use crate::flags::gates;
use crate::table::{CONFIG, Support, is_zero};
use crate::walk::{FieldPath, Finding, walk};

/// Why a configuration file is refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The table has no such kind.
    #[error("{0} is not in the field table")]
    UnknownKind(String),
    /// One message for each refused field.
    #[error("{}", .0.join("; "))]
    RefusedFields(Vec<String>),
}

/// Returns the warnings to log, or an error that names every refused field. Values are never quoted: they may be secret.
pub fn check(kind: &str, document: &Value) -> Result<Vec<String>, ConfigError> {
    check_with_lines(kind, document, &|_| None)
}

/// Like [`check`]; an error also has the line that `line_of` returns for its field.
pub fn check_with_lines(
    kind: &str,
    document: &Value,
    line_of: &dyn Fn(&str) -> Option<usize>,
) -> Result<Vec<String>, ConfigError> {
    if !CONFIG.types.contains_key(kind) {
        return Err(ConfigError::UnknownKind(kind.to_owned()));
    }
    let mut warnings = Vec::new();
    let mut errors = Vec::new();
    let mut refuse = |path: String, problem: &str| {
        let line = line_of(&path).map(|line| format!("line {line}: ")).unwrap_or_default();
        errors.push(format!("{line}{path}: {problem}"));
    };
    walk(&CONFIG, kind, &FieldPath::Root(""), document, &mut |path, value, finding| {
        if let Some(all) = value.as_object().filter(|_| path.to_string() == "featureGates") {
            for (name, enabled) in all {
                let path = FieldPath::Field(path, name).to_string();
                match enabled.as_bool().map(|enabled| gates::check(name, enabled)) {
                    Some(Ok(warning)) => warnings.extend(warning.map(|text| format!("featureGates: {text}"))),
                    // Released versions started with any gate set to false.
                    Some(Err(problem)) if *enabled == false => {
                        warnings.push(format!("{path} is ignored: {problem}"))
                    }
                    Some(Err(problem)) => refuse(path, &problem.to_string()),
                    None => refuse(path, "must be true or false"),
                }
            }
            return;
        }
        let (support, problem) = match finding {
            Finding::Unsupported(entry) => (entry.support, format!("not supported: {}", entry.explanation)),
            Finding::Unknown => (Support::WarnedIfZero, "unknown field".to_owned()),
            Finding::NotAnObject => (Support::Refused, "must be an object".to_owned()),
        };
        if support == Support::Refused || (support == Support::WarnedIfZero && !is_zero(value)) {
            refuse(path.to_string(), &problem);
        } else if let Some(keys) = value.as_object().filter(|keys| !keys.is_empty()) {
            warnings.extend(
                keys.keys().map(|key| format!("{} is ignored: {problem}", FieldPath::Field(path, key))),
            );
        } else {
            warnings.push(format!("{path} is ignored: {problem}"));
        }
    });
    if errors.is_empty() { Ok(warnings) } else { Err(ConfigError::RefusedFields(errors)) }
}
