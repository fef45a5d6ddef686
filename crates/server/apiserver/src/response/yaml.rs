//! Values as YAML: blocks for structure, JSON for scalars, which YAML reads as they are.

use serde_json::Value;

/// Deeper values are written as JSON: indentation could make the text a hundred times the size of the object.
const MAX_INDENT: usize = 64;

pub fn to_string(value: &Value) -> String {
    let mut out = String::new();
    write(&mut out, value, 0, false);
    if !out.ends_with('\n') {
        out.push('\n');
    }
    out
}

/// Writes a value; `inline` when something is already on the line and an item's first key may follow it.
fn write(out: &mut String, value: &Value, indent: usize, inline: bool) {
    match value {
        Value::Object(fields) if is_block(value, indent) => {
            for (index, (key, value)) in fields.iter().enumerate() {
                if index > 0 || !inline {
                    pad(out, indent);
                }
                out.push_str(&Value::from(key.as_str()).to_string());
                out.push(':');
                write_nested(out, value, indent + 2);
            }
        }
        Value::Array(items) if is_block(value, indent) => {
            for item in items {
                pad(out, indent);
                out.push_str("- ");
                if item.is_array() && is_block(item, indent + 2) {
                    // A list in a list starts on a line of its own.
                    out.pop();
                    out.push('\n');
                    write(out, item, indent + 2, false);
                } else {
                    write(out, item, indent + 2, true);
                }
            }
        }
        scalar => {
            out.push_str(&scalar.to_string());
            out.push('\n');
        }
    }
}

fn is_block(value: &Value, indent: usize) -> bool {
    match value {
        _ if indent > MAX_INDENT => false,
        Value::Object(fields) => !fields.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => false,
    }
}

fn write_nested(out: &mut String, value: &Value, indent: usize) {
    out.push(if is_block(value, indent) { '\n' } else { ' ' });
    write(out, value, indent, false);
}

fn pad(out: &mut String, indent: usize) {
    out.extend(std::iter::repeat_n(' ', indent));
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::decode;
    use serde_json::json;

    #[test]
    fn output_round_trips() {
        for value in [
            json!({"a": {"b": [1, "x: y", null, true, {"c": [], "d": {}}, [[2], {"e": 3}]]}, "f": "no", "g": "- z\n#"}),
            json!([]),
            (0..30).fold(json!([1, {"a": 2}]), |inner, _| json!({"k": [inner]})),
            json!({"empty": "", "n": 1.5}),
        ] {
            let text = to_string(&value);
            let read = decode::yaml(text.as_bytes(), None).unwrap_or_else(|error| panic!("{error}\n{text}"));
            assert_eq!(read.value, value, "{text}");
        }
    }
}
