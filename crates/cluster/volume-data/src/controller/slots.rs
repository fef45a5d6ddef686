//! The jobs that are running: whose turn it is, how far each has come, and stopping one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::ObjectKey;
use api_client::workqueue::WorkQueue;
use offload::Mutex;
use pod_rules::volume_status::{Activity, Request};
use tokio::sync::watch;
use tokio::time::Instant;

use super::plan::{Chores, Task};
use super::turns::{self, Peer, Queue};
use crate::progress::Progress;

/// A report of progress is a write of the PVC, which causes a reconcile.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
const SCHEDULED_PROGRESS_INTERVAL: Duration = Duration::from_mins(1);
/// How many waiting volumes try at once when a job ends. The first may be kept out by its node or namespace.
const WOKEN_WAITERS: usize = 4;
/// In place of a chore's name: another volume's job is waiting for this one, so none begins.
const AWAITED: &str = "awaited";
const AWAIT_INTERVAL: Duration = Duration::from_millis(100);

/// Why a job ends early.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    #[error("cancelled")]
    Cancelled,
    /// Only a job that nobody has asked for does. It is no failure.
    #[error("stopped for a request")]
    GivingWay,
    /// Not a failure either.
    #[error("it was running when the snapshot was taken from which this cluster is restored")]
    Inherited,
}

/// Work that nothing in the record keeps from being repeated at once.
#[derive(Clone, Copy)]
pub enum Chore {
    Clean,
    List { has_failed: bool },
    Maintain,
}

impl Chore {
    pub fn interval(self) -> Duration {
        match self {
            Chore::Clean => Duration::from_secs(15),
            Chore::List { has_failed: true } => Duration::from_mins(1),
            Chore::List { has_failed: false } => Duration::from_mins(10),
            Chore::Maintain => Duration::from_mins(15),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Chore::Clean => "clean",
            Chore::List { .. } => "list",
            Chore::Maintain => "maintain",
        }
    }
}

struct Running {
    task: Task,
    namespace: String,
    node: String,
    started: Instant,
    step: &'static str,
    progress: Arc<Progress>,
    /// The progress that the PVC shows, and since when.
    shown: (Option<String>, Instant),
    stop: watch::Sender<Option<Stop>>,
    /// After a restart, that is not known.
    may_have_stopped_pods: bool,
}

#[derive(Default)]
struct State {
    /// By PV.
    running: BTreeMap<String, Running>,
    /// The PVs that wait for their turn, the longest first.
    waiting: Vec<(String, Queue)>,
    /// By PV and chore, until when.
    postponed: BTreeMap<(String, &'static str), Instant>,
}

pub struct Slots {
    state: Mutex<State>,
    queue: WorkQueue<ObjectKey>,
}

/// A job's hold on its volume.
pub struct Slot {
    slots: Arc<Slots>,
    volume: String,
    pub progress: Arc<Progress>,
    stop: watch::Receiver<Option<Stop>>,
}

impl Slots {
    pub fn new(queue: WorkQueue<ObjectKey>) -> Arc<Slots> {
        Arc::new(Slots { state: Mutex::default(), queue })
    }

    pub fn take(self: &Arc<Self>, volume: &str, namespace: &str, node: &str, task: &Task) -> Option<Slot> {
        let mut state = self.state.lock();
        let peers =
            state.running.values().filter(|other| other.task.queue() == task.queue()).map(|other| Peer {
                has_same_namespace: other.namespace == namespace,
                has_same_node: other.node == node,
                age: other.started.elapsed(),
            });
        // An interrupted job has had its turn.
        let has_turn =
            matches!(task, Task::Resume { .. }) || turns::has_turn(task.queue(), &Vec::from_iter(peers));
        let is_awaited =
            state.postponed.get(&(volume.to_owned(), AWAITED)).is_some_and(|until| *until > Instant::now());
        let waiter = (volume.to_owned(), task.queue());
        if !has_turn || is_awaited || state.running.contains_key(volume) {
            if !state.waiting.contains(&waiter) {
                state.waiting.push(waiter);
            }
            return None;
        }

        state.waiting.retain(|other| *other != waiter);
        Some(self.insert(&mut state, volume, namespace, node, task))
    }

    fn insert(
        self: &Arc<Self>,
        state: &mut State,
        volume: &str,
        namespace: &str,
        node: &str,
        task: &Task,
    ) -> Slot {
        let (stop, stopped) = watch::channel(None);
        let progress = Arc::<Progress>::default();
        let running = Running {
            task: task.clone(),
            namespace: namespace.to_owned(),
            node: node.to_owned(),
            started: Instant::now(),
            step: "starting",
            progress: progress.clone(),
            shown: (None, Instant::now()),
            stop,
            may_have_stopped_pods: *task == Task::Undo,
        };
        state.running.insert(volume.to_owned(), running);
        Slot { slots: self.clone(), volume: volume.to_owned(), progress, stop: stopped }
    }

    /// `None` if the volume has no job. A job that only repairs has no activity to show.
    pub fn activity(&self, volume: &str) -> Option<Option<Activity>> {
        let mut state = self.state.lock();
        let running = state.running.get_mut(volume)?;
        let Some((request, action)) = running.task.order() else { return Some(None) };

        // Nobody waits for a scheduled job.
        let interval = if request.is_empty() { SCHEDULED_PROGRESS_INTERVAL } else { PROGRESS_INTERVAL };
        if running.shown.1.elapsed() >= interval {
            running.shown = (running.progress.describe(), Instant::now());
        }
        let step = match &running.shown.0 {
            None => running.step.to_owned(),
            Some(progress) => format!("{}: {progress}", running.step),
        };
        Some(Some(Activity { request: request.to_owned(), action, step, holds_pods: false }))
    }

    /// Stops the volume's job, if `applies` to its task.
    pub fn stop(&self, volume: &str, reason: Stop, applies: impl FnOnce(&Task) -> bool) {
        if let Some(running) = self.state.lock().running.get(volume)
            && applies(&running.task)
        {
            running.stop.send_replace(Some(reason));
        }
    }

    /// Those that are not postponed.
    pub fn chores(&self, volume: &str) -> Chores {
        let state = self.state.lock();
        let is_allowed = |chore: Chore| {
            state
                .postponed
                .get(&(volume.to_owned(), chore.name()))
                .is_none_or(|until| *until <= Instant::now())
        };
        Chores {
            clean: is_allowed(Chore::Clean),
            list: is_allowed(Chore::List { has_failed: false }),
            maintain: is_allowed(Chore::Maintain),
        }
    }
}

impl Slot {
    /// Takes another volume of this namespace and node in this job's turn. `None` if a request has it.
    pub async fn take_companion(&self, volume: &str, request: Request) -> Option<Slot> {
        let awaited = (volume.to_owned(), AWAITED);
        loop {
            {
                let mut state = self.slots.state.lock();
                match state.running.get(volume) {
                    Some(other) if other.task.queue() == Queue::Requests => return None,
                    Some(other) if other.task.gives_way_to(request.action) => {
                        other.stop.send_replace(Some(Stop::GivingWay));
                    }
                    Some(_) => {}
                    None => {
                        let own = state.running.get(&self.volume)?;
                        let (namespace, node) = (own.namespace.clone(), own.node.clone());
                        state.postponed.remove(&awaited);
                        return Some(self.slots.insert(
                            &mut state,
                            volume,
                            &namespace,
                            &node,
                            &Task::Request(request),
                        ));
                    }
                }
                state.postponed.insert(awaited.clone(), Instant::now() + AWAIT_INTERVAL * 10);
            }
            tokio::time::sleep(AWAIT_INTERVAL).await;
        }
    }

    pub fn note_stopped_pods(&self) {
        if let Some(running) = self.slots.state.lock().running.get_mut(&self.volume) {
            running.may_have_stopped_pods = true;
        }
    }

    pub fn may_have_stopped_pods(&self) -> bool {
        self.slots.state.lock().running.get(&self.volume).is_some_and(|running| running.may_have_stopped_pods)
    }

    pub fn set_step(&self, step: &'static str) {
        self.progress.reset();
        if let Some(running) = self.slots.state.lock().running.get_mut(&self.volume) {
            (running.step, running.shown) = (step, (None, Instant::now()));
        }
        self.slots.queue.add(ObjectKey::new("", &self.volume));
    }

    /// Keeps a chore from running again for its interval.
    pub fn postpone(&self, chore: Chore) {
        let now = Instant::now();
        let postponed = &mut self.slots.state.lock().postponed;
        postponed.retain(|_, until| *until > now);
        postponed.insert((self.volume.clone(), chore.name()), now + chore.interval());
    }

    pub fn is_stopped(&self) -> bool {
        self.stop.borrow().is_some()
    }

    pub async fn stopped(&self) -> Stop {
        let mut stop = self.stop.clone();
        let reason = stop.wait_for(Option::is_some).await.map(|reason| *reason);
        reason.ok().flatten().unwrap_or(Stop::Cancelled)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut state = self.slots.state.lock();
        let freed = state.running.remove(&self.volume).map(|running| running.task.queue());
        let next = state.waiting.extract_if(.., |(_, queue)| Some(*queue) == freed).take(WOKEN_WAITERS);
        let next = Vec::from_iter(next);
        drop(state);

        for (volume, _) in next {
            self.slots.queue.add(ObjectKey::new("", &volume));
        }
        self.slots.queue.add(ObjectKey::new("", &self.volume));
    }
}
