//! What every provider must do, checked against a simulation of its cloud: a crash at any step leaks nothing, nothing
//! is deleted that the cluster did not create, and refusals reach the user as events.

mod events;
mod faults;
mod resources;

use std::collections::BTreeSet;
use std::sync::Arc;

use async_trait::async_trait;
use cloud::provider::{NodeRef, Provider};

pub use faults::{Faults, Refusal};

/// A simulated cloud with one network and one zone for instances and volumes.
#[async_trait(?Send)]
pub trait TestCloud {
    /// A new provider for the cluster of this name, with all four services and no memory of earlier calls.
    async fn provider(&self, cluster: &str) -> Arc<dyn Provider>;
    /// What every API request passes through.
    fn faults(&self) -> &Faults;
    /// Starts an instance, and returns the name by which the provider finds it.
    async fn add_instance(&self) -> String;
    /// Stops an instance, but keeps it.
    async fn stop_instance(&self, node: &NodeRef);
    /// Deletes an instance.
    async fn remove_instance(&self, node: &NodeRef);
    /// Creates a volume as a user would, without tags, and returns its handle.
    async fn add_foreign_volume(&self) -> String;
    /// One line for each resource that a provider can create, nested ones included: load balancers and their parts,
    /// firewall rules, addresses, routes and volumes.
    async fn resources(&self) -> BTreeSet<String>;
    /// The Service annotation, with its value, that makes a load balancer internal.
    fn internal_annotation(&self) -> (&'static str, &'static str);
}

/// Runs the whole suite.
pub async fn run(cloud: &dyn TestCloud) {
    let provider = cloud.provider(resources::CLUSTER).await;
    let node = resources::add_node(cloud, &*provider).await;
    resources::load_balancers_survive_crashes(cloud, &node).await;
    resources::volumes_survive_crashes(cloud, &node).await;
    resources::routes_survive_crashes(cloud, &node).await;
    resources::foreign_resources_are_kept(cloud, &node).await;
    events::refusals_become_events(cloud, &node).await;
    resources::instances_are_stopped_and_removed(cloud, &node).await;
}
