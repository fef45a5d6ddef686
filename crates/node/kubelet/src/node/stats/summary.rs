//! `/stats/summary`: upstream's Summary API.

use std::time::Duration;

use host::cgroup::{Memory, Pressure, Stall, Usage};
use host::files::disk_usage::DiskUsage;
use host::network::LinkStats;
use host::system::{Disk, MemoryUse};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Serialize;

use super::daemons::DaemonSample;
use super::{ContainerSample, Disks, Filesystem, PodDisks, PodSample, Sample, SamplePair};

/// Name prefixes of virtual interfaces, which are not reported.
const VIRTUAL_INTERFACE_PREFIXES: [&str; 6] = ["lo", "veth", "docker", "nerdctl", "cni", "skiff"];

#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    node: NodeStats,
    pods: Vec<PodStats>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeStats {
    node_name: String,
    system_containers: Vec<ContainerStats>,
    start_time: Time,
    cpu: CpuStats,
    memory: MemoryStats,
    #[serde(skip_serializing_if = "Option::is_none")]
    io: Option<IoStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<NetworkStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fs: Option<FsStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    runtime: Option<RuntimeStats>,
    rlimit: RlimitStats,
    swap: SwapStats,
}

#[derive(Debug, Serialize)]
struct RlimitStats {
    time: Time,
    maxpid: u64,
    curproc: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeStats {
    image_fs: FsStats,
    container_fs: FsStats,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct PodStats {
    pod_ref: PodReference,
    start_time: Option<Time>,
    containers: Vec<ContainerStats>,
    cpu: CpuStats,
    memory: MemoryStats,
    #[serde(skip_serializing_if = "Option::is_none")]
    io: Option<IoStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    network: Option<NetworkStats>,
    #[serde(rename = "volume", skip_serializing_if = "Vec::is_empty")]
    volumes: Vec<VolumeStats>,
    #[serde(rename = "ephemeral-storage", skip_serializing_if = "Option::is_none")]
    ephemeral_storage: Option<FsStats>,
    #[serde(rename = "process_stats")]
    processes: ProcessStats,
    swap: SwapStats,
}

#[derive(Debug, Serialize)]
struct PodReference {
    name: String,
    namespace: String,
    uid: String,
}

#[derive(Debug, Serialize)]
struct ProcessStats {
    process_count: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ContainerStats {
    name: String,
    start_time: Option<Time>,
    cpu: CpuStats,
    memory: MemoryStats,
    #[serde(skip_serializing_if = "Option::is_none")]
    io: Option<IoStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    rootfs: Option<FsStats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    logs: Option<FsStats>,
    swap: SwapStats,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct CpuStats {
    time: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage_nano_cores: Option<u64>,
    usage_core_nano_seconds: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    psi: Option<PsiStats>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct MemoryStats {
    time: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    available_bytes: Option<u64>,
    usage_bytes: u64,
    working_set_bytes: u64,
    rss_bytes: u64,
    page_faults: u64,
    major_page_faults: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    psi: Option<PsiStats>,
}

#[derive(Debug, Serialize)]
struct IoStats {
    time: Time,
    psi: PsiStats,
}

#[derive(Debug, Serialize)]
struct PsiStats {
    full: PsiData,
    some: PsiData,
}

impl From<Pressure> for PsiStats {
    fn from(pressure: Pressure) -> Self {
        Self { full: pressure.full.into(), some: pressure.some.into() }
    }
}

#[derive(Debug, Serialize)]
struct PsiData {
    /// In microseconds: upstream documents nanoseconds, but passes the kernel's number on.
    total: u64,
    avg10: f64,
    avg60: f64,
    avg300: f64,
}

impl From<Stall> for PsiData {
    fn from(stall: Stall) -> Self {
        let [avg10, avg60, avg300] = stall.averages.map(|hundredths| f64::from(hundredths) / 100.0);
        Self { total: u64::try_from(stall.total.as_micros()).unwrap_or(u64::MAX), avg10, avg60, avg300 }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct SwapStats {
    time: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    swap_available_bytes: Option<u64>,
    swap_usage_bytes: u64,
}

#[derive(Debug, Serialize)]
struct NetworkStats {
    time: Time,
    #[serde(flatten)]
    first: InterfaceStats,
    interfaces: Vec<InterfaceStats>,
}

#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
struct InterfaceStats {
    name: String,
    rx_bytes: u64,
    rx_errors: u64,
    tx_bytes: u64,
    tx_errors: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct VolumeStats {
    name: String,
    #[serde(rename = "pvcRef", skip_serializing_if = "Option::is_none")]
    claim: Option<ClaimReference>,
    #[serde(flatten)]
    fs: FsStats,
}

#[derive(Debug, Serialize)]
struct ClaimReference {
    name: String,
    namespace: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct FsStats {
    time: Time,
    available_bytes: u64,
    capacity_bytes: u64,
    used_bytes: u64,
    inodes_free: u64,
    inodes: u64,
    inodes_used: u64,
}

/// The summary; without `disks`, only CPU and memory.
pub(crate) fn summary(node: &str, samples: &SamplePair, disks: Option<&Disks>) -> Summary {
    let SamplePair { before, now } = samples;
    let elapsed = now.taken.duration_since(before.taken);
    let span = Span { before, now, elapsed, only_cpu_and_memory: disks.is_none() };

    let pods = now.pods.iter().map(|pod| {
        let earlier = before.pods.iter().find(|earlier| earlier.uid == pod.uid);
        let known = disks.and_then(|disks| Some((disks, disks.pods.get(&pod.uid)?)));
        pod_stats(&span, pod, earlier, known)
    });
    Summary { node: node_stats(node, &span, disks), pods: pods.collect() }
}

/// The time between two samples, over which rates are computed.
struct Span<'a> {
    before: &'a Sample,
    now: &'a Sample,
    elapsed: Duration,
    only_cpu_and_memory: bool,
}

impl Span<'_> {
    /// CPU usage in nanocores. A container that started after the earlier sample counts from zero.
    fn cpu(&self, earlier: Option<&Usage>, now: &Usage, started: Option<Timestamp>) -> CpuStats {
        let total = now.cpu.total;
        let rate = match (earlier, started) {
            (Some(earlier), _) => nano_cores(total.checked_sub(earlier.cpu.total), self.elapsed),
            (None, Some(started)) if started >= self.before.at => {
                let age = Duration::try_from(self.now.at.duration_since(started)).unwrap_or(Duration::ZERO);
                nano_cores(Some(total), age)
            }
            (None, _) => None,
        };

        CpuStats {
            time: Time(self.now.at),
            usage_nano_cores: rate,
            usage_core_nano_seconds: total,
            psi: now.cpu_pressure.map(PsiStats::from),
        }
    }

    fn memory(&self, usage: &Usage) -> MemoryStats {
        let memory = &usage.memory;
        MemoryStats {
            time: Time(self.now.at),
            available_bytes: memory.limit.map(|limit| limit.saturating_sub(memory.working_set())),
            usage_bytes: memory.usage,
            working_set_bytes: memory.working_set(),
            rss_bytes: memory.anonymous,
            page_faults: memory.faults,
            major_page_faults: memory.major_faults,
            psi: usage.memory_pressure.map(PsiStats::from),
        }
    }

    fn io(&self, usage: &Usage) -> Option<IoStats> {
        if self.only_cpu_and_memory {
            return None;
        }
        Some(IoStats { time: Time(self.now.at), psi: usage.io_pressure?.into() })
    }

    fn swap(&self, used: u64, available: Option<u64>) -> SwapStats {
        SwapStats { time: Time(self.now.at), swap_available_bytes: available, swap_usage_bytes: used }
    }
}

/// Nanoseconds of CPU time per second. Intervals under a millisecond give no rate.
fn nano_cores(used: Option<u64>, elapsed: Duration) -> Option<u64> {
    let elapsed = elapsed.as_nanos();
    if elapsed < 1_000_000 {
        return None;
    }
    u64::try_from(u128::from(used?) * 1_000_000_000 / elapsed).ok()
}

fn node_stats(name: &str, span: &Span<'_>, disks: Option<&Disks>) -> NodeStats {
    let now = span.now;
    let time = || Time(now.at);
    let pods_memory = Memory { limit: Some(now.memory.total), ..now.all_pods.memory };
    let pods = ContainerStats {
        name: "pods".to_owned(),
        start_time: Some(Time(now.began)),
        cpu: span.cpu(Some(&span.before.all_pods), &now.all_pods, None),
        memory: span.memory(&Usage { memory: pods_memory, ..now.all_pods }),
        io: span.io(&now.all_pods),
        rootfs: None,
        logs: None,
        swap: span.swap(now.all_pods.memory.swap, None),
    };
    let mut system_containers = vec![pods];
    system_containers.extend(now.daemons.iter().map(|daemon| daemon_stats(span, daemon)));

    let (swap, free) = now.memory.swap;
    let (used_pids, max_pids) = now.processes;
    NodeStats {
        node_name: name.to_owned(),
        system_containers,
        start_time: Time(now.began),
        cpu: span.cpu(Some(&span.before.machine), &now.machine, None),
        memory: machine_memory_stats(&now.memory, now.machine.memory_pressure, time()),
        io: span.io(&now.machine),
        network: if span.only_cpu_and_memory { None } else { network_stats(&now.network, time()) },
        fs: disks.map(|disks| whole_disk_stats(disks.at, &disks.node)),
        runtime: disks.and_then(runtime_stats),
        rlimit: RlimitStats { time: time(), maxpid: max_pids, curproc: used_pids },
        swap: span.swap(swap.saturating_sub(free), Some(free)),
    }
}

fn runtime_stats(disks: &Disks) -> Option<RuntimeStats> {
    let images = disks.images.as_ref()?;
    let containers = disks.containers.as_ref().unwrap_or(images);
    Some(RuntimeStats {
        image_fs: runtime_fs_stats(disks.at, images),
        container_fs: runtime_fs_stats(disks.at, containers),
    })
}

fn daemon_stats(span: &Span<'_>, daemon: &DaemonSample) -> ContainerStats {
    // By PID, because a restarted runtime counts from zero.
    let earlier = span.before.daemons.iter().find(|earlier| earlier.pid == daemon.pid);
    ContainerStats {
        name: daemon.name.to_owned(),
        start_time: Some(Time(daemon.started)),
        cpu: span.cpu(earlier.map(|earlier| &earlier.usage), &daemon.usage, Some(daemon.started)),
        memory: span.memory(&daemon.usage),
        io: span.io(&daemon.usage),
        rootfs: None,
        logs: None,
        swap: span.swap(daemon.usage.memory.swap, None),
    }
}

fn machine_memory_stats(memory: &MemoryUse, pressure: Option<Pressure>, time: Time) -> MemoryStats {
    MemoryStats {
        time,
        available_bytes: Some(memory.total.saturating_sub(memory.working_set())),
        usage_bytes: memory.total.saturating_sub(memory.free),
        working_set_bytes: memory.working_set(),
        rss_bytes: memory.anonymous,
        page_faults: memory.faults,
        major_page_faults: memory.major_faults,
        psi: pressure.map(PsiStats::from),
    }
}

fn pod_stats(
    span: &Span<'_>,
    pod: &PodSample,
    earlier: Option<&PodSample>,
    known: Option<(&Disks, &PodDisks)>,
) -> PodStats {
    let containers = pod.containers.iter().map(|container| {
        let all = earlier.map(|pod| pod.containers.as_slice()).unwrap_or_default();
        container_stats(span, container, all.iter().find(|earlier| earlier.id == container.id), known)
    });
    let volumes = known.into_iter().flat_map(|(disks, own)| {
        own.volumes.iter().map(|volume| VolumeStats {
            name: volume.name.clone(),
            claim: volume.claim.clone().map(|name| ClaimReference { name, namespace: pod.namespace.clone() }),
            fs: fs_stats(disks.at, &volume.disk, volume.used),
        })
    });

    PodStats {
        pod_ref: PodReference {
            name: pod.name.clone(),
            namespace: pod.namespace.clone(),
            uid: pod.uid.clone(),
        },
        start_time: pod.started.map(Time),
        containers: containers.collect(),
        cpu: span.cpu(earlier.map(|earlier| &earlier.usage), &pod.usage, pod.started),
        memory: span.memory(&pod.usage),
        io: span.io(&pod.usage),
        network: if span.only_cpu_and_memory { None } else { network_stats(&pod.network, Time(span.now.at)) },
        volumes: volumes.collect(),
        ephemeral_storage: known.map(|(disks, own)| fs_stats(disks.at, &disks.node, own.ephemeral())),
        processes: ProcessStats { process_count: pod.usage.processes },
        swap: span.swap(pod.usage.memory.swap, None),
    }
}

fn container_stats(
    span: &Span<'_>,
    container: &ContainerSample,
    earlier: Option<&ContainerSample>,
    known: Option<(&Disks, &PodDisks)>,
) -> ContainerStats {
    let mut rootfs = None;
    let mut logs = None;
    if let Some((disks, own)) = known {
        let layer_disk = disks.containers.or(disks.images).map_or(disks.node, |filesystem| filesystem.disk);
        rootfs = own.layers.get(&container.name).map(|used| fs_stats(disks.at, &layer_disk, *used));
        logs = own.logs.get(&container.name).map(|used| fs_stats(disks.at, &disks.node, *used));
    }

    ContainerStats {
        name: container.name.clone(),
        start_time: container.started.map(Time),
        cpu: span.cpu(earlier.map(|earlier| &earlier.usage), &container.usage, container.started),
        memory: span.memory(&container.usage),
        io: span.io(&container.usage),
        rootfs,
        logs,
        swap: span.swap(container.usage.memory.swap, None),
    }
}

/// The external interfaces, the default one first.
fn network_stats(links: &[LinkStats], time: Time) -> Option<NetworkStats> {
    let interfaces: Vec<_> = links
        .iter()
        .filter(|link| !is_virtual_interface(&link.link))
        .map(|link| InterfaceStats {
            name: link.link.clone(),
            rx_bytes: link.received.bytes,
            rx_errors: link.received.errors,
            tx_bytes: link.sent.bytes,
            tx_errors: link.sent.errors,
        })
        .collect();

    let default = interfaces.iter().find(|link| link.name == "eth0").or(interfaces.first())?.clone();
    Some(NetworkStats { time, first: default, interfaces })
}

pub(super) fn is_virtual_interface(name: &str) -> bool {
    VIRTUAL_INTERFACE_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

fn whole_disk_stats(at: Timestamp, disk: &Disk) -> FsStats {
    let free = disk.available + disk.reserved;
    let inodes = disk.inodes.saturating_sub(disk.inodes_free);
    fs_stats(at, disk, DiskUsage { bytes: disk.total.saturating_sub(free), inodes })
}

fn runtime_fs_stats(at: Timestamp, found: &Filesystem) -> FsStats {
    fs_stats(at, &found.disk, found.used)
}

fn fs_stats(at: Timestamp, disk: &Disk, used: DiskUsage) -> FsStats {
    FsStats {
        time: Time(at),
        available_bytes: disk.available,
        capacity_bytes: disk.total,
        used_bytes: used.bytes,
        inodes_free: disk.inodes_free,
        inodes: disk.inodes,
        inodes_used: used.inodes,
    }
}
