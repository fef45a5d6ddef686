//! Graceful node shutdown: when logind announces a shutdown, terminates pods in groups, lowest priority first. The
//! groups and their grace periods are in `config::shutdown`.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::EventType;
use futures::future::join_all;
use host::system::logind::{Inhibitor, Logind, LogindPaths};
use k8s_openapi::api::core::v1::Pod;
use tokio::sync::watch;
use transport::retry::Backoff;

use crate::config::shutdown::ShutdownSettings;
use crate::rules::lifecycle::REJECTED;
use crate::rules::pod::{full_name, uid};
use crate::shared::events::EventRecorder;
use crate::shared::worker_registry::{Eviction, WorkerRegistry};

const TERMINATED_MESSAGE: &str = "Pod was terminated in response to imminent node shutdown.";
const REJECTED_MESSAGE: &str = "Pod was rejected as the node is shutting down.";
/// How long the machine waits for the final statuses, which are written only once containers have stopped.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const LOGIND_BACKOFF: Backoff = Backoff::from_millis(1_000, 300_000);

/// The rejection of a pod that has not started yet, during a shutdown.
pub(crate) fn shutdown_rejection(shutting_down: bool, pod: &Pod) -> Option<Eviction> {
    let has_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
    if !shutting_down || has_started {
        return None;
    }

    Some(Eviction {
        reason: "NodeShutdown".to_owned(),
        message: format!("{REJECTED}{REJECTED_MESSAGE}"),
        grace: Duration::ZERO,
        disruption_target: false,
    })
}

pub(crate) struct ShutdownManager {
    pub settings: ShutdownSettings,
    pub events: EventRecorder,
    pub workers: WorkerRegistry,
    /// Whether the machine is shutting down.
    pub shutting_down: watch::Sender<bool>,
}

impl ShutdownManager {
    pub async fn run(self) {
        let mut backoff = LOGIND_BACKOFF;
        loop {
            let error =
                match Logind::connect(&LogindPaths::default(), self.settings.total_grace_period()).await {
                    Ok(mut logind) => self.handle_events(&mut logind).await,
                    Err(error) => error,
                };
            tracing::warn!(%error, "graceful node shutdown is unavailable: failed to watch logind; retrying");
            // Without logind, a cancellation of the shutdown would never be seen.
            self.shutting_down.send_replace(false);
            backoff.wait().await;
        }
    }

    /// Handles shutdown events until the connection fails, and returns that error.
    pub async fn handle_events(&self, inhibitor: &mut dyn Inhibitor) -> io::Error {
        match self.try_handle_events(inhibitor).await {
            Ok(never) => match never {},
            Err(error) => error,
        }
    }

    async fn try_handle_events(&self, inhibitor: &mut dyn Inhibitor) -> io::Result<std::convert::Infallible> {
        inhibitor.hold().await?;
        let mut interrupting_event = None;
        loop {
            let is_shutdown = match interrupting_event.take() {
                Some(is_shutdown) => is_shutdown,
                None => inhibitor.next().await?,
            };

            let what = if is_shutdown { "event" } else { "cancellation" };
            let note = format!("Shutdown manager detected shutdown {what}");
            self.events.node_event(EventType::Normal, "NodeShutdown", note);
            self.shutting_down.send_replace(is_shutdown);

            if !is_shutdown {
                inhibitor.hold().await?;
                continue;
            }
            tokio::select! {
                () = self.terminate_pods() => inhibitor.release(),
                // The shutdown was cancelled: the remaining groups keep running.
                next = inhibitor.next() => interrupting_event = Some(next?),
            }
        }
    }

    async fn terminate_pods(&self) {
        let active = self.workers.active_pods();
        for (grace, pods) in self.settings.group_by_priority(active.clone()) {
            let all = join_all(pods.iter().map(|pod| self.terminate_pod(pod, grace)));
            if tokio::time::timeout(grace, all).await.is_err() {
                let pods = pods.iter().map(|pod| full_name(pod)).collect::<Vec<_>>().join(", ");
                tracing::warn!(
                    seconds = grace.as_secs(),
                    pods,
                    "not all of these pods terminated within their shutdown grace period"
                );
            }
        }

        let reported = join_all(active.iter().map(|pod| self.workers.wait_until_reported_terminal(uid(pod))));
        if tokio::time::timeout(STATUS_TIMEOUT, reported).await.is_err() {
            tracing::warn!("not all pod statuses were written before the shutdown");
        }
    }

    async fn terminate_pod(&self, pod: &Arc<Pod>, grace: Duration) {
        let eviction = Eviction {
            reason: "Terminated".to_owned(),
            message: TERMINATED_MESSAGE.to_owned(),
            grace,
            disruption_target: true,
        };
        if !self.workers.evict(uid(pod), eviction) {
            tracing::debug!(pod = full_name(pod), "pod is already gone or terminating");
        }

        // The next group may have the CSI driver that must unmount this pod's volumes.
        self.workers.wait_until_torn_down(uid(pod)).await;
    }
}
