//! Stops containers: the preStop hook, the stop signal, and SIGKILL when the grace period is over.

use std::time::Duration;

use api_client::events::EventType;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;

use super::{RuntimeManager, hooks};
use crate::rules::pod::{find_container, uid};
use crate::rules::podspec::stop_signal::{self, StopSignal};
use crate::shared::runtime::Runtime;

/// The minimum grace period after the preStop hook, in seconds.
const MIN_STOP_SECONDS: i64 = 2;

pub(crate) struct KillRequest {
    pub name: String,
    pub id: String,
    pub grace: Duration,
    /// For the event.
    pub message: String,
    /// The container is already stopping: the preStop hook is not run again.
    pub is_already_stopping: bool,
    /// All containers restart, which leaves no time for the preStop hook.
    pub skips_hook: bool,
}

impl RuntimeManager {
    /// Runs the preStop hook, sends the stop signal, and kills the container when the grace period is over.
    pub async fn kill_container(&self, pod: &Pod, kill: &KillRequest, pod_ip: &str) -> anyhow::Result<()> {
        let KillRequest { name, id, grace, is_already_stopping, .. } = kill;
        let _stop = self.pauser.begin_stop(uid(pod)).await;
        let started_at = Instant::now();
        if !is_already_stopping {
            self.begin_termination(pod, kill, pod_ip).await;
        }

        // The hook's time counts against the grace period, as in upstream's `killContainer`.
        let grace_left = grace.saturating_sub(started_at.elapsed());
        let signal = find_container(pod, name).and_then(|container| stop_signal::of(&container));
        Ok(stop_with_signal(self.runtime.as_ref(), id, signal, grace_left).await?)
    }

    /// Records the `Killing` event and runs the preStop hook.
    pub async fn begin_termination(&self, pod: &Pod, kill: &KillRequest, pod_ip: &str) {
        let _stop = self.pauser.begin_stop(uid(pod)).await;
        self.events.container_event(pod, &kill.name, EventType::Normal, "Killing", &kill.message);
        if kill.skips_hook {
            return;
        }

        let Some(container) = find_container(pod, &kill.name) else { return };
        let Some(hook) = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref())
        else {
            return;
        };

        let run = hooks::run(self.runtime.as_ref(), &container, &kill.id, pod_ip, hook, kill.grace);
        match tokio::time::timeout(kill.grace, run).await {
            Ok(Ok(None)) => {}
            Ok(Ok(Some(note))) => {
                self.events.pod_event(pod, EventType::Warning, "LifecycleHTTPFallback", note)
            }
            Ok(Err(error)) => {
                tracing::warn!(container = kill.name, %error, "preStop hook failed");
                let note = "PreStopHook failed";
                self.events.container_event(pod, &kill.name, EventType::Warning, "FailedPreStopHook", note);
            }
            Err(_) => {
                tracing::warn!(container = kill.name, "preStop hook did not complete within the grace period")
            }
        }
    }
}

/// Stops a container with `signal` instead of its image's, and with SIGKILL after `grace_left`.
pub(crate) async fn stop_with_signal(
    runtime: &dyn Runtime,
    id: &str,
    signal: Option<StopSignal>,
    grace_left: Duration,
) -> Result<(), cri::Error> {
    // The CRI takes whole seconds, so round up.
    let whole_seconds = i64::try_from(grace_left.as_secs_f64().ceil() as u64).unwrap_or(i64::MAX);
    let seconds = whole_seconds.max(MIN_STOP_SECONDS);

    let Some(signal) = signal else {
        return runtime.stop_container(id, seconds).await;
    };
    match runtime.signal_container(id, signal.number, Duration::from_secs(seconds.unsigned_abs())).await {
        Ok(()) => runtime.stop_container(id, 0).await,
        Err(error) if error.is_unimplemented() => runtime.stop_container(id, seconds).await,
        Err(error) => Err(error),
    }
}
