//! Turns a HelmChart's `set` into what Helm is given. Pure.
//!
//! As in k3s, the strings `true`, `false` and `null` lose their quotes, and a comma never starts another assignment.
//!
//! A node's users can read Helm's arguments, so every string goes into a file, also one inside a map or a list. Numbers and
//! booleans cannot: `--set-file` would make a string of them, and a values file a float of an integer.

use serde_json::{Map, Value, json};

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Assignment {
    /// A key for `--set-file`, and the content of its file. Helm applies these last.
    Text { key: String, text: String },
    /// A whole flag, for what Helm cannot read from a file.
    Flag(String),
}

pub(super) fn assignments(set: &Map<String, Value>) -> Vec<Assignment> {
    let mut all = Vec::new();
    for (key, value) in set {
        let mut of_entry = assign(key, value);
        // An entry for a part of this one has precedence.
        let parts = Vec::from_iter(set.keys().filter(|other| *other != key && is_within(other, key)));
        of_entry.retain(|assignment| match assignment {
            Assignment::Text { key, .. } => !parts.iter().any(|part| is_within(key, part)),
            Assignment::Flag(_) => true,
        });
        all.extend(of_entry);
    }
    all
}

fn is_within(key: &str, outer: &str) -> bool {
    key.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

fn assign(key: &str, value: &Value) -> Vec<Assignment> {
    let flag = |flag: String| vec![Assignment::Flag(flag)];
    let text = match value {
        Value::String(text) => text,
        _ if value.is_i64() || value.is_boolean() => return flag(format!("--set={key}={value}")),
        _ => return assign_structure(key, value.clone()),
    };
    if ["true", "false", "null"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return flag(format!("--set={key}={text}"));
    }

    // Helm's `strvals` would take the rest of such a key for a file name.
    if has_unescaped(key, &['=', ',']) {
        return flag(format!("--set-string={key}={}", escape(&unescape(text), &[',', '\\'])));
    }
    // It reads braces as a list, which has one item since commas do not separate.
    if let Some(item) = text.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'))
        && !has_unescaped(item, &['}'])
    {
        return assign_structure(key, json!([unescape(item)]));
    }
    vec![Assignment::Text { key: key.to_owned(), text: unescape(text) }]
}

/// Sets a structure with empty strings, and then each of the strings.
fn assign_structure(key: &str, mut value: Value) -> Vec<Assignment> {
    let mut assignments = Vec::new();
    take_strings(key.to_owned(), &mut value, &mut assignments);
    assignments.push(Assignment::Flag(format!("--set-json={key}={value}")));
    assignments
}

fn take_strings(key: String, value: &mut Value, taken: &mut Vec<Assignment>) {
    match value {
        Value::String(text) if !text.is_empty() => {
            taken.push(Assignment::Text { key, text: std::mem::take(text) });
        }
        Value::Array(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                take_strings(format!("{key}[{index}]"), item, taken);
            }
        }
        Value::Object(fields) => {
            // No key of Helm's leads to a field without a name.
            for (name, field) in fields.iter_mut().filter(|(name, _)| !name.is_empty()) {
                take_strings(format!("{key}.{}", escape(name, &['.', '[', '=', ',', '\\'])), field, taken);
            }
        }
        _ => {}
    }
}

fn has_unescaped(text: &str, special: &[char]) -> bool {
    let mut follows_backslash = false;
    for character in text.chars() {
        if !follows_backslash && special.contains(&character) {
            return true;
        }
        follows_backslash = character == '\\' && !follows_backslash;
    }
    false
}

fn escape(text: &str, special: &[char]) -> String {
    let mut escaped = String::new();
    for character in text.chars() {
        if special.contains(&character) {
            escaped.push('\\');
        }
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
    use super::*;

    fn flag(text: &str) -> Assignment {
        Assignment::Flag(text.to_owned())
    }

    fn text(key: &str, text: &str) -> Assignment {
        Assignment::Text { key: key.to_owned(), text: text.to_owned() }
    }

    #[test]
    fn values_keep_the_types_of_k3s() {
        let cases = [
            (json!(3), flag("--set=a=3")),
            (json!("True"), flag("--set=a=True")),
            (json!([0.5]), flag("--set-json=a=[0.5]")),
            (json!("3"), text("a", "3")),
            (json!(r"b,c\,d\\,e\"), text("a", r"b,c,d\,e")),
        ];
        for (value, expected) in cases {
            assert_eq!(assign("a", &value), [expected]);
        }
    }

    #[test]
    fn strings_inside_maps_and_lists_are_no_arguments() {
        assert_eq!(
            assign("a", &json!({"b.c=d": [{"e": r"x\y"}, 1, "true"]})),
            [
                text(r"a.b\.c\=d[0].e", r"x\y"),
                text(r"a.b\.c\=d[2]", "true"),
                flag(r#"--set-json=a={"b.c=d":[{"e":""},1,""]}"#)
            ]
        );
        assert_eq!(assign("a", &json!(r"{b,c\}}")), [text("a[0]", "b,c}"), flag(r#"--set-json=a=[""]"#)]);
        assert_eq!(assign(r"a\=b", &json!("x")), [text(r"a\=b", "x")]);
    }

    #[test]
    fn the_entry_for_a_part_wins() {
        let set = json!({"a": {"b": "x", "bc": "y"}, "a.b": 3});
        assert_eq!(
            assignments(set.as_object().expect("a map")),
            [text("a.bc", "y"), flag(r#"--set-json=a={"b":"","bc":""}"#), flag("--set=a.b=3")]
        );
    }
}
