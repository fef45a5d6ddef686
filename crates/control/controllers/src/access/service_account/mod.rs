//! The service account controller: keeps a ServiceAccount `default` in every namespace.
//!
//! Reads Namespaces and ServiceAccounts, and is triggered by either. The key is the namespace. It creates no tokens:
//! kubelets request those of pods.

mod plan;
#[cfg(test)]
mod tests;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use kube::api::PostParams;

use crate::Informers;
use crate::framework::api_errors::{is_conflict, is_namespace_terminating, is_not_found};
use crate::framework::wiring::{self, Cache, Workers};

/// The number of concurrent reconciles.
const WORKERS: usize = 2;

#[derive(Clone)]
struct Controller {
    client: kube::Client,
    namespaces: Informer<Namespace>,
    accounts: Informer<ServiceAccount>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue: WorkQueue<String> = WorkQueue::new();
    let keys = queue.clone();
    informers.namespaces.on_change(move |change| keys.add(ObjectKey::of(&**change.latest()).name));

    let keys = queue.clone();
    informers.service_accounts.on_change(move |change| {
        let key = ObjectKey::of(&**change.latest());
        if change.new.is_none() && key.name == plan::NAME {
            keys.add(key.namespace);
        }
    });

    let controller = Controller {
        client: context.client.clone(),
        namespaces: informers.namespaces.clone(),
        accounts: informers.service_accounts.clone(),
    };

    let caches: [&dyn Cache; 2] = [&informers.namespaces, &informers.service_accounts];
    let workers = Workers { name: "service-account", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let namespace = self.namespaces.get(&ObjectKey::new("", name));
        let known = self.accounts.get(&ObjectKey::new(name, plan::NAME));
        let Some(missing) = plan::missing(namespace.as_deref(), known.as_deref()) else {
            return Ok(Next::Done);
        };

        let api: Api<ServiceAccount> = Api::namespaced(self.client.clone(), name);
        match api.create(&PostParams::default(), &missing).await {
            Ok(_) => Ok(Next::Done),
            // A stale cache only causes a harmless extra request.
            Err(error) if is_conflict(&error) || is_not_found(&error) || is_namespace_terminating(&error) => {
                Ok(Next::Done)
            }
            Err(error) => Err(error),
        }
    }
}
