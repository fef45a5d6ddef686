//! The cloud controller manager: the node, node lifecycle, service, route and volume controllers.
//!
//! Controllers use only the traits in [`provider`]. The providers are bare metal, AWS, Azure and GCP. A controller runs
//! only if the provider has its service. The caller of [`run`] does leader election.

pub mod aws;
pub mod azure;
pub mod bare_metal;
pub mod cluster_name;
pub mod config;
pub mod environment;
pub mod gce;
mod informers;
mod node;
mod node_lifecycle;
pub mod options;
pub mod provider;
mod reconcile;
pub mod refresh;
pub mod request;
mod rest;
mod route;
mod selection;
mod service;
pub mod service_lb;
mod volume;

use api_client::Context;

pub use config::{Config, ConfigError};
pub use selection::Selection;

/// Starts the controllers that the provider supports, and runs until `context.shutdown`.
pub async fn run(context: Context, config: Config) {
    let informers = informers::Informers::start(&context);
    let provider = &config.provider;
    tracing::info!(provider = provider.name(), "starting cloud controllers");

    let is_enabled = |name| config.controllers.is_enabled(name);
    if provider.instances().is_some() && is_enabled("cloud-node-controller") {
        node::start(&context, &informers, &config);
    }
    if provider.instances().is_some() && is_enabled("cloud-node-lifecycle-controller") {
        node_lifecycle::start(&context, &informers, &config);
    }
    if provider.load_balancers().is_some() && is_enabled("service-lb-controller") {
        service::start(&context, &informers, &config);
    }
    if config.configure_cloud_routes && provider.routes().is_some() && is_enabled("node-route-controller") {
        route::start(&context, &informers, &config);
    }
    if provider.volumes().is_some() && is_enabled("volume-controller") {
        volume::start(&context, &informers, &config);
    }

    context.shutdown.cancelled().await;
}
