//! Annotates EndpointSlices with the time of the change that caused a write. kube-proxy measures its latency from it.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointSlice};
use pod_rules::partial::PartialPod;
use pod_rules::status;
use small_code::CollectBTree;

use crate::network::slices::Plan;

const ANNOTATION: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// The UID of an endpoint's pod, and whether the pod is ready.
fn readiness(endpoint: &Endpoint) -> Option<(&str, bool)> {
    let serving = endpoint.conditions.as_ref().and_then(|conditions| conditions.serving);
    Some((endpoint.target_ref.as_ref()?.uid.as_deref()?, serving == Some(true)))
}

/// The UID of a pod, and when its readiness last changed.
fn ready_transition(pod: &PartialPod) -> Option<(&str, Timestamp)> {
    let ready = status::condition(pod, "Ready")?;
    Some((pod.metadata.uid.as_deref()?, ready.last_transition_time.as_ref()?.0))
}

/// Sets the annotation to the earliest change of readiness that a slice newly shows, or to the creation of the Service if that
/// is later. A write for another reason has no annotation.
pub(super) fn annotate(
    plan: &mut Plan,
    service: &Service,
    pods: &[Arc<PartialPod>],
    before: &[Arc<EndpointSlice>],
) {
    if plan.create.is_empty() && plan.update.is_empty() {
        return;
    }

    let created = service.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let old_endpoints = before.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let was_ready: BTreeMap<&str, bool> = old_endpoints.filter_map(readiness).collect_btree();
    let transitions: BTreeMap<&str, Timestamp> =
        pods.iter().filter_map(|pod| ready_transition(pod)).collect_btree();

    for slice in plan.create.iter_mut().chain(&mut plan.update) {
        // A pod that is added before it is ready changes none of the proxy's rules.
        let current = slice.endpoints.iter().flatten().filter_map(readiness);
        let changed = current.filter(|(uid, ready)| was_ready.get(uid).unwrap_or(&false) != ready);
        let earliest = changed.filter_map(|(uid, _)| transitions.get(uid).copied()).min();
        let time = if earliest.is_some() || before.is_empty() { earliest.max(created) } else { None };

        let mut annotations = slice.metadata.annotations.take().unwrap_or_default();
        annotations.remove(ANNOTATION);
        if let Some(time) = time {
            annotations.insert(ANNOTATION.to_owned(), time.to_string());
        }
        slice.metadata.annotations = Some(annotations).filter(|annotations| !annotations.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_time_is_that_of_the_change_that_the_write_shows() {
        let at = |second: u32| format!("2026-01-01T00:00:{second}Z");
        let service: Service =
            from_value(json!({"metadata": {"creationTimestamp": at(20)}})).expect("a Service");
        let pods = [("old", 10), ("new", 30)].map(|(uid, second)| {
            let conditions = json!([{"type": "Ready", "status": "True", "lastTransitionTime": at(second)}]);
            Arc::new(
                from_value(json!({"metadata": {"uid": uid}, "status": {"conditions": conditions}}))
                    .expect("a pod"),
            )
        });
        let slice = |uids: &[&str]| -> EndpointSlice {
            let endpoint =
                |uid| json!({"addresses": [], "conditions": {"serving": true}, "targetRef": {"uid": uid}});
            let endpoints: Vec<_> = uids.iter().map(endpoint).collect();
            let metadata = json!({"annotations": {ANNOTATION: "earlier"}});
            from_value(json!({"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints}))
                .expect("a slice")
        };
        for (before, after, expected) in [
            (vec![], slice(&["old"]), Some(at(20))),
            (vec![Arc::new(slice(&["old"]))], slice(&["old", "new"]), Some(at(30))),
            (vec![Arc::new(slice(&["old", "new"]))], slice(&["new"]), None),
        ] {
            let mut plan = Plan { update: vec![after], ..Plan::default() };
            annotate(&mut plan, &service, &pods, &before);
            assert_eq!(
                plan.update.remove(0).metadata.annotations.map(|all| all[ANNOTATION].clone()),
                expected
            );
        }
    }
}
