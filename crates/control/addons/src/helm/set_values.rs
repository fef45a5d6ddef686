//! Turns an entry of a HelmChart's `set` into what Helm is given. Pure.
//!
//! As in k3s, the strings `true`, `false` and `null` lose their quotes, and a comma never starts another assignment.

use serde_json::Value;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Assignment {
    /// The content of a file for `--set-file`. Unlike an argument, it is hidden from the other users of the node.
    Text(String),
    /// A whole flag, for what Helm cannot read from a file.
    Flag(String),
}

pub(super) fn assignment(key: &str, value: &Value) -> Assignment {
    let text = match value {
        Value::String(text) => text,
        _ if value.is_i64() || value.is_boolean() => return Assignment::Flag(format!("--set={key}={value}")),
        _ => return Assignment::Flag(format!("--set-json={key}={value}")),
    };
    if ["true", "false", "null"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return Assignment::Flag(format!("--set={key}={text}"));
    }

    // Helm's `strvals` reads braces as a list, and would take the rest of such a key for a file name.
    if text.starts_with('{') || key.contains(['=', ',']) {
        return Assignment::Flag(format!("--set-string={key}={}", escape_commas(text)));
    }
    Assignment::Text(unescape(text))
}

fn escape_commas(text: &str) -> String {
    let mut escaped = String::new();
    let mut follows_backslash = false;
    for character in text.chars() {
        if character == ',' && !follows_backslash {
            escaped.push('\\');
        }
        follows_backslash = character == '\\' && !follows_backslash;
        escaped.push(character);
    }
    escaped
}

/// What `--set-string` makes of a text: a backslash stands for the character after it.
fn unescape(text: &str) -> String {
    let mut plain = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        if character == '\\' {
            plain.extend(characters.next());
        } else {
            plain.push(character);
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_keep_the_types_of_k3s() {
        let flag = |text: &str| Assignment::Flag(text.to_owned());
        let text = |text: &str| Assignment::Text(text.to_owned());
        let cases = [
            (json!(3), flag("--set=a=3")),
            (json!("True"), flag("--set=a=True")),
            (json!([0.5]), flag("--set-json=a=[0.5]")),
            (json!(r"{b,c\,d\\,e}"), flag(r"--set-string=a={b\,c\,d\\\,e}")),
            (json!("3"), text("3")),
            (json!(r"b,c\,d\\,e\"), text(r"b,c,d\,e")),
        ];
        for (value, expected) in cases {
            assert_eq!(assignment("a", &value), expected);
        }
    }
}
