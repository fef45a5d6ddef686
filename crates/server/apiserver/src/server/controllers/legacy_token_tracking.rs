//! Labels the Secret of a legacy service account token with the day on which the token was last used.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::auth::authn::legacy_token::{LAST_USED, format_day};
use crate::storage::loopback::{self, ControllerContext};
use crate::types::Gate;

/// Labels used Secrets until cancelled.
pub async fn run(context: ControllerContext, gate: Arc<dyn Gate>) {
    loop {
        let (namespace, name) = gate.next_used_token_secret().await;
        let labels = json!({"metadata": {"labels": {LAST_USED: format_day(context.clock.now())}}});
        let path = format!("/api/v1/namespaces/{namespace}/secrets/{name}");
        let request = loopback::merge_patch(&path, &labels);
        if let Err(error) = context.client.request::<Value>(request).await {
            tracing::warn!(%error, namespace, name, "failed to record the last use of a legacy token on its Secret");
        }
    }
}
