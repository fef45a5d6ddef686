//! The legacy token cleaner: invalidates a generated, non-expiring service account token that was unused for the clean-up
//! period, and deletes its Secret after another.
//!
//! Reads token Secrets, ServiceAccounts, the pods of a token's namespace, and the ConfigMap that says since when the API
//! server records the use of tokens. Labels and deletes Secrets. Each token is checked when it changes, and daily.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, ServiceAccount};
use kube::api::{DeleteParams, Preconditions};
use serde_json::{Value, json};

use crate::Informers;
use crate::framework::tuning::Tuning;
use crate::framework::wiring::{self, Cache, Workers};
use crate::framework::{finalizers, scale};
use plan::Action;

const WORKERS: usize = 1;
const CHECK_AGAIN: Next = Next::After(Duration::from_secs(24 * 3600));
/// In `kube-system`.
const TRACKING_CONFIG_MAP: &str = "kube-apiserver-legacy-service-account-token-tracking";

struct Cleaner {
    client: kube::Client,
    /// The shared client: the cleaner's own service account may not list pods.
    pod_reader: kube::Client,
    clock: Clock,
    secrets: Informer<Secret>,
    accounts: Informer<ServiceAccount>,
    period: Duration,
}

/// Starts the cleaner.
pub fn start(context: &Context, informers: &Informers, tuning: &Tuning) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.account_tokens);

    let cleaner = Arc::new(Cleaner {
        client: context.client.clone(),
        pod_reader: informers.client.clone(),
        clock: context.clock.clone(),
        secrets: informers.account_tokens.clone(),
        accounts: informers.service_accounts.clone(),
        period: tuning.legacy_token_clean_up,
    });

    let caches: [&dyn Cache; 2] = [&informers.account_tokens, &informers.service_accounts];
    let workers = Workers { name: "legacy-token-cleaner", queue, count: WORKERS };
    wiring::run(context, workers, &caches, cleaner, wiring::call!(reconcile));
}

impl Cleaner {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(secret) = self.secrets.get(key).filter(|secret| plan::holds_legacy_token(secret)) else {
            return Ok(Next::Done);
        };

        let account_name = crate::access::service_account_token::account_name(&secret).unwrap_or_default();
        let account = self.accounts.get(&ObjectKey::new(&key.namespace, account_name));
        let now = self.clock.now();
        let cutoff = now.checked_sub(self.period).unwrap_or(Timestamp::MIN);
        let Some(action) = plan::plan(&secret, account.as_deref(), cutoff) else { return Ok(CHECK_AGAIN) };
        if !self.was_tracking_at(cutoff).await? || self.is_used_by_a_pod(key).await? {
            return Ok(CHECK_AGAIN);
        }

        // The resourceVersion spares a token that has just been used.
        let resource_version = secret.metadata.resource_version.clone();
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &key.namespace);
        let written = match action {
            Action::Invalidate => {
                let labels = json!({plan::INVALID_SINCE: now.strftime("%Y-%m-%d").to_string()});
                let patch = json!({"metadata": {"resourceVersion": resource_version, "labels": labels}});
                api.merge(&key.name, patch).await.map(drop)
            }
            Action::Delete => {
                let unchanged = Preconditions { uid: None, resource_version };
                api.delete(&key.name, &DeleteParams::default().preconditions(unchanged)).await
            }
        };
        finalizers::next_after_write(written)
    }

    /// Before the API server recorded the use of tokens, a missing label proves nothing.
    async fn was_tracking_at(&self, cutoff: Timestamp) -> kube::Result<bool> {
        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), "kube-system");
        let tracking = api.get_opt(TRACKING_CONFIG_MAP).await?;
        let since = tracking.as_ref().and_then(|tracking| tracking.data.as_ref()?.get("since"));
        Ok(since.and_then(|day| plan::end_of_day(day)).is_some_and(|since| since <= cutoff))
    }

    /// Reads the pods live, because the cached ones lack their references to Secrets.
    async fn is_used_by_a_pod(&self, secret: &ObjectKey) -> kube::Result<bool> {
        let path = api_client::path::collection("v1", Some(&secret.namespace), "pods")?;
        let list: Value = scale::get_json(&self.pod_reader, path).await?;
        let mut pods = list["items"].as_array().into_iter().flatten();
        Ok(pods.any(|pod| plan::refers_to_secret(&pod["spec"], &secret.name)))
    }
}
