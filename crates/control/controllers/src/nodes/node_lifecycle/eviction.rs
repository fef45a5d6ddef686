//! The taint eviction controller: deletes pods that do not tolerate their node's `NoExecute` taints, when
//! `tolerationSeconds` expire. Removing the taint in time cancels the eviction.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::Informer;
use api_client::{Api, Context, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use parking_lot::Mutex;
use pod_rules::partial::PartialPod;
use pod_rules::status::{condition, is_deleting, node_name};
use pod_rules::taints::toleration_deadline;
use serde_json::json;

use super::plan;
use crate::framework::api_errors::{is_conflict, is_not_found};
use crate::framework::informers::Informers;

/// An eviction that is scheduled.
struct PendingEviction {
    pod_uid: Option<String>,
    at: Timestamp,
}

/// Evicts pods.
#[derive(Clone)]
pub struct Evictor {
    context: Context,
    nodes: Informer<Node>,
    pods: Informer<PartialPod>,
    pending: Arc<Mutex<BTreeMap<ObjectKey, PendingEviction>>>,
    recorder: Recorder,
}

impl Evictor {
    /// An evictor without pending evictions.
    pub fn new(context: &Context, informers: &Informers) -> Self {
        Self {
            context: context.clone(),
            nodes: informers.nodes.clone(),
            pods: informers.pods.clone(),
            pending: Arc::default(),
            recorder: Recorder::new(context, "taint-eviction-controller", None),
        }
    }

    /// Evicts a pod if it is due, or requeues it for its deadline.
    pub async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        // A pod that was deleted for another reason still gets the condition: a Job's failure policy may depend on it.
        let is_evicted = |pod: &PartialPod| {
            is_deleting(pod)
                && condition(pod, "DisruptionTarget").is_some_and(|condition| condition.status == "True")
        };
        let Some(pod) = self.pods.get(key).filter(|pod| !is_evicted(pod) && !node_name(pod).is_empty())
        else {
            self.pending.lock().remove(key);
            return Ok(Next::Done);
        };

        let node = self.nodes.get(&ObjectKey::new("", node_name(&pod)));
        let taints = node.as_deref().map(plan::taints).unwrap_or_default();
        let now = self.context.clock.now();
        let Some(deadline) = plan::eviction_time(&pod, taints, self.scheduled_time(key, &pod), now) else {
            self.cancel(key, &pod);
            return Ok(Next::Done);
        };

        self.pending
            .lock()
            .insert(key.clone(), PendingEviction { pod_uid: pod.metadata.uid.clone(), at: deadline });
        if deadline > now {
            return Ok(Next::After(deadline.duration_since(now).unsigned_abs()));
        }
        self.evict(key, &pod).await
    }

    fn scheduled_time(&self, key: &ObjectKey, pod: &PartialPod) -> Option<Timestamp> {
        self.pending
            .lock()
            .get(key)
            .filter(|pending| pending.pod_uid == pod.metadata.uid)
            .map(|pending| pending.at)
    }

    fn cancel(&self, key: &ObjectKey, pod: &PartialPod) {
        let pending = self.pending.lock().remove(key);
        if pending.is_some_and(|pending| pending.pod_uid == pod.metadata.uid) {
            let note = format!("Cancelling deletion of Pod {key}");
            self.recorder.event(&reference(pod), EventType::Normal, "TaintManagerEviction", note);
        }
    }

    /// Sets `DisruptionTarget` and deletes the pod. The node is read live first, in case the taint was just removed.
    async fn evict(&self, key: &ObjectKey, pod: &PartialPod) -> kube::Result<Next> {
        let nodes: Api<Node> = Api::all(self.context.client.clone());
        let live = nodes.get_opt(node_name(pod)).await?;
        if toleration_deadline(pod, live.as_ref().map(plan::taints).unwrap_or_default()).is_none() {
            return Ok(Next::Done);
        }

        // The condition comes first, so that whoever sees the deletion also sees its cause (upstream's
        // `addConditionAndDeletePod`).
        let now = self.context.clock.now();
        let api: Api<PartialPod> = Api::namespaced(self.context.client.clone(), &key.namespace);
        let body = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"conditions": [{
            "type": "DisruptionTarget", "status": "True", "reason": "DeletionByTaintManager",
            "message": "Taint manager: deleting due to NoExecute taint", "lastTransitionTime": Time(now),
            "observedGeneration": pod.metadata.generation,
        }]}});
        match api.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(body)).await {
            Ok(_) => {}
            Err(error) if is_not_found(&error) || is_conflict(&error) => return Ok(Next::Done),
            Err(error) => return Err(error),
        }

        let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
        match api.delete(&key.name, &DeleteParams::default().preconditions(preconditions)).await {
            Ok(_) => {
                let note = format!("Marking for deletion Pod {key}");
                self.recorder.event(&reference(pod), EventType::Normal, "TaintManagerEviction", note);
                Ok(Next::Done)
            }
            Err(error) if is_not_found(&error) || is_conflict(&error) => Ok(Next::Done),
            Err(error) => Err(error),
        }
    }
}
