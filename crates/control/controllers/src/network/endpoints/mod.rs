//! The Endpoints controller: publishes a Service's addresses in the legacy Endpoints object of the same name.
//!
//! Reads Services, pods and Endpoints. Writes Endpoints and events. Triggered by Services, relevant pod changes, and
//! the Endpoints that it manages.
//!
//! The Endpoints of a Service without a selector are left alone until the Service is deleted.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer, UNREADABLE_RECHECK};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Endpoints, Service};
use kube::api::{DeleteParams, Preconditions};
use pod_rules::partial::PartialPod;

use crate::Informers;
use crate::framework::api_errors;
use crate::framework::batching::{self, Batching, MAX_ENDPOINT_DELAY};
use crate::framework::expectations::{AWAIT_CACHE, Expectations, encode_body};
use crate::framework::indices::ByLabel;
use crate::framework::wiring::{self, Cache, Workers};
use crate::network::services;

const WORKERS: usize = 4;

struct Controller {
    client: kube::Client,
    services: Informer<Service>,
    pods: ByLabel<PartialPod>,
    endpoints: Informer<Endpoints>,
    writes: Expectations,
    updates: Batching,
    queue: WorkQueue<ObjectKey>,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    services::register_handlers(&queue, informers);
    enqueue_by_endpoints(&queue, &informers.endpoints);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        services: informers.services.clone(),
        pods: informers.pods_by_label.clone(),
        endpoints: informers.endpoints.clone(),
        writes: Expectations::default(),
        updates: Batching::new(MAX_ENDPOINT_DELAY),
        queue: queue.clone(),
        events: Recorder::new(context, "endpoint-controller", None),
    });

    let caches: [&dyn Cache; 3] = [&informers.services, &informers.pods, &informers.endpoints];
    let workers = Workers { name: "endpoints", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

/// Queues the Endpoints that this controller manages when they change, and all others once: the Service of any of them may
/// have been deleted while no controller ran. Those created later may come before their Service.
fn enqueue_by_endpoints(queue: &WorkQueue<ObjectKey>, informer: &Informer<Endpoints>) {
    let keys = queue.clone();
    let cache = informer.clone();
    // A new handler is called for the cached objects before `on_change` returns.
    let is_registered = Arc::new(AtomicBool::new(false));
    let has_replayed = is_registered.clone();

    informer.on_change(move |change: Change<'_, Endpoints>| {
        let metadata = &change.latest().metadata;
        let manager = metadata.labels.as_ref().and_then(|labels| labels.get(plan::MANAGER_LABEL));
        let is_initial = !has_replayed.load(Ordering::Relaxed) || !cache.has_synced();
        let is_lock =
            metadata.annotations.as_ref().is_some_and(|all| all.contains_key(services::LEADER_ANNOTATION));
        if manager.is_some_and(|manager| manager == plan::MANAGER) || (is_initial && !is_lock) {
            keys.add(ObjectKey::of(&**change.latest()));
        }
    });
    is_registered.store(true, Ordering::Relaxed);
}

fn ready_addresses(endpoints: &Endpoints) -> Vec<&str> {
    let addresses = endpoints.subsets.iter().flatten().flat_map(|subset| subset.addresses.iter().flatten());
    addresses.map(|address| address.ip.as_str()).collect()
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let api: Api<Endpoints> = Api::namespaced(self.client.clone(), &key.namespace);
        if self.services.is_unreadable(key) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }
        let Some(service) = self.services.get(key) else {
            self.writes.forget(key);
            self.updates.forget(key);
            return self.delete_endpoints(&api, key).await;
        };
        if services::selector(&service).is_none() {
            self.updates.forget(key);
            return Ok(Next::Done);
        }
        if !self.writes.are_writes_observed(key, self.endpoints.revision()) {
            return Ok(AWAIT_CACHE);
        }

        let before = self.endpoints.get(key);
        let candidates = services::candidate_pods(&service, &self.pods);
        batching::pace(&self.queue, key, candidates.len());
        let urgent = services::is_urgent(&service, &candidates, before.as_deref().map(ready_addresses));
        if let Some(wait) = self.updates.remaining_delay(key, urgent) {
            return Ok(Next::After(wait));
        }

        let pods = services::pods_of(&service, &candidates);
        let Some(wanted) = plan::plan(&service, &pods, before.as_deref()) else { return Ok(Next::Done) };
        let written = match before {
            Some(_) => api.put(&key.name, &wanted).await,
            None => api.post_encoded(encode_body(&wanted)).await,
        };
        match written {
            Ok(written) => self.writes.expect_written(key, &written),
            Err(error) if api_errors::is_namespace_terminating(&error) => {}
            // A conflict only means that the cache was behind, which is no cause for a warning.
            Err(error) if api_errors::is_conflict(&error) => return Err(error),
            Err(error) => {
                let cause = api_errors::message(&error);
                let (reason, action) = match before {
                    Some(_) => ("FailedToUpdateEndpoint", "update endpoint"),
                    None => ("FailedToCreateEndpoint", "create endpoint for service"),
                };
                let note = format!("Failed to {action} {key}: {cause}");
                self.events.event(&reference(&wanted), EventType::Warning, reason, note);
                return Err(error);
            }
        }
        Ok(Next::Done)
    }

    /// Deletes the Endpoints of a deleted Service, even if this controller did not create them.
    async fn delete_endpoints(&self, api: &Api<Endpoints>, key: &ObjectKey) -> kube::Result<Next> {
        let Some(endpoints) = self.endpoints.get(key) else { return Ok(Next::Done) };

        let same_object = Preconditions { uid: endpoints.metadata.uid.clone(), resource_version: None };
        match api.delete(&key.name, &DeleteParams::default().preconditions(same_object)).await {
            Err(error) if !api_errors::is_not_found(&error) => Err(error),
            Ok(_) | Err(_) => Ok(Next::Done),
        }
    }
}
