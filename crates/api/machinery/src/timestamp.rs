//! Timestamps in a form that both Go's and Rust's typed clients decode.
//!
//! Requests may use more of ISO 8601 than Go reads, and may omit times without which k8s-openapi fails.

use jiff::Timestamp;
use serde_json::Value;

use crate::clock;
use crate::go::go_time::GoTime;
use crate::schema::{Format, View};

/// Go's zero time, which is also what Go clients decode an absent time as.
pub const ZERO: &str = "0001-01-01T00:00:00Z";
/// The beginning of the year 0 in Unix time.
const EARLIEST_SECOND: i64 = -62_167_219_200;

/// Whether RFC 3339 can express this time in UTC.
pub fn is_in_range(time: &Timestamp) -> bool {
    *time >= Timestamp::constant(EARLIEST_SECOND, 0)
}

/// Whether Go decodes this text as a `metav1.Time` or `metav1.MicroTime` and can encode it again.
pub fn is_portable(text: &str, format: Format) -> bool {
    has_go_layout(text.as_bytes(), format) && clock::parse(text).is_some_and(|time| is_in_range(&time))
}

/// A digit in `layout` is the highest that is allowed at its position; other characters must match exactly.
fn matches_layout(text: &[u8], layout: &[u8]) -> bool {
    let is_allowed =
        |(byte, max): (&u8, &u8)| byte == max || (max.is_ascii_digit() && (b'0'..*max).contains(byte));
    text.len() == layout.len() && text.iter().zip(layout).all(is_allowed)
}

fn has_go_layout(text: &[u8], format: Format) -> bool {
    let Some((seconds, rest)) = text.split_at_checked(19) else { return false };
    let fraction = rest.strip_prefix(b".").unwrap_or(rest);
    let digits = fraction.iter().take_while(|byte| byte.is_ascii_digit()).count();

    let zone_fits = match &fraction[digits..] {
        [b'+' | b'-', offset @ ..] => matches_layout(offset, b"19:59"),
        zone => zone == b"Z",
    };
    matches_layout(seconds, b"9999-19-39T29:59:59")
        && zone_fits
        && (format != Format::MicroTime || digits == 6)
}

pub(crate) fn is_zero(text: &str) -> bool {
    text == ZERO || text == "0001-01-01T00:00:00.000000Z"
}

/// A time as Go writes it: in UTC, to the second or microsecond. `None` if the text is that already, or is no such time.
pub(crate) fn canonical(text: &str, format: Format) -> Option<String> {
    let (write, length): (fn(GoTime) -> String, _) = match format {
        Format::DateTime => (GoTime::rfc3339, ZERO.len()),
        Format::MicroTime => (GoTime::rfc3339_micro, ZERO.len() + ".000000".len()),
        _ => return None,
    };
    if text.len() == length && text.ends_with('Z') && has_go_layout(text.as_bytes(), format) {
        return None;
    }

    GoTime::parse(text).filter(|time| is_in_range(&time.saturated())).map(write)
}

/// Sets absent times that the schema requires, such as `lastTransitionTime` of a `metav1.Condition`, to [`ZERO`].
pub fn fill_required(value: &mut Value, schema: View<'_>) {
    match (value, schema.items()) {
        (Value::Object(object), _) => {
            for field in schema.fields() {
                let inner = schema.arena.view(field.node);
                match object.get_mut(&field.name).filter(|value| !value.is_null()) {
                    Some(value) => fill_required(value, inner),
                    None if field.required && inner.format() == Format::DateTime => {
                        object.insert(field.name.clone(), ZERO.into());
                    }
                    None => {}
                }
            }
        }
        (Value::Array(items), Some(inner)) => {
            for item in items.iter_mut() {
                fill_required(item, inner);
            }
        }
        _ => {}
    }
}
