//! Publishes in EndpointSlices what people and programs write into Endpoints of Services without a selector: whoever routes
//! by Services reads slices alone.
//!
//! Reads Endpoints, Services and EndpointSlices. Writes EndpointSlices that carry its name, and events. Woken by all three.
//!
//! Deliberately absent: Endpoints of Services with a selector, whose slices come from the pods; and more than one slice for
//! the addresses of a family in a subset, as upstream: what does not fit is told of.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use component::controller::Next;
use component::events::{EventType, Recorder, reference};
use component::informer::{Informer, UNREADABLE_RECHECK};
use component::queue::Queue;
use component::{Context, ObjectKey};
use k8s_openapi::api::core::v1::{Endpoints, Service};

use crate::expectations::NOT_SEEN;
use crate::slices::{self, Keeper};
use crate::wiring::{self, Cache};
use crate::{Informers, answers};
use plan::MANAGER;

const WORKERS: usize = 5;
/// How many addresses of a subset are published, as many as fit into a slice.
const MOST: usize = 1000;

struct Controller {
    endpoints: Informer<Endpoints>,
    services: Informer<Service>,
    slices: Keeper,
    events: Recorder,
}

/// Starts the controller on tasks of the context.
pub fn start(context: &Context, informers: &Informers) {
    let queue = Queue::new();
    wiring::wake_by(&queue, &informers.endpoints);
    wiring::wake_by(&queue, &informers.services);
    slices::wake(&queue, &informers.endpoint_slices, MANAGER);
    let controller = Arc::new(Controller {
        endpoints: informers.endpoints.clone(),
        services: informers.services.clone(),
        slices: Keeper::new(&context.client, &informers.endpoint_slices, MANAGER),
        events: Recorder::new(context, "endpoint-slice-mirroring-controller", None),
    });
    let caches: [&dyn Cache; 3] = [&informers.endpoints, &informers.services, &informers.endpoint_slices];
    let name = "endpointslice-mirroring";
    wiring::run(context, (name, queue, WORKERS), &caches, controller, |controller, key| async move {
        controller.reconcile(&key).await
    });
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        if self.endpoints.is_unreadable(key) || self.services.is_unreadable(key) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }
        let endpoints = self.endpoints.get(key);
        let owner = endpoints.as_ref().and_then(|endpoints| endpoints.metadata.uid.clone());
        let Some(slices) = self.slices.slices_of(key, &owner.unwrap_or_default()).await? else {
            return Ok(NOT_SEEN);
        };
        let service = self.services.get(key);
        let Some(endpoints) = endpoints.filter(|endpoints| plan::is_mirrored(endpoints, service.as_deref()))
        else {
            self.slices.carry_out(key, plan::none(&slices)).await?;
            if slices.is_empty() {
                self.slices.forget(key);
            }
            return Ok(Next::Done);
        };
        let (plan, skipped) = plan::plan(&endpoints, &slices, MOST);
        if skipped > 0 {
            let note = format!(
                "A max of {MOST} addresses can be mirrored to EndpointSlices per Endpoints subset. {skipped} addresses were skipped"
            );
            self.events.event(&reference(&*endpoints), EventType::Warning, "TooManyAddressesToMirror", note);
        }
        match self.slices.carry_out(key, plan).await {
            Err(error) if !answers::namespace_terminates(&error) => Err(error),
            Ok(()) | Err(_) => Ok(Next::Done),
        }
    }
}
