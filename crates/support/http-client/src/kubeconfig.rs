//! The one reader of kubeconfig files. What their clusters and users mean is left to webhooks, components and tools.
//!
//! kube's reader is not used: it does not bound YAML aliases, rejects entries that kubectl accepts, and takes a proxy from the
//! environment, which would reroute the API traffic of existing nodes.

use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use api_machinery::decode::{self, DecodeError};
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

/// The fields that name files, which are relative to their own kubeconfig.
const FILE_FIELDS: [&str; 5] = [
    "/cluster/certificate-authority",
    "/user/client-certificate",
    "/user/client-key",
    "/user/tokenFile",
    "/user/exec/command",
];

/// Why a kubeconfig cannot be used. The caller names the file.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The kubeconfig cannot be read.
    #[error("cannot read the file: {0}")]
    Unreadable(io::Error),
    /// A file that it names cannot be read.
    #[error("{field}: cannot read {path}: {error}")]
    UnreadableField {
        /// The field that names it.
        field: &'static str,
        /// The file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// It has relative file names, which cannot be completed.
    #[error("the path of its directory is not UTF-8, so the file names in it must be absolute")]
    NotUtf8,
    /// It is too large, or not YAML.
    #[error(transparent)]
    Yaml(#[from] DecodeError),
    /// It is a list or a scalar.
    #[error("the file is not a kubeconfig")]
    NotKubeconfig,
    /// It lacks its current context.
    #[error("current context {0:?} not found")]
    NoContext(String),
    /// The inline form of this field is damaged.
    #[error("{0}-data is not valid base64")]
    NotBase64(&'static str),
}

/// Reads a kubeconfig, and makes the file names in it absolute. An empty one is null.
pub fn read(path: &Path) -> Result<Value, ReadError> {
    let mut bytes = Vec::new();
    let file = offload::fs::File::open(path).map_err(ReadError::Unreadable)?;
    file.take(decode::MAX_BYTES as u64 + 1).read_to_end(&mut bytes).map_err(ReadError::Unreadable)?;
    parse(&bytes, path)
}

/// Like [`read`], for the contents of the file at `path`.
pub fn parse(bytes: &[u8], path: &Path) -> Result<Value, ReadError> {
    let text = decode::yaml::text(bytes)?;
    if text.trim_ascii().is_empty() {
        return Ok(Value::Null);
    }
    let mut config = decode::yaml(text.as_bytes(), None)?.value;
    if !config.is_object() && !config.is_null() {
        return Err(ReadError::NotKubeconfig);
    }

    let absolute = std::path::absolute(path).map_err(ReadError::Unreadable)?;
    resolve_file_fields(&mut config, absolute.parent().unwrap_or(&absolute))?;
    Ok(config)
}

fn resolve_file_fields(config: &mut Value, directory: &Path) -> Result<(), ReadError> {
    for kind in ["clusters", "users"] {
        for entry in config.get_mut(kind).and_then(Value::as_array_mut).into_iter().flatten() {
            for field in FILE_FIELDS {
                let Some(Value::String(name)) = entry.pointer_mut(field) else { continue };
                // A bare command is looked up in PATH.
                if !name.is_empty() && (name.contains('/') || !field.ends_with("command")) {
                    *name = directory.join(&*name).to_str().ok_or(ReadError::NotUtf8)?.to_owned();
                }
            }
        }
    }
    Ok(())
}

/// The first file to set the current context wins, and so does the first entry of a name.
pub fn merge(files: &[Value]) -> Value {
    let entries = |kind: &str| -> Vec<&Value> {
        files.iter().filter_map(|file| file[kind].as_array()).flatten().collect()
    };
    let current =
        files.iter().filter_map(|file| file["current-context"].as_str()).find(|name| !name.is_empty());
    json!({
        "current-context": current,
        "contexts": entries("contexts"),
        "clusters": entries("clusters"),
        "users": entries("users"),
    })
}

/// The current context; `None` if the file names none.
pub fn current_context(file: &Value) -> Result<Option<&Value>, ReadError> {
    match file.str_field("current-context") {
        "" => Ok(None),
        name => find_entry(file, "context", Some(name))
            .map(Some)
            .ok_or_else(|| ReadError::NoContext(name.to_owned())),
    }
}

/// The `cluster` or the `user` of the current context, or the first one if the file has no current context.
pub fn selected<'a>(file: &'a Value, kind: &str) -> Result<Option<&'a Value>, ReadError> {
    Ok(find_entry(file, kind, current_context(file)?.map(|context| context.str_field(kind))))
}

/// The cluster, user or context of this name, or the first one.
pub fn find_entry<'a>(file: &'a Value, kind: &str, name: Option<&str>) -> Option<&'a Value> {
    let mut entries = file[format!("{kind}s")].array_or_empty().iter();
    let found = entries.find(|entry| name.is_none_or(|name| entry.str_field("name") == name));
    Some(&found?[kind])
}

/// kubectl writes unset fields as null or empty.
pub(crate) fn non_empty_field<'a>(entry: &'a Value, field: &str) -> Option<&'a str> {
    entry[field].as_str().filter(|text| !text.is_empty())
}

/// An entry's decoded `FIELD-data`, or the contents of the file that its `FIELD` names; `None` if it has neither.
pub fn data_or_file(entry: &Value, field: &'static str) -> Result<Option<Vec<u8>>, ReadError> {
    if let Some(data) = non_empty_field(entry, &format!("{field}-data")) {
        // Go's decoder skips the line breaks that `base64` prints.
        let data: String = data.split_whitespace().collect();
        return STANDARD.decode(data).map(Some).map_err(|_| ReadError::NotBase64(field));
    }

    let Some(path) = non_empty_field(entry, field) else { return Ok(None) };
    offload::fs::read(path).map(Some).map_err(|error| ReadError::UnreadableField {
        field,
        path: path.into(),
        error,
    })
}
