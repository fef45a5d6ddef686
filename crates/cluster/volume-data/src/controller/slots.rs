//! The jobs that are running: whose turn it is, how far each has come, and stopping one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api_client::ObjectKey;
use api_client::workqueue::WorkQueue;
use offload::Mutex;
use pod_rules::volume_status::{Action, Activity};
use tokio::sync::watch;
use tokio::time::Instant;

use super::plan::Task;
use crate::protocol::describe_bytes;

/// One team can take only a part of the slots for requests.
const MAX_REQUESTS: usize = 4;
const MAX_REQUESTS_PER_NAMESPACE: usize = 2;
/// And a node has only one of them at a time.
const MAX_SCHEDULED: usize = 2;
const MAX_REPAIRS: usize = 8;
/// The delay after a job that has not cleaned up everything.
pub const CLEAN_INTERVAL: Duration = Duration::from_secs(15);
/// A report of progress is a write of the PVC, which causes a reconcile.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Why a job ends early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    #[error("cancelled")]
    Cancelled,
    /// Only a scheduled backup does. It is no failure.
    #[error("stopped for a restore or a move")]
    GivingWay,
}

struct Running {
    task: Task,
    namespace: String,
    node: String,
    step: &'static str,
    progress: Arc<AtomicU64>,
    /// The progress that the PVC shows, and since when.
    shown: (u64, Instant),
    stop: watch::Sender<Option<Stop>>,
}

#[derive(Default)]
struct State {
    /// By PV.
    running: BTreeMap<String, Running>,
    last_cleaned: BTreeMap<String, Instant>,
}

pub struct Slots {
    state: Mutex<State>,
    queue: WorkQueue<ObjectKey>,
}

/// A job's hold on its volume.
pub struct Slot {
    slots: Arc<Slots>,
    volume: String,
    /// The bytes that the current step has transferred.
    pub progress: Arc<AtomicU64>,
    stop: watch::Receiver<Option<Stop>>,
}

impl Slots {
    pub fn new(queue: WorkQueue<ObjectKey>) -> Arc<Slots> {
        Arc::new(Slots { state: Mutex::default(), queue })
    }

    pub fn take(self: &Arc<Self>, volume: &str, namespace: &str, node: &str, task: &Task) -> Option<Slot> {
        let mut state = self.state.lock();
        let peers = || {
            state
                .running
                .values()
                .filter(|other| std::mem::discriminant(&other.task) == std::mem::discriminant(task))
        };
        let has_turn = match task {
            Task::Request(_) => {
                peers().count() < MAX_REQUESTS
                    && peers().filter(|other| other.namespace == namespace).count()
                        < MAX_REQUESTS_PER_NAMESPACE
            }
            Task::ScheduledBackup => {
                peers().count() < MAX_SCHEDULED && peers().all(|other| other.node != node)
            }
            Task::Undo | Task::Clean | Task::SearchBackups => peers().count() < MAX_REPAIRS,
        };
        if !has_turn || state.running.contains_key(volume) {
            return None;
        }

        let (stop, stopped) = watch::channel(None);
        let progress = Arc::<AtomicU64>::default();
        let running = Running {
            task: task.clone(),
            namespace: namespace.to_owned(),
            node: node.to_owned(),
            step: "starting",
            progress: progress.clone(),
            shown: (0, Instant::now()),
            stop,
        };
        state.running.insert(volume.to_owned(), running);
        Some(Slot { slots: self.clone(), volume: volume.to_owned(), progress, stop: stopped })
    }

    /// `None` if the volume has no job. A job that only repairs has no activity to show.
    pub fn activity(&self, volume: &str) -> Option<Option<Activity>> {
        let mut state = self.state.lock();
        let running = state.running.get_mut(volume)?;
        let (request, action) = match &running.task {
            Task::Request(request) => (request.id.clone(), request.action),
            Task::ScheduledBackup => (String::new(), Action::Backup),
            Task::Undo | Task::Clean | Task::SearchBackups => return Some(None),
        };

        // Nobody waits for a scheduled backup.
        if running.shown.1.elapsed() >= PROGRESS_INTERVAL && !request.is_empty() {
            running.shown = (running.progress.load(Ordering::Relaxed), Instant::now());
        }
        let step = match running.shown.0 {
            0 => running.step.to_owned(),
            bytes => format!("{}: {} so far", running.step, describe_bytes(bytes)),
        };
        Some(Some(Activity { request, action, step, holds_pods: false }))
    }

    pub fn stop(&self, volume: &str, reason: Stop) {
        if let Some(running) = self.state.lock().running.get(volume)
            && (reason == Stop::Cancelled || running.task == Task::ScheduledBackup)
        {
            running.stop.send_replace(Some(reason));
        }
    }

    pub fn may_clean(&self, volume: &str) -> bool {
        self.state.lock().last_cleaned.get(volume).is_none_or(|time| time.elapsed() >= CLEAN_INTERVAL)
    }
}

impl Slot {
    pub fn set_step(&self, step: &'static str) {
        self.progress.store(0, Ordering::Relaxed);
        if let Some(running) = self.slots.state.lock().running.get_mut(&self.volume) {
            (running.step, running.shown) = (step, (0, Instant::now()));
        }
        self.slots.queue.add(ObjectKey::new("", &self.volume));
    }

    /// Delays the next attempt to clean up.
    pub fn cleaning_failed(&self) {
        let last_cleaned = &mut self.slots.state.lock().last_cleaned;
        last_cleaned.retain(|_, time| time.elapsed() < CLEAN_INTERVAL);
        last_cleaned.insert(self.volume.clone(), Instant::now());
    }

    pub async fn stopped(&self) -> Stop {
        let mut stop = self.stop.clone();
        let reason = stop.wait_for(Option::is_some).await.map(|reason| *reason);
        reason.ok().flatten().unwrap_or(Stop::Cancelled)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.slots.state.lock().running.remove(&self.volume);
        self.slots.queue.add(ObjectKey::new("", &self.volume));
    }
}
