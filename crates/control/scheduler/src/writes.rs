//! The scheduler's writes to pods: bindings, conditions and the deletion of victims.

use api_client::errors::is_outdated;
use api_client::{Api, ObjectKey};
use k8s_openapi::api::core::v1::{Binding, ObjectReference, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use pod_rules::partial::PartialPod;
use pod_rules::status;
use serde_json::{Value, json};

use crate::pod_info::{PREEMPTION_REASON, PendingPod};
use crate::scheduler::ConditionWrite;

pub(crate) async fn bind(
    client: kube::Client,
    key: &ObjectKey,
    pending: &PendingPod,
    node: &str,
) -> kube::Result<()> {
    let api: Api<PartialPod> = Api::namespaced(client, &key.namespace);
    let binding = Binding {
        metadata: ObjectMeta {
            name: Some(key.name.clone()),
            namespace: Some(key.namespace.clone()),
            uid: pending.pod.metadata.uid.clone(),
            ..ObjectMeta::default()
        },
        target: ObjectReference {
            kind: Some("Node".to_owned()),
            name: Some(node.to_owned()),
            ..ObjectReference::default()
        },
    };

    let parameters = PostParams::default();
    let bound = api.create_subresource::<_, ()>("binding", &key.name, &parameters, &binding).await;
    match bound {
        Ok(()) => Ok(()),
        Err(error) if !may_have_succeeded(&error) => Err(error),
        // Keep the node's capacity reserved until the outcome is known.
        Err(error) => match api.get_opt(&key.name).await? {
            Some(pod) if pod.metadata.uid == pending.pod.metadata.uid && status::node_name(&pod) == node => {
                Ok(())
            }
            _ => Err(error),
        },
    }
}

/// Whether a request that failed may have been carried out.
fn may_have_succeeded(error: &kube::Error) -> bool {
    !matches!(error, kube::Error::Api(status) if status.code < 500)
}

/// Writes the condition with a resourceVersion precondition, and returns the new resourceVersion. Any write in between,
/// especially a binding, is a conflict.
pub(crate) async fn write_condition(
    client: kube::Client,
    pod: &PartialPod,
    write: &ConditionWrite,
    condition: &PodCondition,
) -> kube::Result<Option<String>> {
    let key = ObjectKey::of(pod);
    let api: Api<PartialPod> = Api::namespaced(client, &key.namespace);
    let mut patch = json!({
        "metadata": {"uid": pod.metadata.uid, "resourceVersion": write.version},
        "status": {"conditions": [condition]},
    });
    if let Some(node) = &write.nominated {
        // In a patch, null removes the field.
        patch["status"]["nominatedNodeName"] =
            if node.is_empty() { Value::Null } else { node.as_str().into() };
    }

    let patch = Patch::Strategic(patch);
    let pod = api.patch_status(&key.name, &PatchParams::default(), &patch).await?;
    Ok(pod.metadata.resource_version)
}

pub(crate) enum Eviction {
    Deleted,
    /// Someone else has deleted or replaced the pod.
    AlreadyGone,
}

/// Sets a victim's `DisruptionTarget` condition and deletes it.
pub(crate) async fn evict(
    client: kube::Client,
    victim: &PartialPod,
    scheduler_name: &str,
    now: &Time,
) -> kube::Result<Eviction> {
    let key = ObjectKey::of(victim);
    let uid = &victim.metadata.uid;
    let api: Api<PartialPod> = Api::namespaced(client, &key.namespace);

    // The condition comes first, so that a Job's failure policy can tell the preemption from a failure.
    let condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": PREEMPTION_REASON, "lastTransitionTime": now,
        "observedGeneration": victim.metadata.generation,
        "message": format!("{scheduler_name}: preempting to accommodate a higher priority pod"),
    });
    let patch = Patch::Strategic(json!({"metadata": {"uid": uid}, "status": {"conditions": [condition]}}));
    match api.patch_status(&key.name, &PatchParams::default(), &patch).await {
        Err(error) if is_outdated(&error) => return Ok(Eviction::AlreadyGone),
        Err(error) => return Err(error),
        Ok(_) => {}
    }

    let preconditions = Preconditions { uid: uid.clone(), resource_version: None };
    match api.delete(&key.name, &DeleteParams::default().preconditions(preconditions)).await {
        Err(error) if is_outdated(&error) => Ok(Eviction::AlreadyGone),
        deleted => deleted.map(|()| Eviction::Deleted),
    }
}
