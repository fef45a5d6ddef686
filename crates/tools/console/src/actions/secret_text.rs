//! Presents the values of a Secret as text in the editor. Binary values stay in `data`.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

pub fn decode_value(encoded: &Value) -> Option<String> {
    String::from_utf8(STANDARD.decode(encoded.str_or_empty()).ok()?).ok()
}

/// Moves the values that are text to `stringData`.
pub fn decode(mut secret: Value) -> Value {
    let Some(Value::Object(data)) = secret.as_object_mut().and_then(|fields| fields.remove("data")) else {
        return secret;
    };

    for (key, encoded) in data {
        match decode_value(&encoded) {
            Some(text) => secret["stringData"][key] = text.into(),
            None => secret["data"][key] = encoded,
        }
    }
    secret
}

/// Moves `stringData` back to `data`. The server would only merge it, and so keep a key that the user has removed.
pub fn encode(mut secret: Value) -> Result<Value> {
    let texts = match secret.as_object_mut().and_then(|fields| fields.remove("stringData")) {
        None | Some(Value::Null) => return Ok(secret),
        Some(Value::Object(texts)) => texts,
        Some(_) => bail!("stringData must be a map"),
    };
    ensure!(secret["data"].is_null() || secret["data"].is_object(), "data must be a map");

    for (key, value) in texts {
        let text =
            value.as_str().with_context(|| format!("stringData.{key} must be a string; put it in quotes"))?;
        ensure!(secret["data"].get(&key).is_none(), "{key} is in both data and stringData");
        secret["data"][key] = STANDARD.encode(text).into();
    }
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn text_and_binary_values_survive_the_editor() {
        let secret = json!({"data": {"text": "aGk=", "binary": "/w=="}});
        let shown = decode(secret.clone());
        assert_eq!(shown, json!({"stringData": {"text": "hi"}, "data": {"binary": "/w=="}}));
        assert_eq!(encode(shown).expect("valid"), secret);
        assert!(encode(json!({"stringData": {"pin": 1234}})).is_err());
    }
}
