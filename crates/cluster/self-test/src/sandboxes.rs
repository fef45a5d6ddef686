//! The sandboxes of a test. They lack the labels of pods, so the kubelet leaves them alone.

use std::io;
use std::time::Duration;

use anyhow::{Result, ensure};
use cri::messages::{
    LinuxPodSandboxConfig, LinuxSandboxSecurityContext, ListPodSandboxRequest, NamespaceMode,
    NamespaceOption, PodSandboxConfig, PodSandboxFilter, PodSandboxMetadata, RemovePodSandboxRequest,
    RunPodSandboxRequest, StopPodSandboxRequest, StringMap,
};
use host::cgroup::Limits;
use kubelet::self_test_link::PodSettings;
use tokio::time::{Instant, sleep};

use crate::node::TestedNode;
use crate::report::{Check, Outcome};

pub const LABEL: &str = "skiff.dev/self-test";

/// Enough for a test and its confirmation. If the runtime cannot remove them, further ones would use up the pods' addresses.
const MAX_SANDBOXES: usize = 8;
const TOO_MANY_SANDBOXES: &str = "the pods of earlier tests are still there";

/// How long a killed process may take to leave its cgroup, and how often that is checked.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Errors that say that the node is full. It has other conditions for that, or it is the scheduler's concern.
const SHORTAGES: [&str; 6] = [
    TOO_MANY_SANDBOXES,
    "no space left",
    "no ip addresses available",
    "cannot allocate memory",
    "resource temporarily unavailable",
    "deadline exceeded",
];

pub struct Sandbox {
    pub id: String,
    pub config: PodSandboxConfig,
}

pub fn labels() -> StringMap {
    [(LABEL.to_owned(), "true".to_owned())].into()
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
    ensure!(list_ids(node).await?.len() < MAX_SANDBOXES, TOO_MANY_SANDBOXES);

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
        labels: labels(),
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

/// Removes the sandboxes of this test and of interrupted ones, with their containers and their cgroup.
pub async fn remove_all(node: &TestedNode, pods: &PodSettings) -> Result<()> {
    if let Some(policy) = &node.policy {
        policy.set_addresses(Vec::new());
    }

    let mut result = Ok(());
    for id in list_ids(node).await? {
        result = result.and(remove(node, id).await);
    }
    result?;

    // The test's results hold all the same, and the next test tries again.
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
    let filter = Some(PodSandboxFilter { label_selector: labels(), ..Default::default() });
    let listed = node.runtime.list_pod_sandbox(ListPodSandboxRequest { filter }).await?.items;
    // A pod could have the label too, but its sandbox would have further ones.
    Ok(listed.into_iter().filter(|sandbox| sandbox.labels == labels()).map(|sandbox| sandbox.id).collect())
}

async fn remove(node: &TestedNode, id: String) -> Result<()> {
    node.runtime.stop_pod_sandbox(StopPodSandboxRequest { pod_sandbox_id: id.clone() }).await?;
    node.runtime.remove_pod_sandbox(RemovePodSandboxRequest { pod_sandbox_id: id }).await?;
    Ok(())
}

/// Whether an error says nothing about the machine: the runtime is restarting, slow or full.
pub fn is_inconclusive(error: &anyhow::Error) -> bool {
    if let Some(cri::Error::Unavailable(_) | cri::Error::Deadline(_) | cri::Error::NotFound(_)) =
        error.downcast_ref()
    {
        return true;
    }

    let text = format!("{error:#}").to_lowercase();
    SHORTAGES.iter().any(|shortage| text.contains(shortage))
}

/// The check for a `subject` that did not start.
pub fn not_started(node: &TestedNode, condition: &str, subject: &str, error: &anyhow::Error) -> Check {
    let reason = match error.downcast_ref() {
        Some(cri::Error::Failed { message, .. }) => message.clone(),
        _ => format!("{error:#}"),
    };
    if is_inconclusive(error) {
        return Check::new(condition, Outcome::Postponed, &format!("{subject}: {reason}"));
    }

    let causes = preflight::container_problems(&node.setup);
    let fallback = "Look for denials of AppArmor, SELinux or seccomp in the kernel's log: dmesg";
    let message = format!("{subject} does not start: {}", without_ids(&reason));
    Check::failed(condition, &message, &causes, fallback)
}

/// Each attempt has other IDs, and a failure that reads the same is not written again.
fn without_ids(text: &str) -> String {
    const ID_LENGTH: usize = 64;
    let ids = text.split(|letter: char| !letter.is_ascii_hexdigit()).filter(|word| word.len() == ID_LENGTH);
    ids.fold(text.to_owned(), |text, id| text.replace(id, "ID"))
}
