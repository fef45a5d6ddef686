//! Takes one sample of CPU, memory and network usage.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use host::cgroup::{Cpu, Hierarchy, Memory, Usage};
use host::network::LinkStats;
use host::system::MemoryUse;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::daemons::{DaemonSample, sample_daemons};
use super::{Stats, StatsError};
use crate::containers::port_guard::open_network_namespace;
use crate::rules::lifecycle::{RuntimePod, State};
use crate::rules::pod::{full_name, name, namespace, uid};
use crate::rules::podspec::PodCgroupNames;

/// Evictions depend on samples, and must not wait for a runtime that hangs.
const TRAFFIC_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone)]
pub(crate) struct Sample {
    pub at: Timestamp,
    pub taken: tokio::time::Instant,
    /// The boot time.
    pub began: Timestamp,
    /// The whole machine's CPU time, reads and writes.
    pub machine: Usage,
    pub memory: MemoryUse,
    pub network: Vec<LinkStats>,
    /// Process IDs in use, and their limit.
    pub processes: (u64, u64),
    /// All pods together.
    pub all_pods: Usage,
    pub daemons: Vec<DaemonSample>,
    pub pods: Vec<PodSample>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct PodSample {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub group: String,
    pub started: Option<Timestamp>,
    pub usage: Usage,
    pub sandbox_id: String,
    pub is_host_network: bool,
    /// Empty with `hostNetwork`.
    pub network: Vec<LinkStats>,
    pub containers: Vec<ContainerSample>,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct ContainerSample {
    pub name: String,
    pub id: String,
    pub group: String,
    pub image: String,
    pub started: Option<Timestamp>,
    pub usage: Usage,
}

struct RunningPod {
    pod: Arc<Pod>,
    seen: Arc<RuntimePod>,
    group: String,
}

impl Stats {
    pub(super) async fn sample(&self) -> Result<Sample, StatsError> {
        let at = self.context.clock.now();
        let subjects = self.running_pods();
        let hierarchy = self.hierarchy.clone();
        let groups = self.groups.clone();
        let work = move || sample(&hierarchy, &groups, subjects, at);
        let (mut sample, is_cgroup_missing) = small_code::spawn_blocking(work).await??;

        sample.daemons = sample_daemons(&self.runtime_socket, sample.began).await;
        if is_cgroup_missing {
            self.fill_from_runtime(&mut sample).await;
        }
        if tokio::time::timeout(TRAFFIC_TIMEOUT, self.fill_missing_traffic(&mut sample)).await.is_err() {
            tracing::debug!("timed out reading the network statistics of sandboxes");
        }
        Ok(sample)
    }

    /// Without a pause process, a pod has no process between its containers, or only in cgroups that a container has created.
    async fn fill_missing_traffic(&self, sample: &mut Sample) {
        for pod in sample.pods.iter_mut().filter(|pod| !pod.is_host_network && pod.network.is_empty()) {
            match self.traffic_of_sandbox(&pod.sandbox_id).await {
                Ok(links) => pod.network = links,
                Err(error) => {
                    tracing::debug!(%error, sandbox = pod.sandbox_id, "failed to read a sandbox's network statistics");
                }
            }
        }
    }

    async fn traffic_of_sandbox(&self, id: &str) -> anyhow::Result<Vec<LinkStats>> {
        let namespace = open_network_namespace(self.runtime.as_ref(), id).await?;
        let read = move || host::network::links::in_namespace(&namespace, || host::network::link_stats(None));
        Ok(small_code::spawn_blocking(read).await???)
    }

    /// Pods with a sandbox that runs.
    fn running_pods(&self) -> Vec<RunningPod> {
        let mut running = Vec::new();
        for pod in self.pods.list() {
            let Some(observed) = self.workers.observed(&pod) else { continue };
            let seen = observed.borrow().clone();
            if seen.ready_sandbox().is_some() {
                let group = self.groups.pod_cgroup(&pod);
                running.push(RunningPod { pod, seen, group });
            }
        }
        running
    }

    /// Runtimes may name container cgroups differently, so query the runtime for those that were not found.
    async fn fill_from_runtime(&self, sample: &mut Sample) {
        let stats = match self.runtime.container_stats(None).await {
            Ok(stats) => stats,
            Err(error) => {
                return tracing::debug!(%error, "failed to get container statistics from the container runtime");
            }
        };

        for container in sample.pods.iter_mut().flat_map(|pod| &mut pod.containers) {
            let is_of_container = |stats: &&cri::messages::ContainerStats| {
                stats.attributes.as_ref().is_some_and(|attributes| attributes.id == container.id)
            };
            if container.usage == Usage::default()
                && let Some(found) = stats.iter().find(is_of_container)
            {
                container.usage = usage_from_runtime(found);
            }
        }
    }
}

fn usage_from_runtime(stats: &cri::messages::ContainerStats) -> Usage {
    let cpu = stats.cpu.unwrap_or_default().usage_core_nano_seconds.unwrap_or_default().value;
    let memory = stats.memory.unwrap_or_default();
    let working_set = memory.working_set_bytes.unwrap_or_default().value;
    let usage = memory.usage_bytes.map_or(working_set, |bytes| bytes.value);

    Usage {
        cpu: Cpu { total: cpu, ..Cpu::default() },
        memory: Memory {
            usage,
            inactive_file: usage.saturating_sub(working_set),
            anonymous: memory.rss_bytes.unwrap_or_default().value,
            ..Memory::default()
        },
        ..Usage::default()
    }
}

/// Reads the kernel's counters. Also returns whether a container's cgroup was not found.
fn sample(
    hierarchy: &Hierarchy,
    groups: &PodCgroupNames,
    subjects: Vec<RunningPod>,
    at: Timestamp,
) -> io::Result<(Sample, bool)> {
    let mut is_cgroup_missing = false;
    let mut pods = Vec::with_capacity(subjects.len());
    for subject in subjects {
        match pod_usage(hierarchy, groups, &subject, &mut is_cgroup_missing) {
            Ok(usage) => pods.extend(usage),
            Err(error) => {
                tracing::warn!(%error, pod = full_name(&subject.pod), "failed to read pod statistics")
            }
        }
    }

    let began = Timestamp::from_second(host::system::boot_time()?).map_err(io::Error::other)?;
    let sample = Sample {
        at,
        taken: tokio::time::Instant::now(),
        began,
        machine: hierarchy.usage("/")?.unwrap_or_default(),
        memory: host::system::memory_use()?,
        network: host::network::link_stats(None)?,
        processes: host::system::pid_usage()?,
        all_pods: hierarchy.usage(&groups.kubepods())?.unwrap_or_default(),
        daemons: Vec::new(),
        pods,
    };
    Ok((sample, is_cgroup_missing))
}

/// `None` for a pod that terminated meanwhile.
fn pod_usage(
    hierarchy: &Hierarchy,
    groups: &PodCgroupNames,
    subject: &RunningPod,
    is_cgroup_missing: &mut bool,
) -> io::Result<Option<PodSample>> {
    let Some(usage) = hierarchy.usage(&subject.group)? else { return Ok(None) };
    Ok(Some(PodSample {
        name: name(&subject.pod).to_owned(),
        namespace: namespace(&subject.pod).to_owned(),
        uid: uid(&subject.pod).to_owned(),
        group: subject.group.clone(),
        started: subject.seen.sandboxes.last().map(|first| first.created_at),
        usage,
        sandbox_id: subject.seen.ready_sandbox().map(|sandbox| sandbox.id.clone()).unwrap_or_default(),
        is_host_network: crate::rules::pod::is_host_network(&subject.pod),
        network: pod_network_stats(hierarchy, groups, subject)?,
        containers: container_samples(hierarchy, groups, subject, is_cgroup_missing)?,
    }))
}

fn container_samples(
    hierarchy: &Hierarchy,
    groups: &PodCgroupNames,
    subject: &RunningPod,
    is_cgroup_missing: &mut bool,
) -> io::Result<Vec<ContainerSample>> {
    let mut found = Vec::new();
    for container in subject.seen.containers.iter().filter(|container| container.state == State::Running) {
        let group = groups.container(&subject.group, &container.id);
        let usage = hierarchy.usage(&group)?;
        *is_cgroup_missing |= usage.is_none();
        found.push(ContainerSample {
            name: container.name.clone(),
            id: container.id.clone(),
            group,
            image: container.image.clone(),
            started: container.started_at,
            usage: usage.unwrap_or_default(),
        });
    }
    Ok(found)
}

/// Reads the counters through a process of the pod.
fn pod_network_stats(
    hierarchy: &Hierarchy,
    groups: &PodCgroupNames,
    subject: &RunningPod,
) -> io::Result<Vec<LinkStats>> {
    if crate::rules::pod::is_host_network(&subject.pod) {
        return Ok(Vec::new());
    }
    let Some(sandbox) = subject.seen.ready_sandbox() else { return Ok(Vec::new()) };

    let running = subject.seen.containers.iter().filter(|container| container.state == State::Running);
    // The sandbox's process lives longest, but those of CRI-O and the built-in runtime usually have none.
    let ids = std::iter::once(&sandbox.id).chain(running.map(|container| &container.id));
    let cgroups = ids.map(|id| groups.container(&subject.group, id));
    let Some(process) = first_process(hierarchy, cgroups)? else { return Ok(Vec::new()) };

    match host::network::link_stats(Some(process)) {
        // The process has exited meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        traffic => traffic,
    }
}

/// A process in the first of these container cgroups that has one.
fn first_process(hierarchy: &Hierarchy, groups: impl Iterator<Item = String>) -> io::Result<Option<u32>> {
    for group in groups {
        if let Some(process) = hierarchy.first_process(&group)? {
            return Ok(Some(process));
        }
        // With systemd, crun puts a container's processes into a cgroup below its scope.
        if let Some(process) = hierarchy.first_process(&format!("{group}/container"))? {
            return Ok(Some(process));
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_found_without_a_pause_container_and_below_the_scopes_of_crun() {
        let root = tempfile::tempdir().expect("a directory");
        for (group, processes) in [("sandbox", ""), ("c.scope", ""), ("c.scope/container", "7\n8\n")] {
            std::fs::create_dir_all(root.path().join(group)).expect("a cgroup");
            std::fs::write(root.path().join(group).join("cgroup.procs"), processes).expect("written");
        }
        let groups = ["/sandbox", "/gone", "/c.scope"].map(str::to_owned).into_iter();
        assert_eq!(first_process(&Hierarchy::V2(root.path().to_owned()), groups).expect("read"), Some(7));
    }
}
