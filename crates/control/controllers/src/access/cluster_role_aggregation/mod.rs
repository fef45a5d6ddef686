//! The ClusterRole aggregation controller: gives a ClusterRole with an `aggregationRule` the rules of the roles that it
//! selects.
//!
//! Writes by server-side apply, as upstream does. Triggered by every ClusterRole, since any may be selected.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api_client::controller::Next;
use api_client::freshness::Freshness;
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::rbac::v1::ClusterRole;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::Informers;
use crate::framework::api_errors;
use crate::framework::wiring::{self, Cache, Workers};

const WORKERS: usize = 1;
/// The field manager.
const MANAGER: &str = "clusterrole-aggregation-controller";

struct Controller {
    roles: Informer<ClusterRole>,
    api: Api<ClusterRole>,
    written: Freshness<ObjectKey>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    let keys = queue.clone();
    let roles = informers.cluster_roles.clone();
    informers.cluster_roles.on_change(move |change: Change<'_, ClusterRole>| {
        keys.add(ObjectKey::of(&**change.latest()));
        let aggregated = roles.list().into_iter().filter(|role| role.aggregation_rule.is_some());
        for role in aggregated {
            keys.add(ObjectKey::of(&*role));
        }
    });

    let controller = Arc::new(Controller {
        roles: informers.cluster_roles.clone(),
        api: Api::all(context.client.clone()),
        written: Freshness::default(),
    });

    let caches: [&dyn Cache; 1] = [&informers.cluster_roles];
    let workers = Workers { name: "clusterrole-aggregation", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(role) = self.roles.get(key) else {
            self.written.forget(key);
            return Ok(Next::Done);
        };
        // Our last write requeues the key when it reaches the cache.
        if !self.written.has_caught_up(key, self.roles.revision()) {
            return Ok(Next::Done);
        }

        let Some(rules) = plan::aggregated_rules(&role, self.roles.list()) else { return Ok(Next::Done) };
        let apply = Patch::Apply(json!({
            "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
            "metadata": {"name": key.name, "uid": role.metadata.uid}, "rules": rules,
        }));
        match self.api.patch(&key.name, &PatchParams::apply(MANAGER).force(), &apply).await {
            Ok(written) => {
                self.written.record_write(key.clone(), written.metadata.resource_version.as_deref())
            }
            // Deleted or replaced meanwhile.
            Err(error) if api_errors::is_not_found(&error) || api_errors::is_conflict(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(Next::Done)
    }
}
