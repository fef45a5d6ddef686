//! The ServiceCIDR controller: a ServiceCIDR is ready once it has the finalizer, which keeps it after deletion while an
//! IPAddress is in no other range.
//!
//! Reads ServiceCIDRs and IPAddress metadata. Writes the finalizer and the `Ready` condition. Triggered by ServiceCIDRs
//! and by deleted IPAddresses. The API server allocates the addresses.

mod plan;
#[cfg(test)]
mod tests;

use std::net::IpAddr;
use std::time::Duration;

use api_client::controller::Next;
use api_client::informer::Informer;
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::PostParams;

use crate::Informers;
use crate::framework::finalizers::{self, Step, next_after_write};
use crate::framework::resources::Resources;
use crate::framework::wiring::{self, Cache, Workers};

const WORKERS: usize = 1;
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// The IPAddress resource, named as by [`crate::framework::resources::DiscoveredKind::name`].
const ADDRESSES: &str = "ipaddresses.networking.k8s.io";
/// The minimum time before a deleted ServiceCIDR is finalized. By then every API server has seen the deletion, and its
/// allocations are visible here.
const GRACE: Duration = Duration::from_secs(10);
/// The recheck interval while the IPAddresses have not been listed.
const SYNC_RECHECK: Duration = Duration::from_secs(1);

#[derive(Clone)]
struct Controller {
    context: Context,
    ranges: Informer<ServiceCIDR>,
    resources: Resources,
    queue: WorkQueue<ObjectKey>,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, resources: &Resources) {
    let queue = WorkQueue::new();
    wiring::enqueue_on_change(&queue, &informers.service_cidrs);
    let controller = Controller {
        context: context.clone(),
        ranges: informers.service_cidrs.clone(),
        resources: resources.clone(),
        queue: queue.clone(),
    };

    let listener = controller.clone();
    resources.on_kind(move |watched| {
        if &*watched.name == ADDRESSES {
            let controller = listener.clone();
            watched.objects.on_change(Box::new(move |change| {
                if change.new.is_none() {
                    controller.enqueue_terminating();
                }
            }));
        }
    });

    let caches: [&dyn Cache; 2] = [&informers.service_cidrs, resources];
    let workers = Workers { name: "service-cidr", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    /// Queues the terminating ServiceCIDRs.
    fn enqueue_terminating(&self) {
        let ranges = self.ranges.list();
        let terminating = ranges.iter().filter(|range| range.metadata.deletion_timestamp.is_some());
        for range in terminating {
            self.queue.add(ObjectKey::of(&**range));
        }
    }

    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(range) = self.ranges.get(key) else { return Ok(Next::Done) };
        let step = finalizers::next_step(&range.metadata, FINALIZER);
        if let Some(deleted) = &range.metadata.deletion_timestamp {
            return match step {
                Step::Remove => self.finalize(key, &range, deleted.0).await,
                Step::Add | Step::Nothing => Ok(Next::Done),
            };
        }

        // Other ServiceCIDRs may no longer be needed for the addresses that this one covers.
        self.enqueue_terminating();
        if step == Step::Nothing {
            return self.set_state(&range, plan::READY).await;
        }
        self.write_finalizer(key, &range, step).await
    }

    /// Removes the finalizer of a deleted ServiceCIDR, once no address depends on it.
    async fn finalize(
        &self,
        key: &ObjectKey,
        range: &ServiceCIDR,
        deleted_at: Timestamp,
    ) -> kube::Result<Next> {
        // An empty cache would make every range look unused.
        if self.resources.get(ADDRESSES).is_some_and(|addresses| !addresses.objects.has_synced()) {
            return Ok(Next::After(SYNC_RECHECK));
        }
        if plan::is_needed(range, &self.ranges.list(), &self.addresses()) {
            return self.set_state(range, plan::TERMINATING).await;
        }

        let since_deletion = self.context.clock.now().duration_since(deleted_at);
        let left = GRACE.saturating_sub(since_deletion.try_into().unwrap_or_default());
        if !left.is_zero() {
            return Ok(Next::After(left));
        }

        self.write_finalizer(key, range, Step::Remove).await
    }

    async fn write_finalizer(&self, key: &ObjectKey, range: &ServiceCIDR, step: Step) -> kube::Result<Next> {
        let metadata = finalizers::apply_step(&range.metadata, FINALIZER, step);
        let wanted = ServiceCIDR { metadata, ..range.clone() };
        next_after_write(self.api().replace(&key.name, &PostParams::default(), &wanted).await)
    }

    fn api(&self) -> Api<ServiceCIDR> {
        Api::all(self.context.client.clone())
    }

    fn addresses(&self) -> Vec<IpAddr> {
        let objects = self.resources.get(ADDRESSES).map(|watched| watched.objects.list()).unwrap_or_default();
        objects.iter().filter_map(|object| plan::address(object.metadata())).collect()
    }

    async fn set_state(&self, range: &ServiceCIDR, state: plan::State) -> kube::Result<Next> {
        let Some(status) = plan::status(range, state, self.context.clock.now()) else {
            return Ok(Next::Done);
        };

        let wanted = ServiceCIDR { status: Some(status), ..range.clone() };
        let name = range.metadata.name.as_deref().unwrap_or_default();
        next_after_write(self.api().replace_status(name, &PostParams::default(), &wanted).await)
    }
}
