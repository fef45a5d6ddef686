//! Writes objects in kubectl's YAML layout, quoting whatever YAML 1.1 could read as another type.

use api_machinery::terminal;
use serde_json::Value;

use crate::containment::Failure;

const KEYWORDS: [&str; 9] = ["true", "false", "yes", "no", "on", "off", "y", "n", "null"];
/// Indentation makes the YAML of a deeply nested object a hundred times as large as its JSON.
const MAX_BYTES: usize = 8 << 20;

pub fn to_text(object: &Value) -> Result<String, Failure> {
    let mut text = String::new();
    write_value(object, 0, &mut text)?;
    Ok(text)
}

/// Continues the current line. Further lines are indented by `depth` levels.
fn write_value(value: &Value, depth: usize, out: &mut String) -> Result<(), Failure> {
    let indent = |out: &mut String| {
        if out.ends_with('\n') {
            out.push_str(&"  ".repeat(depth));
        }
        if out.len() > MAX_BYTES { Err(Failure::TooLarge) } else { Ok(()) }
    };

    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (key, field) in fields {
                indent(out)?;
                out.push_str(&quote_if_needed(key));
                let is_list = field.as_array().is_some_and(|items| !items.is_empty());
                let is_map = field.as_object().is_some_and(|fields| !fields.is_empty());
                out.push_str(if is_list || is_map { ":\n" } else { ": " });
                write_value(field, if is_list { depth } else { depth + 1 }, out)?;
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                indent(out)?;
                out.push_str("- ");
                write_value(item, depth + 1, out)?;
            }
        }
        Value::String(text) if fits_literal_block(text) => {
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
        && text.split(['\n', '\t']).all(|part| terminal::escape(part) == part)
}

fn quote_if_needed(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_./:@=, ".contains(letter))
        && !text.ends_with([':', ' '])
        && !text.contains(": ")
        && !KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(text));
    if is_plain { text.to_owned() } else { terminal::json(&text.into()) }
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
        ];
        for text in texts {
            let object =
                json!({"list": [text, [text, {}], {text: text, "z": []}], "map": {"a": null, "b": 1.5}});
            let written = to_text(&object).expect("it is small");
            let read = api_machinery::decode::yaml(written.as_bytes(), None).expect(&written);
            assert_eq!(read.value, object, "{written}");
        }
    }

    #[test]
    fn indentation_cannot_multiply_an_objects_size() {
        let nested = (0..100).fold(json!("a\n".repeat(100_000)), |inner, _| json!({"a": inner}));
        assert_eq!(to_text(&nested).err(), Some(Failure::TooLarge));
    }
}
