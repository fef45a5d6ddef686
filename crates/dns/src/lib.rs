//! The cluster's DNS: names of Services and pods from a zone that is a pure function of Services and EndpointSlices
//! (github.com/kubernetes/dns, "Kubernetes DNS-Based Service Discovery"), and everything else from the node's own name
//! servers.
//!
//! Deliberately absent: a cache (upstream name servers have one, and the zone is in memory), zone transfers, DNSSEC.

pub mod answer;
pub mod forward;
pub mod server;
pub mod zone;

use std::sync::{Arc, RwLock};
use std::time::Duration;

use component::Api;
use component::Context;
use component::api::Object;
use component::informer::{Informer, Selection};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use tokio::sync::Notify;

pub use server::{Config, Error};
use zone::{SharedZone, Zone};

/// Changes within this interval cause one rebuild of the zone.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);

/// Runs until shutdown.
pub async fn run(context: Context, config: Config) -> Result<(), Error> {
    let zone: SharedZone = Arc::new(RwLock::new(Arc::new(Zone::not_yet(&config.domain))));
    let server = server::Server::bind(&config, zone.clone(), context.entropy.clone()).await?;
    server.start(&context.tasks, &context.shutdown);

    let services: Informer<Service> = start(&context);
    let slices: Informer<EndpointSlice> = start(&context);
    let changed = Arc::new(Notify::new());
    for_each_change(&services, &changed);
    for_each_change(&slices, &changed);
    let synced = async {
        services.synced().await;
        slices.synced().await;
    };
    tokio::select! {
        () = synced => changed.notify_one(),
        () = context.shutdown.cancelled() => return Ok(()),
    }
    loop {
        tokio::select! {
            () = changed.notified() => tokio::time::sleep(BATCH_INTERVAL).await,
            () = context.shutdown.cancelled() => return Ok(()),
        }
        let new = Arc::new(Zone::build(&config.domain, &services.list(), &slices.list()));
        *zone.write().unwrap_or_else(std::sync::PoisonError::into_inner) = new;
    }
}

fn start<K>(context: &Context) -> Informer<K>
where
    K: kube::Resource<DynamicType = ()> + Object,
{
    Informer::start(
        &context.tasks,
        context.shutdown.clone(),
        Api::all(context.client.clone()),
        Selection::default(),
    )
}

fn for_each_change<K: Object>(informer: &Informer<K>, changed: &Arc<Notify>) {
    let changed = changed.clone();
    informer.on_change(move |_| changed.notify_one());
}
