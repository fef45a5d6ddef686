//! An API server's real version, which `--reported-version` hides from other clients.

use serde_json::Value;

/// The field of `/version` with the real `gitVersion`, if that says another.
pub const REAL_VERSION: &str = "skiffGitVersion";

/// From the document at `/version`; empty if it has none.
pub fn real_version(document: &Value) -> &str {
    document[REAL_VERSION].as_str().or(document["gitVersion"].as_str()).unwrap_or_default()
}
