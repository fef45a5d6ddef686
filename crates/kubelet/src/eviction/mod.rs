//! What the kubelet does when its node runs out of something: it says so, frees what nobody needs, and ends pods one by
//! one until there is enough again. It also ends pods that have more on the node's disks than they may.
//!
//! Thresholds are in `settings`, whether they are crossed in `judge`, who has to go in `rank`, what a pod may have in
//! `limits`: all pure. The keeper here looks and acts. Containers that ended are not its business: each pod's worker
//! removes those that nobody will ask for.

mod admit;
mod judge;
mod limits;
mod rank;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api_machinery::clock::Clock;
use component::events::EventType;
use component::informer::Informer;
use host::space::Space;
use host::system::Disk;
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;

use self::judge::{Memory, Room, Seen, Shortage, judge};
use self::limits::{broken, has_limits};
use self::rank::{Candidate, Used, message, rank};
use crate::config::eviction::{Condition, Settings, Signal};
use crate::events::EventRecorder;
use crate::images::gc::ImageKeeper;
use crate::metrics::{Kind, Page};
use crate::pod::{is_critical, uid};
use crate::stats::{Disks, PodDisks, Stats, StatsError};
use crate::worker_registry::{EVICTED, Eviction, Workers};

pub(crate) use self::admit::refusal;

/// Between looks.
const LOOK: Duration = Duration::from_secs(10);
/// What a pod gets to end when the node cannot wait.
const AT_ONCE: Duration = Duration::from_secs(1);
/// How long an evicted pod is waited for before another one has to go, beyond its own time.
const PATIENCE: Duration = Duration::from_secs(30);

/// Conditions that hold, for whoever reports them or decides by them.
pub(crate) type Conditions = BTreeSet<Condition>;

/// Evictions so far, by what they were for.
#[derive(Debug, Clone, Default)]
pub(crate) struct Evictions(Arc<Mutex<BTreeMap<&'static str, u64>>>);

impl Evictions {
    fn count(&self, signal: &'static str) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(signal).or_default() += 1;
    }

    pub fn write(&self, page: &mut Page) {
        let help = "[ALPHA] Cumulative number of pod evictions by eviction signal";
        let mut family = page.family("kubelet_evictions", Kind::Counter, help);
        for (signal, count) in &*self.0.lock().unwrap_or_else(PoisonError::into_inner) {
            family.add(&[("eviction_signal", signal)], count, None);
        }
    }
}

/// Looks after the node.
pub(crate) struct Keeper {
    pub settings: Settings,
    pub stats: Arc<Stats>,
    pub images: Arc<ImageKeeper>,
    pub events: EventRecorder,
    pub clock: Clock,
    pub pods: Informer<Pod>,
    pub workers: Workers,
    pub data_dir: PathBuf,
    pub evictions: Evictions,
    /// Bytes of memory that pods may use together.
    pub pods_memory: u64,
    pub conditions: watch::Sender<Conditions>,
}

impl Keeper {
    /// Looks and acts until shutdown.
    pub async fn run(self) {
        let mut memory = Memory::default();
        loop {
            let evicted = match self.look(&mut memory).await {
                Ok(evicted) => evicted,
                Err(error) => {
                    tracing::warn!(%error, "it is not known what the node is short of");
                    None
                }
            };
            if let Some((pod, grace)) = evicted {
                self.until_ended(&pod, grace).await;
            }
            // What an evicted pod had is free a moment after its end.
            tokio::time::sleep(LOOK).await;
        }
    }

    /// One look and what follows from it: a pod that was evicted, and how much time it has.
    async fn look(&self, memory: &mut Memory) -> Result<Option<(Arc<Pod>, Duration)>, StatsError> {
        let seen = self.see().await?;
        let verdict = judge(&self.settings, &seen, memory, self.clock.now());
        self.conditions.send_if_modified(|held| {
            let changed = *held != verdict.conditions;
            held.clone_from(&verdict.conditions);
            changed
        });
        if let Some(pod) = self.enforce_limits().await? {
            return Ok(Some((pod, AT_ONCE)));
        }
        match verdict.shortage {
            Some(shortage) => self.relieve(&shortage, memory).await,
            None => Ok(None),
        }
    }

    /// How much there is of everything that can run short.
    async fn see(&self) -> Result<Seen, StatsError> {
        // Files that were looked at lately count as used in what is reported, here and upstream. No pod has to go for them:
        // the kernel takes them back when it needs the room.
        let memory = host::system::memory_use()?.total;
        let free = host::system::memory_available()?;
        let pods = self.stats.all_pods()?.memory.held();
        let (used, most) = host::system::processes()?;
        let disk = host::system::disk(&self.data_dir)?;
        let images = self.images.disk().await.unwrap_or(disk);
        let mut seen = Seen::from([
            (Signal::MemoryAvailable, Room { available: free, whole: memory }),
            (
                Signal::AllocatableMemoryAvailable,
                Room { available: self.pods_memory.saturating_sub(pods), whole: self.pods_memory },
            ),
            (Signal::NodeFsAvailable, bytes(&disk)),
            (Signal::NodeFsInodesFree, inodes(&disk)),
            (Signal::ImageFsAvailable, bytes(&images)),
            (Signal::ImageFsInodesFree, inodes(&images)),
            (Signal::PidAvailable, Room { available: most.saturating_sub(used), whole: most }),
        ]);
        // Some file systems do not count inodes: they have no end of them.
        seen.retain(|_, room| room.whole > 0);
        Ok(seen)
    }

    /// Pods that may still go.
    fn pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.list();
        pods.retain(|pod| !pod_rules::status::is_terminal(pod) && !is_critical(pod));
        pods
    }

    /// Ends a pod that has more on disks than it may.
    async fn enforce_limits(&self) -> Result<Option<Arc<Pod>>, StatsError> {
        let mut first = None;
        for pod in self.pods().into_iter().filter(|pod| has_limits(pod)) {
            let disks = self.stats.pod_disks(&pod).await?;
            let Some(found) = broken(&pod, &disks) else { continue };
            let eviction = Eviction {
                reason: EVICTED.to_owned(),
                message: found.message,
                grace: AT_ONCE,
                for_the_node: false,
            };
            if self.evict(&pod, eviction, found.signal) {
                first.get_or_insert(pod);
            }
        }
        Ok(first)
    }

    /// Frees what nobody needs; if that is not enough, a pod has to go.
    async fn relieve(
        &self,
        shortage: &Shortage,
        memory: &Memory,
    ) -> Result<Option<(Arc<Pod>, Duration)>, StatsError> {
        let signal = shortage.threshold.signal;
        let resource = signal.resource();
        let note = format!("Attempting to reclaim {resource}");
        self.events.node_event(EventType::Warning, "EvictionThresholdMet", note);
        if signal.condition() == Condition::DiskPressure && self.images.remove_unused().await {
            let now = self.clock.now();
            if judge(&self.settings, &self.see().await?, &mut memory.clone(), now).shortage.is_none() {
                return Ok(None);
            }
        }
        let mut candidates = self.candidates(signal).await?;
        rank(resource, &mut candidates);
        let grace = match shortage.threshold.grace {
            Some(_) => self.settings.max_pod_grace.max(AT_ONCE),
            None => AT_ONCE,
        };
        for candidate in &candidates {
            let message = message(shortage, candidate);
            let eviction = Eviction { reason: EVICTED.to_owned(), message, grace, for_the_node: true };
            if self.evict(&candidate.pod, eviction, signal.name()) {
                return Ok(Some((candidate.pod.clone(), grace)));
            }
        }
        tracing::warn!(resource, "the node is short of it, and no pod is left that could go");
        Ok(None)
    }

    /// Pods with something running, and what they use.
    async fn candidates(&self, signal: Signal) -> Result<Vec<Candidate>, StatsError> {
        let looks = self.stats.looks().await?;
        let disks = match signal.condition() {
            Condition::DiskPressure => Some(self.stats.disks().await?),
            _ => None,
        };
        let apart = self.images.is_apart().await;
        let candidate = |pod: Arc<Pod>| {
            let seen = self.workers.observed(&pod)?.borrow().clone();
            if !seen.has_life() {
                return None;
            }
            let look = looks.now.pods.iter().find(|look| look.uid == uid(&pod));
            let used = look.map(|look| {
                let of_pod = disks.as_deref().and_then(|disks: &Disks| disks.pods.get(uid(&pod)));
                let of_pod = of_pod.cloned().unwrap_or_default();
                let on_disk = |name: &str| {
                    [&of_pod.logs, &of_pod.layers]
                        .iter()
                        .filter_map(|list| list.get(name))
                        .map(|space| space.bytes)
                        .sum()
                };
                let container = |found: &crate::stats::ContainerLook| {
                    (found.name.clone(), found.usage.memory.working_set(), on_disk(&found.name))
                };
                Used {
                    memory: look.usage.memory.working_set(),
                    disk: on_short_disk(&of_pod, signal, apart),
                    processes: look.usage.processes,
                    containers: look.containers.iter().map(container).collect(),
                }
            });
            Some(Candidate { pod, used })
        };
        Ok(self.pods().into_iter().filter_map(candidate).collect())
    }

    fn evict(&self, pod: &Pod, eviction: Eviction, signal: &'static str) -> bool {
        let message = eviction.message.clone();
        let evicted = self.workers.evict(uid(pod), eviction);
        if evicted {
            tracing::info!(pod = crate::pod::full_name(pod), message, "evicted");
            self.events.pod_event(pod, EventType::Warning, EVICTED, message);
            self.evictions.count(signal);
        }
        evicted
    }

    /// No other pod has to go while one is ending.
    async fn until_ended(&self, pod: &Pod, grace: Duration) {
        let Some(mut observed) = self.workers.observed(pod) else { return };
        let ended = observed.wait_for(|seen| !seen.has_life());
        if tokio::time::timeout(grace + PATIENCE, ended).await.is_err() {
            tracing::warn!(pod = crate::pod::full_name(pod), "an evicted pod does not end");
        }
    }
}

/// What is reserved is never available: counted in, it would make a disk short that is nearly empty.
fn bytes(disk: &Disk) -> Room {
    Room { available: disk.available, whole: disk.total.saturating_sub(disk.reserved) }
}

fn inodes(disk: &Disk) -> Room {
    Room { available: disk.inodes_free, whole: disk.inodes }
}

/// What of a pod's is on the disk that is short. With images on a disk of their own, so are containers' changes to them.
fn on_short_disk(disks: &PodDisks, signal: Signal, apart: bool) -> Space {
    let layers: Space = disks.layers.values().copied().sum();
    match signal {
        Signal::ImageFsAvailable | Signal::ImageFsInodesFree if apart => layers,
        _ if apart => {
            let all = disks.ephemeral();
            Space { bytes: all.bytes - layers.bytes, inodes: all.inodes - layers.inodes }
        }
        _ => disks.ephemeral(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_reserved_of_a_disk_makes_it_no_shorter() {
        let disk = Disk { total: 1000, reserved: 900, available: 11, ..Disk::default() };
        let seen = Seen::from([(Signal::NodeFsAvailable, bytes(&disk))]);
        let verdict = judge(&Settings::default(), &seen, &mut Memory::default(), jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(verdict.shortage, None, "11 of 100 are more than a tenth");
    }

    #[test]
    fn a_pod_counts_for_what_it_has_on_the_disk_that_is_short() {
        let space = |bytes| Space { bytes, inodes: 1 };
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
        for (signal, apart, bytes) in cases {
            assert_eq!(on_short_disk(&disks, signal, apart).bytes, bytes, "{signal:?} {apart}");
        }
    }
}
