//! Whether a node is only full. Runtimes report that as any other error, so it is read from the node's state.

use std::io;
use std::path::Path;

use cri::messages::{ListPodSandboxRequest, PodSandboxStatusRequest};
use kubelet::config::self_test_link::PodSettings;

use crate::node::TestedNode;

/// What a runtime needs to start a sandbox and a container.
const NEEDED_PIDS: u64 = 48;
const NEEDED_MEMORY: u64 = 32 << 20;
/// The test's two sandboxes.
const NEEDED_ADDRESSES: u128 = 2;
/// The network's own address, the gateway and the broadcast address.
const RESERVED_ADDRESSES: u128 = 3;

/// Whether pods have used up the PIDs or the memory. Without pods, a limit that is too low is the node's fault.
pub async fn lacks_pids_or_memory(node: &TestedNode, pods: &PodSettings) -> bool {
    let is_short = is_near_a_limit(pods).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the node's free PIDs and memory");
        false
    });
    is_short && node.has_running_pods().await
}

fn is_near_a_limit(pods: &PodSettings) -> io::Result<bool> {
    let (used, limit) = host::system::pid_usage()?;
    if used + NEEDED_PIDS > limit || host::system::memory_available()? < NEEDED_MEMORY {
        return Ok(true);
    }

    let ceilings = pods.hierarchy.pid_ceilings_above(&pods.cgroup_parent)?;
    if ceilings.iter().any(|ceiling| ceiling.available() < NEEDED_PIDS) {
        return Ok(true);
    }

    for group in Path::new(&pods.cgroup_parent).ancestors().skip(1).filter_map(Path::to_str) {
        let memory = pods.hierarchy.usage(group)?.unwrap_or_default().memory;
        if memory.limit.is_some_and(|limit| memory.unreclaimable() + NEEDED_MEMORY > limit) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Whether real pods have nearly all addresses of a pod CIDR. Addresses that have leaked do not count.
pub async fn is_cidr_full(node: &TestedNode, pods: &PodSettings) -> Result<bool, cri::Error> {
    let subnets =
        pods.cni_config_dir.as_deref().map(host_setup::cni_config::configured_subnets).unwrap_or_default();
    let sizes = subnets
        .iter()
        .filter_map(|subnet| 1_u128.checked_shl((subnet.max_prefix_len() - subnet.prefix_len()).into()));
    let Some(size) = sizes.min() else { return Ok(false) };
    let fills_it = |pods: usize| pods as u128 + NEEDED_ADDRESSES + RESERVED_ADDRESSES > size;

    let mut sandboxes = node.runtime.list_pod_sandbox(ListPodSandboxRequest::default()).await?.items;
    sandboxes.retain(|sandbox| sandbox.labels != crate::node::test_labels());
    if !fills_it(sandboxes.len()) {
        return Ok(false);
    }

    let mut with_address = 0;
    for sandbox in sandboxes {
        let request = PodSandboxStatusRequest { pod_sandbox_id: sandbox.id, verbose: false };
        let status = match node.runtime.pod_sandbox_status(request).await {
            Err(error) if error.is_not_found() => continue,
            response => response?.status,
        };
        if status.and_then(|status| status.network).is_some_and(|network| !network.ip.is_empty()) {
            with_address += 1;
        }
    }
    Ok(fills_it(with_address))
}
