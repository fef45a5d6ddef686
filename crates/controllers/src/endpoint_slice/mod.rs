//! Publishes, in EndpointSlices, which pods stand behind a Service and in what state they are.
//!
//! Reads Services, pods, EndpointSlices, and the zones of nodes. Writes EndpointSlices that carry its name, and events.
//! Woken by Services, by pods that come, go or change in what is published, by its slices, and by nodes.
//!
//! Deliberately absent: slices of Services without a selector, which are somebody else's; and removing the slices of a
//! Service that is gone, which the garbage collector does by their owner.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use component::controller::Next;
use component::events::{EventType, Recorder, reference};
use component::informer::Informer;
use component::queue::Queue;
use component::{Context, ObjectKey};
use k8s_openapi::api::core::v1::{Node, Service};
use pod_rules::partial::PartialPod;

use crate::expectations::NOT_SEEN;
use crate::indices::ByLabel;
use crate::slices::Keeper;
use crate::wiring::{self, Cache};
use crate::{Informers, answers, services, slices};
use plan::MANAGER;

const WORKERS: usize = 4;

struct Controller {
    services: Informer<Service>,
    pods: ByLabel<PartialPod>,
    slices: Keeper,
    nodes: Informer<Node>,
    events: Recorder,
}

/// Starts the controller on tasks of the context.
pub fn start(context: &Context, informers: &Informers) {
    let queue = Queue::new();
    services::wake(&queue, informers);
    services::wake_by_nodes(&queue, informers);
    slices::wake(&queue, &informers.endpoint_slices, MANAGER);
    let controller = Arc::new(Controller {
        services: informers.services.clone(),
        pods: informers.pods_by_label.clone(),
        slices: Keeper::new(&context.client, &informers.endpoint_slices, MANAGER),
        nodes: informers.nodes.clone(),
        events: Recorder::new(context, "endpoint-slice-controller", None),
    });
    let caches: [&dyn Cache; 4] =
        [&informers.services, &informers.pods, &informers.endpoint_slices, &informers.nodes];
    wiring::run(
        context,
        ("endpointslice", queue, WORKERS),
        &caches,
        controller,
        |controller, key| async move { controller.reconcile(&key).await },
    );
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(service) = self.services.get(key) else {
            self.slices.forget(key);
            return Ok(Next::Done);
        };
        if services::selector(&service).is_none() || service.metadata.deletion_timestamp.is_some() {
            return Ok(Next::Done);
        }
        let uid = service.metadata.uid.as_deref().unwrap_or_default();
        let Some(slices) = self.slices.slices_of(key, uid).await? else { return Ok(NOT_SEEN) };
        let pods = services::pods_of(&service, &services::candidates(&service, &self.pods));
        let zone_of = |node: &str| {
            let node = self.nodes.get(&ObjectKey::new("", node))?;
            Some(services::zone(&node).map(str::to_owned))
        };
        let plan = plan::plan(&service, &pods, &slices, &zone_of);
        match self.slices.carry_out(key, plan).await {
            Err(error) if answers::namespace_terminates(&error) => Ok(Next::Done),
            Err(error) => {
                let why = answers::message(&error);
                let note = format!("Error updating Endpoint Slices for Service {key}: {why}");
                if !answers::is_conflict(&error) {
                    let about = reference(&*service);
                    self.events.event(&about, EventType::Warning, "FailedToUpdateEndpointSlices", note);
                }
                Err(error)
            }
            Ok(()) => Ok(Next::Done),
        }
    }
}
