//! Gives a Service a condition while nodes report that programs of their hosts keep its ports.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_client::informer::{Change, Informer};
use api_client::{Api, Context, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{Patch, PatchParams};
use pod_rules::host_ports::{CONDITION, Conflict, ON_ADDRESS, ON_LOCALHOST, REPORT, Report};
use pod_rules::volumes::annotation;
use serde_json::{Value, json};
use tokio::sync::Notify;

use super::{BATCH_INTERVAL, RETRY_BACKOFF, uses_nodes};
use crate::informers::start_informer;

/// The most conflicts that a message lists.
const MAX_LISTED: usize = 8;

/// The conflicts of one Service, each with the name of its node.
type Conflicts = BTreeSet<(String, Conflict)>;

/// Runs until it is dropped.
pub(super) async fn run(context: Context, services: Informer<Service>) {
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    services.on_change(move |change: Change<'_, Service>| {
        if change.new.is_some_and(|service| is_concerned(service)) {
            notify.notify_one();
        }
    });

    // Many clusters have no such Service, and need no informer of Nodes.
    services.synced().await;
    while !services.list().iter().any(|service| is_concerned(service)) {
        changed.notified().await;
    }

    let nodes: Informer<Node> = start_informer(&context);
    let notify = changed.clone();
    nodes.on_change(move |change: Change<'_, Node>| {
        let [old, new] = [change.old, change.new].map(|node| annotation(&node?.metadata, REPORT));
        if old != new {
            notify.notify_one();
        }
    });
    nodes.synced().await;

    let mut backoff = RETRY_BACKOFF;
    loop {
        match sync(&context, &services.list(), &nodes.list()).await {
            Ok(()) => {
                backoff.reset();
                changed.notified().await;
                tokio::time::sleep(BATCH_INTERVAL).await;
            }
            Err(error) => {
                tracing::warn!(%error, "failed to update a Service's condition {CONDITION}; retrying");
                backoff.wait().await;
            }
        }
    }
}

fn conditions(service: &Service) -> &[Condition] {
    service.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default()
}

fn is_concerned(service: &Service) -> bool {
    uses_nodes(service) || conditions(service).iter().any(|condition| condition.type_ == CONDITION)
}

/// One Service's failure does not hold up the others.
async fn sync(context: &Context, services: &[Arc<Service>], nodes: &[Arc<Node>]) -> kube::Result<()> {
    let mut by_uid: BTreeMap<String, Conflicts> = BTreeMap::new();
    for node in nodes {
        let name = node.metadata.name.clone().unwrap_or_default();
        for conflict in Report::of(node).into_iter().flat_map(|report| report.kept) {
            by_uid.entry(conflict.service.clone()).or_default().insert((name.clone(), conflict));
        }
    }

    let mut outcome = Ok(());
    for service in services.iter().filter(|service| is_concerned(service)) {
        let conflicts = service.metadata.uid.as_ref().and_then(|uid| by_uid.remove(uid)).unwrap_or_default();
        let Some(patch) = condition_patch(service, &conflicts, context.clock.now()) else { continue };

        let key = ObjectKey::of(&**service);
        let api: Api<Service> = Api::namespaced(context.client.clone(), &key.namespace);
        match api.patch_status(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await {
            // The newer Service triggers another sync.
            Err(error) if !api_client::errors::is_outdated(&error) => outcome = Err(error),
            _ => {}
        }
    }
    outcome
}

/// The merge patch that sets or removes the condition; `None` if it is up to date.
fn condition_patch(service: &Service, conflicts: &Conflicts, now: Timestamp) -> Option<Value> {
    let (own, mut wanted): (Vec<_>, Vec<_>) =
        conditions(service).iter().cloned().partition(|condition| condition.type_ == CONDITION);

    if conflicts.is_empty() {
        own.first()?;
    } else {
        let is_only_localhost = conflicts.iter().all(|(_, conflict)| conflict.address.is_loopback());
        let condition = Condition {
            type_: CONDITION.to_owned(),
            status: "True".to_owned(),
            reason: if is_only_localhost { ON_LOCALHOST } else { ON_ADDRESS }.to_owned(),
            message: describe(conflicts),
            last_transition_time: own.first().map_or(Time(now), |own| own.last_transition_time.clone()),
            observed_generation: None,
        };
        if own.first() == Some(&condition) {
            return None;
        }
        wanted.push(condition);
    }

    Some(json!({
        "metadata": {"resourceVersion": service.metadata.resource_version},
        "status": {"conditions": (!wanted.is_empty()).then_some(wanted)},
    }))
}

fn describe(conflicts: &Conflicts) -> String {
    let mut places: Vec<String> = Vec::new();
    for (node, Conflict { port, address, .. }) in conflicts {
        let place = if address.is_unspecified() {
            format!("{port} on node {node}")
        } else {
            format!("{port} at {address} on node {node}")
        };
        // A program often has a socket for each IP family.
        if !places.contains(&place) {
            places.push(place);
        }
        if places.len() > MAX_LISTED {
            places[MAX_LISTED] = "and more".to_owned();
            break;
        }
    }
    format!("programs of the host keep these ports: {}", places.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conflicts(addresses: &[&str]) -> Conflicts {
        let conflict = |address: &str| Conflict {
            service: String::new(),
            port: "22".parse().unwrap(),
            address: address.parse().unwrap(),
        };
        addresses.iter().map(|address| ("a".to_owned(), conflict(address))).collect()
    }

    #[test]
    fn the_condition_follows_the_reports_and_leaves_others_alone() {
        let now = Timestamp::UNIX_EPOCH;
        let other = json!({"type": "Other", "status": "True", "reason": "R", "message": "", "lastTransitionTime": Time(now)});
        let service: Service = serde_json::from_value(json!({"status": {"conditions": [other]}})).unwrap();
        assert_eq!(condition_patch(&service, &conflicts(&[]), now), None);

        let on_localhost = condition_patch(&service, &conflicts(&["127.0.0.1"]), now).unwrap();
        assert_eq!(on_localhost["status"]["conditions"][1]["reason"], ON_LOCALHOST);

        let ssh = conflicts(&["0.0.0.0", "::"]);
        let patch = condition_patch(&service, &ssh, now).unwrap();
        let condition = &patch["status"]["conditions"][1];
        assert_eq!(condition["reason"], ON_ADDRESS);
        assert_eq!(condition["message"], "programs of the host keep these ports: 22/TCP on node a");

        let patched: Service = serde_json::from_value(patch).unwrap();
        assert_eq!(condition_patch(&patched, &ssh, Timestamp::MAX), None);
        assert_eq!(
            condition_patch(&patched, &conflicts(&[]), now).unwrap()["status"]["conditions"],
            json!([other])
        );
    }
}
