//! Checks a component's configuration file against the field table.

use serde_json::Value;

use crate::table::{CONFIG, Support, is_zero};
use crate::walk::{FieldPath, Finding, walk};

/// Returns the warnings to log, or an error that names every refused field. Values are never quoted: they may be secret.
pub fn check(kind: &str, document: &Value) -> Result<Vec<String>, String> {
    if !CONFIG.types.contains_key(kind) {
        return Err(format!("{kind} is not in the field table"));
    }
    let (mut warnings, mut errors) = (Vec::new(), Vec::new());
    walk(&CONFIG, kind, &FieldPath::Root(""), document, &mut |path, value, finding| {
        let (support, problem) = match finding {
            Finding::Unsupported(entry) => (entry.support, format!("not supported: {}", entry.explanation)),
            Finding::Unknown => (Support::WarnedIfZero, "unknown field".to_owned()),
            Finding::NotAnObject => (Support::Refused, "must be an object".to_owned()),
        };
        if support == Support::Refused || (support == Support::WarnedIfZero && !is_zero(value)) {
            errors.push(format!("{path}: {problem}"));
        } else if let Some(keys) = value.as_object().filter(|keys| !keys.is_empty()) {
            warnings.extend(
                keys.keys().map(|key| format!("{} is ignored: {problem}", FieldPath::Field(path, key))),
            );
        } else {
            warnings.push(format!("{path} is ignored: {problem}"));
        }
    });
    if errors.is_empty() { Ok(warnings) } else { Err(errors.join("; ")) }
}
