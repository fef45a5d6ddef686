//! Prints changes for a terminal. Everything that users wrote is quoted.

use serde_json::Value;

use super::timeline::Row;
use crate::explanation::diff::{FieldChange, HIDDEN};
use crate::text::{Quoted, Text};

/// Longer values are cut around their first difference.
const MAX_VALUE_CHARS: usize = 120;
const CONTEXT_CHARS: usize = 30;
/// The most fields that one change lists.
const MAX_FIELDS: usize = 50;

/// A change with its fields.
pub fn format_row(row: &Row<'_>) -> String {
    let revision = row.revision.map_or_else(|| "-".to_owned(), |revision| revision.to_string());
    let action = Text::from(row.action);
    let heading = match row.entry {
        Some(entry) if entry.manager.is_empty() => {
            text!("{}  {} by {}", entry.time, action, entry.user).line()
        }
        Some(entry) => text!("{}  {} by {} ({})", entry.time, action, entry.user, entry.manager).line(),
        None => format!("{:20}  {} (not recorded)", "-", row.action),
    };
    format!("{revision:<9} {heading}\n{}", format_fields(&row.fields))
}

/// One indented line for each field.
pub fn format_fields(changes: &[FieldChange]) -> String {
    let mut lines: String = changes
        .iter()
        .take(MAX_FIELDS)
        .map(|change| format!("    {}\n", format_field(change).line()))
        .collect();
    if changes.len() > MAX_FIELDS {
        lines.push_str(&format!("    and {} more fields; -o json lists all\n", changes.len() - MAX_FIELDS));
    }
    lines
}

fn format_field(change: &FieldChange) -> Text {
    let shown = |value: &Value, around| if change.is_hidden { HIDDEN.into() } else { excerpt(value, around) };
    let path = &change.path;
    match (&change.before, &change.after) {
        (Some(before), Some(after)) => {
            let old = before.to_string();
            let new = after.to_string();
            let same = old.chars().zip(new.chars()).take_while(|(old, new)| old == new).count();
            text!("~ {}: {} -> {}", path, shown(before, same), shown(after, same))
        }
        (Some(before), None) => text!("- {}: {}", path, shown(before, 0)),
        (None, after) => text!("+ {}: {}", path, shown(after.as_ref().unwrap_or(&Value::Null), 0)),
    }
}

/// A short value as it is, or the part of a long one around a position. A part lacks the quotes of its strings.
fn excerpt(value: &Value, around: usize) -> Text {
    let json = value.to_string();
    let length = json.chars().count();
    if length <= MAX_VALUE_CHARS {
        return text!("{}", value);
    }

    let start = around.saturating_sub(CONTEXT_CHARS);
    let part: String = json.chars().skip(start).take(MAX_VALUE_CHARS).collect();
    let dots = |is_cut: bool| if is_cut { "..." } else { "" };
    Quoted::new(&format!("{}{part}{}", dots(start > 0), dots(start + MAX_VALUE_CHARS < length))).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::timeline::{Entry, rows};
    use serde_json::json;

    #[test]
    fn users_text_is_escaped_and_long_values_show_their_difference() {
        let state = |end: &str| json!({"data": {"a\u{9b}": format!("{}{end}", "x".repeat(500))}});
        let time = "2027-01-15T08:00:07Z".into();
        let user = "eve\n7  forged".into();
        let manager = "\u{1b}[2J".into();
        let entries = [Entry {
            revision: 7,
            time,
            user,
            manager,
            before_revision: Some(5),
            before: Some(state("old")),
            after: Some(state("\u{202e}")),
        }];
        let context = "x".repeat(30);
        let expected = format!(
            "7         2027-01-15T08:00:07Z  updated by “eve\\n7  forged” (“\\u{{1b}}[2J”)\n    \
             ~ “data[\"a\\u{{9b}}\"]”: “...{context}old\"” -> “...{context}\\u{{202e}}\"”\n"
        );
        assert_eq!(format_row(&rows(&entries, None, false)[0]), expected);
    }
}
