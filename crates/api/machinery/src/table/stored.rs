//! Writes the rows of a table from stored objects, decoding only the fields that cells read.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Map, Value};
use small_code::StableSort;

use super::{Cell, Column, IncludeObject, Step, cell, steps_of};
use crate::scan::{self, Cursor};
use crate::{encode, literal_json, meta, reprint};

/// A tree of selected fields. The selection of a list applies to each of its items.
#[derive(Debug, Default)]
struct FieldSelection {
    is_whole: bool,
    fields: BTreeMap<Vec<u8>, FieldSelection>,
}

impl FieldSelection {
    fn add<S: AsRef<str>>(&mut self, path: impl IntoIterator<Item = S>) {
        let mut part = self;
        for name in path {
            part = part.fields.entry(name.as_ref().into()).or_default();
        }
        part.is_whole = true;
    }

    /// The selection below a key, which is given as it is written.
    fn field(&self, key: &[u8]) -> Option<&FieldSelection> {
        if key.contains(&b'\\')
            && let Some(decoded) = scan::decode_string(key)
        {
            return self.fields.get(decoded.as_bytes());
        }
        self.fields.get(scan::unquoted(key))
    }

    fn read(&self, json: &[u8], cursor: &mut Cursor<'_>) -> Option<Value> {
        match json.get(cursor.position())? {
            b'{' if !self.is_whole => {
                let mut fields = Map::new();
                cursor.members(|key, cursor| {
                    let Some(part) = self.field(key) else { return cursor.skip().map(drop) };
                    fields.insert(scan::decode_string(key)?.into_owned(), part.read(json, cursor)?);
                    Some(())
                })?;
                Some(Value::Object(fields))
            }
            b'[' if !self.is_whole => {
                let mut items = Vec::new();
                cursor.items(|cursor| {
                    items.push(self.read(json, cursor)?);
                    Some(())
                })?;
                Some(Value::Array(items))
            }
            _ => literal_json::from_slice(cursor.skip()?).ok(),
        }
    }
}

/// Writes the same bytes as [`row`](super::row) gives for the decoded object.
#[derive(Debug)]
pub struct RowWriter {
    /// What the cells read; `None` for everything but `managedFields`.
    part: Option<FieldSelection>,
    version: &'static str,
    include: IncludeObject,
}

impl RowWriter {
    /// For these columns. `version` is that of `meta.k8s.io`.
    pub fn new(columns: &[Column], version: &'static str, include: IncludeObject) -> RowWriter {
        let mut part = FieldSelection::default();
        for column in columns {
            match &column.cell {
                Cell::Age => part.add(["metadata", "creationTimestamp"]),
                Cell::Path(path) => part.add(leading_fields(path)),
                Cell::Reading(paths, _) => {
                    for path in *paths {
                        part.add(path.split('.'));
                    }
                }
                Cell::Fn(_) => return RowWriter { part: None, version, include },
            }
        }

        RowWriter { part: Some(part), version, include }
    }

    /// The row of a stored object, or `None` if its bytes are malformed. `columns` must be those given to [`RowWriter::new`].
    pub fn row(&self, columns: &[Column], stored: &[u8], revision: u64, now: Timestamp) -> Option<Vec<u8>> {
        let mut object = match &self.part {
            Some(part) => part.read(stored, &mut Cursor::new(stored)).filter(Value::is_object)?,
            None => encode::parse_without_managed_fields(stored, revision).ok()?,
        };
        meta::set_resource_version(&mut object, revision);
        let cells: Vec<Value> = columns.iter().map(|column| cell(column, &object, now)).collect();

        let mut out = Vec::with_capacity(stored.len() + 512);
        out.extend_from_slice(br#"{"cells":"#);
        serde_json::to_writer(&mut out, &cells).ok()?;

        out.extend_from_slice(br#","object":"#);
        let revision = format!("\"{revision}\"");
        match self.include {
            IncludeObject::None => out.extend_from_slice(b"null"),
            IncludeObject::Metadata => {
                out.extend_from_slice(br#"{"apiVersion":"meta.k8s.io/"#);
                out.extend_from_slice(self.version.as_bytes());
                out.extend_from_slice(br#"","kind":"PartialObjectMetadata","metadata":"#);
                write_metadata(stored.strip_prefix(br#"{"metadata":"#)?, &revision, &mut out)?;
                out.push(b'}');
            }
            IncludeObject::Object => write_sorted(members(stored)?, &mut out, |key, json, out| match key {
                br#""metadata""# => write_metadata(json, &revision, out),
                _ => reprint::write(json, out),
            })?,
        }
        out.push(b'}');
        Some(out)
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

type Members<'a> = Vec<(&'a [u8], &'a [u8])>;

/// The keys and values of the object that `json` starts with, as they are written. `None` if a key has an escape.
fn members(json: &[u8]) -> Option<Members<'_>> {
    let mut members = Vec::with_capacity(16);
    Cursor::new(json).members(|key, cursor| {
        members.push((key, cursor.skip()?));
        if key.contains(&b'\\') { None } else { Some(()) }
    })?;
    Some(members)
}

fn write_metadata(json: &[u8], revision: &str, out: &mut Vec<u8>) -> Option<()> {
    let mut members = members(json)?;
    members.push((&br#""resourceVersion""#[..], revision.as_bytes()));
    write_sorted(members, out, |_, json, out| reprint::write(json, out))
}

/// Writes an object in the order of its keys. `None` if it has one twice.
fn write_sorted(
    mut members: Members<'_>,
    out: &mut Vec<u8>,
    write_value: impl Fn(&[u8], &[u8], &mut Vec<u8>) -> Option<()>,
) -> Option<()> {
    members.stable_sort_by_key(|&(key, _)| scan::unquoted(key));
    if members.windows(2).any(|pair| pair[0].0 == pair[1].0) {
        return None;
    }

    out.push(b'{');
    for (at, (key, json)) in members.into_iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        out.extend_from_slice(key);
        out.push(b':');
        write_value(key, json, out)?;
    }
    out.push(b'}');
    Some(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        for cell in paths.map(|path| Cell::Path(path.into())).into_iter().chain(others) {
            let name = "A".into();
            let kind = "string".into();
            let columns =
                [Column { name, kind, format: "".into(), description: "".into(), priority: 0, cell }];
            for include in [IncludeObject::None, IncludeObject::Metadata, IncludeObject::Object] {
                let row = RowWriter::new(&columns, "v1beta1", include)
                    .row(&columns, &stored, 7, now)
                    .expect("a row");
                let expected = super::super::row(&columns, &decoded, "v1beta1", include, now).to_string();
                assert_eq!(String::from_utf8_lossy(&row), expected, "{:?}", columns[0].cell);
            }
        }
        assert_eq!(RowWriter::new(&[], "v1", IncludeObject::None).row(&[], b"\0unreadable", 7, now), None);
    }
}
