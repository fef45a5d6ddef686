//! Renders objects as a `Table`, as `PartialObjectMetadata`, or in another version.

use std::sync::Arc;

use api_machinery::clock::Clock;
use api_machinery::negotiate::{Media, Transform};
use api_machinery::resource::{Cell, Column, Resource};
use api_machinery::status::ApiError;
use api_machinery::table::{self, IncludeObject, RowBuffer, RowWriter};
use bytes::BytesMut;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::call::ResourceCall;
use crate::registry::Page;
use crate::storage::watch::CachedObject;

/// The field of a table that corresponds to a list's `items`.
const ROWS: &str = "rows";

pub fn include_object(call: &ResourceCall) -> IncludeObject {
    IncludeObject::parse(call.query.get("includeObject").unwrap_or_default()).unwrap_or_default()
}

/// The table of these objects; `page` is the list that they are from.
pub fn build_table(clock: &Clock, call: &ResourceCall, objects: &[Value], page: Option<&Page>) -> Value {
    let metadata = match (page, objects) {
        (Some(page), _) => page.metadata(),
        (None, [object, ..]) => {
            json!({"resourceVersion": api_machinery::meta::resource_version(object)})
        }
        (None, []) => json!({}),
    };

    let now = clock.now();
    let mut table = table::table(
        &call.resource.columns,
        [],
        metadata,
        call.accept.meta_version,
        include_object(call),
        now,
    );
    table[ROWS] = objects.iter().map(|object| build_row(call, object, now)).collect();
    table
}

/// The table of a `Scale`, which has the same columns for every kind.
pub fn scale_table(clock: &Clock, call: &ResourceCall, scale: &Value) -> Value {
    // A Scale omits a zero.
    let desired = Cell::Fn(|scale, _| scale["spec"]["replicas"].as_i64().unwrap_or(0).into());
    let columns = [
        ("Name", "string", "The name of the scaled object.", Cell::Path(".metadata.name".into())),
        ("Desired", "integer", "The replicas that it should have.", desired),
        ("Available", "integer", "The replicas that it has.", Cell::Path(".status.replicas".into())),
        ("Age", "string", "The time since it was created.", Cell::Age),
    ];
    let columns = columns.map(|(name, kind, description, cell)| Column {
        name: name.into(),
        kind: kind.into(),
        format: "".into(),
        description: description.into(),
        priority: 0,
        cell,
    });

    let metadata = json!({"resourceVersion": api_machinery::meta::resource_version(scale)});
    table::table(&columns, [scale], metadata, call.accept.meta_version, include_object(call), clock.now())
}

/// The row of an object in the requested version.
fn build_row(call: &ResourceCall, object: &Value, now: Timestamp) -> Value {
    let columns = &call.resource.columns;
    let mut row = table::row(columns, object, call.accept.meta_version, include_object(call), now);

    // All versions of a built-in kind have the same columns, which read the stored one.
    if call.is_view() {
        let stored = call.to_stored(object.clone());
        row["cells"] = columns.iter().map(|column| table::cell(column, &stored, now)).collect();
    }
    row
}

/// `None` unless the response is a table of objects in their stored version.
pub fn row_writer(call: &ResourceCall) -> Option<RowWriter> {
    if call.accept.transform != Transform::Table || call.is_view() {
        return None;
    }
    Some(RowWriter::new(&call.resource.columns, call.accept.meta_version, include_object(call)))
}

/// An object's row in JSON, unless that takes the whole decoded object.
pub fn stored_row<'a>(
    rows: &RowWriter,
    resource: &Resource,
    object: &CachedObject,
    now: Timestamp,
    buffer: &'a mut RowBuffer,
) -> Option<&'a [u8]> {
    if object.revision == 0 {
        return None;
    }
    rows.row(&resource.columns, &object.bytes(), object.revision, now, buffer)
}

/// An object as a value in the version of the path.
pub fn decode_as_requested(call: &ResourceCall, object: &CachedObject) -> Result<Value, ApiError> {
    let value = object.value().or_else(|| object.placeholder().map(Arc::new));
    let value = value.ok_or_else(|| object.read_error(&call.stored))?;
    Ok(call.to_view(Arc::unwrap_or_clone(value)))
}

pub fn metadata_of(call: &ResourceCall, object: &Value) -> Value {
    table::partial_metadata(object, call.accept.meta_version)
}

/// A list without its items, in the requested shape.
pub fn without_items(clock: &Clock, call: &ResourceCall, page: &Page) -> Value {
    let (version, kind) = match call.accept.transform {
        Transform::Table => {
            let mut list = build_table(clock, call, &[], Some(page));
            if let Some(fields) = list.as_object_mut() {
                fields.remove(ROWS);
            }
            return list;
        }
        Transform::None => (call.resource.api_version(), &*call.resource.list_kind),
        Transform::PartialObjectMetadata | Transform::PartialObjectMetadataList => {
            (format!("meta.k8s.io/{}", call.accept.meta_version), "PartialObjectMetadataList")
        }
    };

    // `json!` would copy its values.
    Value::from_iter([("apiVersion", version.into()), ("kind", kind.into()), ("metadata", page.metadata())])
}

type RenderItem = Box<dyn Fn(&CachedObject) -> Value + Send + Sync>;

/// Renders the items of a list.
pub struct ItemRenderer {
    /// The field of the list that holds them.
    pub field: &'static str,
    form: ItemForm,
    /// Whether they go without `apiVersion` and `kind`.
    is_untyped: bool,
    rows: Option<StoredRows>,
}

/// Writes the JSON rows of a table from stored bytes.
struct StoredRows {
    writer: RowWriter,
    resource: Arc<Resource>,
    /// The time from which ages are computed.
    now: Timestamp,
}

enum ItemForm {
    Stored,
    Metadata,
    Rendered(RenderItem),
}

impl ItemRenderer {
    pub fn stored() -> ItemRenderer {
        ItemRenderer { field: "items", form: ItemForm::Stored, is_untyped: false, rows: None }
    }

    /// Whether items are the stored objects as they are.
    pub fn is_stored(&self) -> bool {
        matches!(self.form, ItemForm::Stored)
    }

    pub fn value(&self, object: &CachedObject) -> Value {
        let stored = || object.value().map(Arc::unwrap_or_clone).unwrap_or_default();
        let mut value = match &self.form {
            ItemForm::Stored => stored(),
            ItemForm::Metadata => table::partial_metadata(&stored(), "v1"),
            ItemForm::Rendered(render) => render(object),
        };
        if self.is_untyped {
            remove_type(&mut value);
        }
        value
    }

    pub fn write_json(&self, object: &CachedObject, buffer: &mut RowBuffer, out: &mut BytesMut) {
        if let Some(rows) = &self.rows
            && let Some(row) = stored_row(&rows.writer, &rows.resource, object, rows.now, buffer)
        {
            return out.extend_from_slice(row);
        }

        match &self.form {
            ItemForm::Stored if self.is_untyped => object.write_untyped_json(out),
            ItemForm::Stored => object.write_json(out),
            ItemForm::Metadata => write_metadata(object, out),
            ItemForm::Rendered(_) => write_value(out, &self.value(object)),
        }
    }
}

/// Removes `apiVersion` and `kind`.
pub fn remove_type(item: &mut Value) {
    if let Some(fields) = item.as_object_mut() {
        fields.retain(|key, _| key != "kind" && key != "apiVersion");
    }
}

pub fn item_renderer(clock: &Clock, call: &ResourceCall) -> ItemRenderer {
    // As upstream, the items of a built-in list do not repeat their type. The protobuf encoder needs it, and omits it.
    let is_untyped = call.accept.transform == Transform::None
        && call.accept.format != Media::Protobuf
        && call.resource.defined.is_none();
    if is_plain(call) {
        return ItemRenderer { is_untyped, ..ItemRenderer::stored() };
    }
    if is_metadata(call) {
        return ItemRenderer { field: "items", form: ItemForm::Metadata, is_untyped, rows: None };
    }

    let call = call.clone();
    let now = clock.now();
    let rows = row_writer(&call).map(|writer| StoredRows { writer, resource: call.resource.clone(), now });
    let field = if call.accept.transform == Transform::Table { ROWS } else { "items" };
    let render = move |object: &CachedObject| {
        let value = decode_as_requested(&call, object).unwrap_or_else(|error| error.to_value());
        match call.accept.transform {
            Transform::None => value,
            Transform::Table => build_row(&call, &value, now),
            Transform::PartialObjectMetadata | Transform::PartialObjectMetadataList => {
                metadata_of(&call, &value)
            }
        }
    };
    ItemRenderer { field, form: ItemForm::Rendered(Box::new(render)), is_untyped, rows }
}

/// Whether the client gets objects as they are stored.
pub fn is_plain(call: &ResourceCall) -> bool {
    call.accept.transform == Transform::None && !call.is_view()
}

/// Whether the client gets `PartialObjectMetadata` that can be cut out of the stored bytes.
pub fn is_metadata(call: &ResourceCall) -> bool {
    let partial = [Transform::PartialObjectMetadata, Transform::PartialObjectMetadataList];
    partial.contains(&call.accept.transform) && call.accept.meta_version == "v1" && !call.is_view()
}

/// Writes [`metadata_of`] a stored object without decoding the rest of it.
pub fn write_metadata(object: &CachedObject, out: &mut BytesMut) {
    out.extend_from_slice(br#"{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":"#);
    object.write_metadata(out);
    out.extend_from_slice(b"}");
}

fn write_value(out: &mut BytesMut, value: &Value) {
    out.extend_from_slice(value.to_string().as_bytes());
}
