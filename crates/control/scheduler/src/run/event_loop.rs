//! The event loop: applies changes, collects the outcomes of requests, and runs scheduling cycles.

use std::convert::Infallible;
use std::sync::Arc;

use pod_rules::partial::PartialPod;
use tokio::task::JoinError;
use tokio::time::Instant;

use super::requests::{Binding, Outcome};
use super::runner::Runner;
use crate::announce::Announcement;
use crate::metrics::{self, ALGORITHM_DURATION, Attempt};
use crate::panics::blame;
use crate::scheduler::Action;

/// The most concurrent API requests.
const MAX_IN_FLIGHT: usize = 128;
/// Scheduling cycles between yields to other tasks. A yield takes long in a busy process and leaves the CPU caches
/// cold.
const CYCLES_PER_YIELD: usize = 32;

impl Runner {
    pub(super) async fn run(&mut self) -> Infallible {
        // With only some of the pods known, a full node would seem to have capacity.
        self.nodes.synced().await;
        self.namespaces.synced().await;
        self.budgets.synced().await;
        self.services.synced().await;
        self.storage.wait_for_sync().await;
        self.pods.synced().await;

        loop {
            self.apply_changes().await;
            while let Some(finished) =
                self.requests.tasks.try_join_next().or_else(|| self.preparing.tasks.try_join_next())
            {
                self.finish_request(finished);
            }

            let now = Instant::now();
            self.scheduler.requeue_pods(now);
            let mut cycles = 0;
            while cycles < CYCLES_PER_YIELD && self.schedule_next(now) {
                cycles += 1;
            }
            metrics::set_pending(self.scheduler.pending_counts());

            if cycles == 0 {
                self.wait_for_work().await;
            } else {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Schedules the next pod. Returns false if there is none, or too many requests are in flight.
    fn schedule_next(&mut self, now: Instant) -> bool {
        if self.requests.tasks.len() >= MAX_IN_FLIGHT {
            return false;
        }

        let entropy = &self.context.entropy;
        let pick = |bound: usize| usize::try_from(entropy.below(bound as u64)).unwrap_or(0);
        let started = Instant::now();
        let Some(action) = self.scheduler.next(now, pick) else { return false };

        self.record_cycle(&action, started);
        let pod = action.pod().clone();
        blame("act", &pod, || match Announcement::of(&action) {
            Some(announcement) => self.announce(announcement, action),
            None => self.start_action(action),
        });
        true
    }

    fn record_cycle(&mut self, action: &Action, started: Instant) {
        let elapsed = started.elapsed();
        ALGORITHM_DURATION.with([]).observe_duration(elapsed);

        match action {
            Action::Bind { key, .. } => {
                let (queued, number) = self.scheduler.queue().history(key).unwrap_or((started, 1));
                self.attempts.insert(key.clone(), Attempt { started, queued, number });
            }
            Action::Report(report) | Action::Preempt { report, .. } => {
                let result = if report.reason == "Unschedulable" { "unschedulable" } else { "error" };
                metrics::record_attempt(&report.pending.profile.name, result, elapsed);
            }
        }
    }

    fn start_action(&mut self, action: Action) {
        match action {
            Action::Bind { key, pending, node, volumes, claims } => {
                self.reserve_claims(Binding { key, pending, node }, volumes, claims)
            }
            Action::Report(report) => self.report(report),
            Action::Preempt { report, victims, node } => self.preempt(report, victims, &node),
        }
    }

    /// Waits for a change, a response or a deadline.
    async fn wait_for_work(&mut self) {
        let due = [self.scheduler.next_due(), self.quarantine.next_due()].into_iter().flatten().min();
        let deadline = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };

        let finished = tokio::select! {
            biased;
            () = self.dirty.changed.notified() => None,
            Some(finished) = self.requests.tasks.join_next() => Some(finished),
            Some(finished) = self.preparing.tasks.join_next() => Some(finished),
            () = deadline => None,
        };

        if let Some(finished) = finished {
            self.finish_request(finished);
        }
    }

    fn finish_request(&mut self, finished: Result<(Arc<PartialPod>, Outcome), JoinError>) {
        match finished {
            Ok((pod, outcome)) => blame("finish", &pod, || self.handle_outcome(outcome)),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // Requests are only cancelled when the set is dropped.
            Err(error) => tracing::warn!(%error, "a scheduler request was cancelled"),
        }
    }

    fn handle_outcome(&mut self, outcome: Outcome) {
        match outcome {
            Outcome::Announced { action, is_required, result } => {
                self.continue_after_announcement(*action, is_required, result)
            }
            Outcome::Reserved { binding, volumes, reserved } => {
                self.continue_after_reserve(binding, volumes, reserved)
            }
            Outcome::Released { result: Ok(()), .. } => {}
            Outcome::Released { claim, result: Err(error) } => {
                tracing::warn!(%claim, %error, "failed to release ResourceClaim");
                self.scheduler.dra_mut().retry_pods_of(&claim);
            }
            Outcome::Prepared(binding) => self.bind_pod(binding),
            Outcome::Bind { binding, result } => self.finish_binding(binding, result),
            Outcome::Report { report, outcome } => {
                self.scheduler.report_finished(&report, outcome, Instant::now())
            }
            Outcome::PanicReported => {}
        }
    }
}
