//! Stops the pods of a volume that is restored or moved, and brings them back if that fails.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use api_client::errors::is_outdated;
use api_client::{Api, selector};
use k8s_openapi::api::core::v1::{Binding, Node, ObjectReference, Pod};
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams, Preconditions};
use pod_rules::partial::PartialPod;
use pod_rules::resource_claims;
use pod_rules::status::{is_active, is_terminal, node_name};
use pod_rules::volumes::{is_bound, pvcs_of};
use scheduler::trial::Newcomer;
use tokio::time::Instant;

use super::forecast::read_tenants;
use super::job::Job;
use super::placement::read_cache;
use super::successors::{Tenants, controller, uses_any};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a pod may take beyond its grace period.
const STOP_MARGIN: Duration = Duration::from_mins(2);
const MAX_GRACE_SECONDS: u64 = 3600;
/// How long a controller may take to replace a pod that has stopped.
const REPLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
const CORDON_TAINT: &str = "node.kubernetes.io/unschedulable";

fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

fn stop_timeout(pod: &Pod) -> Duration {
    let grace = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds?.try_into().ok());
    Duration::from_secs(grace.unwrap_or(0).min(MAX_GRACE_SECONDS)) + STOP_MARGIN
}

pub fn is_cordoned(node: &Node) -> bool {
    node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true))
}

fn uncordoned(node: &Node) -> Node {
    let mut node = node.clone();
    let spec = node.spec.get_or_insert_default();
    spec.unschedulable = None;
    spec.taints.get_or_insert_default().retain(|taint| taint.key != CORDON_TAINT);
    node
}

fn is_waiting(pod: &Pod) -> bool {
    is_active(pod) && node_name(pod).is_empty()
}

/// Whether a binding is all that a waiting pod needs from the scheduler.
fn needs_only_node(pod: &Pod, tenants: &Tenants) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.scheduling_gates.as_ref().is_none_or(Vec::is_empty))
        && resource_claims::entries(pod).is_empty()
        && pvcs_of(pod).iter().all(|used| tenants.claim(&used.claim).is_some_and(is_bound))
}

impl Job {
    fn pods(&self) -> Api<Pod> {
        Api::namespaced(self.client().clone(), &self.claim.namespace)
    }

    async fn list_pods(&self, parameters: &ListParams) -> Result<Vec<Pod>> {
        let mut pods = self.pods().list(parameters).await?.items;
        pods.retain(|pod| !is_terminal(pod) && pvcs_of(pod).iter().any(|used| used.claim == self.claim.name));
        Ok(pods)
    }

    /// Deletes pods of the volume's node, and waits until they are gone. The volume is held, so no later pod gets it.
    pub async fn stop_pods(&self, pods: &[Pod], node: &str, target: &str) -> Result<()> {
        for pod in pods {
            self.delete_pod(pod, None).await?;
        }

        let started = Instant::now();
        for pod in pods {
            // A dead node confirms nothing. Should it be running after all, it has only the copy that is given up.
            let is_node_lost = || node != target && !self.environment.is_node_ready(node);
            if self.wait_until_stopped(pod, started, &is_node_lost).await? {
                continue;
            }
            ensure!(
                is_node_lost(),
                "pod {} has not stopped within {} s",
                name(pod),
                stop_timeout(pod).as_secs()
            );
            self.delete_pod(pod, Some(0)).await?;
        }
        Ok(())
    }

    /// Binds the successors of the pods that a failed move has deleted to their cordoned node. They could run on no other.
    pub async fn return_pods(&self, node_name: &str) -> Result<()> {
        let node = self.environment.ready_node(node_name).ok().filter(|node| is_cordoned(node));
        let Some(node) = node else { return Ok(()) };

        let deadline = Instant::now() + REPLACEMENT_TIMEOUT;
        while Instant::now() < deadline
            && !self.list_pods(&ListParams::default()).await?.iter().any(is_waiting)
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }

        let (namespace, claims) = (&self.claim.namespace, std::slice::from_ref(&self.claim.name));
        let tenants = read_tenants(self.client(), namespace).await?;
        let mut cache = read_cache(&self.environment, &tenants, namespace, claims, "").await?;
        cache.set_node(node_name, Arc::new(uncordoned(&node)));

        let waiting = tenants.pods.iter().filter(|pod| is_waiting(pod) && uses_any(pod, claims));
        for pod in waiting.filter(|pod| needs_only_node(pod, &tenants)) {
            // It does not fit while another of its volumes is held, whose job then comes here too.
            let newcomer =
                Newcomer::new(PartialPod::try_from(pod)?, &self.environment.config.profiles, &|_| false);
            if newcomer.place(&mut cache, node_name).is_ok() {
                self.bind_pod(pod, node_name).await?;
            }
        }
        Ok(())
    }

    async fn bind_pod(&self, pod: &Pod, node: &str) -> Result<()> {
        let binding = Binding {
            metadata: ObjectMeta {
                name: pod.metadata.name.clone(),
                uid: pod.metadata.uid.clone(),
                ..ObjectMeta::default()
            },
            target: ObjectReference {
                kind: Some("Node".to_owned()),
                name: Some(node.to_owned()),
                ..ObjectReference::default()
            },
        };
        match self
            .pods()
            .create_subresource::<_, ()>("binding", name(pod), &PostParams::default(), &binding)
            .await
        {
            Err(error) if is_outdated(&error) => Ok(()),
            bound => Ok(bound?),
        }
    }

    /// Waits for the pods that an operation has deleted before it failed. Their successors would otherwise share the files with them.
    pub async fn wait_for_stopping_pods(&self, node: &str) -> Result<()> {
        let started = Instant::now();
        let pods = self.list_pods(&selector::list_params(&selector::on_node(node))).await?;
        for pod in pods.iter().filter(|pod| pod.metadata.deletion_timestamp.is_some()) {
            self.slot.set_step("undoing; waiting for its pods to stop");
            if !self.wait_until_stopped(pod, started, &|| !self.environment.is_node_ready(node)).await? {
                tracing::warn!(claim = %self.claim, pod = name(pod), "releasing a volume whose pod has not stopped");
            }
        }
        Ok(())
    }

    /// Returns false if the pod's time is up, or `gives_up` holds.
    async fn wait_until_stopped(
        &self,
        pod: &Pod,
        since: Instant,
        gives_up: &(dyn Fn() -> bool + Sync),
    ) -> Result<bool> {
        while self.is_running(pod).await? {
            if gives_up() || since.elapsed() > stop_timeout(pod) {
                return Ok(false);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(true)
    }

    /// Deletes the pods that a scheduler bound to the old node before it saw the hold. They would wait there for ever.
    pub async fn delete_stranded_pods(&self, node: &str) -> Result<()> {
        let grace = if self.environment.is_node_ready(node) { None } else { Some(0) };
        for pod in self.list_pods(&selector::list_params(&selector::on_node(node))).await? {
            if controller(&pod.metadata).is_some() {
                self.delete_pod(&pod, grace).await?;
            }
        }
        Ok(())
    }

    /// A finalizer may keep a pod that has stopped.
    async fn is_running(&self, pod: &Pod) -> Result<bool> {
        let current = self.pods().get_opt(name(pod)).await?;
        Ok(current.is_some_and(|current| current.metadata.uid == pod.metadata.uid && !is_terminal(&current)))
    }

    async fn delete_pod(&self, pod: &Pod, grace_period_seconds: Option<u32>) -> Result<()> {
        let preconditions = Some(Preconditions { uid: pod.metadata.uid.clone(), resource_version: None });
        let parameters = DeleteParams { preconditions, grace_period_seconds, ..DeleteParams::default() };
        match self.pods().delete(name(pod), &parameters).await {
            Err(error) if is_outdated(&error) => Ok(()),
            deleted => Ok(deleted?),
        }
    }
}
