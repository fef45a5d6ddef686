//! The cloud node lifecycle controller: deletes Nodes whose instance is gone, and taints those whose instance is
//! stopped with `node.cloudprovider.kubernetes.io/shutdown`.
//!
//! The instance of a node that is not ready is polled every few seconds. It must be missing twice, one period apart,
//! because deleting a Node also deletes its pods.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::Api;
use api_client::controller::{self, Next};
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use k8s_openapi::api::core::v1::Node;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use offload::Mutex;
use pod_rules::node_status::is_ready;
use tokio::time::Instant;

use crate::config::Config;
use crate::informers::Informers;
use crate::node::plan::{node_ref, taints};
use crate::provider::{InstanceState, Provider};
use crate::reconcile::{ProviderBackoff, ReconcileError, is_not_found, start_when_synced};
use plan::Action;

const WORKERS: usize = 4;

struct Controller {
    api: Api<Node>,
    nodes: Informer<Node>,
    provider: Arc<dyn Provider>,
    period: Duration,
    /// When each node's instance was first reported missing, by UID.
    missing_since: Mutex<BTreeMap<String, Instant>>,
    retries: ProviderBackoff,
    events: Recorder,
}

pub(crate) fn start(context: &Context, informers: &Informers, config: &Config) {
    let queue: WorkQueue<String> = WorkQueue::new();
    queue.report_as(instrumentation::Component::CloudControllerManager, "cloud_node_lifecycle");
    let keys = queue.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let relevant_state = |node: &Arc<Node>| (is_ready(node), taints(node).to_vec());
        if change.old.map(relevant_state) != change.new.map(relevant_state) {
            keys.add(ObjectKey::of(&**change.latest()).name);
        }
    });

    let min_period =
        config.provider.instances().map(|instances| instances.min_poll_interval()).unwrap_or_default();
    if config.node_monitor_period < min_period {
        tracing::info!(
            "--node-monitor-period is raised to {min_period:?}, because the cloud limits the reads of each instance"
        );
    }

    let controller = Arc::new(Controller {
        api: Api::all(context.client.clone()),
        nodes: informers.nodes.clone(),
        provider: config.provider.clone(),
        period: config.node_monitor_period.max(min_period),
        missing_since: Mutex::default(),
        retries: ProviderBackoff::new(config.retry_delay),
        events: Recorder::new(context, "cloud-node-lifecycle-controller", None),
    });

    let tasks = context.tasks.clone();
    let shutdown = context.shutdown.clone();
    let nodes = informers.nodes.clone();
    start_when_synced(context, async move { nodes.synced().await }, move || {
        controller::run(&tasks, shutdown, "cloud-node-lifecycle", queue, WORKERS, move |name: String| {
            let controller = controller.clone();
            async move {
                let result = controller.reconcile(&name).await;
                controller.retries.next_step(&name, result)
            }
        });
    });
}

impl Controller {
    async fn reconcile(&self, name: &str) -> Result<Next, ReconcileError> {
        let Some(node) = self.nodes.get(&ObjectKey::new("", name)) else { return Ok(Next::Done) };
        let uid = node.metadata.uid.clone().unwrap_or_default();
        let instance = self.instance_state(&node).await?;
        let was_missing = self.track_missing(&uid, instance);

        match plan::plan(&node, instance, was_missing) {
            Action::Nothing => Ok(Next::Done),
            Action::Recheck => Ok(Next::After(self.period)),
            Action::Delete => {
                self.delete_node(&node, name).await?;
                self.missing_since.lock().remove(&uid);
                Ok(Next::Done)
            }
            Action::Taint(change) => {
                match self.api.patch(name, &PatchParams::default(), &Patch::Merge(&change)).await {
                    Err(error) if is_not_found(&error) => {}
                    Err(error) => return Err(error.into()),
                    Ok(_) => {}
                }
                Ok(if instance.is_none() { Next::Done } else { Next::After(self.period) })
            }
        }
    }

    /// `None` if the node needs no check. A failure is also reported as an event.
    async fn instance_state(&self, node: &Node) -> Result<Option<InstanceState>, ReconcileError> {
        let Some(instances) = self.provider.instances() else { return Ok(None) };
        if !plan::needs_check(node) {
            return Ok(None);
        }

        match instances.state(&node_ref(node)).await {
            Ok(state) => Ok(Some(state)),
            Err(error) => {
                let note = format!("Error checking whether the node's instance exists: {error}");
                self.events.event(&reference(node), EventType::Warning, "SyncNodeFailed", note);
                Err(error.into())
            }
        }
    }

    /// Records the result of a check, and returns whether the instance has been missing for a whole period.
    fn track_missing(&self, uid: &str, instance: Option<InstanceState>) -> bool {
        if instance != Some(InstanceState::Gone) {
            self.missing_since.lock().remove(uid);
            return false;
        }

        let since = *self.missing_since.lock().entry(uid.to_owned()).or_insert_with(Instant::now);
        since.elapsed() >= self.period
    }

    async fn delete_node(&self, node: &Node, name: &str) -> Result<(), ReconcileError> {
        let note = format!("Deleting node {name} because it does not exist in the cloud provider");
        self.events.event(&reference(node), EventType::Normal, "DeletingNode", note);

        // Do not delete a new Node of the same name.
        let preconditions = Preconditions { uid: node.metadata.uid.clone(), resource_version: None };
        match self.api.delete(name, &DeleteParams::default().preconditions(preconditions)).await {
            Err(error) if !is_not_found(&error) => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
