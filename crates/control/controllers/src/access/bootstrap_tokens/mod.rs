//! Bootstrap tokens: `cluster_info` signs the cluster's discovery information with each token, and `cleaner` deletes
//! expired tokens.

pub mod cleaner;
pub mod cluster_info;
#[cfg(test)]
mod tests;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;

pub use crate::framework::informers::{BOOTSTRAP_TOKEN_NAMESPACE as NAMESPACE, BOOTSTRAP_TOKEN_TYPE as TYPE};

fn secret_value<'a>(secret: &'a Secret, key: &str) -> &'a str {
    let bytes = secret.data.as_ref().and_then(|data| data.get(key));
    bytes.and_then(|bytes| std::str::from_utf8(&bytes.0).ok()).unwrap_or_default()
}

/// When a token expires; `None` if never. An invalid expiry counts as expired.
fn expiration(secret: &Secret) -> Option<Timestamp> {
    match secret_value(secret, "expiration") {
        "" => None,
        text => Some(api_machinery::clock::parse(text).unwrap_or(Timestamp::UNIX_EPOCH)),
    }
}
