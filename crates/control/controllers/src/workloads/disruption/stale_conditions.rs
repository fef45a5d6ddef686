//! Resets the `DisruptionTarget` condition of a pod that was not deleted after all.
//!
//! Whoever disrupts a pod sets the condition first, and may fail or crash before the deletion. Left true, it would make
//! a Job's `podFailurePolicy` take a later, real failure for a disruption.

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::{Clock, rfc3339};
use jiff::{SignedDuration, Timestamp};
use kube::api::{Patch, PatchParams};
use pod_rules::partial::PartialPod;
use pod_rules::status;
use serde_json::json;

use crate::Informers;
use crate::framework::finalizers;
use crate::framework::wiring::{self, Cache, Workers};

const CONDITION: &str = "DisruptionTarget";
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(2);

struct Controller {
    client: kube::Client,
    clock: Clock,
    pods: Informer<PartialPod>,
}

pub(super) fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    let keys = queue.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        if let Some(pod) = change.new
            && stale_at(pod).is_some()
        {
            keys.add(ObjectKey::of(&**pod));
        }
    });

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        pods: informers.pods.clone(),
    });

    let caches: [&dyn Cache; 1] = [&informers.pods];
    let workers = Workers { name: "stale-pod-disruption", queue, count: 1 };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// When the pod's condition becomes stale; `None` if it has none, or the disruption is taking place.
pub(super) fn stale_at(pod: &PartialPod) -> Option<Timestamp> {
    let condition = status::condition(pod, CONDITION).filter(|condition| condition.status == "True")?;
    // The kubelet stops a pod without deleting it, and that may take as long as the grace period.
    if !status::is_active(pod) || condition.reason.as_deref() == Some("TerminationByKubelet") {
        return None;
    }

    let since = condition.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    since.checked_add(STALE_AFTER).ok()
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(pod) = self.pods.get(key) else { return Ok(Next::Done) };
        let Some(stale_at) = stale_at(&pod) else { return Ok(Next::Done) };
        let now = self.clock.now();
        if stale_at > now {
            return Ok(Next::After(Duration::try_from(stale_at.duration_since(now)).unwrap_or_default()));
        }

        let condition = json!({
            "type": CONDITION, "status": "False", "reason": null, "message": null,
            "lastTransitionTime": rfc3339(now), "observedGeneration": pod.metadata.generation,
        });
        // The resourceVersion keeps this from undoing a disruption that has just begun.
        let patch = Patch::Strategic(json!({
            "metadata": {"resourceVersion": pod.metadata.resource_version},
            "status": {"conditions": [condition]},
        }));

        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        finalizers::next_after_write(api.patch_status(&key.name, &PatchParams::default(), &patch).await)
    }
}
