//! Renews the node's Lease, its heartbeat, independently of status updates.

use std::sync::Arc;
use std::time::Duration;

use api_client::{Api, Context};
use api_machinery::clock::rfc3339_micro;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::node::last_day::Renewal;
use crate::shared::api::with_request_timeout;

const NAMESPACE: &str = "kube-node-lease";
const RETRY: Backoff = Backoff::from_millis(200, 5_000);

/// Renews until it is dropped. `uid` follows the Node, and is `None` while that is deleted: a Lease that it owned would be garbage
/// collected again and again. `last_renewal` follows the renewals.
pub(super) async fn renew(
    context: Context,
    node: String,
    mut uid: watch::Receiver<Option<String>>,
    duration: Duration,
    last_renewal: Arc<offload::Mutex<Renewal>>,
) {
    let seconds = i32::try_from(duration.as_secs()).unwrap_or(i32::MAX);
    let mut backoff = RETRY;
    loop {
        let Ok(Some(uid)) = uid.wait_for(Option::is_some).await.map(|uid| uid.clone()) else { return };

        let begun = Instant::now();
        match with_request_timeout(renew_or_create(&context, &node, &uid, seconds)).await {
            Err(error) => {
                tracing::warn!(%error, "failed to renew the node Lease; retrying");
                backoff.wait().await;
            }
            Ok(lease) => {
                let version = lease.metadata.resource_version.and_then(|version| version.parse().ok());
                *last_renewal.lock() = Renewal { node_uid: uid, revision: version.unwrap_or(0) };
                backoff.reset();
                // Upstream's `nodeLeaseRenewIntervalFraction` is also a quarter.
                tokio::time::sleep_until(begun + duration / 4).await;
            }
        }
    }
}

async fn renew_or_create(context: &Context, node: &str, uid: &str, seconds: i32) -> kube::Result<Lease> {
    let api = Api::<Lease>::namespaced(context.client.clone(), NAMESPACE);
    let now = context.clock.now();

    let spec = json!({
        "holderIdentity": node, "leaseDurationSeconds": seconds, "renewTime": rfc3339_micro(now),
    });
    let patch = Patch::Merge(json!({"spec": spec}));
    match api.patch(node, &PatchParams::default(), &patch).await {
        Err(kube::Error::Api(status)) if status.code == 404 => {}
        other => return other,
    }

    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.to_owned(),
        uid: uid.to_owned(),
        ..OwnerReference::default()
    };
    let lease = Lease {
        metadata: ObjectMeta {
            name: Some(node.to_owned()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(LeaseSpec {
            holder_identity: Some(node.to_owned()),
            lease_duration_seconds: Some(seconds),
            renew_time: Some(MicroTime(now)),
            ..LeaseSpec::default()
        }),
    };
    api.create(&PostParams::default(), &lease).await
}
