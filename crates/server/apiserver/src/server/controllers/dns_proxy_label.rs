//! Keeps other programs' service proxies away from the Service of the built-in DNS, for as long as that has no endpoints.

use std::sync::Arc;

use serde_json::Value;
use transport::retry::Backoff;

use crate::server::dns_service::{NAME, NAMESPACE, proxy_label_patch};
use crate::storage::loopback::{self, ControllerContext};
use crate::storage::watch::Selection;

const RETRY_BACKOFF: Backoff = Backoff::from_millis(500, 30_000);

/// Adds and removes the label until cancelled.
pub async fn run(context: ControllerContext, has_other_proxy: bool) {
    let cache = &context.cache;
    let (Some(services), Some(slices)) =
        (cache.by_name("", "services"), cache.by_name("discovery.k8s.io", "endpointslices"))
    else {
        return;
    };

    let mut backoff = RETRY_BACKOFF;
    loop {
        let (service, mut service_changes) = services.list_and_subscribe(&Selection::one(NAMESPACE, NAME));
        let (slices, mut slice_changes) = slices.list_and_subscribe(&Selection::all(NAMESPACE));
        let slices: Vec<Arc<Value>> = slices.iter().filter_map(|slice| slice.shared_value()).collect();
        let slices: Vec<&Value> = slices.iter().map(Arc::as_ref).collect();

        let service = service.first().and_then(|service| service.shared_value());
        if let Some(patch) = service.and_then(|service| proxy_label_patch(has_other_proxy, &service, &slices))
        {
            let request =
                loopback::merge_patch(&format!("/api/v1/namespaces/{NAMESPACE}/services/{NAME}"), &patch);
            if let Err(error) = context.client.request::<Value>(request).await {
                tracing::warn!(%error, "failed to label the Service {NAMESPACE}/{NAME}; retrying");
                backoff.wait().await;
                continue;
            }
            backoff = RETRY_BACKOFF;
        }

        // Only a server with other flags adds the label again, and the two would undo each other's work for ever.
        if !has_other_proxy {
            return;
        }

        tokio::select! {
            _ = service_changes.wait() => {}
            _ = slice_changes.wait() => {}
        }
    }
}
