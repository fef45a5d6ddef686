//! Pauses pods for the last pass of a backup, by freezing their cgroups.
//!
//! The rest of the kubelet takes turns with a pause: a container's start waits for its end, a container's stop ends it, and
//! probes leave it out. Each pause is a task, which thaws whatever becomes of its caller.

mod records;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use api_client::Context;
use cri::messages::ContainerState;
use host::cgroup::Freezer;
use offload::IoMutex;
use small_code::SpawnBoxed;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

pub use self::records::thaw_paused_pods;
use crate::rules::podspec::PodCgroupNames;
use crate::shared::runtime::Runtime;

/// Nothing signals that a version 1 cgroup has frozen.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// A program has work to catch up on after a pause, so probes wait as long again, within these bounds.
const MIN_RECOVERY: Duration = Duration::from_secs(2);
const MAX_RECOVERY: Duration = Duration::from_secs(30);

/// Clones share their state.
#[derive(Clone)]
pub(crate) struct PodPauser(Arc<Shared>);

struct Shared {
    context: Context,
    runtime: Arc<dyn Runtime>,
    names: PodCgroupNames,
    data_dir: PathBuf,
    /// `None` to use the host's.
    freezer: Option<Freezer>,
    next_number: AtomicU64,
    /// By UID. Cgroups are frozen and thawed under this lock, but no disk is touched, since that could hold up a thaw.
    pods: IoMutex<BTreeMap<String, PodState>>,
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct PodState {
    /// What ends each of the pod's pauses, by its number.
    pauses: BTreeMap<u64, CancellationToken>,
    frozen: Option<FrozenCgroup>,
    /// When it has recovered from its last pause.
    recovered_at: Option<Instant>,
    /// How many of its containers are being started, and stopped.
    starts: usize,
    stops: usize,
}

struct FrozenCgroup {
    name: String,
    since: Instant,
    /// The numbers of the pauses that have frozen it, and so have a record of it.
    holders: BTreeSet<u64>,
}

impl PodState {
    fn is_in_use(&self) -> bool {
        !self.pauses.is_empty() || self.recovered_at.is_some() || self.starts + self.stops > 0
    }
}

/// Frozen pods. They thaw when this is dropped, and by themselves at the limit.
pub struct Pause {
    end: DropGuard,
    has_held: oneshot::Receiver<Result<bool>>,
}

impl Pause {
    /// Thaws the pods, unless another pause has them too. Returns whether they were frozen until now. They were not if the limit
    /// has passed, one of them had to be stopped, or the kubelet is shutting down.
    pub async fn resume(self) -> Result<bool> {
        drop(self.end);
        self.has_held.await?
    }
}

/// A start or a stop of a container. No pause of its pod begins until this is dropped.
pub(crate) struct ContainerChange {
    shared: Arc<Shared>,
    uid: String,
    counter: fn(&mut PodState) -> &mut usize,
}

impl Drop for ContainerChange {
    fn drop(&mut self) {
        self.shared.update(&self.uid, |pod| *(self.counter)(pod) -= 1);
    }
}

impl PodPauser {
    pub fn new(
        context: Context,
        runtime: Arc<dyn Runtime>,
        names: PodCgroupNames,
        data_dir: PathBuf,
        freezer: Option<Freezer>,
    ) -> Self {
        Self(Arc::new(Shared {
            context,
            runtime,
            names,
            data_dir,
            freezer,
            next_number: AtomicU64::new(0),
            pods: IoMutex::new(BTreeMap::new()),
            changed: watch::Sender::new(()),
        }))
    }

    /// Returns once all processes of these pods are frozen. A pod that runs no container is only kept from starting one. `limit`
    /// counts from this call. Fails, with the pods thawed, if one of them is being stopped or does not freeze in time.
    pub(crate) async fn pause(&self, pod_uids: Vec<String>, limit: Duration) -> Result<Pause> {
        let shared = self.0.clone();
        let freezer = shared.freezer.clone().map_or_else(Freezer::detect, Ok)?;
        let task = PauseTask {
            number: shared.next_number.fetch_add(1, Ordering::Relaxed),
            deadline: Instant::now() + limit,
            interrupted: shared.context.shutdown.child_token(),
            shared,
            freezer,
            pod_uids,
            cgroups: Vec::new(),
        };

        let end = CancellationToken::new();
        let (report_frozen, frozen) = oneshot::channel();
        let (report_end, has_held) = oneshot::channel();
        self.0.context.tasks.spawn_boxed(task.run(end.clone(), report_frozen, report_end));

        let pause = Pause { end: end.drop_guard(), has_held };
        match frozen.await {
            Ok(()) => Ok(pause),
            // The task has given up, and says why once it has thawed.
            Err(_) => Err(pause.resume().await.err().unwrap_or_else(|| anyhow!("the pause was interrupted"))),
        }
    }

    /// Waits until the pod is not paused: runtimes fail or hang when they start a process in a frozen cgroup.
    pub async fn begin_start(&self, uid: &str) -> ContainerChange {
        let begin = |pod: &mut PodState| {
            let may_start = pod.pauses.is_empty();
            pod.starts += usize::from(may_start);
            may_start
        };
        self.0.wait_until(uid, begin).await;
        ContainerChange { shared: self.0.clone(), uid: uid.to_owned(), counter: |pod| &mut pod.starts }
    }

    /// Ends the pod's pauses. A frozen process would spend its grace period without seeing its signal.
    pub async fn begin_stop(&self, uid: &str) -> ContainerChange {
        self.0.update(uid, |pod| {
            pod.stops += 1;
            pod.pauses.values().for_each(CancellationToken::cancel);
        });
        let change =
            ContainerChange { shared: self.0.clone(), uid: uid.to_owned(), counter: |pod| &mut pod.stops };

        self.0.wait_until(uid, |pod| pod.pauses.is_empty()).await;
        change
    }

    /// Whether the pod has been frozen, or recovering from that, at any time since `time`.
    pub fn was_paused_since(&self, uid: &str, time: Instant) -> bool {
        let pods = self.0.pods.lock();
        pods.get(uid).is_some_and(|pod| pod.frozen.is_some() || pod.recovered_at.is_some_and(|at| at > time))
    }

    /// Waits until the pod is neither frozen nor recovering from that.
    pub async fn wait_until_recovered(&self, uid: &str) {
        while self.was_paused_since(uid, Instant::now()) {
            self.0.wait_until(uid, |pod| pod.frozen.is_none()).await;
            if let Some(recovered_at) = self.0.inspect(uid, |pod| pod.recovered_at) {
                sleep_until(recovered_at).await;
            }
        }
    }

    /// Called when a pod's containers are gone.
    pub fn forget(&self, uid: &str) {
        self.0.inspect(uid, |pod| pod.recovered_at = None);
    }
}

impl Shared {
    /// Reads a pod's state, or changes it in a way that nobody waits for.
    fn inspect<T>(&self, uid: &str, access: impl FnOnce(&mut PodState) -> T) -> T {
        let mut pods = self.pods.lock();
        let pod = pods.entry(uid.to_owned()).or_default();
        let result = access(pod);
        if !pod.is_in_use() {
            pods.remove(uid);
        }
        result
    }

    fn update<T>(&self, uid: &str, change: impl FnOnce(&mut PodState) -> T) -> T {
        let result = self.inspect(uid, change);
        self.changed.send_replace(());
        result
    }

    async fn wait_until(&self, uid: &str, condition: fn(&mut PodState) -> bool) {
        let mut changed = self.changed.subscribe();
        while !self.inspect(uid, condition) {
            changed.changed().await.expect("`self` has the sender");
        }
    }
}

/// One pause, from freezing to thawing.
struct PauseTask {
    shared: Arc<Shared>,
    freezer: Freezer,
    number: u64,
    pod_uids: Vec<String>,
    deadline: Instant,
    /// Cancelled by a container's stop, and at shutdown.
    interrupted: CancellationToken,
    /// The UIDs and cgroups of the pods that run containers.
    cgroups: Vec<(String, String)>,
}

impl PauseTask {
    async fn run(
        mut self,
        end: CancellationToken,
        report_frozen: oneshot::Sender<()>,
        report_end: oneshot::Sender<Result<bool>>,
    ) {
        let interrupted = self.interrupted.clone();
        let deadline = self.deadline;
        let frozen = tokio::select! {
            biased;
            () = interrupted.cancelled() => Err(anyhow!("a pod is being stopped, or the kubelet is")),
            () = end.cancelled() => Err(anyhow!("the pause was cancelled")),
            frozen = timeout_at(deadline, self.freeze()) => frozen.unwrap_or_else(|_| Err(self.describe_timeout())),
        };

        let has_held = match frozen {
            Ok(()) if report_frozen.send(()).is_ok() => self.hold(&end).await,
            Ok(()) => Ok(false),
            Err(error) => Err(anyhow!("failed to pause the volume's pods: {error}")),
        };

        let thawed = self.thaw().map_err(|error| anyhow!("failed to thaw a paused pod: {error}"));
        if let Err(error) = &thawed {
            tracing::error!(%error, "a pod stays frozen until it is paused again or the agent restarts");
        }
        if let Err(Err(error)) = report_end.send(thawed.and(has_held)) {
            tracing::debug!(%error, "a pause has ended without its caller");
        }
    }

    async fn freeze(&mut self) -> Result<()> {
        for uid in &self.pod_uids {
            let is_stopping = self.shared.update(uid, |pod| {
                pod.pauses.insert(self.number, self.interrupted.clone());
                pod.stops > 0
            });
            ensure!(!is_stopping, "pod {uid} is being stopped");
        }

        for uid in &self.pod_uids {
            self.shared.wait_until(uid, |pod| pod.starts == 0).await;
            if let Some(cgroup) = self.find_cgroup(uid).await? {
                self.cgroups.push((uid.clone(), cgroup));
            }
        }
        for (index, (_, cgroup)) in self.cgroups.iter().enumerate() {
            records::add(&self.shared.data_dir, self.number, index, cgroup)?;
        }

        loop {
            let mut are_all_frozen = true;
            for (uid, cgroup) in &self.cgroups {
                let freeze = |pod: &mut PodState| {
                    let first = || FrozenCgroup {
                        name: cgroup.clone(),
                        since: Instant::now(),
                        holders: BTreeSet::new(),
                    };
                    pod.frozen.get_or_insert_with(first).holders.insert(self.number);
                    self.freezer.freeze(cgroup)
                };
                let is_frozen = self.shared.inspect(uid, freeze);
                are_all_frozen &= is_frozen.map_err(|error| anyhow!("cgroup {cgroup}: {error}"))?;
            }
            if are_all_frozen {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// `None` if the pod runs no container. The runtime decides that, so that a wrong guess at a cgroup cannot pass for a pause.
    async fn find_cgroup(&self, uid: &str) -> Result<Option<String>> {
        let containers = self.shared.runtime.containers(Some(uid)).await?;
        if !containers.iter().any(|container| container.state() == ContainerState::ContainerRunning) {
            return Ok(None);
        }

        for cgroup in self.shared.names.in_every_qos_class(uid) {
            if self.freezer.has_processes(&cgroup)? {
                return Ok(Some(cgroup));
            }
        }
        bail!("the containers of pod {uid} are not in its cgroup below {}", self.shared.names.kubepods())
    }

    fn describe_timeout(&self) -> anyhow::Error {
        let is_starting = |uid: &&String| self.shared.inspect(uid, |pod| pod.starts > 0);
        match self.pod_uids.iter().find(is_starting) {
            Some(uid) => anyhow!("pod {uid} is still starting a container"),
            None if self.cgroups.is_empty() => anyhow!("the container runtime does not respond"),
            None => anyhow!("a process has not frozen in time; it may be waiting for a disk or a share"),
        }
    }

    /// Waits for the end of the pause. Returns whether the pods were frozen until its caller ended it.
    async fn hold(&self, end: &CancellationToken) -> Result<bool> {
        tokio::select! {
            biased;
            () = self.interrupted.cancelled() => return Ok(false),
            () = sleep_until(self.deadline) => return Ok(false),
            () = end.cancelled() => {}
        }

        // `skiff stop` thaws from a process of its own.
        for (_, cgroup) in &self.cgroups {
            if !self.freezer.is_freezing(cgroup).map_err(|error| anyhow!("cgroup {cgroup}: {error}"))? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Thaws the pods that have no other pause. The records stay if that fails.
    fn thaw(&mut self) -> io::Result<()> {
        let mut outcome = Ok(());
        for uid in std::mem::take(&mut self.pod_uids) {
            let thawed = self.shared.update(&uid, |pod| {
                pod.pauses.remove(&self.number);
                if let Some(frozen) = &mut pod.frozen {
                    frozen.holders.remove(&self.number);
                }
                let Some(frozen) = pod.frozen.take_if(|frozen| frozen.holders.is_empty()) else {
                    return Ok(());
                };

                let recovery = frozen.since.elapsed().clamp(MIN_RECOVERY, MAX_RECOVERY);
                pod.recovered_at = pod.recovered_at.max(Some(Instant::now() + recovery));
                self.freezer.thaw(&frozen.name)
            });
            outcome = outcome.and(thawed);
        }

        let recorded = std::mem::take(&mut self.cgroups).len();
        outcome?;
        records::remove(&self.shared.data_dir, self.number, recorded);
        Ok(())
    }
}

/// The task is dropped with its runtime if the process exits without waiting for it.
impl Drop for PauseTask {
    fn drop(&mut self) {
        if let Err(error) = self.thaw() {
            tracing::error!(%error, "failed to thaw a paused pod");
        }
    }
}
