//! Reads the values of a HelmChart or HelmChartConfig, and the Secrets that they name.

use anyhow::Result;
use api_client::path;
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::chart::InvalidChart;
use crate::api::ObjectClient;

/// A Job gets all its files in one Secret.
pub(super) const MAX_BYTES: usize = 1 << 20;
const MAX_SECRET_KEYS: usize = 100;

/// One file for `helm --values`.
pub(crate) struct ValuesFile {
    /// Tells the user its origin, in Helm's errors.
    pub name: String,
    pub content: Vec<u8>,
    /// The UID of its Secret. It is hashed with the content, so that those who see a hash cannot test guesses of a password.
    pub salt: String,
    pub ignores_updates: bool,
}

/// The values files of an object, in rising precedence.
pub(crate) async fn read(client: &ObjectClient, object: &Value) -> Result<Vec<ValuesFile>> {
    let spec = &object["spec"];
    let kind = meta::kind(object);
    let mut files = Vec::new();
    for field in ["valuesContent", "values"] {
        let content = match &spec[field] {
            Value::Null => continue,
            Value::String(text) => text.clone(),
            structured => structured.to_string(),
        };
        files.push(ValuesFile {
            name: format!("{kind}.{field}"),
            content: content.into(),
            salt: String::new(),
            ignores_updates: false,
        });
    }

    let references = spec.array_field("valuesSecrets");
    if references.iter().map(|reference| reference.array_field("keys").len()).sum::<usize>() > MAX_SECRET_KEYS
    {
        return Err(InvalidChart::Field {
            field: "spec.valuesSecrets",
            problem: "must have at most 100 keys",
        }
        .into());
    }
    for (index, reference) in references.iter().enumerate() {
        let keys = reference.array_field("keys");
        if keys.is_empty() {
            continue;
        }

        // With `ignoreUpdates`, the Secret and its keys may be missing.
        let ignores_updates = reference["ignoreUpdates"] == true;
        let may_skip = |error: &anyhow::Error| ignores_updates && error.is::<InvalidChart>();
        let secret = match read_referenced(client, object, "Secret", reference.str_field("name")).await {
            Err(error) if may_skip(&error) => continue,
            found => found?,
        };

        for (position, key) in keys.iter().enumerate() {
            let content = match secret_key(&secret, key.str_or_empty()) {
                Err(error) if may_skip(&error) => continue,
                found => found?,
            };

            let name = format!("{kind}.valuesSecrets.{index}.keys.{position}");
            files.push(ValuesFile { name, content, salt: meta::uid(&secret).to_owned(), ignores_updates });
            if files.iter().map(|file| file.content.len()).sum::<usize>() > MAX_BYTES {
                return Err(InvalidChart::TooLarge.into());
            }
        }
    }
    Ok(files)
}

/// A Secret or ConfigMap in the namespace of `object`.
pub(super) async fn read_referenced(
    client: &ObjectClient,
    object: &Value,
    kind: &'static str,
    name: &str,
) -> Result<Value> {
    let plural = format!("{}s", kind.to_lowercase());
    let found = client.get_object(&path::object("v1", Some(meta::namespace(object)), &plural, name)?).await?;
    Ok(found.ok_or_else(|| InvalidChart::MissingObject { kind, name: name.to_owned() })?)
}

pub(super) fn secret_key(secret: &Value, key: &str) -> Result<Vec<u8>> {
    let missing = || InvalidChart::MissingKey { name: meta::name(secret).to_owned(), key: key.to_owned() };
    Ok(STANDARD.decode(secret["data"][key].as_str().ok_or_else(missing)?)?)
}
