//! Writes objects in kubectl's YAML layout, quoting whatever YAML 1.1 could read as another type.

use serde_json::Value;

use super::terminal::is_unsafe;

const KEYWORDS: [&str; 9] = ["true", "false", "yes", "no", "on", "off", "y", "n", "null"];
/// Deeper values are written as JSON: indentation could make the text a hundred times the size of the object.
const MAX_DEPTH: usize = 32;

/// The text would exceed the caller's limit.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the YAML is too large")]
pub struct TooLarge;

/// A value as a document, which ends with a line feed.
pub fn to_text(value: &Value) -> String {
    to_limited_text(value, usize::MAX).expect("no text is that long")
}

/// Like [`to_text`], but gives up once the text is longer than `max_bytes`.
pub fn to_limited_text(value: &Value, max_bytes: usize) -> Result<String, TooLarge> {
    let mut text = String::new();
    write_value(value, 0, max_bytes, &mut text)?;
    Ok(text)
}

/// A value on one line. It is JSON, with escapes for all that YAML or a terminal would not take as it is.
pub fn to_line(value: &Value) -> String {
    let mut line = String::new();
    for letter in value.to_string().chars() {
        if needs_escape(letter) {
            line += &format!("\\u{:04x}", u32::from(letter));
        } else {
            line.push(letter);
        }
    }
    line
}

fn needs_escape(letter: char) -> bool {
    is_unsafe(letter) || matches!(letter, '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

/// Continues the current line. Further lines are indented by `depth` levels.
fn write_value(value: &Value, depth: usize, max_bytes: usize, out: &mut String) -> Result<(), TooLarge> {
    let indent = |out: &mut String| {
        if out.ends_with('\n') {
            out.push_str(&"  ".repeat(depth));
        }
        if out.len() > max_bytes { Err(TooLarge) } else { Ok(()) }
    };

    match value {
        _ if depth > MAX_DEPTH => out.extend([&to_line(value), "\n"]),
        Value::Object(fields) if !fields.is_empty() => {
            for (key, field) in fields {
                indent(out)?;
                out.push_str(&quote_if_needed(key));
                let is_list = field.as_array().is_some_and(|items| !items.is_empty());
                let is_map = depth < MAX_DEPTH && field.as_object().is_some_and(|fields| !fields.is_empty());
                out.push_str(if is_list || is_map { ":\n" } else { ": " });
                write_value(field, if is_list { depth } else { depth + 1 }, max_bytes, out)?;
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                indent(out)?;
                out.push_str("- ");
                write_value(item, depth + 1, max_bytes, out)?;
            }
        }
        Value::String(text) if depth > 0 && fits_literal_block(text) => {
            out.push_str(if text.ends_with('\n') { "|\n" } else { "|-\n" });
            for line in text.lines() {
                indent(out)?;
                out.push_str(line);
                out.push('\n');
            }
        }
        Value::String(text) => out.push_str(&format!("{}\n", quote_if_needed(text))),
        other => out.push_str(&format!("{other}\n")),
    }
    Ok(())
}

fn fits_literal_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with(char::is_whitespace)
        && !text.strip_suffix('\n').unwrap_or(text).ends_with(char::is_whitespace)
        && text.split(['\n', '\t']).all(|part| !part.contains(needs_escape))
}

fn quote_if_needed(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./:@=, ".contains(letter))
        && !text.ends_with([':', ' '])
        && !text.contains(": ")
        && !KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text));
    if is_plain { text.to_owned() } else { to_line(&text.into()) }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_api_servers_reader_gets_the_same_object_back() {
        let texts = [
            "",
            "No",
            "0755",
            "1e3",
            "~",
            "a: b",
            "a #b",
            "a:",
            "- a",
            "web:1",
            "a\nb",
            "a\n\n\tb\n",
            "a\n\n",
            " a\nb",
            "a\r\nb",
            "a\n---\n",
            "é\u{85}\u{2028}\n",
            "\0",
            "a\u{7f}\u{feff}\u{ffff}\nb",
            "<<",
        ];
        for text in texts {
            let object =
                json!({"list": [text, [text, {}], {text: text, "z": []}], "map": {"a": null, "b": 1.5}});
            let written = to_text(&object);
            let read = crate::decode::yaml(written.as_bytes(), None).expect(&written);
            assert_eq!(read.value, object, "{written}");
        }
    }

    #[test]
    fn indentation_cannot_multiply_an_objects_size() {
        let lines = json!("a\n".repeat(1000));
        let nest = |depth| {
            (0..depth).fold(
                lines.clone(),
                |inner, level| if level % 3 == 0 { json!([inner]) } else { json!({"a": inner}) },
            )
        };

        for depth in 0..60 {
            let written = to_text(&nest(depth));
            assert_eq!(crate::decode::yaml(written.as_bytes(), None).expect(&written).value, nest(depth));
        }
        assert!(to_text(&nest(100)).len() < 5000);
        assert_eq!(to_limited_text(&nest(30), 5000), Err(TooLarge));
    }
}
