//! Removes the tracking finalizer from pods without a controller, which nothing will count and which could otherwise
//! never be deleted. They come from deleting a Job with `--cascade=orphan`, and from copying a Job's pod.

use std::sync::Arc;

use api_client::controller::Next;
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use kube::api::{Patch, PatchParams};
use pod_rules::partial::PartialPod;
use serde_json::json;

use super::pod;
use crate::Informers;
use crate::framework::wiring::{self, Cache, Workers};
use crate::framework::{controller_ref, finalizers};

const WORKERS: usize = 4;

struct Controller {
    client: kube::Client,
    pods: Informer<PartialPod>,
}

pub(super) fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::with_max_backoff(super::MAX_BACKOFF);
    let keys = queue.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        if let Some(orphan) = change.new
            && is_tracked_orphan(orphan)
        {
            keys.add(ObjectKey::of(&**orphan));
        }
    });

    let controller = Arc::new(Controller { client: context.client.clone(), pods: informers.pods.clone() });
    let caches: [&dyn Cache; 1] = [&informers.pods];
    let workers = Workers { name: "job-orphan-pod", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

fn is_tracked_orphan(pod: &PartialPod) -> bool {
    pod::is_tracked(pod) && controller_ref::controller_of(&pod.metadata).is_none()
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(orphan) = self.pods.get(key).filter(|pod| is_tracked_orphan(pod)) else {
            return Ok(Next::Done);
        };

        // The resourceVersion keeps the finalizer on a pod that a Job has just adopted.
        let patch = Patch::Strategic(json!({"metadata": {
            "resourceVersion": orphan.metadata.resource_version,
            "$deleteFromPrimitiveList/finalizers": [pod::FINALIZER],
        }}));
        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        finalizers::next_after_write(api.patch(&key.name, &PatchParams::default(), &patch).await)
    }
}
