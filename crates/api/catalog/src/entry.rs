//! Helpers that build catalog entries for the kinds of one group version.

use std::sync::Arc;

use api_machinery::resource::{
    Cell, Column, Resource, Rules, ScalePaths, Scope, SelectableField, Storage, Subresource, Subresources,
    Text, Verbs, keep_all_but_status,
};
use api_machinery::schema::{Arena, SchemaRef};
use jiff::Timestamp;
use serde_json::Value;

use crate::fill::keep_old;

/// An API group and version.
pub(crate) struct GroupVersion<'a> {
    pub arena: &'a Arc<Arena>,
    pub group: &'static str,
    pub version: &'static str,
    /// Where the definitions are, such as `io.k8s.api.apps.v1`.
    pub package: &'static str,
}

impl GroupVersion<'_> {
    /// A namespaced, stored kind with all verbs and default rules.
    pub fn kind(&self, kind: &'static str, plural: &'static str) -> Resource {
        let definition = format!("{}.{kind}", self.package);
        let schema = SchemaRef::of(self.arena, &definition)
            .expect("build.rs writes the schema of every kind; the catalogue's tests walk them all");
        Resource {
            group: self.group.into(),
            version: self.version.into(),
            kind: kind.into(),
            list_kind: format!("{kind}List").into(),
            plural: plural.into(),
            singular: kind.to_lowercase().into(),
            short_names: Vec::new(),
            categories: Vec::new(),
            scope: Scope::Namespaced,
            verbs: Verbs::ALL,
            storage: Storage::Stored,
            subresources: Subresources::default(),
            has_generation: false,
            columns: columns(&[column("Age", "string", Cell::Age)]),
            selectable: Vec::new(),
            schema,
            definition: definition.into(),
            rules: Rules::default(),
            priority: 0,
            deprecation: None,
            view_of: None,
            defined: None,
        }
    }

    /// The same, without a namespace.
    pub fn cluster_kind(&self, kind: &'static str, plural: &'static str) -> Resource {
        Resource { scope: Scope::Cluster, ..self.kind(kind, plural) }
    }

    /// A kind whose objects the server computes on request.
    pub fn computed(&self, kind: &'static str, plural: &'static str) -> Resource {
        Resource { verbs: Verbs::GET_LIST, storage: Storage::Computed, ..self.kind(kind, plural) }
    }

    /// A kind that only supports create, and is never stored.
    pub fn review(&self, kind: &'static str, plural: &'static str) -> Resource {
        Resource {
            scope: Scope::Cluster,
            verbs: Verbs::CREATE,
            storage: Storage::Review,
            rules: Rules { prepare_create: |_| {}, name: |_, _| Vec::new(), ..Rules::default() },
            ..self.kind(kind, plural)
        }
    }
}

pub(crate) fn texts(words: &[&'static str]) -> Vec<Text> {
    words.iter().map(|word| Text::Borrowed(word)).collect()
}

/// The name column, followed by `rest`.
pub(crate) fn columns(rest: &[Column]) -> Vec<Column> {
    let name =
        Column { format: "name".into(), ..column("Name", "string", Cell::Path(".metadata.name".into())) };
    std::iter::once(name).chain(rest.iter().cloned()).collect()
}

/// A column that `kubectl get` always shows. `kind` is its OpenAPI type.
pub(crate) fn column(heading: &'static str, kind: &'static str, cell: Cell) -> Column {
    Column {
        name: heading.into(),
        kind: kind.into(),
        format: "".into(),
        description: column_description(heading).into(),
        priority: 0,
        cell,
    }
}

/// A column that `kubectl get` shows only with `-o wide`.
pub(crate) fn wide_column(heading: &'static str, kind: &'static str, cell: Cell) -> Column {
    Column { priority: 1, ..column(heading, kind, cell) }
}

/// A heading means the same in every kind, so descriptions are by heading.
fn column_description(heading: &str) -> &'static str {
    let mut lines = include_str!("column_descriptions.txt").lines();
    lines.find_map(|line| line.strip_prefix(heading)?.strip_prefix(": ")).unwrap_or_default()
}

pub(crate) const fn computed(cell: fn(&Value, Timestamp) -> Value) -> Cell {
    Cell::Fn(cell)
}

/// Upstream's table for kinds without columns of their own. It shows the time itself, where a CRD's `date` column shows an age.
pub(crate) fn created_at_columns() -> Vec<Column> {
    let created_at = computed(|object, _| object["metadata"]["creationTimestamp"].clone());
    columns_reading(&["metadata.creationTimestamp"], &[column("Created At", "date", created_at)])
}

/// Like [`columns`], with computed cells. They read no fields but these, so that the rest need not be decoded.
pub(crate) fn columns_reading(fields: &'static [&'static str], rest: &[Column]) -> Vec<Column> {
    let mut columns = columns(rest);
    for column in &mut columns {
        if let Cell::Fn(compute) = column.cell {
            column.cell = Cell::Reading(fields, compute);
        }
    }
    columns
}

pub(crate) fn with_status() -> Subresources {
    Subresources { status: true, ..Subresources::default() }
}

/// `/status` and `/scale` with replicas and selector where apps kinds have them.
pub(crate) fn with_scale() -> Subresources {
    Subresources {
        status: true,
        scale: Some(ScalePaths {
            spec_replicas: "/spec/replicas".into(),
            status_replicas: "/status/replicas".into(),
            selector: Some("/spec/selector".into()),
        }),
        others: Vec::new(),
    }
}

/// The type of a subresource's body.
pub(crate) struct GroupVersionKind {
    pub group: &'static str,
    pub version: &'static str,
    pub kind: &'static str,
}

impl GroupVersionKind {
    /// A kind of the core group's `v1`.
    pub fn core(kind: &'static str) -> GroupVersionKind {
        GroupVersionKind { group: "", version: "v1", kind }
    }
}

pub(crate) fn subresource(name: &'static str, body: GroupVersionKind, verbs: Verbs) -> Subresource {
    let GroupVersionKind { group, version, kind } = body;
    Subresource { name: name.into(), group: group.into(), version: version.into(), kind: kind.into(), verbs }
}

/// Field selectors whose names are their paths.
pub(crate) fn selectable(fields: &[&'static str]) -> Vec<SelectableField> {
    fields.iter().map(|field| SelectableField::plain(field)).collect()
}

/// The same for a flag: absent reads `false`.
pub(crate) fn selectable_flag(field: &'static str) -> SelectableField {
    SelectableField { absent: "false".into(), ..SelectableField::plain(field) }
}

/// Restores the labels, annotations, finalizers and owner references, for subresources that may not change them.
pub(crate) fn keep_metadata(new: &mut Value, old: &Value) {
    let Some(metadata) = new.get_mut("metadata") else { return };
    for field in ["labels", "annotations", "ownerReferences", "finalizers"] {
        keep_old(metadata, &old["metadata"], field);
    }
}

/// `prepare_status` of the kinds whose `/status` changes nothing but the status.
pub(crate) fn keep_spec_and_metadata(new: &mut Value, old: &Value) {
    keep_all_but_status(new, old);
    keep_metadata(new, old);
}
