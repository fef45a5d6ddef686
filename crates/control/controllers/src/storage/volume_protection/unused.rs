//! The `Unused` condition of PVCs (KEP-5541), whose `lastTransitionTime` tells since when no pod has needed one.

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::{Index, Informer, UNREADABLE_RECHECK};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::PostParams;
use pod_rules::partial::PartialPod;
use pod_rules::volumes;

use super::{WORKERS, plan};
use crate::Informers;
use crate::framework::finalizers::next_after_write;
use crate::framework::wiring::{self, Cache, Workers};

/// The scheduler and the volume binder are about to update a pending PVC, and a conflict would delay its pod.
const PENDING_DELAY: Duration = Duration::from_secs(2);
/// The roles of an API server before 1.37 do not allow the write. It is tried again after this time.
const FORBIDDEN_RETRY: Duration = Duration::from_secs(3600);

struct Controller {
    context: Context,
    claims: Informer<PersistentVolumeClaim>,
    pods: Informer<PartialPod>,
    users: Index<PartialPod>,
}

pub(super) fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    let keys = queue.clone();
    informers.persistent_volume_claims.on_change(move |change| {
        if let Some(claim) = change.new {
            enqueue(&keys, claim);
        }
    });

    let keys = queue.clone();
    let claims = informers.persistent_volume_claims.clone();
    informers.pods.on_change(move |change| {
        let is_unchanged = change.old.zip(change.new).is_some_and(|(old, new)| {
            old.metadata.uid == new.metadata.uid && plan::needs_volumes(old) == plan::needs_volumes(new)
        });
        if is_unchanged {
            return;
        }
        for key in change.old.into_iter().chain(change.new).flat_map(|pod| needed_pvcs(pod)) {
            if let Some(claim) = claims.get(&key) {
                enqueue(&keys, &claim);
            }
        }
    });

    let controller = Arc::new(Controller {
        context: context.clone(),
        claims: informers.persistent_volume_claims.clone(),
        pods: informers.pods.clone(),
        users: informers.pods.index(|pod| needed_pvcs(pod).iter().map(ToString::to_string).collect()),
    });
    let caches: [&dyn Cache; 2] = [&informers.persistent_volume_claims, &informers.pods];
    let workers = Workers { name: "claim-usage", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

fn enqueue(queue: &WorkQueue<ObjectKey>, claim: &PersistentVolumeClaim) {
    let key = ObjectKey::of(claim);
    if claim.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Bound") {
        queue.add(key);
    } else {
        queue.add_after(key, PENDING_DELAY);
    }
}

fn needed_pvcs(pod: &PartialPod) -> Vec<ObjectKey> {
    if !plan::needs_volumes(pod) {
        return Vec::new();
    }
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    volumes::pvcs_of(pod).into_iter().map(|used| ObjectKey::new(namespace, used.claim)).collect()
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let claim = self.claims.get(key).filter(|claim| claim.metadata.deletion_timestamp.is_none());
        let Some(claim) = claim else { return Ok(Next::Done) };

        let is_used = self.users.get(&key.to_string()).iter().any(|pod| plan::refers_to(pod, &claim));
        // Users delete what is marked as unused, and an unreadable pod may use the PVC.
        if !is_used && self.pods.unreadable().iter().any(|pod| pod.namespace == key.namespace) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }
        let Some(updated) = plan::with_unused_condition(&claim, is_used, self.context.clock.now()) else {
            return Ok(Next::Done);
        };

        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.context.client.clone(), &key.namespace);
        match api.replace_status(&key.name, &PostParams::default(), &updated).await {
            Err(kube::Error::Api(status)) if status.code == 403 => {
                tracing::info!(pvc = %key, "no permission to update persistentvolumeclaims/status for the Unused condition");
                Ok(Next::After(FORBIDDEN_RETRY))
            }
            response => next_after_write(response),
        }
    }
}
