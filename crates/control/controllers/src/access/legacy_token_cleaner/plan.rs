//! Decides which legacy tokens are unused. Pure.

use api_machinery::untrusted_json;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use serde_json::Value;

use crate::access::service_account_token::{LEGACY_ISSUER, belongs_to};

/// The label in which the API server records the day on which a token was last used.
const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// The label with which the API server rejects a token. Removing it makes the token valid again.
pub(super) const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Invalidate,
    Delete,
}

/// Only the use of legacy tokens is recorded. One that is bound to its Secret would always look unused.
pub(super) fn holds_legacy_token(secret: &Secret) -> bool {
    token_claims(secret).is_some_and(|claims| claims["iss"] == LEGACY_ISSUER)
}

fn token_claims(secret: &Secret) -> Option<Value> {
    let token = secret.data.as_ref()?.get("token")?;
    let payload = token.0.split(|byte| *byte == b'.').nth(1)?;
    untrusted_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()
}

/// What is due for a token, unless a pod uses it. `cutoff` is one clean-up period ago.
pub(super) fn plan(secret: &Secret, account: Option<&ServiceAccount>, cutoff: Timestamp) -> Option<Action> {
    let metadata = &secret.metadata;
    let account = account?;

    // An account lists the tokens that were generated for it. One that a user requested is never cleaned up.
    let is_listed = account.secrets.iter().flatten().any(|reference| reference.name == metadata.name);
    if !is_listed || !belongs_to(secret, account) || metadata.deletion_timestamp.is_some() {
        return None;
    }

    let label = |name: &str| metadata.labels.as_ref()?.get(name);
    let is_old = metadata.creation_timestamp.as_ref().is_some_and(|created| created.0 < cutoff);
    let is_unused = label(LAST_USED).is_none_or(|day| end_of_day(day).is_some_and(|used| used <= cutoff));
    if !is_old || !is_unused {
        return None;
    }

    match label(INVALID_SINCE).and_then(|day| end_of_day(day)) {
        None => Some(Action::Invalidate),
        Some(invalidated) if invalidated <= cutoff => Some(Action::Delete),
        Some(_) => None,
    }
}

/// The end of a day such as `2026-03-01`, in UTC.
pub(super) fn end_of_day(day: &str) -> Option<Timestamp> {
    let start: Timestamp = format!("{day}T00:00:00Z").parse().ok()?;
    start.checked_add(SignedDuration::from_hours(24)).ok()
}

/// Whether a part of a pod's spec refers to a Secret. Every field that can has "secret" in its name, and holds the Secret's
/// name, a reference, or a list of references.
pub(super) fn refers_to_secret(part: &Value, secret: &str) -> bool {
    match part {
        Value::Object(fields) => fields.iter().any(|(field, value)| {
            let is_about_secrets = field.starts_with("secret") || field.contains("Secret");
            (is_about_secrets && holds_reference(value, secret)) || refers_to_secret(value, secret)
        }),
        Value::Array(items) => items.iter().any(|item| refers_to_secret(item, secret)),
        _ => false,
    }
}

fn holds_reference(field: &Value, secret: &str) -> bool {
    let is_reference = |value: &Value| *value == secret || value["name"] == secret;
    match field {
        Value::Array(items) => items.iter().any(is_reference),
        _ => is_reference(field),
    }
}
