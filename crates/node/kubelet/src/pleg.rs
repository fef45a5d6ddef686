//! The pod lifecycle event generator (PLEG): wakes the workers of pods whose containers changed, and tracks the
//! runtime's health. Runtime events trigger a relist; without an event stream it relists every second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::metrics::{PLEG_LAST_SEEN, PLEG_RELIST_DURATION, PLEG_RELIST_INTERVAL};
use crate::runtime::{Changed, POD_UID, Runtime};
use crate::worker_registry::{Signal, WorkerRegistry};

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
    /// It has not responded yet, or stopped responding, with the error.
    Down(String),
    Up,
}

pub(crate) struct PlegOutput {
    pub health: watch::Sender<RuntimeHealth>,
    pub workers: WorkerRegistry,
}

pub(crate) async fn follow(context: Context, runtime: Arc<dyn Runtime>, output: PlegOutput) {
    let mut backoff = RECONNECT_BACKOFF;
    let mut known = BTreeMap::new();
    let mut report_at = Instant::now() + OUTAGE_REPORT_DELAY;
    loop {
        let error = match runtime.version().await {
            Ok(_) => connected(&context, runtime.as_ref(), &output, &mut known).await,
            Err(error) => error,
        };
        let error = describe(&error);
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

fn describe(error: &cri::Error) -> String {
    if error.is_unimplemented() {
        return format!("the socket does not serve CRI v1; is the runtime's CRI plugin disabled? {error}");
    }
    error.to_string()
}

/// The pod UID and state of each container and sandbox, by ID.
type States = BTreeMap<String, (String, i32)>;

/// Relists until a call to the runtime fails, and returns that error.
async fn connected(
    context: &Context,
    runtime: &dyn Runtime,
    output: &PlegOutput,
    known: &mut States,
) -> cri::Error {
    let stop = context.shutdown.child_token();
    let _ends_with_us = stop.clone().drop_guard();
    let mut events = None;
    let mut ending = PendingExits::default();
    let mut resubscribe = RESUBSCRIBE_BACKOFF;
    let mut subscribe_at = Instant::now();
    let mut settled = Instant::now();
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
            settled = Instant::now() + EXIT_TIMEOUT;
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
        ending.settle(known);
        let usual = if events.is_some() && Instant::now() > settled {
            EVENTED_RELIST_INTERVAL
        } else {
            RELIST_INTERVAL
        };
        let next = ending.next().unwrap_or(usual).min(usual);
        tokio::select! {
            changed = receive(&mut events) => match changed {
                Some(Changed::Ended(id)) => ending.add(id),
                Some(Changed::Other) => {}
                None => (events, subscribe_at) = (None, Instant::now() + resubscribe.next_delay()),
            },
            () = tokio::time::sleep(next) => {}
        }
        // One relist serves all events that have arrived.
        while let Some(changed) = events.as_mut().and_then(|events| events.try_recv().ok()) {
            if let Changed::Ended(id) = changed {
                ending.add(id);
            }
        }
    }
}

async fn receive(events: &mut Option<mpsc::Receiver<Changed>>) -> Option<Changed> {
    match events {
        Some(events) => events.recv().await,
        None => std::future::pending().await,
    }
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

    fn settle(&mut self, known: &States) {
        let now = Instant::now();
        self.ids.retain(|id, limit| *limit > now && known.get(id).is_some_and(|(_, state)| !is_over(*state)));
        self.relists = self.relists.saturating_add(1);
    }

    fn next(&self) -> Option<Duration> {
        (!self.ids.is_empty()).then(|| EXIT_RELIST_BACKOFF.delay(self.relists))
    }
}

/// Sandbox states are negative here to tell them from container states: -2 is NotReady. A short-lived container may be
/// listed as created and then as running after its exit event.
fn is_over(state: i32) -> bool {
    state == cri::messages::ContainerState::ContainerExited as i32 || state == -2
}

async fn relist(runtime: &dyn Runtime, output: &PlegOutput, known: &mut States) -> Result<(), cri::Error> {
    let mut seen = States::new();
    for sandbox in runtime.sandboxes(None).await? {
        if let Some(uid) = sandbox.labels.get(POD_UID) {
            seen.insert(sandbox.id, (uid.clone(), -1 - sandbox.state));
        }
    }
    for container in runtime.containers(None).await? {
        if let Some(uid) = container.labels.get(POD_UID) {
            seen.insert(container.id, (uid.clone(), container.state));
        }
    }
    let mut changed = BTreeSet::new();
    for (id, now) in &seen {
        if known.get(id) != Some(now) {
            changed.insert(now.0.clone());
        }
    }
    let gone = known.iter().filter(|(id, _)| !seen.contains_key(*id));
    changed.extend(gone.map(|(_, (uid, _))| uid.clone()));
    *known = seen;
    for uid in &changed {
        output.workers.raise(uid, Signal::Runtime);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use cri::messages::ContainerState::{self, ContainerCreated, ContainerExited, ContainerRunning};

    use super::*;

    #[tokio::test]
    async fn an_exit_is_relisted_until_it_is_visible() {
        let listed = |state: ContainerState| States::from([("c".to_owned(), ("u".to_owned(), state as i32))]);
        let mut ending = PendingExits::default();
        ending.add("c".to_owned());
        for state in [ContainerCreated, ContainerRunning] {
            ending.settle(&listed(state));
            assert!(ending.next().is_some(), "{state:?}");
        }
        // The delay must not overflow, however many relists follow an exit.
        for _ in 0..1000 {
            ending.settle(&listed(ContainerExited));
        }
        assert_eq!(ending.next(), None);
    }
}
