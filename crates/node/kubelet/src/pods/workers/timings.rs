//! Measures how long a pod takes to start, and how long its worker is busy.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use tokio::time::Instant;

use crate::shared::metrics::{POD_START_DURATION, POD_START_TOTAL_DURATION, POD_WORKER_DURATION};

pub(super) struct PodTimings {
    admitted: Instant,
    /// Whether this kubelet has seen the pod Pending, and in no other phase since.
    is_starting: bool,
    /// Whether the pod has been in another phase than Pending.
    has_started: bool,
    /// Since when operations are in progress, and their `operation_type`.
    busy: Option<(Instant, &'static str)>,
}

impl PodTimings {
    pub fn new() -> Self {
        Self { admitted: Instant::now(), is_starting: false, has_started: false, busy: None }
    }

    /// Notes the pod's phase. A pod that ran before this kubelet, or that fails without running, has no start time.
    pub fn record_phase(&mut self, pod: &Pod, phase: Option<&str>, now: Timestamp) {
        if phase == Some("Pending") {
            self.is_starting = !self.has_started;
            return;
        }

        self.has_started = true;
        if std::mem::take(&mut self.is_starting) && matches!(phase, Some("Running" | "Succeeded")) {
            POD_START_DURATION.with([]).observe_duration(self.admitted.elapsed());
            if let Some(created) = &pod.metadata.creation_timestamp
                && let Ok(age) = Duration::try_from(now.duration_since(created.0))
            {
                POD_START_TOTAL_DURATION.with([]).observe_duration(age);
            }
        }
    }

    /// Notes whether operations are in progress. An uninterrupted series of them is what upstream calls a sync.
    pub fn record_operations(&mut self, in_progress: bool, terminating: bool) {
        match self.busy {
            None if in_progress => {
                let kind = match (terminating, self.has_started) {
                    (true, _) => "kill",
                    (false, false) => "create",
                    (false, true) => "sync",
                };
                self.busy = Some((Instant::now(), kind));
            }
            Some((since, kind)) if !in_progress => {
                POD_WORKER_DURATION.with([kind]).observe_duration(since.elapsed());
                self.busy = None;
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_first_start_that_this_kubelet_sees_is_timed() {
        let running = "Running";
        let pending = "Pending";
        for phases in
            [[pending, running, pending, running], [running; 4], [pending, "Failed", "Failed", "Failed"]]
        {
            let mut timings = PodTimings::new();
            for phase in phases {
                timings.record_phase(&Pod::default(), Some(phase), Timestamp::UNIX_EPOCH);
                tokio::time::advance(Duration::from_secs(3)).await;
            }
        }
        let text = instrumentation::KUBELET.page().text();
        assert!(text.contains("kubelet_pod_start_duration_seconds_count 1\n"), "{text}");
        assert!(text.contains("kubelet_pod_start_duration_seconds_sum 3"), "{text}");
    }
}
