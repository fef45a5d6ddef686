//! The pod lifecycle event generator (PLEG): wakes the workers of pods whose containers changed, and tracks the
//! runtime's health. Runtime events trigger a relist; without an event stream it relists every second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::rules::lifecycle::{RuntimePod, State};
use crate::shared::metrics::{PLEG_LAST_SEEN, PLEG_RELIST_DURATION, PLEG_RELIST_INTERVAL};
use crate::shared::runtime::{POD_UID, Runtime, RuntimeEvent};
use crate::shared::worker_registry::{Signal, WorkerRegistry};

const RELIST_INTERVAL: Duration = Duration::from_secs(1);
/// The relist interval with an event stream, in case an event is lost.
const EVENTED_RELIST_INTERVAL: Duration = Duration::from_secs(60);
const RECONNECT_BACKOFF: Backoff = Backoff::from_millis(50, 2000);
/// Backoff for resubscribing to an event stream that keeps closing, as CRI-O's does by default. Relisting continues
/// meanwhile.
const RESUBSCRIBE_BACKOFF: Backoff = Backoff::from_millis(1000, 60_000);
/// Backoff for relisting until the lists show an exit that an event reported.
const EXIT_RELIST_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), EXIT_TIMEOUT);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a runtime may be down, as it is while it starts, before that is logged as an error.
const OUTAGE_REPORT_DELAY: Duration = Duration::from_secs(10);
const OUTAGE_REPORT_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RuntimeHealth {
    /// The first request has not been sent yet, or is still waiting for its response.
    Unknown,
    /// It does not respond, with the error.
    Down(String),
    Up,
}

pub(crate) struct PlegOutput {
    pub health: watch::Sender<RuntimeHealth>,
    pub workers: WorkerRegistry,
}

pub(crate) async fn run(context: Context, runtime: Arc<dyn Runtime>, output: PlegOutput) {
    let mut backoff = RECONNECT_BACKOFF;
    let mut known = BTreeMap::new();
    let mut report_at = Instant::now() + OUTAGE_REPORT_DELAY;
    loop {
        let error = match runtime.version().await {
            Ok(_) => relist_until_error(&context, runtime.as_ref(), &output, &mut known).await,
            Err(error) => error,
        };

        let error = describe_runtime_error(&error);
        if output.health.send_replace(RuntimeHealth::Down(error.clone())) == RuntimeHealth::Up {
            tracing::warn!(error, "the container runtime is not responding");
            report_at = Instant::now() + OUTAGE_REPORT_DELAY;
        } else if Instant::now() >= report_at {
            tracing::error!(error, "the container runtime is down, so the node is not ready");
            report_at = Instant::now() + OUTAGE_REPORT_INTERVAL;
        }

        backoff.wait().await;
    }
}

fn describe_runtime_error(error: &cri::Error) -> String {
    if error.is_unimplemented() {
        return format!("the socket does not serve CRI v1; is the runtime's CRI plugin disabled? {error}");
    }
    error.to_string()
}

/// A sandbox or a container as the runtime lists it.
#[derive(PartialEq)]
struct Listed {
    pod_uid: String,
    state: ListedState,
}

/// With the number of the state in the CRI.
#[derive(Clone, Copy, PartialEq)]
enum ListedState {
    Sandbox(i32),
    Container(i32),
}

impl ListedState {
    /// A short-lived container may be listed as created and then as running after its exit event.
    fn has_exited(self) -> bool {
        match self {
            Self::Sandbox(state) => state == cri::messages::PodSandboxState::SandboxNotready as i32,
            Self::Container(state) => state == cri::messages::ContainerState::ContainerExited as i32,
        }
    }

    /// A worker looks at its pod after each of its own starts, and need not do so again.
    fn is_start_seen(self, id: &str, seen: &RuntimePod) -> bool {
        match self {
            Self::Sandbox(state) => {
                state == cri::messages::PodSandboxState::SandboxReady as i32
                    && seen.sandboxes.iter().any(|sandbox| sandbox.id == id && sandbox.ready)
            }
            Self::Container(state) => {
                state == cri::messages::ContainerState::ContainerRunning as i32
                    && seen
                        .containers
                        .iter()
                        .any(|container| container.id == id && container.state == State::Running)
            }
        }
    }
}

/// By ID.
type States = BTreeMap<String, Listed>;

/// Relists until a call to the runtime fails, and returns that error.
async fn relist_until_error(
    context: &Context,
    runtime: &dyn Runtime,
    output: &PlegOutput,
    known: &mut States,
) -> cri::Error {
    let stop = context.shutdown.child_token();
    let _unsubscribe_on_return = stop.clone().drop_guard();

    let mut events = None;
    let mut pending_exits = PendingExits::default();
    let mut resubscribe = RESUBSCRIBE_BACKOFF;
    let mut subscribe_at = Instant::now();
    let mut poll_until = Instant::now();
    let mut last_relist = None;

    loop {
        if events.is_none() && Instant::now() >= subscribe_at {
            match runtime.changes(&context.tasks, stop.clone()).await {
                Ok(stream) => events = Some(stream),
                Err(error) => {
                    tracing::debug!(%error, "no container events; relisting periodically");
                    subscribe_at = Instant::now() + resubscribe.next_delay();
                }
            }
            // A container that exited just before the subscription has no event, and the lists may not show it yet.
            poll_until = Instant::now() + EXIT_TIMEOUT;
        }

        let started = Instant::now();
        if let Some(last) = last_relist.replace(started) {
            PLEG_RELIST_INTERVAL.with([]).observe_duration(started - last);
        }
        let relisted = relist(runtime, output, known).await;
        PLEG_RELIST_DURATION.with([]).observe_duration(started.elapsed());
        if let Err(error) = relisted {
            return error;
        }

        PLEG_LAST_SEEN.with([]).set(context.clock.now().as_second() as f64);
        if *output.health.borrow() != RuntimeHealth::Up {
            output.health.send_replace(RuntimeHealth::Up);
            output.workers.raise_all(Signal::RuntimeRecovered);
        }

        pending_exits.remove_confirmed(known);
        let interval = if events.is_some() && Instant::now() > poll_until {
            EVENTED_RELIST_INTERVAL
        } else {
            RELIST_INTERVAL
        };
        let next = pending_exits.next_relist_delay().unwrap_or(interval).min(interval);
        tokio::select! {
            changed = next_urgent_event(&mut events) => match changed {
                Some(RuntimeEvent::Exited(id)) => pending_exits.add(id),
                Some(RuntimeEvent::Started | RuntimeEvent::Other) => {}
                None => {
                    events = None;
                    subscribe_at = Instant::now() + resubscribe.next_delay();
                }
            },
            () = tokio::time::sleep(next) => {}
        }

        // One relist serves all events that have arrived.
        while let Some(changed) = events.as_mut().and_then(|events| events.try_recv().ok()) {
            if let RuntimeEvent::Exited(id) = changed {
                pending_exits.add(id);
            }
        }
    }
}

/// Returns a start only after [`RELIST_INTERVAL`], and any other event at once. A worker observes its own starts, unless their
/// request has timed out, and a relist for each would cost the square of the number of pods.
async fn next_urgent_event(events: &mut Option<mpsc::Receiver<RuntimeEvent>>) -> Option<RuntimeEvent> {
    let Some(events) = events else { return std::future::pending().await };
    let mut event = events.recv().await;

    let deadline = Instant::now() + RELIST_INTERVAL;
    while event == Some(RuntimeEvent::Started) {
        let Ok(next) = tokio::time::timeout_at(deadline, events.recv()).await else { break };
        event = next;
    }
    event
}

/// Exits that events reported and that the lists do not show yet.
#[derive(Default)]
struct PendingExits {
    ids: BTreeMap<String, Instant>,
    /// Relists since the last exit event.
    relists: u32,
}

impl PendingExits {
    fn add(&mut self, id: String) {
        self.ids.insert(id, Instant::now() + EXIT_TIMEOUT);
        self.relists = 0;
    }

    fn remove_confirmed(&mut self, known: &States) {
        let now = Instant::now();
        self.ids.retain(|id, deadline| {
            *deadline > now && known.get(id).is_some_and(|listed| !listed.state.has_exited())
        });
        self.relists = self.relists.saturating_add(1);
    }

    fn next_relist_delay(&self) -> Option<Duration> {
        (!self.ids.is_empty()).then(|| EXIT_RELIST_BACKOFF.delay(self.relists))
    }
}

async fn relist(runtime: &dyn Runtime, output: &PlegOutput, known: &mut States) -> Result<(), cri::Error> {
    let mut current = States::new();
    for sandbox in runtime.sandboxes(None).await? {
        if let Some(uid) = sandbox.labels.get(POD_UID) {
            current.insert(
                sandbox.id,
                Listed { pod_uid: uid.clone(), state: ListedState::Sandbox(sandbox.state) },
            );
        }
    }
    for container in runtime.containers(None).await? {
        if let Some(uid) = container.labels.get(POD_UID) {
            current.insert(
                container.id,
                Listed { pod_uid: uid.clone(), state: ListedState::Container(container.state) },
            );
        }
    }

    let mut changed_pods = BTreeSet::new();
    for (id, listed) in &current {
        if known.get(id) != Some(listed)
            && !output
                .workers
                .observed_by_uid(&listed.pod_uid)
                .is_some_and(|pod| listed.state.is_start_seen(id, &pod))
        {
            changed_pods.insert(listed.pod_uid.clone());
        }
    }
    let gone = known.iter().filter(|(id, _)| !current.contains_key(*id));
    changed_pods.extend(gone.map(|(_, listed)| listed.pod_uid.clone()));

    *known = current;
    for uid in &changed_pods {
        output.workers.raise(uid, Signal::Runtime);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cri::messages::ContainerState::{self, ContainerCreated, ContainerExited, ContainerRunning};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn starts_share_one_relist_but_delay_no_exit() {
        let (sender, receiver) = mpsc::channel(8);
        let mut events = Some(receiver);
        let began = Instant::now();

        for event in [RuntimeEvent::Started, RuntimeEvent::Started, RuntimeEvent::Exited("c".to_owned())] {
            sender.send(event).await.unwrap();
        }
        assert_eq!(next_urgent_event(&mut events).await, Some(RuntimeEvent::Exited("c".to_owned())));
        assert_eq!(began.elapsed(), Duration::ZERO);

        for _ in 0..3 {
            sender.send(RuntimeEvent::Started).await.unwrap();
        }
        assert_eq!(next_urgent_event(&mut events).await, Some(RuntimeEvent::Started));
        assert_eq!(began.elapsed(), RELIST_INTERVAL);
        assert!(events.unwrap().is_empty());
    }

    #[test]
    fn only_a_start_that_the_worker_has_seen_wakes_no_worker() {
        use cri::messages::PodSandboxState::{SandboxNotready, SandboxReady};

        let created_at = jiff::Timestamp::UNIX_EPOCH;
        let sandbox = crate::rules::lifecycle::Sandbox {
            id: "s".to_owned(),
            ready: true,
            attempt: 0,
            created_at,
            ips: Vec::new(),
        };
        let seen = RuntimePod { sandboxes: vec![sandbox], containers: Vec::new() };

        assert!(ListedState::Sandbox(SandboxReady as i32).is_start_seen("s", &seen));
        assert!(!ListedState::Sandbox(SandboxReady as i32).is_start_seen("other", &seen));
        assert!(!ListedState::Sandbox(SandboxNotready as i32).is_start_seen("s", &seen));
        assert!(!ListedState::Container(ContainerRunning as i32).is_start_seen("c", &seen));
    }

    #[tokio::test]
    async fn an_exit_is_relisted_until_it_is_visible() {
        let listed = |state: ContainerState| {
            States::from([(
                "c".to_owned(),
                Listed { pod_uid: "u".to_owned(), state: ListedState::Container(state as i32) },
            )])
        };
        let mut pending_exits = PendingExits::default();
        pending_exits.add("c".to_owned());
        for state in [ContainerCreated, ContainerRunning] {
            pending_exits.remove_confirmed(&listed(state));
            assert!(pending_exits.next_relist_delay().is_some(), "{state:?}");
        }
        // The delay must not overflow, however many relists follow an exit.
        for _ in 0..1000 {
            pending_exits.remove_confirmed(&listed(ContainerExited));
        }
        assert_eq!(pending_exits.next_relist_delay(), None);
    }
}
