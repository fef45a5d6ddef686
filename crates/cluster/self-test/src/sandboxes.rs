//! The sandboxes of a test. They lack the labels of pods, so the kubelet leaves them alone.

use std::io;
use std::time::Duration;

use anyhow::{Result, ensure};
use cri::messages::{
    LinuxPodSandboxConfig, LinuxSandboxSecurityContext, ListPodSandboxRequest, NamespaceMode,
    NamespaceOption, PodSandboxConfig, PodSandboxFilter, PodSandboxMetadata, RemovePodSandboxRequest,
    RunPodSandboxRequest, StopPodSandboxRequest,
};
use host::cgroup::Limits;
use kubelet::config::self_test_link::PodSettings;
use tokio::time::{Instant, sleep};

use crate::node::{TestedNode, test_labels};
use crate::report::{Check, Obstacle};
use crate::{pod_files, remedies, shortages};

/// Enough for a test and its confirmation. If the runtime cannot remove them, further ones would use up the pods' addresses.
const MAX_SANDBOXES: usize = 8;

/// How long a killed process may take to leave its cgroup, and how often that is checked.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, thiserror::Error)]
#[error("the pods of earlier tests are still there")]
struct TooManySandboxes;

pub struct Sandbox {
    pub id: String,
    pub config: PodSandboxConfig,
}

pub fn namespaces(network: NamespaceMode) -> Option<NamespaceOption> {
    Some(NamespaceOption {
        network: network.into(),
        pid: NamespaceMode::Container.into(),
        ..Default::default()
    })
}

/// The sandbox stays until [`remove_all`].
pub async fn start(node: &TestedNode, pods: &PodSettings, network: NamespaceMode) -> Result<Sandbox> {
    ensure!(list_ids(node).await?.len() < MAX_SANDBOXES, TooManySandboxes);

    // As for a pod, the parent cgroup must exist first. The runtime would create it without emptying a container's root
    // cgroup, and the kernel would then refuse all processes below that root.
    if let Err(error) = pods.cgroups.apply(&pods.cgroup_parent, &Limits::default()).await {
        tracing::warn!(%error, cgroup = pods.cgroup_parent, "failed to create the self-test's cgroup");
    }

    // The UID is random, since the runtime may still be working on a request of an agent that was killed.
    let uid = format!("self-test-{:x}", node.context.entropy.below(u64::MAX));
    let security =
        LinuxSandboxSecurityContext { namespace_options: namespaces(network), ..Default::default() };
    let config = PodSandboxConfig {
        metadata: Some(PodSandboxMetadata {
            name: "skiff-self-test".to_owned(),
            namespace: "kube-system".to_owned(),
            uid,
            attempt: 0,
        }),
        log_directory: pods.log_dir.display().to_string(),
        labels: test_labels(),
        linux: Some(LinuxPodSandboxConfig {
            cgroup_parent: pods.cgroup_parent.clone(),
            security_context: Some(security),
            ..Default::default()
        }),
        ..Default::default()
    };

    let request = RunPodSandboxRequest { config: Some(config.clone()), runtime_handler: String::new() };
    Ok(Sandbox { id: node.runtime.run_pod_sandbox(request).await?.pod_sandbox_id, config })
}

/// Removes the sandboxes of this test and of interrupted ones, with their containers, files and cgroup.
pub async fn remove_all(node: &TestedNode, pods: &PodSettings) -> Result<()> {
    if let Some(policy) = &node.policy {
        policy.set_addresses(Vec::new());
    }
    node.service.delete();

    let mut result = Ok(());
    for id in list_ids(node).await? {
        result = result.and(remove(node, id).await);
    }
    result?;

    // The test's results hold all the same, and the next test tries again.
    if let Err(error) = pod_files::remove(pods) {
        tracing::warn!(error = format!("{error:#}"), "failed to remove the self-test's files");
    }
    if let Err(error) = remove_cgroup(pods).await {
        tracing::warn!(%error, cgroup = pods.cgroup_parent, "failed to remove the self-test's cgroup");
    }
    Ok(())
}

/// A runtime that is killed while it creates a container forgets that container's cgroup, and any process in it.
async fn remove_cgroup(pods: &PodSettings) -> io::Result<()> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        match pods.cgroups.remove(&pods.cgroup_parent).await {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                pods.cgroups.kill(&pods.cgroup_parent)?;
                sleep(EXIT_POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

async fn list_ids(node: &TestedNode) -> Result<Vec<String>> {
    let filter = Some(PodSandboxFilter { label_selector: test_labels(), ..Default::default() });
    let listed = node.runtime.list_pod_sandbox(ListPodSandboxRequest { filter }).await?.items;
    Ok(listed
        .into_iter()
        .filter(|sandbox| sandbox.labels == test_labels())
        .map(|sandbox| sandbox.id)
        .collect())
}

async fn remove(node: &TestedNode, id: String) -> Result<()> {
    node.runtime.stop_pod_sandbox(StopPodSandboxRequest { pod_sandbox_id: id.clone() }).await?;
    node.runtime.remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: id }).await?;
    Ok(())
}

/// Why an error says nothing about the machine, if so: the runtime is restarting or slow, or the node is full.
pub async fn obstacle_of(node: &TestedNode, pods: &PodSettings, error: &anyhow::Error) -> Option<Obstacle> {
    if error.is::<TooManySandboxes>() || shortages::lacks_pids_or_memory(node, pods).await {
        return Some(Obstacle::OnlyForTest);
    }

    match error.downcast_ref() {
        Some(cri::Error::Unavailable(_) | cri::Error::Deadline(_) | cri::Error::NotFound(_)) => {
            Some(Obstacle::Node)
        }
        _ => None,
    }
}

/// The check for a `subject` that did not start.
pub async fn not_started(
    node: &TestedNode,
    pods: &PodSettings,
    condition: &str,
    subject: &str,
    error: &anyhow::Error,
) -> Check {
    let reason = match error.downcast_ref() {
        Some(cri::Error::Failed { message, .. }) => without_ids(message),
        _ => without_ids(&format!("{error:#}")),
    };
    if let Some(obstacle) = obstacle_of(node, pods, error).await {
        return Check::postponed(condition, obstacle, &format!("{subject}: {reason}"));
    }

    let causes = preflight::container_problems(&node.setup);
    let fallback = remedies::for_cause_of(error)
        .unwrap_or("Look for denials of AppArmor, SELinux or seccomp in the kernel's log: dmesg");
    Check::failed(condition, &format!("{subject} does not start: {reason}"), &causes, fallback)
}

/// Each attempt has other IDs, and a failure that reads the same is not written again.
fn without_ids(text: &str) -> String {
    const ID_LENGTH: usize = 64;
    let ids = text.split(|letter: char| !letter.is_ascii_hexdigit()).filter(|word| word.len() == ID_LENGTH);
    ids.fold(text.to_owned(), |text, id| text.replace(id, "ID"))
}
