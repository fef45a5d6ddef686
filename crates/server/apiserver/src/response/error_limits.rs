//! Bounds the size of an error response. Errors quote what was sent, once in the message and once in each cause.

use api_machinery::status::ApiError;
use serde_json::Value;

const MAX_CAUSES: usize = 100;
const MAX_MESSAGE_BYTES: usize = 64 << 10;
/// The limit on each text of a cause, and on all causes together.
const MAX_CAUSE_BYTES: usize = 16 << 10;
const MAX_TOTAL_CAUSE_BYTES: usize = 128 << 10;

/// The `Status` of an error, within the limits.
pub fn bounded_status(error: &ApiError) -> Value {
    let mut status = error.to_value();
    shorten(status.get_mut("message"), MAX_MESSAGE_BYTES);
    shorten(status.pointer_mut("/details/name"), MAX_CAUSE_BYTES);
    if let Some(causes) = status.pointer_mut("/details/causes").and_then(Value::as_array_mut) {
        limit_causes(causes);
    }
    status
}

fn limit_causes(causes: &mut Vec<Value>) {
    let original_count = causes.len();
    let mut total = 0;
    causes.truncate(MAX_CAUSES);
    causes.retain_mut(|cause| {
        total += shorten(cause.get_mut("message"), MAX_CAUSE_BYTES)
            + shorten(cause.get_mut("field"), MAX_CAUSE_BYTES);
        total <= MAX_TOTAL_CAUSE_BYTES
    });

    if causes.len() < original_count {
        let message = format!("Too many: only the first {} errors are listed", causes.len());
        causes.push(serde_json::json!({"reason": "FieldValueTooMany", "message": message}));
    }
}

/// Removes the middle of a long text, since the reason follows a quoted value. Returns the new length.
fn shorten(value: Option<&mut Value>, limit: usize) -> usize {
    let Some(Value::String(text)) = value else { return 0 };
    if text.len() > limit {
        let start = text.floor_char_boundary(limit / 4 * 3);
        let end = text.ceil_char_boundary(text.len() - limit / 4);
        *text = format!("{} ... ({} bytes omitted) ... {}", &text[..start], end - start, &text[end..]);
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::field::{Errors, Path};

    #[test]
    fn many_errors_and_long_values_are_cut_and_others_are_not() {
        let invalid = |count: usize, value: &str| {
            let mut errors = Errors::new();
            (0..count).for_each(|at| errors.invalid(&Path::new("spec").index(at), value, "the reason"));
            ApiError::invalid("", "Pod", "p", errors)
        };
        assert_eq!(bounded_status(&invalid(100, "x")), invalid(100, "x").to_value());
        for error in [invalid(5000, "x"), invalid(50, &"é".repeat(300_000))] {
            let status = bounded_status(&error);
            assert!(status.to_string().len() < 256 << 10);
            let first = &status["details"]["causes"][0];
            assert!(
                first["field"] == "spec[0]"
                    && first["message"].as_str().is_some_and(|text| text.ends_with("the reason"))
            );
        }
    }
}
