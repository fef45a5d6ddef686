//! Schemas of an arena as OpenAPI writes them, in either version.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};
use small_code::CollectBTree;

use crate::resource::{Defined, Resource};
use crate::schema::{Arena, Descriptions, Extra, Field, Format, Kind, ListType, Node, NodeId};

/// `ObjectMeta` or `ListMeta`.
struct MetadataType {
    definition: &'static str,
    /// How the usual description of a field of this type begins.
    description_prefix: &'static str,
}

const OBJECT_META: MetadataType = MetadataType {
    definition: "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta",
    description_prefix: "Standard object's metadata.",
};
const LIST_META: MetadataType = MetadataType {
    definition: "io.k8s.apimachinery.pkg.apis.meta.v1.ListMeta",
    description_prefix: "Standard list metadata.",
};

/// The OpenAPI version.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenApiVersion {
    V2,
    V3,
}

impl OpenApiVersion {
    fn reference(self, name: &str) -> Value {
        let prefix = if self == OpenApiVersion::V2 { "#/definitions/" } else { "#/components/schemas/" };
        json!({"$ref": format!("{prefix}{name}")})
    }
}

/// A reference to a definition, remembered so that the definition is written too.
pub(super) fn reference(name: &str, style: OpenApiVersion, referenced: &mut BTreeSet<String>) -> Value {
    referenced.insert(name.to_owned());
    style.reference(name)
}

/// All definitions that documents may need, by name.
pub(super) struct DefinitionIndex<'a> {
    definitions: BTreeMap<&'a str, Definition<'a>>,
    names: Vec<BTreeMap<NodeId, &'a str>>,
    kinds: BTreeMap<&'a str, Vec<Value>>,
    /// The schemas of CRDs. Their arenas are not read, and so not built.
    custom_resources: BTreeMap<&'a str, (&'a Resource, &'a dyn Defined)>,
    /// The list kinds, whose definitions are generated unless an arena has them.
    lists: BTreeMap<String, ListDefinition<'a>>,
    descriptions: &'a Descriptions,
}

struct ListDefinition<'a> {
    /// The name of the items' definition.
    item: &'a str,
    group_version_kind: Value,
}

#[derive(Clone, Copy)]
struct Definition<'a> {
    arena: &'a Arena,
    /// Which arena it is, in `names`.
    arena_index: usize,
    node: NodeId,
}

impl<'a> DefinitionIndex<'a> {
    pub(super) fn new(resources: &[&'a Resource], descriptions: &'a Descriptions) -> DefinitionIndex<'a> {
        let mut arenas: Vec<&Arena> = Vec::new();
        let mut index = DefinitionIndex {
            definitions: BTreeMap::new(),
            names: Vec::new(),
            kinds: BTreeMap::new(),
            custom_resources: BTreeMap::new(),
            lists: BTreeMap::new(),
            descriptions,
        };

        for resource in resources {
            index.add_names(resource);
            if let Some(defined) = &resource.defined {
                index.custom_resources.insert(&resource.definition, (*resource, &**defined));
                continue;
            }

            let arena: &Arena = &resource.schema.arena;
            let arena_index = match arenas.iter().position(|known| std::ptr::eq(*known, arena)) {
                Some(position) => position,
                None => {
                    arenas.push(arena);
                    index.add_arena(arena)
                }
            };
            let root = Definition { arena, arena_index, node: resource.schema.root };
            index.definitions.insert(&resource.definition, root);
        }
        index
    }

    fn add_names(&mut self, resource: &'a Resource) {
        let kind = |kind: &str| json!({"group": resource.group, "version": resource.version, "kind": kind});
        self.kinds.entry(&resource.definition).or_default().push(kind(&resource.kind));
        let list =
            ListDefinition { item: &resource.definition, group_version_kind: kind(&resource.list_kind) };
        self.lists.insert(list_name(resource), list);
    }

    fn add_arena(&mut self, arena: &'a Arena) -> usize {
        let arena_index = self.names.len();
        self.names.push(arena.definitions().map(|(name, node)| (node, name)).collect_btree());
        for (name, node) in arena.definitions() {
            self.definitions.entry(name).or_insert(Definition { arena, arena_index, node });
        }
        arena_index
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.definitions.contains_key(name) || self.custom_resources.contains_key(name)
    }

    /// The definition of a kind of the built-in API, if there is one.
    pub(super) fn of_kind(&self, group: &str, version: &str, kind: &str) -> Option<String> {
        let package = if group.is_empty() { "core" } else { group.split('.').next().unwrap_or(group) };
        let name = format!("io.k8s.api.{package}.{version}.{kind}");
        self.has(&name).then_some(name)
    }

    /// Writes the referenced definitions and all that they refer to in turn, each once.
    pub(super) fn write_definitions(
        &self,
        referenced: BTreeSet<String>,
        style: OpenApiVersion,
        mut write: impl FnMut(&str, Value),
    ) {
        let mut queue: Vec<String> = referenced.iter().rev().cloned().collect();
        let mut seen = referenced;
        while let Some(name) = queue.pop() {
            let mut mentioned = BTreeSet::new();
            let schema = self.definition(&name, style, &mut mentioned);
            write(&name, schema);
            queue.extend(mentioned.into_iter().filter(|name| seen.insert(name.clone())));
        }
    }

    fn definition(&self, name: &str, style: OpenApiVersion, referenced: &mut BTreeSet<String>) -> Value {
        let list = self.lists.get(name);
        let mut schema = if let Some((resource, defined)) = self.custom_resources.get(name) {
            let mut schema =
                defined.openapi(style == OpenApiVersion::V2, &mut |name| reference(name, style, referenced));
            self.describe_resources(&mut schema, true, style);
            if !resource.selectable.is_empty() {
                let fields = resource.selectable.iter().map(|field| json!({"fieldPath": field.field}));
                schema["x-kubernetes-selectable-fields"] = fields.collect();
            }
            schema
        } else if let Some(found) = self.definitions.get(name) {
            Writer { index: self, found, style, referenced }.schema(found.node, true)
        } else if let Some(list) = list {
            self.list_schema(list.item, style, referenced)
        } else {
            json!({"type": "object"})
        };

        let mut kinds = self.kinds.get(name).cloned().unwrap_or_default();
        if let Some(list) = list {
            kinds.push(list.group_version_kind.clone());
        }
        if let Some(fields) = schema.as_object_mut()
            && !kinds.is_empty()
        {
            fields.insert("x-kubernetes-group-version-kind".to_owned(), kinds.into());
        }
        schema
    }

    /// Gives the standard descriptions to the root of a CRD's schema and to the resources that are embedded in it.
    fn describe_resources(&self, schema: &mut Value, is_root: bool, style: OpenApiVersion) {
        if is_root || schema["x-kubernetes-embedded-resource"] == true {
            self.describe_identity(schema, OBJECT_META, style);
        }

        for (keyword, inner) in schema.as_object_mut().into_iter().flatten() {
            match (keyword.as_str(), inner) {
                ("properties", Value::Object(properties)) => {
                    for property in properties.values_mut() {
                        self.describe_resources(property, false, style);
                    }
                }
                ("items" | "additionalProperties", inner) => self.describe_resources(inner, false, style),
                _ => {}
            }
        }
    }

    /// The fields of the first built-in kind whose metadata is of `meta_type` and has the usual description.
    fn model_kind_fields(&self, meta_type: MetadataType) -> Option<&'a [Field]> {
        let meta = self.definitions.get(meta_type.definition).filter(|meta| meta.arena_index == 0)?;
        for (_, id) in meta.arena.definitions() {
            let Kind::Object(fields) = &meta.arena.node(id).kind else { continue };
            let Some(metadata) = fields.iter().find(|field| field.name == "metadata") else { continue };

            let has_meta_type =
                matches!(meta.arena.node(metadata.node).kind, Kind::Ref(target) if target == meta.node);
            let is_standard = self.descriptions.get(metadata.node).starts_with(meta_type.description_prefix);
            if has_meta_type && is_standard && fields.iter().any(|field| field.name == "kind") {
                return Some(fields);
            }
        }
        None
    }

    /// Gives `apiVersion`, `kind` and `metadata` the descriptions that they have in built-in kinds.
    fn describe_identity(&self, schema: &mut Value, meta_type: MetadataType, style: OpenApiVersion) {
        for field in self.model_kind_fields(meta_type).unwrap_or_default() {
            let property =
                schema.get_mut("properties").and_then(|properties| properties.get_mut(&field.name));
            if let Some(Value::Object(property)) = property
                && matches!(field.name.as_str(), "apiVersion" | "kind" | "metadata")
            {
                property.insert("description".to_owned(), self.descriptions.get(field.node).into());
                wrap_reference(property, style);
            }
        }
    }

    /// The list of a kind that has no definition of its own.
    fn list_schema(&self, item: &str, style: OpenApiVersion, referenced: &mut BTreeSet<String>) -> Value {
        let mut properties = Map::new();
        properties.insert("apiVersion".to_owned(), json!({"type": "string"}));
        properties.insert("kind".to_owned(), json!({"type": "string"}));
        let items = reference(item, style, referenced);
        properties.insert("items".to_owned(), json!({"type": "array", "items": items}));
        if self.has(LIST_META.definition) {
            properties.insert("metadata".to_owned(), reference(LIST_META.definition, style, referenced));
        }

        let mut list = json!({"type": "object", "required": ["items"], "properties": properties});
        self.describe_identity(&mut list, LIST_META, style);
        list
    }
}

/// OpenAPI v3 ignores the siblings of a `$ref`, so one that has any moves into an `allOf`.
fn wrap_reference(schema: &mut Map<String, Value>, style: OpenApiVersion) {
    if style == OpenApiVersion::V3
        && schema.len() > 1
        && let Some(target) = schema.remove("$ref")
    {
        schema.insert("allOf".to_owned(), json!([{"$ref": target}]));
    }
}

pub(super) fn list_name(resource: &Resource) -> String {
    match resource.definition.rsplit_once('.') {
        Some((package, _)) => format!("{package}.{}", resource.list_kind),
        None => resource.list_kind.to_string(),
    }
}

struct Writer<'w, 'a> {
    index: &'w DefinitionIndex<'a>,
    found: &'w Definition<'a>,
    style: OpenApiVersion,
    referenced: &'w mut BTreeSet<String>,
}

impl Writer<'_, '_> {
    fn schema(&mut self, id: NodeId, is_definition: bool) -> Value {
        let node = self.found.arena.node(id);
        let mut out = self.kind(node, is_definition);

        let description = if self.found.arena_index == 0 { self.index.descriptions.get(id) } else { "" };
        if !description.is_empty() {
            out.insert("description".to_owned(), description.into());
        }
        if let Some(extra) = &node.extra {
            write_attributes(&mut out, extra);
        }
        if node.nullable && self.style == OpenApiVersion::V3 {
            out.insert("nullable".to_owned(), true.into());
        }
        if node.preserve_unknown {
            out.insert("x-kubernetes-preserve-unknown-fields".to_owned(), true.into());
        }

        wrap_reference(&mut out, self.style);
        Value::Object(out)
    }

    fn kind(&mut self, node: &Node, is_definition: bool) -> Map<String, Value> {
        let mut out = Map::new();
        let mut set = |key: &str, value: Value| out.insert(key.to_owned(), value);
        match &node.kind {
            Kind::Any if is_definition => {
                set("type", "object".into());
            }
            Kind::Any => {}
            Kind::Object(fields) => {
                set("type", "object".into());
                let required: Vec<&str> =
                    fields.iter().filter(|field| field.required).map(|field| field.name.as_str()).collect();
                if !required.is_empty() {
                    set("required", required.into());
                }

                let properties: Map<String, Value> = fields
                    .iter()
                    .map(|field| (field.name.clone(), self.schema(field.node, false)))
                    .collect_btree();
                if !properties.is_empty() {
                    set("properties", properties.into());
                }
            }
            Kind::Map(values) => {
                set("type", "object".into());
                set("additionalProperties", self.schema(*values, false));
            }
            Kind::Array(items) => {
                set("type", "array".into());
                set("items", self.schema(*items, false));
            }
            Kind::Ref(target) => match self.index.names[self.found.arena_index].get(target) {
                Some(name) => {
                    self.referenced.insert((*name).to_owned());
                    out = self.style.reference(name).as_object().cloned().unwrap_or_default();
                }
                None => out = self.kind(self.found.arena.node(*target), false),
            },
            scalar => out = self.scalar(scalar, node.format),
        }
        out
    }

    fn scalar(&self, kind: &Kind, format: Format) -> Map<String, Value> {
        let simple = |name: &str, format: &str| match format {
            "" => json!({"type": name}),
            format => json!({"type": name, "format": format}),
        };

        let schema = match (kind, self.style) {
            (Kind::Integer, _) => simple("integer", format.as_str()),
            (Kind::Number, _) => simple("number", format.as_str()),
            (Kind::Boolean, _) => simple("boolean", ""),
            (Kind::IntOrString, OpenApiVersion::V2) => simple("string", "int-or-string"),
            (Kind::IntOrString, OpenApiVersion::V3) => {
                json!({"format": "int-or-string", "oneOf": [{"type": "integer"}, {"type": "string"}]})
            }
            (Kind::Quantity, OpenApiVersion::V3) => {
                json!({"oneOf": [{"type": "string"}, {"type": "number"}]})
            }
            (_, _) => simple("string", format.as_str()),
        };
        schema.as_object().cloned().unwrap_or_default()
    }
}

fn write_attributes(out: &mut Map<String, Value>, extra: &Extra) {
    let mut set = |key: &str, value: Value| out.insert(key.to_owned(), value);
    if let Some(default) = &extra.default {
        set("default", default.clone());
    }
    if !extra.enumeration.is_empty() {
        set("enum", extra.enumeration.clone().into());
    }

    match extra.list_type {
        ListType::Atomic => {}
        ListType::Set => {
            set("x-kubernetes-list-type", "set".into());
        }
        ListType::Map => {
            set("x-kubernetes-list-type", "map".into());
        }
    }
    if !extra.map_keys.is_empty() {
        set("x-kubernetes-list-map-keys", extra.map_keys.clone().into());
    }

    if extra.map_atomic {
        set("x-kubernetes-map-type", "atomic".into());
    } else if extra.map_granular {
        set("x-kubernetes-map-type", "granular".into());
    }

    if let Some(patch) = &extra.patch {
        let strategy = match (patch.merge, patch.retain_keys) {
            (true, true) => "merge,retainKeys",
            (true, false) => "merge",
            (false, true) => "retainKeys",
            (false, false) => "replace",
        };
        set("x-kubernetes-patch-strategy", strategy.into());
        if !patch.merge_key.is_empty() {
            set("x-kubernetes-patch-merge-key", patch.merge_key.as_str().into());
        }
    }
}
