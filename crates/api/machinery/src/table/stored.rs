//! Writes the rows of a table from stored objects, decoding only the fields that cells read.

use jiff::Timestamp;
use serde_json::Value;

use super::selection::{FieldSelection, overwrite_object};
use super::{Cell, Column, IncludeObject, Step, cell, steps_of};
use crate::json::encode::PREFIX;
use crate::json::scan::Cursor;

const METADATA: &[u8] = br#""metadata""#;

/// Writes what [`row`](super::row) gives for the decoded object. As in a list, the stored JSON is copied.
#[derive(Debug)]
pub struct RowWriter {
    /// What the cells read.
    part: FieldSelection,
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
        for column in columns {
            match &column.cell {
                Cell::Age => part.add("metadata.creationTimestamp".split('.')),
                Cell::Path(path) => part.add(leading_fields(path)),
                Cell::Reading(paths, _) => {
                    for path in *paths {
                        match path.strip_suffix(".*") {
                            Some(map) => part.add_keys(map.split('.')),
                            None => part.add(path.split('.')),
                        }
                    }
                }
                Cell::Fn(_) => part.add(Vec::<String>::new()),
            }
        }

        RowWriter { part, version, include }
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
        let mut digits = itoa::Buffer::new();
        let revision = digits.format(revision);
        let members = stored.strip_prefix(PREFIX.as_bytes())?;
        let metadata_end = self.read(stored, revision, object)?;
        let cells: Vec<Value> = columns.iter().map(|column| cell(column, object, now)).collect();

        out.clear();
        out.extend_from_slice(br#"{"cells":"#);
        serde_json::to_writer(&mut *out, &cells).ok()?;

        out.extend_from_slice(br#","object":"#);
        let mut write = |parts: &[&[u8]]| parts.iter().for_each(|part| out.extend_from_slice(part));
        let head = [br#""metadata":{"resourceVersion":""#, revision.as_bytes(), br#"","#];
        match self.include {
            IncludeObject::None => write(&[b"null"]),
            IncludeObject::Metadata => {
                let kind = br#"","kind":"PartialObjectMetadata","#;
                write(&[br#"{"apiVersion":"meta.k8s.io/"#, self.version.as_bytes(), kind]);
                write(&head);
                write(&[&stored[PREFIX.len()..metadata_end], b"}"]);
            }
            IncludeObject::Object => {
                write(&[b"{"]);
                write(&head);
                write(&[members]);
            }
        }
        out.push(b'}');
        Some(out.as_slice())
    }

    /// Makes `object` what the cells read, and returns where the stored metadata ends.
    fn read(&self, stored: &[u8], revision: &str, object: &mut Value) -> Option<usize> {
        // It is stored first, which is out of order.
        let mut metadata =
            object.as_object_mut().and_then(|fields| fields.remove("metadata")).unwrap_or_default();
        let selected = self.part.field(b"metadata");

        let mut metadata_end = None;
        overwrite_object(object, &mut |slots| {
            Cursor::new(stored).members(|key, cursor| {
                if key != METADATA {
                    return self.part.read_member(key, cursor, slots, 0);
                }
                match selected {
                    Some(part) => part.read(cursor, &mut metadata, 0)?,
                    None => cursor.skip().map(drop)?,
                }
                metadata_end = Some(cursor.position());
                Some(())
            })
        })?;

        if selected.is_some_and(|part| part.field(b"resourceVersion").is_some()) {
            metadata.as_object_mut()?.insert("resourceVersion".to_owned(), revision.into());
        }
        object.as_object_mut()?.insert("metadata".to_owned(), metadata);
        metadata_end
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::encode;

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
            Cell::Reading(&["spec.*", "spec.list.n"], |object, _| {
                json!([object["spec"].as_object().map(|spec| spec.len()), object["spec"]["list"][0]["n"]])
            }),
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
                let expected = super::super::row(&columns, &decoded, "v1beta1", include, now);
                let row: Value = serde_json::from_slice(row).expect("JSON");
                assert_eq!(row, expected, "{:?}", columns[0].cell);
            }
        }
        assert_eq!(
            RowWriter::new(&[], "v1", IncludeObject::None).row(&[], b"\0unreadable", 7, now, &mut buffer),
            None
        );
    }
}
