//! `componentstatuses`: the health of the store, the scheduler and the controller manager.
//!
//! The latter two are healthy while their leader election Lease is renewed, or if they run in this process.

use std::sync::Arc;

use api_machinery::clock::{self, Clock};
use api_machinery::status::ApiError;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::storage::StorageBackend;
use crate::types::Lookup;
use crate::watch::Cache;

/// Component names and their leader election Leases.
const ELECTED_COMPONENTS: [(&str, &str); 2] =
    [("controller-manager", "kube-controller-manager"), ("scheduler", "kube-scheduler")];

/// Serves `componentstatuses`.
pub(crate) struct ComponentStatuses {
    pub backend: Arc<StorageBackend>,
    pub cache: Arc<Cache>,
    pub clock: Clock,
    /// Whether the scheduler and the controllers run in this process.
    pub runs_components: bool,
}

pub(super) async fn statuses(components: &ComponentStatuses) -> Result<Vec<Value>, ApiError> {
    let store = components.backend.store.check().await.map_err(|error| error.to_string());
    let mut all = vec![status("etcd-0", store)];
    for (name, leader) in ELECTED_COMPONENTS {
        let lease = components.cache.get("coordination.k8s.io", "leases", "kube-system", leader).await?;
        all.push(status(name, health(lease.as_deref(), components.runs_components, components.clock.now())));
    }
    Ok(all)
}

fn status(name: &str, health: Result<(), String>) -> Value {
    let condition = match health {
        Ok(()) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Err(error) => json!({"type": "Healthy", "status": "False", "error": error}),
    };
    json!({
        "apiVersion": "v1", "kind": "ComponentStatus",
        "metadata": {"name": name, "creationTimestamp": null}, "conditions": [condition],
    })
}

fn health(lease: Option<&Value>, runs_here: bool, now: Timestamp) -> Result<(), String> {
    let Some(lease) = lease else {
        return if runs_here { Ok(()) } else { Err("no leader election Lease exists".to_owned()) };
    };
    let text = |field: &str| lease["spec"][field].as_str().unwrap_or_default();
    let seconds = lease["spec"]["leaseDurationSeconds"].as_i64().unwrap_or(0);
    let renewed = clock::parse(text("renewTime"));
    let until = renewed.and_then(|at| at.checked_add(SignedDuration::from_secs(seconds)).ok());
    if text("holderIdentity").is_empty() {
        return if runs_here {
            Ok(())
        } else {
            Err("no instance holds the leader election Lease".to_owned())
        };
    }
    match until {
        Some(until) if until > now => Ok(()),
        _ if runs_here => Ok(()),
        _ => Err(format!("{} has not renewed its Lease since {}", text("holderIdentity"), text("renewTime"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_component_with_a_leader_is_healthy() {
        let now = "2026-03-01T12:00:00Z".parse().expect("a literal");
        let lease = |holder: &str, renewed: &str| {
            let renewed = format!("2026-03-01T{renewed}.000000Z");
            json!({"spec": {"holderIdentity": holder, "renewTime": renewed, "leaseDurationSeconds": 15}})
        };
        let table = [
            (None, false, false),
            (None, true, true),
            (Some(lease("a", "11:59:50")), false, true),
            (Some(lease("a", "11:59:40")), false, false),
            (Some(lease("", "11:59:50")), false, false),
            // A Lease left over from an earlier leader election.
            (Some(lease("a", "11:59:40")), true, true),
        ];
        for (lease, runs_here, expected) in table {
            assert_eq!(health(lease.as_ref(), runs_here, now).is_ok(), expected, "{lease:?} {runs_here}");
        }
    }
}
