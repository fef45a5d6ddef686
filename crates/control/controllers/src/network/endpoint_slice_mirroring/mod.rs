//! The EndpointSlice mirroring controller: copies the Endpoints of Services without a selector into EndpointSlices,
//! which are all that proxies read.
//!
//! Reads Endpoints, Services and EndpointSlices, and is triggered by all three. Writes the slices that it manages, and
//! events.
//!
//! As upstream, each subset gets at most one slice per address family. An event reports the addresses that do not fit.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Informer, UNREADABLE_RECHECK};
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use k8s_openapi::api::core::v1::{Endpoints, Service};

use crate::Informers;
use crate::framework::api_errors;
use crate::framework::expectations::AWAIT_CACHE;
use crate::framework::tuning::Tuning;
use crate::framework::wiring::{self, Cache, Workers};
use crate::network::slices::{self, ManagedSlices};
use plan::MANAGER;

const WORKERS: usize = 5;
/// As upstream.
const MAX_BACKOFF: Duration = Duration::from_secs(100);

struct Controller {
    endpoints: Informer<Endpoints>,
    services: Informer<Service>,
    slices: ManagedSlices,
    /// The most addresses mirrored per subset.
    max_addresses: usize,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, tuning: &Tuning) {
    let queue = WorkQueue::with_max_backoff(MAX_BACKOFF);
    wiring::enqueue_on_change(&queue, &informers.endpoints);
    wiring::enqueue_on_change(&queue, &informers.services);
    slices::register_handlers(&queue, &informers.endpoint_slices, MANAGER);

    let controller = Arc::new(Controller {
        endpoints: informers.endpoints.clone(),
        services: informers.services.clone(),
        slices: ManagedSlices::new(&context.client, &informers.endpoint_slices, MANAGER),
        max_addresses: tuning.mirrored_addresses,
        events: Recorder::new(context, "endpoint-slice-mirroring-controller", None),
    });

    let caches: [&dyn Cache; 3] = [&informers.endpoints, &informers.services, &informers.endpoint_slices];
    let workers = Workers { name: "endpointslice-mirroring", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        if self.endpoints.is_unreadable(key) || self.services.is_unreadable(key) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }

        let endpoints = self.endpoints.get(key);
        let owner = endpoints.as_ref().and_then(|endpoints| endpoints.metadata.uid.clone());
        let Some(slices) = self.slices.slices_of(key, &owner.unwrap_or_default()).await? else {
            return Ok(AWAIT_CACHE);
        };

        let service = self.services.get(key);
        let Some(endpoints) = endpoints.filter(|endpoints| plan::is_mirrored(endpoints, service.as_deref()))
        else {
            self.slices.apply(key, plan::delete_all(&slices)).await?;
            if slices.is_empty() {
                self.slices.forget(key);
            }
            return Ok(Next::Done);
        };

        let limit = self.max_addresses;
        let (plan, skipped) = plan::plan(&endpoints, &slices, limit);
        if skipped > 0 {
            let note = format!(
                "A max of {limit} addresses can be mirrored to EndpointSlices per Endpoints subset. {skipped} addresses were skipped"
            );
            self.events.event(&reference(&*endpoints), EventType::Warning, "TooManyAddressesToMirror", note);
        }

        match self.slices.apply(key, plan).await {
            Err(error) if !api_errors::is_namespace_terminating(&error) => Err(error),
            Ok(()) | Err(_) => Ok(Next::Done),
        }
    }
}
