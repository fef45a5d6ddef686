//! The EndpointSlice controller: publishes the pods behind each Service, with their conditions.
//!
//! Reads Services, pods, EndpointSlices and node zones. Writes the EndpointSlices that it manages, and events.
//! Triggered by Services, relevant pod changes, its slices, and nodes.
//!
//! It ignores Services without a selector. The garbage collector deletes the slices of a deleted Service.

mod hint_state;
mod plan;
#[cfg(test)]
mod tests;
mod topology;
mod trigger_time;

use std::sync::Arc;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use pod_rules::partial::PartialPod;

use crate::Informers;
use crate::framework::api_errors;
use crate::framework::batching::{self, Batching, MAX_ENDPOINT_DELAY};
use crate::framework::expectations::AWAIT_CACHE;
use crate::framework::indices::ByLabel;
use crate::framework::tuning::Tuning;
use crate::framework::wiring::{self, Cache, Workers};
use crate::network::slices::ManagedSlices;
use crate::network::{services, slices};
use hint_state::HintState;
use plan::MANAGER;

const WORKERS: usize = 4;

struct Controller {
    services: Informer<Service>,
    pods: ByLabel<PartialPod>,
    slices: ManagedSlices,
    nodes: Informer<Node>,
    hints: HintState,
    capacity: usize,
    updates: Batching,
    queue: WorkQueue<ObjectKey>,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, tuning: &Tuning) {
    let queue = WorkQueue::new();
    services::register_handlers(&queue, informers);
    services::enqueue_by_node(&queue, informers);
    slices::register_handlers(&queue, &informers.endpoint_slices, MANAGER);

    let controller = Arc::new(Controller {
        services: informers.services.clone(),
        pods: informers.pods_by_label.clone(),
        slices: ManagedSlices::new(&context.client, &informers.endpoint_slices, MANAGER),
        nodes: informers.nodes.clone(),
        hints: HintState::new(&queue, informers),
        capacity: tuning.endpoints_per_slice,
        updates: Batching::new(MAX_ENDPOINT_DELAY),
        queue: queue.clone(),
        events: Recorder::new(context, "endpoint-slice-controller", None),
    });

    let caches: [&dyn Cache; 4] =
        [&informers.services, &informers.pods, &informers.endpoint_slices, &informers.nodes];
    let workers = Workers { name: "endpointslice", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

fn ready_addresses(slices: &[Arc<EndpointSlice>]) -> Vec<&str> {
    let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let ready =
        endpoints.filter(|endpoint| endpoint.conditions.as_ref().and_then(|all| all.ready) != Some(false));
    ready.flat_map(|endpoint| &endpoint.addresses).map(String::as_str).collect()
}

impl Controller {
    /// Corresponds to upstream's `syncService`.
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(service) = self.services.get(key) else {
            self.slices.forget(key);
            self.hints.forget(key);
            self.updates.forget(key);
            return Ok(Next::Done);
        };
        if services::selector(&service).is_none() {
            self.updates.forget(key);
            return Ok(Next::Done);
        }

        let uid = service.metadata.uid.as_deref().unwrap_or_default();
        let Some(slices) = self.slices.slices_of(key, uid).await? else { return Ok(AWAIT_CACHE) };
        let candidates = services::candidate_pods(&service, &self.pods);
        batching::pace(&self.queue, key, candidates.len());

        let published = (!slices.is_empty()).then(|| ready_addresses(&slices));
        let is_urgent = services::is_urgent(&service, &candidates, published);
        if let Some(wait) = self.updates.remaining_delay(key, is_urgent) {
            return Ok(Next::After(wait));
        }

        let pods = services::pods_of(&service, &candidates);
        let zone_shares = self.hints.zone_shares_for(&service);
        let get_node = |name: &str| self.nodes.get(&ObjectKey::new("", name));
        let nodes = plan::Nodes { get: &get_node, zone_shares: zone_shares.as_deref() };
        let (mut plan, hint_outcomes) = plan::plan(&service, &pods, &slices, &nodes, self.capacity);
        trigger_time::annotate(&mut plan, &service, &pods, &slices);

        match self.slices.apply(key, plan).await {
            Err(error) if api_errors::is_namespace_terminating(&error) => Ok(Next::Done),
            // A conflict only means that the cache was behind, which is no cause for a warning.
            Err(error) if api_errors::is_conflict(&error) => Err(error),
            Err(error) => {
                let why = api_errors::message(&error);
                let note = format!("Error updating Endpoint Slices for Service {key}: {why}");
                self.events.event(
                    &reference(&*service),
                    EventType::Warning,
                    "FailedToUpdateEndpointSlices",
                    note,
                );
                Err(error)
            }
            Ok(()) => {
                self.hints.report(&self.events, &service, &hint_outcomes);
                Ok(Next::Done)
            }
        }
    }
}
