//! The resource usage of containers and sandboxes. It is measured when it is requested.

use std::sync::Arc;

use anyhow::Result;
use cri::messages::{
    ContainerAttributes, ContainerStats, ContainerStatsRequest, ContainerStatsResponse, CpuUsage,
    FilesystemIdentifier, FilesystemUsage, LinuxPodSandboxStats, ListContainerStatsRequest,
    ListContainerStatsResponse, ListPodSandboxStatsRequest, ListPodSandboxStatsResponse, MemoryUsage,
    NetworkInterfaceUsage, NetworkUsage, PodSandboxAttributes, PodSandboxStats, PodSandboxStatsRequest,
    PodSandboxStatsResponse, ProcessUsage, UInt64Value,
};
use host::cgroup::Usage;
use host::network::LinkStats;
use offload::Mutex;
use offload::fs::File;

use crate::error::blocking;
use crate::records::NETWORK_NAMESPACE;
use crate::rootfs;
use crate::runtime::Runtime;
use crate::state::{Container, Samples, Sandbox, has_labels};

const SECOND: i64 = 1_000_000_000;
/// Walking a writable layer is costly, so its size may be this old.
const WRITABLE_LAYER_MAX_AGE: i64 = 5 * SECOND;

pub async fn of_container(
    runtime: Arc<Runtime>,
    request: ContainerStatsRequest,
) -> Result<ContainerStatsResponse> {
    let container = runtime.containers.get(&request.container_id)?;
    blocking(move || Ok(ContainerStatsResponse { stats: Some(measure_container(&runtime, &container)?) }))
        .await
}

pub async fn of_containers(
    runtime: Arc<Runtime>,
    request: ListContainerStatsRequest,
) -> Result<ListContainerStatsResponse> {
    let filter = request.filter.unwrap_or_default();
    let containers = runtime.containers.filter(|container| {
        container.id().starts_with(&filter.id)
            && container.record.sandbox_id.starts_with(&filter.pod_sandbox_id)
            && has_labels(&container.record.config.labels, &filter.label_selector)
    });

    blocking(move || {
        Ok(ListContainerStatsResponse { stats: measure_all(&runtime, &containers, measure_container) })
    })
    .await
}

pub async fn of_sandbox(
    runtime: Arc<Runtime>,
    request: PodSandboxStatsRequest,
) -> Result<PodSandboxStatsResponse> {
    let sandbox = runtime.sandboxes.get(&request.pod_sandbox_id)?;
    blocking(move || Ok(PodSandboxStatsResponse { stats: Some(measure_sandbox(&runtime, &sandbox)?) })).await
}

pub async fn of_sandboxes(
    runtime: Arc<Runtime>,
    request: ListPodSandboxStatsRequest,
) -> Result<ListPodSandboxStatsResponse> {
    let filter = request.filter.unwrap_or_default();
    let sandboxes = runtime.sandboxes.filter(|sandbox| {
        sandbox.state() == cri::messages::PodSandboxState::SandboxReady
            && sandbox.id().starts_with(&filter.id)
            && has_labels(&sandbox.record.config.labels, &filter.label_selector)
    });

    blocking(move || {
        Ok(ListPodSandboxStatsResponse { stats: measure_all(&runtime, &sandboxes, measure_sandbox) })
    })
    .await
}

/// One that fails, usually because it has just been removed, must not hide the others from eviction.
fn measure_all<T, S>(runtime: &Runtime, all: &[Arc<T>], measure: fn(&Runtime, &T) -> Result<S>) -> Vec<S> {
    let mut measured = Vec::new();
    for subject in all {
        match measure(runtime, subject) {
            Ok(stats) => measured.push(stats),
            Err(error) => tracing::info!(error = format!("{error:#}"), "failed to measure resource usage"),
        }
    }
    measured
}

fn count(value: u64) -> Option<UInt64Value> {
    Some(UInt64Value { value })
}

fn cgroup_usage(runtime: &Runtime, cgroup: Option<&str>) -> Result<Option<Usage>> {
    let (Some(hierarchy), Some(cgroup)) = (&runtime.node.hierarchy, cgroup) else { return Ok(None) };
    Ok(hierarchy.usage(cgroup)?)
}

fn measure_container(runtime: &Runtime, container: &Container) -> Result<ContainerStats> {
    let config = &container.record.config;
    let usage = cgroup_usage(runtime, container.record.instance.cgroup.as_deref())?;
    let now = runtime.now();

    Ok(ContainerStats {
        attributes: Some(ContainerAttributes {
            id: container.id().to_owned(),
            metadata: config.metadata.clone(),
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
        }),
        cpu: usage.as_ref().map(|usage| cpu(usage, &container.samples, now)),
        memory: usage.as_ref().map(|usage| memory(usage, now)),
        writable_layer: Some(writable_layer(runtime, container, now)?),
    })
}

fn measure_sandbox(runtime: &Runtime, sandbox: &Sandbox) -> Result<PodSandboxStats> {
    let config = &sandbox.record.config;
    sandbox.running_pause()?;
    let own_cgroup = sandbox.record.instance.cgroup.as_deref().unwrap_or_default();
    let pod_cgroup = own_cgroup.rsplit_once('/').map(|(parent, _)| parent);
    let usage = cgroup_usage(runtime, pod_cgroup)?;
    let timestamp = runtime.now();
    let read_links = || host::network::link_stats(None);
    let links = if sandbox.record.has_own_network() {
        host::network::links::in_namespace(
            &File::open(sandbox.directory.join(NETWORK_NAMESPACE))?,
            read_links,
        )??
    } else {
        read_links()?
    };

    Ok(PodSandboxStats {
        attributes: Some(PodSandboxAttributes {
            id: sandbox.id().to_owned(),
            metadata: config.metadata.clone(),
            labels: config.labels.clone(),
            annotations: config.annotations.clone(),
        }),
        linux: Some(LinuxPodSandboxStats {
            cpu: usage.as_ref().map(|usage| cpu(usage, &sandbox.samples, timestamp)),
            memory: usage.as_ref().map(|usage| memory(usage, timestamp)),
            network: Some(network_usage(links, timestamp)),
            process: usage.map(|usage| ProcessUsage { timestamp, process_count: count(usage.processes) }),
            containers: measure_all(runtime, &runtime.containers_of(sandbox.id()), measure_container),
        }),
    })
}

fn network_usage(links: Vec<LinkStats>, timestamp: i64) -> NetworkUsage {
    let mut usage = NetworkUsage { timestamp, default_interface: None, interfaces: Vec::new() };
    for link in links {
        let interface = NetworkInterfaceUsage {
            name: link.link,
            rx_bytes: count(link.received.bytes),
            rx_errors: count(link.received.errors),
            tx_bytes: count(link.sent.bytes),
            tx_errors: count(link.sent.errors),
        };

        match interface.name.as_str() {
            "lo" => {}
            "eth0" => usage.default_interface = Some(interface),
            _ => usage.interfaces.push(interface),
        }
    }
    usage
}

/// The rate is that since the previous request.
fn cpu(usage: &Usage, samples: &Mutex<Samples>, timestamp: i64) -> CpuUsage {
    let mut samples = samples.lock();
    let rate = samples.cpu.and_then(|previous| nano_cores_since(previous, usage.cpu.total, timestamp));
    *samples.cpu.insert(CpuUsage {
        timestamp,
        usage_core_nano_seconds: count(usage.cpu.total),
        usage_nano_cores: rate,
    })
}

fn nano_cores_since(previous: CpuUsage, total: u64, timestamp: i64) -> Option<UInt64Value> {
    let used = total.checked_sub(previous.usage_core_nano_seconds?.value)?;
    let elapsed = timestamp - previous.timestamp;
    let rate = (i128::from(used) * i128::from(SECOND)).checked_div(elapsed.into())?;
    count(rate.try_into().ok()?)
}

fn memory(usage: &Usage, timestamp: i64) -> MemoryUsage {
    let memory = &usage.memory;
    MemoryUsage {
        timestamp,
        working_set_bytes: count(memory.working_set()),
        available_bytes: count(memory.limit.unwrap_or(0).saturating_sub(memory.working_set())),
        usage_bytes: count(memory.usage),
        rss_bytes: count(memory.anonymous),
        page_faults: count(memory.faults),
        major_page_faults: count(memory.major_faults),
    }
}

fn writable_layer(runtime: &Runtime, container: &Container, timestamp: i64) -> Result<FilesystemUsage> {
    let known = container.samples.lock().writable_layer.clone();
    if let Some(known) = known
        && (0..WRITABLE_LAYER_MAX_AGE).contains(&(timestamp - known.timestamp))
    {
        return Ok(known);
    }

    let taken = host::files::disk_usage::taken(&container.directory.join(rootfs::UPPER))?;
    let usage = FilesystemUsage {
        timestamp,
        fs_id: Some(FilesystemIdentifier { mountpoint: runtime.layout.images().display().to_string() }),
        used_bytes: count(taken.bytes),
        inodes_used: count(taken.inodes),
    };
    container.samples.lock().writable_layer = Some(usage.clone());
    Ok(usage)
}
