//! Reads the CPU and memory of the node and of each pod from the kernel. It asks no runtime, and reads no container's cgroup.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use host::cgroup::Hierarchy;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;

use super::record::{Sample, Subject, Usage};
use crate::rules::pod::full_name;
use crate::rules::podspec::PodCgroupNames;
use crate::shared::worker_registry::WorkerRegistry;

pub(super) const INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct Sampler {
    hierarchy: Hierarchy,
    groups: PodCgroupNames,
    workers: WorkerRegistry,
    /// The CPU time of each cgroup at the previous round, in nanoseconds.
    cpu_times: BTreeMap<String, u64>,
    sampled_at: Instant,
}

impl Sampler {
    pub fn new(hierarchy: Hierarchy, groups: PodCgroupNames, workers: WorkerRegistry) -> Sampler {
        Sampler { hierarchy, groups, workers, cpu_times: BTreeMap::new(), sampled_at: Instant::now() }
    }

    /// One sample of everything whose earlier CPU time is known. It blocks.
    pub(super) fn sample(&mut self, now: Timestamp, revision: u64) -> io::Result<Vec<Usage>> {
        let before = std::mem::take(&mut self.cpu_times);
        let elapsed = std::mem::replace(&mut self.sampled_at, Instant::now()).elapsed();
        let mut found = Vec::new();
        let mut add = |pod: Subject, cpu_time: u64, period: Duration, memory: u64, limit: u64| {
            // Nanoseconds in a microsecond are thousandths of a CPU.
            let cpu = cpu_time / u64::try_from(period.as_micros()).unwrap_or(u64::MAX).max(1);
            let sample = Sample(now.as_second(), revision.max(pod.revision), cpu, memory >> 10);
            found.push(Usage { pod, memory_limit: limit >> 10, samples: vec![sample] });
        };

        let total = self.hierarchy.usage("/")?.unwrap_or_default().cpu.total;
        self.cpu_times.insert("/".to_owned(), total);
        if let Some(earlier) = before.get("/") {
            let memory = host::system::memory_use()?;
            add(
                Subject::default(),
                total.saturating_sub(*earlier),
                elapsed,
                memory.working_set(),
                memory.total,
            );
        }

        for (pod, created_at) in self.running_pods() {
            let group = self.groups.pod_cgroup(&pod);
            let usage = match self.hierarchy.usage(&group) {
                Ok(Some(usage)) => usage,
                Ok(None) => continue,
                Err(error) => {
                    tracing::warn!(%error, pod = full_name(&pod), "failed to read pod statistics");
                    continue;
                }
            };

            let age = now.duration_since(created_at).unsigned_abs();
            let earlier = before.get(&group).copied();
            self.cpu_times.insert(group, usage.cpu.total);
            let (cpu_time, period) = match earlier {
                Some(earlier) => (usage.cpu.total.saturating_sub(earlier), elapsed),
                None if age < 2 * INTERVAL => (usage.cpu.total, age.max(Duration::from_secs(1))),
                // It has run under an earlier kubelet.
                None => continue,
            };
            let memory = usage.memory;
            add(Subject::of(&pod), cpu_time, period, memory.working_set(), memory.limit.unwrap_or(0));
        }
        Ok(found)
    }

    /// Each with the time at which its sandbox was created.
    fn running_pods(&self) -> Vec<(Arc<Pod>, Timestamp)> {
        let mut running = Vec::new();
        for handle in self.workers.lock().values() {
            if let Some(sandbox) = handle.observed.borrow().ready_sandbox() {
                running.push((handle.updates.borrow().pod.clone(), sandbox.created_at));
            }
        }
        running
    }
}
