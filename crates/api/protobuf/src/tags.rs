//! The table of field numbers, read once from text.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use api_machinery::schema::{Kind, NodeId, View};
use small_code::CollectBTree;

const TEXT: &str = include_str!("tags.txt");

/// The field that a field number denotes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry {
    /// A field by its JSON name.
    Field(&'static str),
    /// A message whose fields are the parent's own in JSON.
    Inline(String),
}

/// The numbers of one message.
pub type Message = BTreeMap<u32, Entry>;

/// All messages by the name of their definition.
pub static MESSAGES: LazyLock<BTreeMap<String, Message>> = LazyLock::new(|| {
    let mut messages = BTreeMap::new();
    let mut package = "";
    for line in TEXT.lines().filter(|line| !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            package = name;
            continue;
        }

        let (name, fields) = line.split_once(':').expect("the tests read the whole table");
        messages.insert(format!("{package}.{name}"), parse_message(package, fields));
    }
    messages
});

fn parse_message(package: &str, fields: &'static str) -> Message {
    let mut message = Message::new();
    let mut number = 0;
    for field in fields.split_whitespace() {
        let (name, explicit_number) = field.split_once('=').unwrap_or((field, ""));
        number = explicit_number.parse().unwrap_or(number + 1);

        let entry = match name.strip_prefix('+') {
            Some(inner) if inner.contains('.') => Entry::Inline(inner.to_owned()),
            Some(inner) => Entry::Inline(format!("{package}.{inner}")),
            None => Entry::Field(name),
        };
        message.insert(number, entry);
    }
    message
}

#[derive(Clone, Copy)]
struct Definition {
    name: &'static str,
    /// `None` unless it is a message.
    numbers: Option<&'static Message>,
}

/// The built-in definitions by their nodes.
static DEFINITIONS: LazyLock<BTreeMap<NodeId, Definition>> = LazyLock::new(|| {
    let arena = api_catalog::catalog().arena();
    arena
        .definitions()
        .map(|(name, id)| (id, Definition { name, numbers: MESSAGES.get(name) }))
        .collect_btree()
});

fn lookup(schema: View<'_>) -> Option<Definition> {
    let mut id = schema.id;
    loop {
        if let Some(found) = DEFINITIONS.get(&id) {
            return Some(*found);
        }
        match schema.arena.node(id).kind {
            Kind::Ref(next) => id = next,
            _ => return None,
        }
    }
}

/// The name of the definition that a schema is, or refers to.
pub fn definition(schema: View<'_>) -> Option<&'static str> {
    Some(lookup(schema)?.name)
}

/// The same name, and the numbers of its message.
pub fn numbers(schema: View<'_>) -> Option<(&'static str, &'static Message)> {
    let Definition { name, numbers } = lookup(schema)?;
    Some((name, numbers?))
}

/// The fields of a message that have a number.
#[cfg(test)]
pub fn fields(name: &str) -> std::collections::BTreeSet<&'static str> {
    let entries = MESSAGES.get(name).into_iter().flat_map(Message::values);
    let each = entries.flat_map(|entry| match entry {
        Entry::Field(field) => [*field].into(),
        Entry::Inline(inner) => fields(inner),
    });
    each.collect()
}

/// The name of the definition by which objects of a kind are encoded.
pub fn kind_definition(api_version: &str, kind: &str) -> String {
    let (group, version) = api_version.split_once('/').unwrap_or(("core", api_version));
    let package = match (group, kind) {
        (_, "DeleteOptions" | "Status") => "io.k8s.apimachinery.pkg.apis.meta",
        ("apiextensions.k8s.io", _) => "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions",
        ("metrics.k8s.io", _) => return format!("io.k8s.metrics.pkg.apis.metrics.{version}.{kind}"),
        ("why.skiff.dev", _) => "dev.skiff.why",
        ("apiregistration.k8s.io", _) => "io.k8s.kube-aggregator.pkg.apis.apiregistration",
        // It has only `metadata`, which is field 1 of every kind, so any kind can stand in for it.
        ("meta.k8s.io", "PartialObjectMetadata") => return "io.k8s.api.core.v1.Namespace".to_owned(),
        _ => return format!("io.k8s.api.{}.{version}.{kind}", group.split('.').next().unwrap_or_default()),
    };
    format!("{package}.v1.{kind}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_field_has_its_number() {
        let catalog = api_catalog::catalog();
        for resource in catalog.iter().chain(catalog.beta()) {
            assert!(MESSAGES.contains_key(&*resource.definition), "{}", resource.definition);
        }
        let mut missing = BTreeSet::new();
        for name in MESSAGES.keys() {
            // A message without a schema definition is inlined in another.
            let Some(id) = catalog.arena().definition(name) else { continue };
            let known = fields(name);
            let short =
                name.strip_prefix("io.k8s.api.").or(name.strip_prefix("io.k8s.apimachinery.pkg.apis."));
            let short = short.unwrap_or(name);
            for field in catalog.arena().view(id).fields() {
                let path = format!("{short}.{}", field.name);
                if !known.contains(field.name.as_str())
                    && !matches!(field.name.as_str(), "apiVersion" | "kind")
                {
                    missing.insert(path);
                    continue;
                }
                let inner = catalog.arena().view(field.node);
                let inner = match inner.kind() {
                    Kind::Array(id) | Kind::Map(id) => catalog.arena().view(*id),
                    _ => inner,
                };
                let inner = definition(inner);
                let messages = inner.is_none_or(|inner| MESSAGES.contains_key(inner) || !is_message(inner));
                assert!(messages, "{path} is a {inner:?}");
            }
        }
        assert_eq!(missing, BTreeSet::new());
    }

    fn is_message(name: &str) -> bool {
        let arena = api_catalog::catalog().arena();
        arena.definition(name).is_some_and(|id| !arena.view(id).fields().is_empty())
    }

    #[test]
    fn field_numbers_increment() {
        let message = parse_message("p", " a b=4 +C +q.D=9");
        let expected = [
            (1, Entry::Field("a")),
            (4, Entry::Field("b")),
            (5, Entry::Inline("p.C".to_owned())),
            (9, Entry::Inline("q.D".to_owned())),
        ];
        assert_eq!(message, expected.into());
    }
}
