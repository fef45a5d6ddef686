//! Parses a manifest file into objects that know their lines. Pure.

use anyhow::{Result, anyhow, bail};
use api_machinery::decode::yaml::{self, ManifestDocument};
use api_machinery::names::is_path_segment;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::object::ObjectRef;

/// The most objects in one file. Their references must fit into a ConfigMap.
pub(crate) const MAX_OBJECTS: usize = 2000;
/// Metadata that an exported object has, and that would make it fail in another cluster.
const SERVER_FIELDS: [&str; 4] = ["resourceVersion", "uid", "managedFields", "creationTimestamp"];

/// One object of a file.
pub(crate) struct Document {
    /// The line on which its YAML document begins.
    pub line: usize,
    pub reference: ObjectRef,
    pub body: Value,
    /// Names an invisible character in the document, for errors about it.
    pub remark: String,
}

impl Document {
    /// The checksum of a Job that its controller deletes after it has finished.
    pub fn expiring_job(&self) -> Option<String> {
        let is_job = self.reference.api_version == "batch/v1" && self.reference.kind == "Job";
        let expires = is_job && !self.body["spec"]["ttlSecondsAfterFinished"].is_null();
        expires.then(|| hex::encode(Sha256::digest(self.body.to_string())))
    }
}

/// The content of a file.
pub(crate) struct Manifest {
    pub documents: Vec<Document>,
    /// It has only comments and separators: not even an empty List.
    pub is_blank: bool,
}

/// All objects of a file, or its first error, which begins with the line.
pub(crate) fn parse(bytes: &[u8]) -> Result<Manifest> {
    parse_with(bytes, |_| {})
}

fn parse_with(bytes: &[u8], prepare: fn(&mut Value)) -> Result<Manifest> {
    // A failed download or a full disk leaves such a file.
    if bytes.trim_ascii().is_empty() {
        bail!("line 1: the file is empty");
    }

    let sources = yaml::documents(bytes).map_err(|error| anyhow!("{error}"))?;
    let is_blank = sources.iter().all(|source| source.value.is_null());

    let mut documents = Vec::new();
    for ManifestDocument { line, value, remark } in sources {
        let first = documents.len();
        collect_documents(value, line, prepare, &mut documents)
            .map_err(|error| anyhow!("line {line}: {error}{remark}"))?;
        for document in documents[first..].iter_mut() {
            document.remark.clone_from(&remark);
        }
    }
    Ok(Manifest { documents, is_blank })
}

/// The objects of a file, each after its rank in the order of applying. `prepare` gets each before it is checked.
pub fn parse_objects(bytes: &[u8], prepare: fn(&mut Value)) -> Result<Vec<(u8, Value)>> {
    let documents = parse_with(bytes, prepare)?.documents.into_iter();
    Ok(documents.map(|document| (document.reference.apply_order(), document.body)).collect())
}

fn collect_documents(
    mut value: Value,
    line: usize,
    prepare: fn(&mut Value),
    documents: &mut Vec<Document>,
) -> Result<()> {
    if value.is_null() {
        return Ok(());
    }
    if !value.is_object() {
        bail!("expected an object with apiVersion, kind and metadata");
    }

    if value["kind"].as_str().is_some_and(|kind| kind.ends_with("List"))
        && let Some(Value::Array(items)) = value.get_mut("items")
    {
        for (index, item) in std::mem::take(items).into_iter().enumerate() {
            collect_documents(item, line, prepare, documents)
                .map_err(|error| anyhow!("items[{index}]: {error}"))?;
        }
        return Ok(());
    }

    if documents.len() >= MAX_OBJECTS {
        bail!("the file has more than {MAX_OBJECTS} objects");
    }
    prepare(&mut value);
    let reference = object_ref(&value)?;
    if let Some(metadata) = value["metadata"].as_object_mut() {
        metadata.retain(|field, _| !SERVER_FIELDS.contains(&field.as_str()));
    }
    documents.push(Document { line, reference, body: value, remark: String::new() });
    Ok(())
}

fn object_ref(object: &Value) -> Result<ObjectRef> {
    let metadata = &object["metadata"];
    if !matches!(metadata["annotations"], Value::Null | Value::Object(_)) {
        bail!("metadata.annotations: must be a map");
    }

    Ok(ObjectRef {
        api_version: path_field("apiVersion", &object["apiVersion"], 2)?,
        kind: path_field("kind", &object["kind"], 1)?,
        name: path_field("metadata.name", &metadata["name"], 1)?,
        namespace: match &metadata["namespace"] {
            none if none.is_null() || *none == "" => "default".to_owned(),
            namespace => path_field("metadata.namespace", namespace, 1)?,
        },
    })
}

/// A field that becomes part of a request's path, in which it may have this many segments.
fn path_field(field: &str, value: &Value, segments: usize) -> Result<String> {
    let text = match value {
        Value::String(text) => text,
        Value::Null => bail!("{field}: Required value"),
        _ => bail!("{field}: must be a string"),
    };

    let mut parts = text.splitn(segments, '/');
    if text.len() > 512 || parts.any(|part| part.is_empty() || !is_path_segment(part).is_empty()) {
        bail!("{field}: Invalid value: {text:?}");
    }
    Ok(text.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(name: &str) -> String {
        format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}}}")
    }

    #[test]
    fn documents_and_lists_are_split_with_their_lines() {
        let a = object("a");
        let b = object("b");
        let c = object("c");
        let d = object("d");
        let text = format!(
            "\u{feff}%YAML 1.1\n--- # first\n{a}\n---\n# nothing\n---\n\nkind: List\nitems:\n- {b}\n- {c}\n...\n--- {d}\n---\n"
        );
        for text in [text.replace('\n', "\r\n"), text.replace('\n', "\r"), text] {
            let found = parse(text.as_bytes()).expect("valid").documents;
            let found: Vec<_> = found.iter().map(|one| (one.line, one.reference.name.as_str())).collect();
            assert_eq!(found, [(3, "a"), (8, "b"), (8, "c"), (13, "d")]);
        }
    }

    #[test]
    fn an_error_has_its_line_in_the_file() {
        let cases = [
            ("a: 1\nb: c: d", "line 4: mapping values are not allowed"),
            ("a: 1\na: 2", "line 4: key \"a\" already set"),
            ("# text\n404 Not Found", "line 4: expected an object"),
            (
                "apiVersion: v1\nkind: Pod\nmetadata: {generateName: a}",
                "line 3: metadata.name: Required value",
            ),
            ("apiVersion: v1\nkind: Pod\nmetadata: {name: a/status}", "line 3: metadata.name: Invalid value"),
            ("apiVersion: ../v1\nkind: Pod\nmetadata: {name: a}", "line 3: apiVersion: Invalid value"),
            ("kind: List\nitems: [{apiVersion: v1}]", "line 3: items[0]: kind: Required value"),
        ];
        for (second, expected) in cases {
            let error =
                parse(format!("{}\n---\n{second}", object("a")).as_bytes()).err().expect(second).to_string();
            assert!(error.starts_with(expected), "{error}");
        }
        assert_eq!(
            parse(b" \n").err().map(|error| error.to_string()).as_deref(),
            Some("line 1: the file is empty")
        );
    }
}
