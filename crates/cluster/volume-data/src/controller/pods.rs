//! The pods of a volume that is restored or moved: whether they survive that, and stopping them.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use api_client::errors::is_outdated;
use api_client::{Api, selector};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, ListParams, Preconditions};
use pod_rules::status::{is_terminal, node_name, phase};
use pod_rules::volume_data::reported_loss;
use pod_rules::volume_status::{Action, Request, status};
use pod_rules::volumes::pvcs_of;
use pod_rules::{affinity, taints};
use tokio::time::Instant;

use super::job::{Job, Objects};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a pod may take beyond its grace period.
const STOP_MARGIN: Duration = Duration::from_mins(2);
const MAX_GRACE_SECONDS: u64 = 3600;

fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

fn stop_timeout(pod: &Pod) -> Duration {
    let grace = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds?.try_into().ok());
    Duration::from_secs(grace.unwrap_or(0).min(MAX_GRACE_SECONDS)) + STOP_MARGIN
}

fn has_controller(pod: &Pod) -> bool {
    pod.metadata.owner_references.iter().flatten().any(|owner| owner.controller == Some(true))
}

fn is_of_job(pod: &Pod) -> bool {
    pod.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Job")
}

/// A pod that waits for the volume's missing data gets it without being replaced, if that comes to its node.
fn can_stay(pod: &Pod, claim: &PersistentVolumeClaim, target: &str) -> bool {
    node_name(pod) == target && phase(pod) == "Pending" && reported_loss(claim).is_some()
}

/// Refuses what would lose a pod, or leave it without a node.
fn check_pod(pod: &Pod, objects: &Objects, target: &Node) -> Result<()> {
    let target_name = target.metadata.name.as_deref().unwrap_or_default();
    let is_stopped = !node_name(pod).is_empty() && !can_stay(pod, &objects.claim, target_name);
    let is_doomed = pod.metadata.deletion_timestamp.is_some();
    ensure!(
        has_controller(pod) || !is_stopped || is_doomed,
        "pod {} would be deleted, and has no controller to create it again",
        name(pod)
    );
    ensure!(
        !is_of_job(pod) || !is_stopped || is_doomed,
        "pod {} would be deleted, which its Job counts as a failure",
        name(pod)
    );

    if target_name == objects.place.node {
        return Ok(());
    }
    ensure!(
        affinity::matches_required(pod, target),
        "pod {} cannot run on node {target_name}, because of its node selector or affinity",
        name(pod)
    );
    let node_taints = target.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    if let Some(taint) = taints::untolerated(pod, node_taints, &["NoSchedule", "NoExecute"]) {
        bail!("pod {} does not tolerate the taint {} of node {target_name}", name(pod), taint.key);
    }
    Ok(())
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

    /// Returns the pods' other PVCs that are not on the target, and so keep them from starting there.
    pub async fn check_pods(
        &self,
        objects: &Objects,
        request: &Request,
        target: &Node,
    ) -> Result<Vec<String>> {
        let claims = Api::<PersistentVolumeClaim>::namespaced(self.client().clone(), &self.claim.namespace);
        let mut left_behind = Vec::new();
        let mut problem = None;
        for pod in self.list_pods(&ListParams::default()).await? {
            problem = problem.or(check_pod(&pod, objects, target).err());

            for other in pvcs_of(&pod).into_iter().filter(|used| used.claim != self.claim.name) {
                let node =
                    claims.get_opt(&other.claim).await?.as_ref().and_then(status).map(|status| status.node);
                if node.is_none_or(|node| node.is_empty() || Some(node) == target.metadata.name)
                    || left_behind.contains(&other.claim)
                {
                    continue;
                }
                if request.action == Action::Move && !node_name(&pod).is_empty() {
                    let text = format!(
                        "pod {} would be down until its PVC {} is moved too",
                        name(&pod),
                        other.claim
                    );
                    problem = problem.or(Some(anyhow::Error::msg(text)));
                }
                left_behind.push(other.claim);
            }
        }

        match problem {
            Some(problem) if !request.force => bail!("{problem}; pass --force to go on"),
            _ => Ok(left_behind),
        }
    }

    /// Deletes the volume's pods on its node, and waits until they are gone. The volume is held, so no later pod gets it.
    pub async fn stop_pods(&self, objects: &Objects, target: &str) -> Result<usize> {
        let node = &objects.place.node;
        let mut pods = self.list_pods(&selector::list_params(&selector::on_node(node))).await?;
        pods.retain(|pod| !can_stay(pod, &objects.claim, target));
        for pod in &pods {
            self.delete_pod(pod, None).await?;
        }

        let started = Instant::now();
        for pod in &pods {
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
        Ok(pods.len())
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
            if has_controller(&pod) {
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
