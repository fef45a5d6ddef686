//! A prober: the task that runs one probe periodically, applies its thresholds and reports changes.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Probe as ProbeSpec};
use tokio::time::{Instant, sleep_until};

use super::{Outcome, ProbeCounts, ProbeLabels, Target, run_probe};
use crate::rules::lifecycle::ProbeKind;
use crate::shared::runtime::Runtime;
use crate::volumes::pod_pauses::PodPauser;

/// Periodic network probes wait for the next multiple of this, so that one wake-up of the process serves many. Commands
/// stay spread out, because they compete for CPU time.
const TICK: Duration = Duration::from_millis(500);
/// Upstream's `maxProbeRetries`.
const MAX_ATTEMPTS: u32 = 3;
/// The first readiness probe comes before most programs listen, so it is repeated after these delays. Upstream likewise
/// probes a container that is not ready at each sync of its pod.
const EARLY_RETRIES: [Duration; 3] =
    [Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(2)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Enough successes in a row.
    Success,
    /// Enough failures in a row.
    Failure,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ThresholdCounter {
    success_threshold: u32,
    failure_threshold: u32,
    last: Option<Verdict>,
    consecutive: u32,
}

impl ThresholdCounter {
    pub fn new(spec: &ProbeSpec) -> Self {
        let at_least_one =
            |value: Option<i32>, default| u32::try_from(value.unwrap_or(default)).unwrap_or(1).max(1);
        Self {
            success_threshold: at_least_one(spec.success_threshold, 1),
            failure_threshold: at_least_one(spec.failure_threshold, 3),
            last: None,
            consecutive: 0,
        }
    }

    /// Counts one result. Returns a verdict once its threshold is reached.
    pub fn record_result(&mut self, success: bool) -> Option<Verdict> {
        let verdict = if success { Verdict::Success } else { Verdict::Failure };
        if self.last == Some(verdict) {
            self.consecutive = self.consecutive.saturating_add(1);
        } else {
            self.last = Some(verdict);
            self.consecutive = 1;
        }

        let threshold = if success { self.success_threshold } else { self.failure_threshold };
        (self.consecutive >= threshold).then_some(verdict)
    }
}

pub(crate) struct Prober {
    pub kind: ProbeKind,
    pub container: Box<Container>,
    pub spec: Box<ProbeSpec>,
    /// The origin of the ticks.
    pub epoch: Instant,
    pub target: Target,
    /// How long ago the container was started.
    pub age: Duration,
    /// From 0 to 1: probes of many containers that start together spread out.
    pub jitter: f64,
    pub counts: ProbeCounts,
    pub labels: ProbeLabels,
    pub pauser: PodPauser,
    pub pod_uid: String,
}

impl Prober {
    /// A paused pod is not probed, and a probe that a pause has overtaken is repeated unless it succeeded.
    async fn probe_between_pauses(&self, runtime: &dyn Runtime) -> Outcome {
        loop {
            self.pauser.wait_until_recovered(&self.pod_uid).await;
            let started_at = Instant::now();
            let outcome = self.probe_with_retries(runtime).await;
            if outcome == Outcome::Success || !self.pauser.was_paused_since(&self.pod_uid, started_at) {
                return outcome;
            }
        }
    }

    /// A probe that could not be run is tried again at once, so that a hiccup of the runtime does not cost a whole period.
    async fn probe_with_retries(&self, runtime: &dyn Runtime) -> Outcome {
        let mut attempts = 1;
        loop {
            match run_probe(runtime, &self.container, &self.spec, &self.target).await {
                Outcome::Unknown(_) if attempts < MAX_ATTEMPTS => attempts += 1,
                outcome => return outcome,
            }
        }
    }

    /// Probes until the verdict is final. Calls `report` with each result other than a plain success, and each new
    /// verdict.
    pub async fn run(
        self,
        runtime: &dyn Runtime,
        mut report: impl FnMut(ProbeKind, Option<Verdict>, Option<Outcome>),
    ) {
        let seconds = |value: Option<i32>, default| {
            Duration::from_secs(u64::try_from(value.unwrap_or(default)).unwrap_or(0))
        };
        let period = seconds(self.spec.period_seconds, 10).max(Duration::from_secs(1));
        let delay = seconds(self.spec.initial_delay_seconds, 0).saturating_sub(self.age);
        // A new container is probed at once; the probes of one that ran before this kubelet are spread over the period.
        let spread = if self.age > period { period.mul_f64(self.jitter) } else { Duration::ZERO };
        let mut next = Instant::now() + delay + spread;

        let is_early = self.kind == ProbeKind::Readiness
            && self.spec.initial_delay_seconds.unwrap_or(0) == 0
            && self.age < period;
        let mut retries = if is_early { &EARLY_RETRIES[..] } else { &[] }.iter();

        let mut counter = ThresholdCounter::new(&self.spec);
        let mut reported = None;
        loop {
            sleep_until(next).await;
            // Boxed, so that a waiting prober does not hold the buffers of HTTP, TLS and gRPC clients.
            let outcome = Box::pin(self.probe_between_pauses(runtime)).await;

            if matches!(outcome, Outcome::Success | Outcome::Warning(_)) {
                retries = [].iter();
            }
            next = match retries.next().filter(|retry| **retry < period) {
                Some(retry) => Instant::now() + *retry,
                None if self.spec.exec.is_some() => (next + period).max(Instant::now()),
                None => next_tick(self.epoch, (next + period).max(Instant::now())),
            };

            self.counts.add(&self.labels, &outcome);
            let verdict = match outcome {
                Outcome::Success | Outcome::Warning(_) => counter.record_result(true),
                Outcome::Failure(_) => counter.record_result(false),
                Outcome::Unknown(_) => None,
            };

            let outcome = Some(outcome).filter(|outcome| *outcome != Outcome::Success);
            let new_verdict = verdict.filter(|verdict| reported != Some(*verdict));
            if new_verdict.is_some() {
                reported = new_verdict;
            }
            if new_verdict.is_some() || outcome.is_some() {
                report(self.kind, new_verdict, outcome);
            }

            // A started container stays started; one that is to be killed needs no more probing.
            if let (ProbeKind::Startup, Some(_)) | (ProbeKind::Liveness, Some(Verdict::Failure)) =
                (self.kind, verdict)
            {
                return;
            }
        }
    }
}

/// The first tick that is not before `due`.
fn next_tick(epoch: Instant, due: Instant) -> Instant {
    let late = u64::try_from((due - epoch).as_nanos() % TICK.as_nanos()).unwrap_or(0);
    if late == 0 { due } else { due + TICK - Duration::from_nanos(late) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdicts_need_enough_outcomes_in_a_row() {
        let spec =
            ProbeSpec { success_threshold: Some(2), failure_threshold: Some(3), ..ProbeSpec::default() };
        let mut counter = ThresholdCounter::new(&spec);
        let script = [true, true, false, false, true, false, false, false, false, true, true];
        let verdicts: Vec<_> = script.into_iter().map(|outcome| counter.record_result(outcome)).collect();
        use Verdict::{Failure, Success};
        let none = None;
        let expected = [
            none,
            Some(Success),
            none,
            none,
            none,
            none,
            none,
            Some(Failure),
            Some(Failure),
            none,
            Some(Success),
        ];
        assert_eq!(verdicts, expected);
    }

    #[test]
    fn probes_that_are_due_together_share_a_tick() {
        let epoch = Instant::now();
        let tick = |millis| (next_tick(epoch, epoch + Duration::from_millis(millis)) - epoch).as_millis();
        assert_eq!([10_000, 10_001, 10_499, 10_500].map(tick), [10_000, 10_500, 10_500, 10_500]);
    }
}
