//! The root CA publisher: keeps a ConfigMap `kube-root-ca.crt` in every namespace, with which pods verify the API
//! server, and reverts changes to it.
//!
//! Reads Namespaces and those ConfigMaps, and is triggered by either. The key is the namespace.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::PostParams;

use crate::Informers;
use crate::framework::api_errors::{is_conflict, is_namespace_terminating, is_not_found};
use crate::framework::informers::ROOT_CA;
use crate::framework::wiring::{self, Cache, Workers};
use plan::Action;

/// The number of concurrent reconciles.
const WORKERS: usize = 2;

#[derive(Clone)]
struct Publisher {
    client: kube::Client,
    namespaces: Informer<Namespace>,
    published: Informer<ConfigMap>,
    authority: Arc<str>,
}

/// Starts the publisher of a certificate authority in PEM.
pub fn start(context: &Context, informers: &Informers, authority: &str) {
    let queue: WorkQueue<String> = WorkQueue::new();
    let keys = queue.clone();
    informers.namespaces.on_change(move |change| keys.add(ObjectKey::of(&**change.latest()).name));

    let keys = queue.clone();
    informers.root_ca_config_maps.on_change(move |change| {
        let key = ObjectKey::of(&**change.latest());
        if key.name == ROOT_CA {
            keys.add(key.namespace);
        }
    });

    let publisher = Publisher {
        client: context.client.clone(),
        namespaces: informers.namespaces.clone(),
        published: informers.root_ca_config_maps.clone(),
        authority: authority.into(),
    };

    let caches: [&dyn Cache; 2] = [&informers.namespaces, &informers.root_ca_config_maps];
    let workers = Workers { name: "root-ca", queue, count: WORKERS };
    wiring::run(context, workers, &caches, publisher, wiring::call!(reconcile));
}

impl Publisher {
    async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let namespace = self.namespaces.get(&ObjectKey::new("", name));
        let known = self.published.get(&ObjectKey::new(name, ROOT_CA));

        let api: Api<ConfigMap> = Api::namespaced(self.client.clone(), name);
        let parameters = PostParams::default();
        let written = match plan::plan(namespace.as_deref(), known.as_deref(), &self.authority) {
            Action::Nothing => return Ok(Next::Done),
            Action::Create(map) => api.create(&parameters, &map).await,
            // The resourceVersion precondition rejects a stale view.
            Action::Repair(map) => api.replace(ROOT_CA, &parameters, &map).await,
        };

        match written {
            Ok(_) => Ok(Next::Done),
            // The unobserved change requeues the key.
            Err(error) if is_conflict(&error) || is_not_found(&error) || is_namespace_terminating(&error) => {
                Ok(Next::Done)
            }
            Err(error) => Err(error),
        }
    }
}
