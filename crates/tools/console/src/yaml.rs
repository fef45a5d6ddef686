//! Objects as YAML, within the console's limit.

use api_machinery::yaml_writer::{TooLarge, to_limited_text};
use serde_json::Value;

use crate::containment::Failure;

/// Indentation makes the YAML of a deeply nested object many times as large as its JSON.
const MAX_BYTES: usize = 8 << 20;

pub fn to_text(object: &Value) -> Result<String, Failure> {
    to_limited_text(object, MAX_BYTES).map_err(|TooLarge| Failure::TooLarge)
}
