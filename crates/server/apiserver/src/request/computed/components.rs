//! `componentstatuses`: the health of the store, the scheduler and the controller manager.
//!
//! The latter two are healthy while their leader election Lease is renewed, or if they run in this process.

use std::sync::Arc;

use anyhow::bail;
use api_machinery::clock::{self, Clock};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use crate::storage::StorageBackend;
use crate::storage::watch::Cache;
use crate::types::Lookup;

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
    let store = components.backend.store.check().await.map_err(anyhow::Error::from);
    let mut all = vec![component_status("etcd-0", store)];
    for (name, leader) in ELECTED_COMPONENTS {
        let lease = components.cache.get("coordination.k8s.io", "leases", "kube-system", leader).await?;
        let health = check_leader_lease(lease.as_deref(), components.runs_components, components.clock.now());
        all.push(component_status(name, health));
    }
    Ok(all)
}

fn component_status(name: &str, health: anyhow::Result<()>) -> Value {
    let condition = match health {
        Ok(()) => json!({"type": "Healthy", "status": "True", "message": "ok"}),
        Err(error) => json!({"type": "Healthy", "status": "False", "error": error.to_string()}),
    };
    json!({
        "apiVersion": "v1", "kind": "ComponentStatus",
        "metadata": {"name": name, "creationTimestamp": null}, "conditions": [condition],
    })
}

fn check_leader_lease(lease: Option<&Value>, runs_here: bool, now: Timestamp) -> anyhow::Result<()> {
    if runs_here {
        return Ok(());
    }

    let Some(lease) = lease else { bail!("no leader election Lease exists") };
    let holder = lease.str_at("/spec/holderIdentity");
    if holder.is_empty() {
        bail!("no instance holds the leader election Lease");
    }

    let renew_time = lease.str_at("/spec/renewTime");
    let duration = SignedDuration::from_secs(lease["spec"]["leaseDurationSeconds"].as_i64().unwrap_or(0));
    let expiry = clock::parse(renew_time).and_then(|renewed| renewed.checked_add(duration).ok());
    if expiry.is_none_or(|expiry| expiry <= now) {
        bail!("{holder} has not renewed its Lease since {renew_time}");
    }
    Ok(())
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
            assert_eq!(
                check_leader_lease(lease.as_ref(), runs_here, now).is_ok(),
                expected,
                "{lease:?} {runs_here}"
            );
        }
    }
}
