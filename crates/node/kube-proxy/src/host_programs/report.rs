//! Keeps the node's conflicts in an annotation of its Node. A node may not write Services, so the server gives them their condition.

use std::sync::Arc;

use api_client::Api;
use api_client::informer::Informer;
use k8s_openapi::api::core::v1::Node;
use pod_rules::host_ports::REPORT;
use pod_rules::volumes::annotation;
use serde_json::json;
use tokio::sync::{Notify, watch};
use transport::retry::Backoff;

const RETRY: Backoff = Backoff::from_millis(1000, 60_000);

/// Runs until the sender is dropped. The report is `None` until the node has planned all Services.
pub(super) async fn keep_published(
    client: kube::Client,
    own_node: Informer<Node>,
    mut report: watch::Receiver<Option<String>>,
) {
    let node_changed = Arc::new(Notify::new());
    let notify = node_changed.clone();
    own_node.on_change(move |_| notify.notify_one());

    let api: Api<Node> = Api::all(client);
    let mut backoff = RETRY;
    loop {
        let wanted = report.borrow_and_update().clone();
        let mut retry = None;
        if let Some(wanted) = wanted
            && let Some(node) = own_node.list().pop()
            && annotation(&node.metadata, REPORT) != Some(&wanted)
        {
            let name = node.metadata.name.as_deref().unwrap_or_default();
            if let Err(error) = api.merge(name, json!({"metadata": {"annotations": {REPORT: wanted}}})).await
            {
                tracing::warn!(%error, "failed to report the conflicts on the host's ports; retrying");
                retry = Some(backoff.next_delay());
            }
        }
        if retry.is_none() {
            backoff.reset();
        }

        tokio::select! {
            changed = report.changed() => if changed.is_err() {
                return;
            },
            () = node_changed.notified(), if retry.is_none() => {}
            () = tokio::time::sleep(retry.unwrap_or_default()), if retry.is_some() => {}
        }
    }
}
