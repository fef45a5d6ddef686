//! Table cells of pods and other kinds in many states.
//!
//! Each file is a list of YAML documents, with an `object` and its expected `cells` by column.

use api_machinery::resource::{Cell, Resource};
use api_machinery::table::{self, IncludeObject, RowBuffer, RowWriter};
use api_machinery::{encode, meta};
use jiff::Timestamp;
use serde_json::Value;

use crate::fixture::{files, resource_of, yaml};

#[test]
fn cells_are_what_kubectl_shows() {
    let now: Timestamp = "2026-01-01T01:00:00Z".parse().expect("time");
    let mut buffer = RowBuffer::default();
    for (file, text) in files("tables") {
        for document in text.split("\n---\n") {
            let case = yaml(document);
            let object = &case["object"];
            let resource = resource_of(object);
            for (name, expected) in case["cells"].as_object().expect("cells") {
                let column = resource
                    .columns
                    .iter()
                    .find(|c| c.name == *name)
                    .unwrap_or_else(|| panic!("no column {name}"));
                assert_eq!(&table::cell(column, object, now), expected, "{file}: {name} of {object}");
            }
            assert_stored_row(&resource, object, now, &mut buffer);
        }
    }
}

/// A row that is written from stored bytes must be that of the whole object, whichever row the buffer held before.
pub fn assert_stored_row(resource: &Resource, object: &Value, now: Timestamp, buffer: &mut RowBuffer) {
    let mut object = object.clone();
    meta::set_text(&mut object, "uid", "u");
    meta::set_resource_version(&mut object, 7);
    let columns = &resource.columns;
    let stored = encode::stored(&object).expect("has metadata");
    for include in [IncludeObject::None, IncludeObject::Metadata, IncludeObject::Object] {
        let row =
            RowWriter::new(columns, "v1", include).row(columns, &stored, 7, now, buffer).expect("a row");
        let row: Value = serde_json::from_slice(row).expect("JSON");
        assert_eq!(row, table::row(columns, &object, "v1", include, now), "{}", resource.kind);
    }
}

#[test]
fn every_column_has_a_description_and_names_the_fields_that_it_reads() {
    for resource in api_catalog::catalog().iter() {
        for column in &resource.columns {
            assert!(!column.description.is_empty(), "{} of {}", column.name, resource.kind);
            assert!(!matches!(column.cell, Cell::Fn(_)), "{} of {}", column.name, resource.kind);
        }
    }
}
