//! `GET …/NAME?lastDay=true`: what the nodes have recorded of a pod, a workload, a namespace's pods or a node. See ADR 54.
//!
//! It is authorized as a `get` of the object, whether or not that still exists. `nodes` collects the records, and `rights`
//! removes what the user may not read, or could not when it was recorded.

mod nodes;
mod records;
mod rights;

use api_machinery::meta;
use api_machinery::status::ApiError;

use self::nodes::Selector;
use self::records::{LastDay, Subject};
use crate::call::{Call, ResourceCall};
use crate::proxy::KubeletClient;
use crate::registry::{self, Registry, Reply, last_known};
use crate::types::history::THIS_SERVER;
use crate::types::{Lookup, RequestInfo};

pub(crate) const PARAMETER: &str = "lastDay";
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

pub(crate) async fn read(
    registry: &Registry,
    kubelets: &KubeletClient,
    call: &ResourceCall,
) -> Result<Reply, ApiError> {
    let Some(selector) = Selector::of(&call.info).filter(|_| call.info.verb == "get") else {
        let text =
            format!("{PARAMETER} is only supported for a get of a pod, a workload, a namespace or a node");
        return Err(ApiError::bad_request(text));
    };
    registry::require_access_to_the_past(call)?;
    let freshness = last_known::catch_up(registry, call).await?;

    let work = async {
        let rights = rights::Rights::of(registry, call, &selector).await?;
        let mut day =
            if rights.allows_any() { nodes::read(kubelets, &selector).await? } else { LastDay::default() };
        rights.apply(&mut day).await?;

        for exit in &mut day.exits {
            note_if_gone(registry, &mut exit.pod).await?;
        }
        for usage in &mut day.usage {
            note_if_gone(registry, &mut usage.pod).await?;
        }
        day.kind = "LastDay";
        day.now = registry.clock.now().as_second();
        serde_json::to_vec(&day).map_err(ApiError::internal)
    };
    // One at a time, which bounds the memory. As with the other servers' histories, the wait is for other machines.
    let document = registry.peer_history_turns.run(&call.user, Box::pin(work)).await?;
    Ok(Reply::json(document.into()).with_freshness(freshness))
}

async fn note_if_gone(registry: &Registry, pod: &mut Subject) -> Result<(), ApiError> {
    if !pod.name.is_empty() {
        let current = registry.cache.get("", "pods", &pod.namespace, &pod.name).await?;
        pod.gone = current.is_none_or(|current| {
            meta::uid(&current) != pod.uid && meta::annotation(&current, MIRROR_ANNOTATION) != Some(&pod.uid)
        });
    }
    Ok(())
}

/// What was erased of one object.
pub(crate) struct Erased {
    pub changes: u64,
    pub records: u64,
}

/// Erases an object's changes from the history, and its records from the nodes. A failure of one does not prevent the other.
pub(crate) async fn forget(
    registry: &Registry,
    kubelets: &KubeletClient,
    call: &Call,
    object: &RequestInfo,
    key: String,
) -> Result<Erased, ApiError> {
    // The server that the user has asked reaches all nodes.
    let Some(selector) = Selector::of(object).filter(|_| !call.query.flag(THIS_SERVER)) else {
        return Ok(Erased { changes: registry::forget(registry, call, key).await?, records: 0 });
    };

    let changes =
        if registry.history.is_some() { registry::forget(registry, call, key.clone()).await } else { Ok(0) };
    let records = nodes::forget(kubelets, &selector).await;
    tracing::info!(user = ?call.user.name, ?key, complete = records.is_ok(), "erased the nodes' records of an object");
    Ok(Erased { changes: changes?, records: records? })
}
