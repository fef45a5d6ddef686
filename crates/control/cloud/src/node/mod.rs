//! The cloud node controller: sets a Node's provider ID, addresses, and zone, region and instance type labels, then
//! removes the uninitialized taint.
//!
//! It runs for new nodes and when that taint changes. Addresses are polled every few minutes, since clouds send no
//! notifications. Nodes with neither the taint nor a provider ID are left alone.

pub(crate) mod plan;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use api_client::Api;
use api_client::controller::{self, Next};
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};

use crate::config::Config;
use crate::informers::Informers;
use crate::provider::{Instances, Provider, ProviderError};
use crate::reconcile::{ProviderBackoff, ReconcileError, is_not_found, start_when_synced};

const WORKERS: usize = 4;

struct Controller {
    api: Api<Node>,
    nodes: Informer<Node>,
    provider: Arc<dyn Provider>,
    poll_interval: Duration,
    retries: ProviderBackoff,
    events: Recorder,
}

pub(crate) fn start(context: &Context, informers: &Informers, config: &Config) {
    let queue: WorkQueue<String> = WorkQueue::new();
    queue.report_as(instrumentation::Component::CloudControllerManager, "Nodes");
    let keys = queue.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let is_uninitialized = |node: &Arc<Node>| plan::is_uninitialized(node);
        if change.new.is_some() && change.old.map(is_uninitialized) != change.new.map(is_uninitialized) {
            keys.add(ObjectKey::of(&**change.latest()).name);
        }
    });

    let controller = Arc::new(Controller {
        api: Api::all(context.client.clone()),
        nodes: informers.nodes.clone(),
        provider: config.provider.clone(),
        poll_interval: config.node_status_update_frequency,
        retries: ProviderBackoff::new(config.retry_delay),
        events: Recorder::new(context, "cloud-node-controller", None),
    });

    let tasks = context.tasks.clone();
    let shutdown = context.shutdown.clone();
    let nodes = informers.nodes.clone();
    start_when_synced(context, async move { nodes.synced().await }, move || {
        controller::run(&tasks, shutdown, "cloud-node", queue, WORKERS, move |name: String| {
            let controller = controller.clone();
            async move {
                let result = controller.reconcile(&name).await;
                if let Err(ReconcileError::Cloud(error)) = &result {
                    controller.report_failure(&name, error);
                }
                controller.retries.next_step(&name, result)
            }
        });
    });
}

impl Controller {
    fn instances(&self) -> Result<&dyn Instances, ProviderError> {
        let unsupported = || ProviderError::Permanent("the provider has no instances".to_owned());
        self.provider.instances().ok_or_else(unsupported)
    }

    fn report_failure(&self, name: &str, error: &ProviderError) {
        let Some(node) = self.nodes.get(&ObjectKey::new("", name)) else { return };
        let note = format!("Error syncing node with its instance: {error}");
        self.events.event(&reference(&*node), EventType::Warning, "SyncNodeFailed", note);
    }

    async fn reconcile(&self, name: &str) -> Result<Next, ReconcileError> {
        let Some(node) = self.nodes.get(&ObjectKey::new("", name)) else { return Ok(Next::Done) };
        let is_uninitialized = plan::is_uninitialized(&node);
        if node.metadata.deletion_timestamp.is_some()
            || (!is_uninitialized && plan::provider_id(&node).is_none())
        {
            return Ok(Next::Done);
        }

        let metadata = match self.instances()?.metadata(&plan::node_ref(&node)).await {
            // The lifecycle controller handles initialized nodes whose instance is gone.
            Err(ProviderError::NotFound(_)) if !is_uninitialized => {
                return Ok(Next::After(self.poll_interval));
            }
            other => other?,
        };

        let plan = plan::plan(&node, &metadata)?;
        let parameters = PatchParams::default();
        if let Some(status) = &plan.status {
            match self.api.patch_status(name, &parameters, &Patch::Merge(status)).await {
                Err(error) if is_not_found(&error) => return Ok(Next::Done),
                other => other?,
            };
        }
        if let Some(change) = &plan.node {
            match self.api.patch(name, &parameters, &Patch::Merge(change)).await {
                Err(error) if is_not_found(&error) => return Ok(Next::Done),
                other => other?,
            };
        }

        if is_uninitialized {
            self.events.event(&reference(&*node), EventType::Normal, "Synced", "Node synced successfully");
        }
        Ok(Next::After(self.poll_interval))
    }
}
