//! Builds the nodes that decoding, pruning, defaulting and server-side apply walk, from a structural schema.
//!
//! Value validations other than types are not kept here.

use api_machinery::schema::{Arena, Field, Format, Kind, ListType, Node, NodeId, View};
use api_machinery::value_ext::ValueExt;
use serde_json::Value;

/// The metadata of every object.
pub(super) const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
/// The maximum schema depth. Deeper fields are preserved.
pub(super) const MAX_DEPTH: usize = 100;

/// The root of an arena that [`build_arena`] made.
pub(super) const ROOT: NodeId = NodeId(0);

/// The nodes of a schema, the root first. `built_in` has the schema of metadata.
pub(super) fn build_arena(schema: &Value, built_in: &Arena, preserves_all: bool) -> Arena {
    let mut arena = Arena::new();
    let root = arena.add(Node::of(Kind::Any));
    let mut builder = ArenaBuilder { arena, built_in, preserves_all, metadata: None };
    let node = builder.read(schema, true, 0);
    builder.arena.set(root, node);
    builder.arena
}

pub(super) fn is_true(schema: &Value, name: &str) -> bool {
    schema[name] == Value::Bool(true)
}

/// Whether an object declares some fields and allows any others.
fn is_open_struct(schema: &Value) -> bool {
    is_true(schema, "additionalProperties") && has_properties(schema)
}

fn has_properties(schema: &Value) -> bool {
    schema["properties"].as_object().is_some_and(|fields| !fields.is_empty())
}

struct ArenaBuilder<'b> {
    arena: Arena,
    built_in: &'b Arena,
    /// Whether every object outside metadata keeps its unknown fields.
    preserves_all: bool,
    metadata: Option<NodeId>,
}

impl ArenaBuilder<'_> {
    fn add(&mut self, schema: &Value, depth: usize) -> NodeId {
        let node = self.read(schema, false, depth);
        let id = self.arena.add(node);
        self.set_default(id, schema);
        id
    }

    fn read(&mut self, schema: &Value, is_root: bool, depth: usize) -> Node {
        let mut node = Node::of(self.kind(schema, is_root, depth));
        node.nullable = is_true(schema, "nullable");
        node.preserve_unknown = is_true(schema, "x-kubernetes-preserve-unknown-fields")
            || self.preserves_all
            || node.kind == Kind::Any
            || is_open_struct(schema);
        if node.preserve_unknown {
            self.preserve_in_items(&node.kind);
        }

        node.format = match schema["format"].as_str() {
            Some("int32") => Format::Int32,
            Some("int64") => Format::Int64,
            Some("byte") => Format::Byte,
            Some("date-time") => Format::DateTime,
            _ => Format::None,
        };

        match schema["x-kubernetes-list-type"].as_str() {
            Some("set") => node.extra_mut().list_type = ListType::Set,
            Some("map") => {
                let keys = schema["x-kubernetes-list-map-keys"].array_or_empty().iter();
                let extra = node.extra_mut();
                extra.list_type = ListType::Map;
                extra.map_keys = keys.filter_map(Value::as_str).map(str::to_owned).collect();
            }
            _ => {}
        }
        if schema["x-kubernetes-map-type"] == "atomic" {
            node.extra_mut().map_atomic = true;
        }
        node
    }

    /// A list has no fields of its own to preserve, so upstream's `skipPrune` preserves those of its items.
    fn preserve_in_items(&mut self, kind: &Kind) {
        let Kind::Array(mut id) = *kind else { return };
        loop {
            let item = self.arena.node_mut(id);
            item.preserve_unknown = true;
            let Kind::Array(inner) = item.kind else { return };
            id = inner;
        }
    }

    fn kind(&mut self, schema: &Value, is_root: bool, depth: usize) -> Kind {
        if depth > MAX_DEPTH {
            return Kind::Any;
        }
        if is_true(schema, "x-kubernetes-int-or-string") {
            return Kind::IntOrString;
        }

        match schema["type"].str_or_empty() {
            "string" => Kind::String,
            "integer" => Kind::Integer,
            "number" => Kind::Number,
            "boolean" => Kind::Boolean,
            "array" => Kind::Array(self.add(&schema["items"], depth + 1)),
            "object" => self.object(schema, is_root, depth),
            _ if schema["properties"].is_object() => self.object(schema, is_root, depth),
            _ if schema["items"].is_object() => Kind::Array(self.add(&schema["items"], depth + 1)),
            _ => Kind::Any,
        }
    }

    fn object(&mut self, schema: &Value, is_root: bool, depth: usize) -> Kind {
        match &schema["additionalProperties"] {
            values @ Value::Object(_) => return Kind::Map(self.add(values, depth + 1)),
            // Free-form values. With `false`, they are kept for validation to refuse.
            Value::Bool(is_allowed) if !has_properties(schema) => {
                // Stored data: an object that preserves its fields may have some from before they were forbidden.
                let keeps_stored = !is_allowed && is_true(schema, "x-kubernetes-preserve-unknown-fields");
                let any = Node {
                    nullable: true,
                    preserve_unknown: self.preserves_all || keeps_stored,
                    ..Node::of(Kind::Object(Vec::new()))
                };
                return Kind::Map(self.arena.add(any));
            }
            _ => {}
        }

        let required = schema["required"].array_or_empty();
        let is_required = |name: &str| required.iter().any(|required| required == name);
        let is_resource = is_root || is_true(schema, "x-kubernetes-embedded-resource");
        let mut fields = Vec::new();
        for (name, inner) in schema["properties"].as_object().into_iter().flatten() {
            if is_resource && matches!(name.as_str(), "apiVersion" | "kind" | "metadata") {
                continue;
            }
            let node = self.add(inner, depth + 1);
            fields.push(Field { name: name.clone(), node, required: is_required(name) });
        }

        if is_resource {
            let text = self.arena.add(Node::of(Kind::String));
            let metadata = self.metadata();
            for (name, node) in [("apiVersion", text), ("kind", text), ("metadata", metadata)] {
                let node = if is_root { node } else { self.with_defaults(node, &schema["properties"][name]) };
                fields.push(Field { name: name.to_owned(), node, required: is_required(name) });
            }
        }
        Kind::Object(fields)
    }

    /// A built-in part of an embedded resource, with the defaults that `schema` gives it and its fields.
    fn with_defaults(&mut self, built_in: NodeId, schema: &Value) -> NodeId {
        let mut node =
            Node { kind: self.arena.view(built_in).kind().clone(), ..self.arena.node(built_in).clone() };
        if let Kind::Object(fields) = &mut node.kind
            && schema["properties"].is_object()
        {
            for field in fields {
                field.node = self.with_defaults(field.node, &schema["properties"][&field.name]);
            }
        }

        // Labels and annotations are maps, whose entries can have defaults only as the fields of an open object.
        if let Kind::Map(values) = node.kind
            && let Some(entries) = schema["properties"].as_object()
            && entries.values().any(|entry| !entry["default"].is_null())
        {
            let fields = entries.iter().map(|(name, entry)| Field {
                name: name.clone(),
                node: self.with_defaults(values, entry),
                required: false,
            });
            node.kind = Kind::Object(fields.collect());
            node.preserve_unknown = true;
        }

        if schema["default"].is_null() && node.kind == *self.arena.view(built_in).kind() {
            return built_in;
        }

        let id = self.arena.add(node);
        self.set_default(id, schema);
        id
    }

    /// The metadata of an embedded resource is the one place where a default may have unknown fields.
    fn set_default(&mut self, id: NodeId, schema: &Value) {
        let mut default = schema["default"].clone();
        if !default.is_null() {
            drop(api_machinery::structural::prune(&mut default, self.arena.view(id)));
            self.arena.node_mut(id).extra_mut().default = Some(default);
        }
    }

    /// The schema of metadata, copied once.
    fn metadata(&mut self) -> NodeId {
        if let Some(known) = self.metadata {
            return known;
        }

        let built_in = self.built_in;
        let node = match built_in.definition(OBJECT_META) {
            Some(id) => self.copy(built_in.view(id)),
            None => self.arena.add(Node::of(Kind::Any)),
        };

        self.arena.define(OBJECT_META, node);
        let reference = self.arena.add(Node::of(Kind::Ref(node)));
        self.metadata = Some(reference);
        reference
    }

    /// Copies a non-recursive schema.
    fn copy(&mut self, from: View<'_>) -> NodeId {
        let view_of = |id: NodeId| from.arena.view(id);
        let kind = match &from.node().kind {
            Kind::Object(fields) => {
                let fields = fields
                    .iter()
                    .map(|field| Field { node: self.copy(view_of(field.node)), ..field.clone() });
                Kind::Object(fields.collect())
            }
            Kind::Map(id) => Kind::Map(self.copy(view_of(*id))),
            Kind::Array(id) => Kind::Array(self.copy(view_of(*id))),
            Kind::Ref(id) => Kind::Ref(self.copy(view_of(*id))),
            scalar => scalar.clone(),
        };
        self.arena.add(Node { kind, is_custom_metadata: true, ..from.node().clone() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_machinery::decode;
    use api_machinery::structural::{apply_defaults, prune};
    use serde_json::json;

    fn built(schema: &Value) -> Arena {
        build_arena(schema, crate::schemas::arena(), false)
    }

    fn pruned(schema: &Value, mut value: Value) -> (Value, Vec<String>) {
        let findings = prune(&mut value, built(schema).view(ROOT));
        (value, findings)
    }

    #[test]
    fn what_is_not_specified_is_pruned() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "a": {"type": "string"},
            "open": {"type": "object", "x-kubernetes-preserve-unknown-fields": true,
                "properties": {"closed": {"type": "object", "properties": {"b": {"type": "integer"}}}}},
            "any": {"x-kubernetes-preserve-unknown-fields": true},
            "map": {"type": "object", "additionalProperties": {"type": "object", "properties": {"c": {"type": "string"}}}},
            "free": {"type": "object", "additionalProperties": true},
            "empty": {"type": "object"},
            "port": {"x-kubernetes-int-or-string": true},
        }}}});
        let (value, findings) = pruned(
            &schema,
            json!({"apiVersion": "v", "kind": "K", "metadata": {"name": "n", "x": 1}, "y": 1, "spec": {
                "a": "a", "z": 1, "open": {"u": {"v": 1}, "closed": {"b": 1, "w": 1}}, "any": {"q": [{"r": null}]},
                "map": {"k": {"c": "d", "e": 1}}, "free": {"n": 1, "o": {"p": 1}}, "empty": {"s": 1}, "port": "http",
            }}),
        );
        let expected = json!({"apiVersion": "v", "kind": "K", "metadata": {"name": "n"}, "spec": {
            "a": "a", "open": {"u": {"v": 1}, "closed": {"b": 1}}, "any": {"q": [{"r": null}]},
            "map": {"k": {"c": "d"}}, "free": {"n": 1, "o": {}}, "empty": {}, "port": "http",
        }});
        assert_eq!(value, expected);
        let unknown = [
            "metadata.x",
            "spec.empty.s",
            "spec.free.o.p",
            "spec.map.k.e",
            "spec.open.closed.w",
            "spec.z",
            "y",
        ];
        assert_eq!(findings, unknown.map(|path| format!("unknown field \"{path}\"")));
    }

    #[test]
    fn embedded_resources_have_metadata() {
        let schema = json!({"type": "object", "properties": {"spec": {
            "type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true}}});
        let (value, findings) = pruned(
            &schema,
            json!({"spec": {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a", "b": 1}, "data": {"c": 1}}}),
        );
        let expected =
            json!({"spec": {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}, "data": {"c": 1}}});
        assert_eq!((value, findings), (expected, vec!["unknown field \"spec.metadata.b\"".to_owned()]));
    }

    #[test]
    fn findings_are_in_the_order_of_upstreams_passes() {
        let schema = json!({"type": "object", "properties": {
            "embedded": {"type": "object", "x-kubernetes-embedded-resource": true},
            "size": {"type": "integer"},
        }});
        let body = br#"{"embedded": {"metadata": {"x": 1}}, "z": 1, "z": 2, "a": 1, "metadata": {"y": 1}, "size": 1, "size": 2}"#;

        let decoded = decode::json(body, Some(built(&schema).view(ROOT))).expect("JSON");
        let duplicates = ["z", "size"].map(|path| format!("duplicate field {path:?}"));
        let unknown =
            ["metadata.y", "a", "z", "embedded.metadata.x"].map(|path| format!("unknown field {path:?}"));
        assert_eq!(decoded.findings, [&duplicates[..], &unknown].concat());
    }

    #[test]
    fn null_is_absence_unless_it_is_a_value() {
        let schema = json!({"type": "object", "properties": {"spec": {"type": "object", "properties": {
            "plain": {"type": "string"},
            "defaulted": {"type": "string", "default": "d"},
            "nullable": {"type": "string", "nullable": true, "default": "d"},
            "any": {"x-kubernetes-preserve-unknown-fields": true},
            "list": {"type": "array", "items": {"type": "string"}},
            "deep": {"type": "object", "default": {}, "properties": {"x": {"type": "integer", "default": 1}}},
        }}}});
        let text =
            br#"{"spec": {"plain": null, "defaulted": null, "nullable": null, "any": null, "list": [null]}}"#;
        let arena = built(&schema);
        let mut value = decode::json(text, Some(arena.view(ROOT))).expect("is JSON").value;
        apply_defaults(&mut value, arena.view(ROOT));
        let expected =
            json!({"spec": {"defaulted": "d", "nullable": null, "list": [null], "deep": {"x": 1}}});
        assert_eq!(value, expected);
    }

    #[test]
    fn lists_and_maps_are_what_the_schema_says() {
        let schema = json!({"type": "object", "properties": {
            "set": {"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "string"}},
            "map": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
                "items": {"type": "object", "properties": {"k": {"type": "string"}}}},
            "atomic": {"type": "object", "x-kubernetes-map-type": "atomic", "additionalProperties": {"type": "string"}},
        }});
        let arena = built(&schema);
        let field = |name: &str| arena.view(ROOT).field(name).expect("is declared");
        assert_eq!(field("set").list_type(), ListType::Set);
        assert_eq!(
            (field("map").list_type(), field("map").map_keys()),
            (ListType::Map, &["k".to_owned()][..])
        );
        assert!(field("atomic").map_atomic());
        assert!(arena.is_sound());
    }

    #[test]
    fn embedded_labels_get_their_defaults_and_keep_other_keys() {
        let labels = json!({"type": "object", "properties": {"tier": {"type": "string", "default": "web"}}});
        let schema = json!({"type": "object", "properties": {"spec": {
            "type": "object", "x-kubernetes-embedded-resource": true,
            "properties": {"metadata": {"type": "object", "properties": {"labels": labels}}},
        }}});

        let (mut object, _) = pruned(&schema, json!({"spec": {"metadata": {"labels": {"app": "a"}}}}));
        apply_defaults(&mut object, built(&schema).view(ROOT));
        assert_eq!(object["spec"]["metadata"]["labels"], json!({"app": "a", "tier": "web"}));
    }

    #[test]
    fn open_objects_and_the_items_of_open_lists_keep_their_fields() {
        let closed = json!({"type": "object", "properties": {"a": {"type": "integer"}}});
        let item = json!({"type": "object", "properties": {"closed": closed}});
        let schema = json!({"type": "object", "properties": {
            "list": {"type": "array", "x-kubernetes-preserve-unknown-fields": true, "items": {"type": "array", "items": item}},
            "open": {"type": "object", "additionalProperties": true, "properties": {"closed": closed}},
        }});

        let sent = json!({"other": 1, "closed": {"a": 1, "b": 2}});
        let kept = json!({"other": 1, "closed": {"a": 1}});
        let (object, _) = pruned(&schema, json!({"list": [[sent]], "open": sent}));
        assert_eq!(object, json!({"list": [[kept]], "open": kept}));
    }

    #[test]
    fn a_map_of_any_values_keeps_null() {
        let schema = json!({"type": "object", "properties": {"map": {"type": "object", "additionalProperties": true}}});
        assert_eq!(pruned(&schema, json!({"map": {"a": null}})).0, json!({"map": {"a": null}}));
    }
}
