//! PVC protection: a PVC is kept while pods use it. Triggered by PVCs, and by pods that stop using one.

use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::{Index, Informer, UNREADABLE_RECHECK};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::api::{ListParams, PostParams};
use pod_rules::partial::PartialPod;

use super::{WORKERS, plan, unused};
use crate::Informers;
use crate::framework::finalizers::{self, Step, next_after_write};
use crate::framework::indices::protected_pvcs;
use crate::framework::wiring::{self, Cache, Workers};

/// How long to wait for the pod cache to reach the PVC's deletion before listing pods live.
const CACHE_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Clone)]
struct Controller {
    client: kube::Client,
    claims: Informer<PersistentVolumeClaim>,
    pods: Informer<PartialPod>,
    by_claim: Index<PartialPod>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.persistent_volume_claims);

    let keys = queue.clone();
    informers.pods.on_change(move |change| {
        let Some(old) = change.old else { return };
        let same = change.new.is_some_and(|new| {
            new.metadata.uid == old.metadata.uid
                && plan::is_shut_down(new) == plan::is_shut_down(old)
                && protected_pvcs(new) == protected_pvcs(old)
        });
        if !same {
            for claim in protected_pvcs(old) {
                keys.add(claim);
            }
        }
    });

    let controller = Controller {
        client: context.client.clone(),
        claims: informers.persistent_volume_claims.clone(),
        pods: informers.pods.clone(),
        by_claim: informers.pods_by_claim.clone(),
    };

    let caches: [&dyn Cache; 2] = [&informers.persistent_volume_claims, &informers.pods];
    let workers = Workers { name: "claim-protection", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));

    unused::start(context, informers);
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(claim) = self.claims.get(key) else { return Ok(Next::Done) };
        let step = finalizers::next_step(&claim.metadata, plan::CLAIM);
        if step == Step::Nothing || (step == Step::Remove && self.is_used(key, &claim).await?) {
            return Ok(Next::Done);
        }
        // An unreadable pod may use the PVC.
        if step == Step::Remove && self.pods.unreadable().iter().any(|pod| pod.namespace == key.namespace) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }

        let metadata = finalizers::apply_step(&claim.metadata, plan::CLAIM, step);
        let wanted = PersistentVolumeClaim { metadata, ..(*claim).clone() };
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        next_after_write(api.replace(&key.name, &PostParams::default(), &wanted).await)
    }

    /// Whether a pod uses the PVC. Only pods that existed at its deletion count, since no kubelet starts one later.
    async fn is_used(&self, key: &ObjectKey, claim: &PersistentVolumeClaim) -> kube::Result<bool> {
        let cached = || self.by_claim.get(&key.to_string()).iter().any(|pod| plan::uses(pod, claim));
        if cached() {
            return Ok(true);
        }

        // The cache proves that there is no such pod only once it has reached the PVC's deletion.
        let revision = claim.metadata.resource_version.as_deref().and_then(|text| text.parse().ok());
        let reached = self.pods.reached(revision.unwrap_or(u64::MAX));
        if tokio::time::timeout(CACHE_TIMEOUT, reached).await.is_ok() {
            return Ok(cached());
        }

        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        Ok(api.list(&ListParams::default()).await?.items.iter().any(|pod| plan::uses(pod, claim)))
    }
}
