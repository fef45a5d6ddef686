//! Writes the rows of a table from stored objects, decoding only the fields that cells read.

use std::borrow::Cow;

use jiff::Timestamp;
use serde_json::Value;

use super::selection::{FieldSelection, overwrite_object};
use super::{Cell, Column, IncludeObject, Step, cell, steps_of};
use crate::reprint;
use crate::scan::{self, Cursor};

const METADATA: &[u8] = br#""metadata""#;
const RESOURCE_VERSION: &[u8] = br#""resourceVersion""#;

/// Writes the same bytes as [`row`](super::row) gives for the decoded object.
#[derive(Debug)]
pub struct RowWriter {
    /// What the cells read.
    part: FieldSelection,
    /// Set where `part` is the whole object only because a [`Cell::Fn`] does not say what it reads.
    omits_managed_fields: bool,
    version: &'static str,
    include: IncludeObject,
}

/// The memory of one row, which the next one uses again. It holds the last object, so it should not outlive a batch of rows.
#[derive(Debug, Default)]
pub struct RowBuffer {
    object: Value,
    json: Vec<u8>,
}

impl RowWriter {
    /// For these columns. `version` is that of `meta.k8s.io`.
    pub fn new(columns: &[Column], version: &'static str, include: IncludeObject) -> RowWriter {
        let mut part = FieldSelection::default();
        let mut omits_managed_fields = false;
        for column in columns {
            match &column.cell {
                Cell::Age => part.add("metadata.creationTimestamp".split('.')),
                Cell::Path(path) => part.add(leading_fields(path)),
                Cell::Reading(paths, _) => {
                    for path in *paths {
                        part.add(path.split('.'));
                    }
                }
                Cell::Fn(_) => {
                    part.add(Vec::<String>::new());
                    omits_managed_fields = true;
                }
            }
        }

        RowWriter { part, omits_managed_fields, version, include }
    }

    /// The row of a stored object, or `None` if its bytes are malformed. `columns` must be those given to [`RowWriter::new`].
    pub fn row<'a>(
        &self,
        columns: &[Column],
        stored: &[u8],
        revision: u64,
        now: Timestamp,
        buffer: &'a mut RowBuffer,
    ) -> Option<&'a [u8]> {
        let RowBuffer { object, json: out } = buffer;
        let revision = format!("\"{revision}\"");
        let metadata = self.read(stored, revision.as_bytes(), object)?;
        let cells: Vec<Value> = columns.iter().map(|column| cell(column, object, now)).collect();

        out.clear();
        out.extend_from_slice(br#"{"cells":"#);
        serde_json::to_writer(&mut *out, &cells).ok()?;

        out.extend_from_slice(br#","object":"#);
        match self.include {
            IncludeObject::None => out.extend_from_slice(b"null"),
            IncludeObject::Metadata => {
                out.extend_from_slice(br#"{"apiVersion":"meta.k8s.io/"#);
                out.extend_from_slice(self.version.as_bytes());
                out.extend_from_slice(br#"","kind":"PartialObjectMetadata","metadata":"#);
                write_object(&metadata, out);
                out.push(b'}');
            }
            IncludeObject::Object => {
                let mut printed = Vec::new();
                write_object(&metadata, &mut printed);
                write_object(&members_with(&mut Cursor::new(stored), METADATA, &printed)?, out);
            }
        }
        out.push(b'}');
        Some(out.as_slice())
    }

    /// Makes `object` what the cells read, and returns the members of the metadata. They are most of a row, so one pass over
    /// them serves both.
    fn read<'a>(&self, stored: &'a [u8], revision: &'a [u8], object: &mut Value) -> Option<Members<'a>> {
        // It is stored first, which is out of order.
        let mut metadata =
            object.as_object_mut().and_then(|fields| fields.remove("metadata")).unwrap_or_default();

        let mut members = None;
        overwrite_object(object, &mut |slots| {
            Cursor::new(stored).members(|key, cursor| {
                if key != METADATA {
                    return self.part.read_member(key, cursor, slots, 0);
                }
                members = Some(members_with(cursor, RESOURCE_VERSION, revision)?);
                Some(())
            })
        })?;
        let members = members?;

        if let Some(selected) = self.part.field(b"metadata") {
            overwrite_object(&mut metadata, &mut |slots| {
                for (key, json) in &members {
                    let name = scan::unquoted(key);
                    if let Some(part) = selected.field(name)
                        && !(self.omits_managed_fields && name == b"managedFields")
                    {
                        part.read(&mut Cursor::new(json), slots.slot(name)?, 0)?;
                    }
                }
                Some(())
            })?;
            object.as_object_mut()?.insert("metadata".to_owned(), metadata);
        }
        Some(members)
    }
}

/// The fields that a path starts with. It reads nothing outside of the last one.
fn leading_fields(path: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut rest = steps_of(path);
    while let Some((Step::Field(name), after)) = Step::parse(rest) {
        fields.push(name.into_owned());
        rest = after;
    }
    fields
}

/// The keys and values of an object as they are printed, in the order of the keys.
type Members<'a> = Vec<(&'a [u8], Cow<'a, [u8]>)>;

/// Advances past an object and returns its members, with one added or replaced. `None` if a key has an escape or comes twice.
fn members_with<'a>(cursor: &mut Cursor<'a>, set_key: &'a [u8], set_value: &'a [u8]) -> Option<Members<'a>> {
    let mut members: Members<'a> = Vec::with_capacity(16);
    members.push((set_key, Cow::Borrowed(set_value)));

    cursor.members(|key, cursor| {
        if key == set_key {
            return cursor.skip().map(drop);
        }
        if key.contains(&b'\\') {
            return None;
        }

        let position =
            members.binary_search_by(|(known, _)| scan::unquoted(known).cmp(scan::unquoted(key))).err()?;
        members.insert(position, (key, reprint::read(cursor)?));
        Some(())
    })?;
    Some(members)
}

fn write_object(members: &Members<'_>, out: &mut Vec<u8>) {
    out.push(b'{');
    for (at, (key, json)) in members.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        out.extend_from_slice(key);
        out.push(b':');
        out.extend_from_slice(json);
    }
    out.push(b'}');
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::encode;

    #[test]
    fn a_row_is_that_of_the_decoded_object_for_any_path() {
        let object = json!({
            "apiVersion": "a/v1", "kind": "K", "data": 1.5,
            "metadata": {"name": "a", "uid": "u", "labels": {"a.b/c": "x"}, "creationTimestamp": "2026-01-01T00:00:00Z"},
            "spec": {"list": [{"name": "a", "n": 1}, {"name": "b", "n": 2}, 3], "none": null, "q\"": "quoted"},
        });
        let stored = encode::stored_with_managed_fields(
            &object,
            r#"[{"fieldsV1":{"k:80":{},"k:443":{}},"manager":"m"}]"#,
        )
        .expect("stored");
        let decoded = encode::parse(&stored, 7).expect("JSON");
        let now = Timestamp::UNIX_EPOCH;
        let paths = [
            "",
            ".spec",
            ".spec.list.name",
            ".spec.list[*].name",
            ".spec.list[?(@.name==\"b\")].n",
            ".spec.none.x",
            ".data.x",
            ".spec.q\"",
            ".metadata.labels.a\\.b/c",
            ".metadata.resourceVersion",
            ".metadata",
            ".*.name",
            ".metadata.managedFields[0].manager",
            "{.spec.list[1].n}",
            ".spec.list[",
            "spec",
        ];
        let others = [
            Cell::Age,
            Cell::Fn(|object, _| object["spec"].clone()),
            Cell::Reading(&["spec.list.n"], |object, _| object["spec"]["list"][1]["n"].clone()),
        ];

        let mut buffer = RowBuffer::default();
        for cell in paths.map(|path| Cell::Path(path.into())).into_iter().chain(others) {
            let name = "A".into();
            let kind = "string".into();
            let columns =
                [Column { name, kind, format: "".into(), description: "".into(), priority: 0, cell }];
            for include in [IncludeObject::None, IncludeObject::Metadata, IncludeObject::Object] {
                let row = RowWriter::new(&columns, "v1beta1", include)
                    .row(&columns, &stored, 7, now, &mut buffer)
                    .expect("a row");
                let expected = super::super::row(&columns, &decoded, "v1beta1", include, now).to_string();
                assert_eq!(String::from_utf8_lossy(row), expected, "{:?}", columns[0].cell);
            }
        }
        assert_eq!(
            RowWriter::new(&[], "v1", IncludeObject::None).row(&[], b"\0unreadable", 7, now, &mut buffer),
            None
        );
    }
}
