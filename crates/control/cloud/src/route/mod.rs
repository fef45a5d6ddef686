//! The route controller: maintains a cloud route to each node's pod CIDR, and the nodes' `NetworkUnavailable`
//! condition.
//!
//! It runs when a node is added or removed or gets its pod CIDR or provider ID, and every few minutes. Routes outside
//! `--cluster-cidr` are never touched, and without that flag none is deleted.

mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::Api;
use api_client::Context;
use api_client::controller::{self, Next};
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use offload::Mutex;

use self::plan::KnownMachines;
use crate::config::Config;
use crate::informers::Informers;
use crate::provider::{Provider, ProviderError, Route, Routes};
use crate::reconcile::{ProviderBackoff, ReconcileError, is_not_found, start_when_synced};

struct Controller {
    api: Api<Node>,
    nodes: Informer<Node>,
    provider: Arc<dyn Provider>,
    range: Option<Ipv4Net>,
    machines: Mutex<KnownMachines>,
    clock: api_machinery::clock::Clock,
    resync: Duration,
    retries: ProviderBackoff,
    events: Recorder,
}

pub(crate) fn start(context: &Context, informers: &Informers, config: &Config) {
    // All routes are one key: they are listed at once.
    let queue: WorkQueue<&'static str> = WorkQueue::new();
    queue.report_as(instrumentation::Component::CloudControllerManager, "Routes");
    let keys = queue.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let relevant_state = |node: &Arc<Node>| (plan::routes_of(node), plan::is_available(node));
        if change.old.map(relevant_state) != change.new.map(relevant_state) {
            keys.add("routes");
        }
    });

    let controller = Arc::new(Controller {
        api: Api::all(context.client.clone()),
        nodes: informers.nodes.clone(),
        provider: config.provider.clone(),
        range: config.cluster_cidr.as_deref().and_then(|cidr| cidr.parse().ok()),
        machines: Mutex::default(),
        clock: context.clock.clone(),
        resync: config.route_reconciliation_period,
        retries: ProviderBackoff::new(config.retry_delay),
        events: Recorder::new(context, "route_controller", None),
    });

    let tasks = context.tasks.clone();
    let shutdown = context.shutdown.clone();
    let nodes = informers.nodes.clone();
    start_when_synced(context, async move { nodes.synced().await }, move || {
        controller::run(&tasks, shutdown, "route", queue, 1, move |key| {
            let controller = controller.clone();
            async move {
                let result = controller.reconcile().await;
                controller.retries.next_step(key, result)
            }
        });
    });
}

impl Controller {
    async fn reconcile(&self) -> Result<Next, ReconcileError> {
        let unsupported = || ProviderError::Permanent("the provider has no routes".to_owned());
        let cloud = self.provider.routes().ok_or_else(unsupported)?;
        let nodes = self.nodes.list();
        let existing = cloud.list().await.inspect_err(|error| self.report_list_failure(&nodes, error))?;
        let plan = plan::plan(&nodes, &existing, self.range);
        let foreign = if cloud.has_owners() { Vec::new() } else { self.find_foreign(&nodes, &existing) };

        // One failed route or Node must not block the others.
        let mut failed: Option<ProviderError> = None;
        // A route without a known node may belong to an unreadable one.
        if self.nodes.unreadable().is_empty() {
            for route in plan.delete.iter().filter(|route| !foreign.contains(route)) {
                if let Err(error) = cloud.delete(route).await {
                    failed = Some(error);
                }
            }
        }

        let mut conditions_written = Ok(());
        for (node, routes) in &plan.nodes {
            let mut node_failure = None;
            for route in routes {
                if let Err(error) = write_route(cloud, route, &existing, &foreign).await {
                    let note = format!(
                        "Could not create route {} for node {}: {error}",
                        route.cidr,
                        node_name(node)
                    );
                    self.events.event(&reference(&**node), EventType::Warning, "FailedToCreateRoute", note);
                    node_failure = Some(error);
                }
            }

            let written = self.set_network_condition(node, node_failure.is_none()).await;
            conditions_written = conditions_written.and(written);
            failed = node_failure.or(failed);
        }

        match failed {
            Some(error) => Err(error.into()),
            None => conditions_written.map(|()| Next::After(self.resync)),
        }
    }

    fn find_foreign(&self, nodes: &[Arc<Node>], existing: &[Route]) -> Vec<Route> {
        let mut machines = self.machines.lock();
        machines.update(nodes, existing);
        machines.find_foreign(existing)
    }

    /// Records an event for each node that still waits for its route.
    fn report_list_failure(&self, nodes: &[Arc<Node>], error: &ProviderError) {
        for node in nodes {
            if !plan::routes_of(node).is_empty() && plan::is_available(node) != Some(true) {
                let note = format!("Could not list the routes for node {}: {error}", node_name(node));
                self.events.event(&reference(&**node), EventType::Warning, "FailedToCreateRoute", note);
            }
        }
    }

    /// Sets the node's `NetworkUnavailable` condition.
    async fn set_network_condition(&self, node: &Node, available: bool) -> Result<(), ReconcileError> {
        let Some(change) = plan::condition_patch(node, available, self.clock.now()) else { return Ok(()) };
        match self.api.patch_status(node_name(node), &PatchParams::default(), &Patch::Strategic(change)).await
        {
            Err(error) if !is_not_found(&error) => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}

/// Only a route that was listed and is not foreign is replaced. Another cluster may have created one since.
async fn write_route(
    cloud: &dyn Routes,
    route: &Route,
    existing: &[Route],
    foreign: &[Route],
) -> Result<(), ProviderError> {
    if existing.iter().any(|other| other.cidr == route.cidr && !foreign.contains(other)) {
        cloud.replace(route).await
    } else {
        cloud.create(route).await
    }
}

/// Whether a route controller has given this node a route.
pub(crate) fn has_route(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.reason.as_deref() == Some("RouteCreated"))
}

fn node_name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}
