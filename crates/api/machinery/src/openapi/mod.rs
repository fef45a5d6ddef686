//! OpenAPI documents: one v3 document for each group version, and one v2 document for all, also in protobuf for older
//! clients.
//!
//! Documents are streamed into one buffer, so at most one path or schema is a tree in memory. The caller decides when
//! to build and how long to cache them.

mod operations;
mod protobuf;
mod schemas;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::resource::{Resource, group_version};
use crate::schema::Descriptions;
use schemas::{DefinitionIndex, OpenApiVersion};

/// The inputs of the OpenAPI documents.
pub struct Documents<'a> {
    resources: Vec<&'a Resource>,
    schemas: DefinitionIndex<'a>,
    version: &'a str,
    aggregated: &'a Value,
}

impl<'a> Documents<'a> {
    /// Documents about these resources. `version` is the server's, such as `v1.37.0`; descriptions are those of the
    /// first resource's arena.
    pub fn new(
        resources: impl IntoIterator<Item = &'a Resource>,
        descriptions: &'a Descriptions,
        version: &'a str,
    ) -> Documents<'a> {
        let resources: Vec<&Resource> = resources.into_iter().collect();
        let schemas = DefinitionIndex::new(&resources, descriptions);
        Documents { resources, schemas, version, aggregated: &Value::Null }
    }

    /// Also merges the `paths` and `definitions` of aggregated API servers' v2 documents, unless their names are taken.
    pub fn with_aggregated(self, aggregated: &'a Value) -> Documents<'a> {
        Documents { aggregated, ..self }
    }

    fn aggregated_entries(&self, part: &str) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
        self.aggregated[part].as_object().into_iter().flatten()
    }

    /// The v3 document of one group and version as JSON. A group without resources has an empty one.
    pub fn v3(&self, group: &str, version: &str) -> Vec<u8> {
        let mut out = JsonWriter::new();
        let mut referenced = BTreeSet::new();
        out.member("openapi", &json!("3.0.0"));
        out.member("info", &self.info());

        out.open("paths");
        let resources =
            self.resources.iter().filter(|resource| resource.group == group && resource.version == version);
        for path in resources.flat_map(|resource| operations::paths(resource, &self.schemas)) {
            out.member(&path.path, &path.to_v3(&mut referenced));
        }
        out.close();

        out.open("components");
        out.open("schemas");
        self.schemas
            .write_definitions(referenced, OpenApiVersion::V3, |name, schema| out.member(name, &schema));
        out.close();
        out.member("securitySchemes", &security_definitions());
        out.close();

        out.finish()
    }

    /// The path of a v3 document below `/openapi/v3/`: `api/v1` or `apis/apps/v1`.
    pub fn v3_path(group: &str, version: &str) -> String {
        let prefix = if group.is_empty() { "api" } else { "apis" };
        format!("{prefix}/{}", group_version(group, version))
    }

    /// The v2 document of everything as JSON.
    pub fn v2(&self) -> Vec<u8> {
        let mut out = JsonWriter::new();
        let mut referenced = BTreeSet::new();
        out.member("swagger", &json!("2.0"));
        out.member("info", &self.info());

        out.open("paths");
        for path in self.paths() {
            out.member(&path.path, &path.to_v2(&mut referenced));
        }
        for (path, item) in self.aggregated_entries("paths") {
            out.member(path, item);
        }
        out.close();

        out.open("definitions");
        self.schemas
            .write_definitions(referenced, OpenApiVersion::V2, |name, schema| out.member(name, &schema));
        for (name, schema) in self.aggregated_entries("definitions") {
            out.member(name, schema);
        }
        out.close();

        out.member("securityDefinitions", &security_definitions());
        out.member("security", &json!([{"BearerToken": []}]));
        out.finish()
    }

    /// The v2 document of everything as a gnostic `openapi.v2.Document`.
    pub fn v2_protobuf(&self) -> Vec<u8> {
        let mut out = protobuf::Document::new(self.version);
        let mut referenced = BTreeSet::new();
        for path in self.paths() {
            out.path(&path.path, &path.to_v2(&mut referenced));
        }
        for (path, item) in self.aggregated_entries("paths") {
            out.path(path, item);
        }

        self.schemas
            .write_definitions(referenced, OpenApiVersion::V2, |name, schema| out.definition(name, &schema));
        for (name, schema) in self.aggregated_entries("definitions") {
            out.definition(name, schema);
        }

        out.finish()
    }

    fn paths(&self) -> impl Iterator<Item = operations::PathItem> + '_ {
        self.resources.iter().flat_map(|resource| operations::paths(resource, &self.schemas))
    }

    fn info(&self) -> Value {
        json!({"title": TITLE, "version": self.version})
    }
}

/// The document title, which clients check.
const TITLE: &str = "Kubernetes";

fn security_definitions() -> Value {
    json!({"BearerToken": {
        "type": "apiKey", "in": "header", "name": "authorization", "description": "Bearer Token authentication",
    }})
}

/// A JSON object that is written member by member.
struct JsonWriter {
    out: Vec<u8>,
    /// Whether the innermost object has no member yet.
    empty: bool,
    depth: usize,
}

impl JsonWriter {
    fn new() -> JsonWriter {
        JsonWriter { out: vec![b'{'], empty: true, depth: 1 }
    }

    fn key(&mut self, key: &str) {
        if !self.empty {
            self.out.push(b',');
        }
        self.empty = false;
        serde_json::to_writer(&mut self.out, key).expect("writing a string to memory cannot fail");
        self.out.push(b':');
    }

    fn member(&mut self, key: &str, value: &Value) {
        self.key(key);
        serde_json::to_writer(&mut self.out, value).expect("a Value has string keys and finite numbers");
    }

    fn open(&mut self, key: &str) {
        self.key(key);
        self.out.push(b'{');
        self.empty = true;
        self.depth += 1;
    }

    fn close(&mut self) {
        self.out.push(b'}');
        self.empty = false;
        self.depth -= 1;
    }

    fn finish(mut self) -> Vec<u8> {
        self.close();
        debug_assert_eq!(self.depth, 0, "every object that was opened is closed");
        self.out
    }
}

#[cfg(test)]
mod tests;
