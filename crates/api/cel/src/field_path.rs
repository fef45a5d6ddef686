//! The `fieldPath` of a validation rule: `.name` and `['name']` steps through a schema.

use serde_json::Value as Json;

/// The path as errors show it, relative to the rule's schema; `None` if it is malformed or leads to no field. See upstream's
/// `ValidFieldPath`.
pub fn resolve(schema: &Json, path: &str) -> Option<String> {
    let mut at = schema;
    let mut rest = path;
    let mut shown = String::new();
    while !rest.is_empty() {
        let (name, after_step) = parse_step(rest)?;
        rest = after_step;

        if at["properties"].is_object() {
            at = &at["properties"][&name];
            shown = if shown.is_empty() { name } else { format!("{shown}.{name}") };
        } else {
            at = &at["additionalProperties"];
            shown = format!("{shown}[{name}]");
        }
        if at.is_null() {
            return None;
        }
    }
    Some(shown)
}

/// The name in the first step, and the steps after it.
fn parse_step(path: &str) -> Option<(String, &str)> {
    if let Some(rest) = path.strip_prefix('.') {
        let (name, rest) = rest.split_at(rest.find(['.', '[', ']']).unwrap_or(rest.len()));
        return (!name.is_empty()).then(|| (name.to_owned(), rest));
    }

    let mut characters = path.strip_prefix("['")?.chars();
    let mut name = String::new();
    loop {
        name.push(match characters.next()? {
            '\'' => return Some((name, characters.as_str().strip_prefix(']')?)),
            '\\' => match characters.next()? {
                'a' => '\u{7}',
                'b' => '\u{8}',
                'f' => '\u{c}',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\u{b}',
                quoted @ ('\'' | '\\') => quoted,
                _ => return None,
            },
            plain => plain,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn dotted_and_quoted_steps() {
        let labels = json!({"type": "object", "additionalProperties": {"type": "string"}});
        let schema = json!({"properties": {"a.b": {"properties": {"it's": {}}}, "labels": labels, "list": {"items": {}}}});
        let cases = [
            (".labels", Some("labels")),
            (".labels.app", Some("labels[app]")),
            (".labels['example.com/app']", Some("labels[example.com/app]")),
            (r"['a.b']['it\'s']", Some("a.b.it's")),
            (".a.b", None),
            (".list[0]", None),
            (".labels['app'", None),
            (".labels.", None),
            ("labels", None),
        ];
        for (path, expected) in cases {
            assert_eq!(resolve(&schema, path).as_deref(), expected, "{path}");
        }
    }
}
