//! The eviction manager. Under node pressure it sets node conditions, removes the containers of finished pods and unused
//! images, and evicts one pod at a time until the threshold is no longer met. It also evicts pods that exceed their
//! ephemeral storage limits.
//!
//! `thresholds`, `rank` and `limits` decide, and are pure. Dead containers are removed by their pod's worker, not here.

mod admit;
mod disks;
mod limits;
mod rank;
mod thresholds;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::EventType;
use api_client::informer::Informer;
use api_machinery::clock::Clock;
use futures::future::join_all;
use host::files::disk_usage::DiskUsage;
use host::system::Disk;
use k8s_openapi::api::core::v1::Pod;
use local_volumes::local_path::{DeletedVolumes, EvictingDisks};
use offload::Mutex;
use pod_rules::eviction::{Condition, EvictionSettings, Signal};
use tokio::sync::watch;

use self::disks::Devices;
use self::limits::{exceeded_limit, has_limits};
use self::rank::{Candidate, ContainerUsage, PodUsage, eviction_message, rank_for_eviction};
use self::thresholds::{MetThreshold, Observation, Observations, ThresholdHistory, evaluate_thresholds};
use crate::images::gc::ImageGcManager;
use crate::node::stats::{ContainerSample, PodDisks, Stats, StatsError};
use crate::rules::lifecycle::EVICTED;
use crate::rules::pod::{is_critical, uid};
use crate::shared::events::EventRecorder;
use crate::shared::metrics::{Kind, Page};
use crate::shared::worker_registry::{Eviction, WorkerRegistry};

pub(crate) use self::admit::pressure_rejection;

const MONITORING_INTERVAL: Duration = Duration::from_secs(10);
/// The grace period of a hard eviction.
const IMMEDIATE_GRACE: Duration = Duration::from_secs(1);
/// How long beyond its grace period an evicted pod is waited for before the next eviction.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) type Conditions = BTreeSet<Condition>;

#[derive(Debug, Clone, Default)]
pub(crate) struct EvictionCounts(Arc<Mutex<BTreeMap<&'static str, u64>>>);

impl EvictionCounts {
    fn count(&self, signal: &'static str) {
        *self.0.lock().entry(signal).or_default() += 1;
    }

    pub fn write(&self, page: &mut Page) {
        let help = "[ALPHA] Cumulative number of pod evictions by eviction signal";
        let family = page.family("kubelet_evictions", Kind::Counter, help);

        let mut counts = self.0.lock();
        // Without an earlier zero, `rate` would miss the first eviction.
        for signal in Signal::ALL {
            counts.entry(signal.name()).or_default();
        }
        for (signal, count) in &*counts {
            family.add(&[("eviction_signal", signal)], *count as f64, None);
        }
    }
}

pub(crate) struct EvictionManager {
    pub settings: EvictionSettings,
    pub stats: Arc<Stats>,
    pub images: Arc<ImageGcManager>,
    pub events: EventRecorder,
    pub clock: Clock,
    pub pods: Informer<Pod>,
    pub workers: WorkerRegistry,
    pub data_dir: PathBuf,
    pub evictions: EvictionCounts,
    /// Bytes of memory that pods may use together.
    pub pods_memory: u64,
    pub conditions: watch::Sender<Conditions>,
    pub disks: watch::Sender<EvictingDisks>,
    pub deleted_volumes: Arc<DeletedVolumes>,
}

struct EvictedPod {
    pod: Arc<Pod>,
    grace: Duration,
}

impl EvictionManager {
    pub async fn run(self) {
        let mut history = ThresholdHistory::default();
        let mut devices = Devices::default();
        loop {
            let evicted = self.synchronize(&mut history, &mut devices).await.unwrap_or_else(|error| {
                tracing::warn!(%error, "failed to evaluate eviction thresholds");
                Vec::new()
            });
            if evicted.is_empty() {
                tokio::time::sleep(MONITORING_INTERVAL).await;
                continue;
            }

            // The next evaluation follows as soon as the pods' resources are free: earlier it would evict a bystander, and
            // later the node may have run out.
            let releases =
                evicted.iter().map(|evicted| wait_for_release(&self.workers, &evicted.pod, evicted.grace));
            join_all(releases).await;
            self.images.wait_for_deletions().await;
        }
    }

    /// One evaluation. Returns the pods that it evicted.
    async fn synchronize(
        &self,
        history: &mut ThresholdHistory,
        devices: &mut Devices,
    ) -> Result<Vec<EvictedPod>, StatsError> {
        // A disk with deleted volumes is not under pressure until those are purged. This is asked first, or the last purge could end
        // after the disk was observed.
        self.look_up_devices(devices).await;
        let deferred = devices.signals_of(|device| self.deleted_volumes.may_free(device));

        let observations = self.observe_signals().await?;
        let mut pressing = observations.clone();
        pressing.retain(|signal, _| !deferred.contains(signal));
        let verdict = evaluate_thresholds(&self.settings, &pressing, history, self.clock.now());
        self.conditions.send_if_modified(|current| {
            let changed = *current != verdict.conditions;
            current.clone_from(&verdict.conditions);
            changed
        });

        // Before any eviction, so that the volumes are measured by the time that somebody asks for its cause.
        self.announce_disks(devices, &observations, &history.met_signals);

        let over_limits = self.enforce_limits().await?;
        // As in upstream's `synchronize`, an eviction for a storage limit ends this round: it may relieve the pressure too.
        if !over_limits.is_empty() {
            return Ok(over_limits);
        }

        let Some(shortage) = verdict.shortage else { return Ok(Vec::new()) };
        Ok(self.reclaim(&shortage, history).await?.into_iter().collect())
    }

    async fn look_up_devices(&self, devices: &mut Devices) {
        let image_fs = self.images.image_fs_mount_point().await;
        match devices.look_up(&self.data_dir, image_fs.as_deref()) {
            // The path that an external runtime reports may not exist here. Its signals are then those of nodefs.
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(%error, "failed to find the devices of nodefs and imagefs");
            }
            _ => {}
        }
    }

    fn announce_disks(&self, devices: &Devices, observations: &Observations, met: &[Signal]) {
        let disks = devices.describe(observations, met);
        if *self.disks.borrow() != disks {
            self.disks.send_replace(disks);
        }
    }

    async fn observe_signals(&self) -> Result<Observations, StatsError> {
        // Active page cache counts as used in reported statistics, here and upstream. It must not cause evictions,
        // because the kernel reclaims it on demand.
        let total_memory = host::system::memory_use()?.total;
        let available_memory = host::system::memory_available()?;
        let used_by_pods = self.stats.all_pods()?.memory.unreclaimable();
        let pids = self.stats.tightest_pid_ceiling()?;
        let disk = host::system::disk(&self.data_dir)?;
        let image_disk = self.images.image_fs_usage().await.unwrap_or(disk);

        let mut observations = Observations::from([
            (Signal::MemoryAvailable, Observation { available: available_memory, capacity: total_memory }),
            (
                Signal::AllocatableMemoryAvailable,
                Observation {
                    available: self.pods_memory.saturating_sub(used_by_pods),
                    capacity: self.pods_memory,
                },
            ),
            (Signal::NodeFsAvailable, observe_bytes(&disk)),
            (Signal::NodeFsInodesFree, observe_inodes(&disk)),
            (Signal::ImageFsAvailable, observe_bytes(&image_disk)),
            (Signal::ImageFsInodesFree, observe_inodes(&image_disk)),
            (Signal::PidAvailable, Observation { available: pids.available(), capacity: pids.limit }),
        ]);

        // Some file systems report no inode limit.
        observations.retain(|_, observation| observation.capacity > 0);
        Ok(observations)
    }

    fn evictable_pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.list();
        pods.retain(|pod| !pod_rules::status::is_terminal(pod) && !is_critical(pod));
        pods
    }

    /// Evicts the pods that exceed an ephemeral storage limit. Returns them.
    async fn enforce_limits(&self) -> Result<Vec<EvictedPod>, StatsError> {
        let mut evicted = Vec::new();
        for pod in self.evictable_pods().into_iter().filter(|pod| has_limits(pod)) {
            let disks = self.stats.pod_disks(&pod).await?;
            let Some(exceeded) = exceeded_limit(&pod, &disks) else { continue };

            let eviction = Eviction {
                reason: EVICTED.to_owned(),
                message: exceeded.message,
                grace: IMMEDIATE_GRACE,
                disruption_target: false,
            };
            if self.evict(&pod, eviction, exceeded.signal) {
                evicted.push(EvictedPod { pod, grace: IMMEDIATE_GRACE });
            }
        }
        Ok(evicted)
    }

    /// Frees unused disk space, or else evicts a pod.
    async fn reclaim(
        &self,
        shortage: &MetThreshold,
        history: &ThresholdHistory,
    ) -> Result<Option<EvictedPod>, StatsError> {
        let signal = shortage.threshold.signal;
        let resource = signal.resource();
        let note = format!("Attempting to reclaim {resource}");
        self.events.node_event(EventType::Warning, "EvictionThresholdMet", note);

        if signal.condition() == Condition::DiskPressure && self.reclaim_unused_disk(signal).await {
            self.images.wait_for_deletions().await;
            let now = self.clock.now();
            let observations = self.observe_signals().await?;
            let verdict = evaluate_thresholds(&self.settings, &observations, &mut history.clone(), now);
            if verdict.shortage.is_none() {
                return Ok(None);
            }
        }

        let mut candidates = self.candidates(signal).await?;
        rank_for_eviction(resource, &mut candidates);
        let grace = match shortage.threshold.grace {
            Some(period) if !period.is_zero() => self.settings.max_pod_grace.max(IMMEDIATE_GRACE),
            // A soft threshold without a grace period is a hard one.
            _ => IMMEDIATE_GRACE,
        };

        for candidate in &candidates {
            let message = eviction_message(shortage, candidate);
            let eviction = Eviction { reason: EVICTED.to_owned(), message, grace, disruption_target: true };
            if self.evict(&candidate.pod, eviction, signal.name()) {
                return Ok(Some(EvictedPod { pod: candidate.pod.clone(), grace }));
            }
        }

        tracing::warn!(resource, "an eviction threshold is met, but no pod can be evicted");
        Ok(None)
    }

    /// Removes the containers of finished pods, and then unused images. Returns whether there were any.
    async fn reclaim_unused_disk(&self, signal: Signal) -> bool {
        let is_node_fs = matches!(signal, Signal::NodeFsAvailable | Signal::NodeFsInodesFree);
        if is_node_fs && self.images.has_dedicated_image_fs().await {
            return false;
        }

        let removed_containers = self.workers.remove_finished_containers(TERMINATION_TIMEOUT).await;
        let removed_images = self.images.remove_unused().await;
        removed_containers || removed_images
    }

    /// The evictable pods and their usage. One without a running container counts too: it may crash because it has filled
    /// its volume.
    async fn candidates(&self, signal: Signal) -> Result<Vec<Candidate>, StatsError> {
        let samples = self.stats.samples().await?;
        let has_dedicated_image_fs = self.images.has_dedicated_image_fs().await;

        let mut candidates = Vec::new();
        for pod in self.evictable_pods() {
            let Some(observed) = self.workers.observed(&pod) else { continue };
            let is_running = observed.borrow().has_running_containers();

            // Measured now: cached figures may be from before the culprit began to write.
            let disks = match signal.condition() {
                Condition::DiskPressure => self.stats.pod_disks(&pod).await?,
                Condition::MemoryPressure | Condition::PidPressure => PodDisks::default(),
            };
            let mut used = PodUsage {
                disk: usage_on_pressured_disk(&disks, signal, has_dedicated_image_fs),
                ..PodUsage::default()
            };

            let sample = samples.now.pods.iter().find(|sample| sample.uid == uid(&pod));
            if let Some(sample) = sample {
                used.memory = sample.usage.memory.working_set();
                used.processes = sample.usage.processes;
                used.containers =
                    sample.containers.iter().map(|container| container_usage(container, &disks)).collect();
            }

            let is_known = sample.is_some() || !is_running;
            candidates.push(Candidate { pod, used: is_known.then_some(used) });
        }
        Ok(candidates)
    }

    /// Returns whether the pod's worker accepted the eviction.
    fn evict(&self, pod: &Pod, eviction: Eviction, signal: &'static str) -> bool {
        let message = eviction.message.clone();
        let evicted = self.workers.evict(uid(pod), eviction);
        if evicted {
            tracing::info!(pod = crate::rules::pod::full_name(pod), message, "evicted pod");
            self.events.pod_event(pod, EventType::Warning, EVICTED, message);
            self.evictions.count(signal);
        }
        evicted
    }
}

/// Waits until an evicted pod's volumes are removed, and its containers with their writable layers.
pub(crate) async fn wait_for_release(workers: &WorkerRegistry, pod: &Pod, grace: Duration) {
    let Some(mut observed) = workers.observed(pod) else { return };
    let released = async {
        workers.wait_until_torn_down(uid(pod)).await;
        // It fails if the worker has finished, which has removed them too.
        observed.wait_for(|runtime_pod| runtime_pod.containers.is_empty()).await.is_ok()
    };
    if tokio::time::timeout(grace + TERMINATION_TIMEOUT, released).await.is_err() {
        tracing::warn!(
            pod = crate::rules::pod::full_name(pod),
            "timed out waiting for an evicted pod to terminate"
        );
    }
}

fn container_usage(sample: &ContainerSample, disks: &PodDisks) -> ContainerUsage {
    let on_disk = [&disks.logs, &disks.layers].into_iter().filter_map(|by_name| by_name.get(&sample.name));
    ContainerUsage {
        name: sample.name.clone(),
        memory: sample.usage.memory.working_set(),
        disk: on_disk.map(|used| used.bytes).sum(),
    }
}

/// Reserved blocks are never available, so counting them as capacity could put a nearly empty disk under pressure.
fn observe_bytes(disk: &Disk) -> Observation {
    Observation { available: disk.available, capacity: disk.total.saturating_sub(disk.reserved) }
}

fn observe_inodes(disk: &Disk) -> Observation {
    Observation { available: disk.inodes_free, capacity: disk.inodes }
}

/// A pod's usage of the signal's file system. With a dedicated imagefs, writable layers are on it.
fn usage_on_pressured_disk(disks: &PodDisks, signal: Signal, has_dedicated_image_fs: bool) -> DiskUsage {
    let layers: DiskUsage = disks.layers.values().copied().sum();
    match signal {
        Signal::ImageFsAvailable | Signal::ImageFsInodesFree if has_dedicated_image_fs => layers,
        _ if has_dedicated_image_fs => {
            let all = disks.ephemeral();
            DiskUsage { bytes: all.bytes - layers.bytes, inodes: all.inodes - layers.inodes }
        }
        _ => disks.ephemeral(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_disk_blocks_do_not_cause_pressure() {
        let disk = Disk { total: 1000, reserved: 900, available: 11, ..Disk::default() };
        let observations = Observations::from([(Signal::NodeFsAvailable, observe_bytes(&disk))]);
        let verdict = evaluate_thresholds(
            &EvictionSettings::default(),
            &observations,
            &mut ThresholdHistory::default(),
            jiff::Timestamp::UNIX_EPOCH,
        );
        assert_eq!(verdict.shortage, None, "11 of 100 are more than a tenth");
    }

    #[test]
    fn usage_counts_only_on_the_file_system_under_pressure() {
        let space = |bytes| DiskUsage { bytes, inodes: 1 };
        let disks = PodDisks {
            logs: [("c".to_owned(), space(3))].into(),
            layers: [("c".to_owned(), space(20))].into(),
            ..PodDisks::default()
        };
        let cases = [
            (Signal::NodeFsAvailable, false, 23),
            (Signal::ImageFsAvailable, false, 23),
            (Signal::NodeFsAvailable, true, 3),
            (Signal::ImageFsAvailable, true, 20),
        ];
        for (signal, has_dedicated_image_fs, bytes) in cases {
            assert_eq!(
                usage_on_pressured_disk(&disks, signal, has_dedicated_image_fs).bytes,
                bytes,
                "{signal:?} {has_dedicated_image_fs}"
            );
        }
    }
}
