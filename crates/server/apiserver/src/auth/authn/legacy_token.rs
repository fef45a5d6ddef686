//! Legacy service account tokens, which upstream's token controller stores in Secrets. They do not expire: each is
//! valid while its Secret holds it. The day of its last use is recorded on the Secret.

use std::collections::BTreeSet;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use offload::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

use super::{Authenticator, TokenFailure, constant_time_eq};

pub const LAST_USED: &str = "kubernetes.io/legacy-token-last-used";
/// Set by upstream's cleaner on a token that was unused for too long; the token is then rejected.
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";
/// The limit on queued Secrets. Others are queued when their token is used again.
const MAX_QUEUED_SECRETS: usize = 1024;

/// Checks that the named Secret holds the token.
pub(super) async fn check(
    authenticator: &Authenticator,
    namespace: &str,
    name: &str,
    token: &str,
) -> Result<(), TokenFailure> {
    let now = authenticator.clock.now();
    let found = authenticator.lookup.get("", "secrets", namespace, name).await?;
    let Some(secret) = found.filter(|secret| !meta::is_deleting(secret)) else {
        return Err(TokenFailure::rejected("Token has been invalidated"));
    };
    let stored_token = secret.str_at("/data/token");
    if !constant_time_eq(&STANDARD.decode(stored_token).unwrap_or_default(), token.as_bytes()) {
        return Err(TokenFailure::rejected("Token does not match server's copy"));
    }

    let account = meta::annotation(&secret, "kubernetes.io/service-account.name").unwrap_or_default();
    crate::types::telemetry::annotate(
        "authentication.k8s.io/legacy-token",
        &format!("system:serviceaccount:{namespace}:{account}"),
    );
    if !is_use_recorded(&secret, now) {
        authenticator.used.add(namespace, name);
    }

    if meta::label(&secret, INVALID_SINCE).is_some_and(|since| !since.is_empty()) {
        let reason = format!("the token in secret {namespace}/{name} has been marked invalid");
        return Err(TokenFailure::Rejected { reason });
    }
    Ok(())
}

/// A time as the value of [`LAST_USED`].
pub fn format_day(time: Timestamp) -> String {
    time.strftime("%Y-%m-%d").to_string()
}

/// Whether a Secret already records today's use, allowing for a server whose clock is ahead.
fn is_use_recorded(secret: &Value, now: Timestamp) -> bool {
    let tomorrow = now.checked_add(SignedDuration::from_hours(24)).unwrap_or(now);
    meta::label(secret, LAST_USED)
        .is_some_and(|noted| noted == format_day(now) || noted == format_day(tomorrow))
}

/// The Secrets whose last-used label needs an update.
#[derive(Default)]
pub struct UsedSecrets {
    secrets: Mutex<BTreeSet<(String, String)>>,
    added: Notify,
}

impl UsedSecrets {
    fn add(&self, namespace: &str, name: &str) {
        let mut secrets = self.secrets.lock();
        if secrets.len() < MAX_QUEUED_SECRETS {
            secrets.insert((namespace.to_owned(), name.to_owned()));
            self.added.notify_one();
        }
    }

    pub async fn next(&self) -> (String, String) {
        loop {
            let first = self.secrets.lock().pop_first();
            match first {
                Some(first) => return first,
                None => self.added.notified().await,
            }
        }
    }
}
