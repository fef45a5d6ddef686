//! Leader election with a Lease. Another candidate takes over when the leader stops renewing, or at once when the
//! leader releases the Lease at shutdown. Expiry is measured in locally observed time, because clocks differ between
//! machines.
//!
//! Each renewal waits for an fsync. A holder whose renewals are slow therefore writes a longer duration into the Lease, which
//! candidates honour, as client-go's do. It is back to normal a few renewals after the disk is. Until the longer duration is
//! confirmed, a leader with a [`WriteGate`] pauses; any other stops.
//!
//! Leases are never deleted: one without a holder keeps its count of transitions.

mod write_gate;

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use kube::api::PostParams;
use small_code::SpawnBoxedInSet;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio::time::error::Elapsed;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::write_gate::WriteGate;
use crate::{Api, Context};

/// The lease duration, renew deadline and retry period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Candidates take a Lease over when it was not renewed for this long.
    pub duration: Duration,
    /// A leader that cannot renew for this long stops leading.
    pub renew_deadline: Duration,
    /// Between attempts to acquire or renew.
    pub retry: Duration,
}

impl Default for Timing {
    /// Upstream's defaults.
    fn default() -> Self {
        Self {
            duration: Duration::from_secs(15),
            renew_deadline: Duration::from_secs(10),
            retry: Duration::from_secs(2),
        }
    }
}

/// The most that a retry period is extended at random, as a fraction.
const JITTER: f64 = 0.2;
/// The most that slow renewals add to a Lease's duration.
const MAX_EXTENSION: Duration = Duration::from_secs(45);
/// How long past its deadline a leader with a [`WriteGate`] waits for a renewal. After a longer outage the nodes' grace period
/// would be nearly over, and restarting the component resets it.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// How long before a successor could start a leader stops, at the latest.
const MIN_SAFETY_MARGIN: Duration = Duration::from_secs(1);
/// Long enough for an election in etcd.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// A timing that would allow two leaders at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TimingError {
    /// The old leader would continue after a new one has started.
    #[error("the lease duration must be greater than the renew deadline")]
    Duration,
    /// The deadline would come before the second attempt.
    #[error("the renew deadline must be greater than 1.2 times the retry period")]
    Deadline,
    /// A value is zero.
    #[error("lease duration (whole seconds), renew deadline and retry period must be greater than zero")]
    Zero,
}

impl Timing {
    /// Validates the timing.
    pub fn validate(self) -> Result<Timing, TimingError> {
        if self.duration.as_secs() == 0 || self.renew_deadline.is_zero() || self.retry.is_zero() {
            return Err(TimingError::Zero);
        }
        if self.duration <= self.renew_deadline {
            return Err(TimingError::Duration);
        }
        if self.renew_deadline <= self.retry.mul_f64(1.0 + JITTER) {
            return Err(TimingError::Deadline);
        }
        Ok(self)
    }
}

/// A Lease's spec, and when this candidate first saw it.
struct ObservedSpec {
    spec: LeaseSpec,
    since: Instant,
}

/// The fields of a Lease that stay the same while one candidate holds it without a break.
#[derive(PartialEq)]
struct Term {
    acquire_time: MicroTime,
    transitions: i32,
}

/// Why a leader stopped renewing its Lease.
enum RenewalEnd {
    /// The leader has finished its work, and still holds the Lease.
    Finished,
    Lost,
}

/// A candidate for a Lease.
pub struct Candidate {
    context: Context,
    api: Api<Lease>,
    name: String,
    identity: String,
    timing: Timing,
    observed: Option<ObservedSpec>,
    /// The Lease as this candidate wrote it last, while it holds it.
    written: Option<Lease>,
    /// Whether the last attempt failed and was logged.
    failing: bool,
    /// How long attempts have taken lately. It rises at once, and falls by halves.
    latency: Duration,
    /// Until when the last successful attempt allows this candidate to lead.
    may_lead_until: Instant,
    /// Set if all that the leader does passes through it.
    gate: Option<WriteGate>,
}

/// The result of an attempt to acquire or renew a Lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// This candidate holds it.
    Held,
    /// Another candidate holds it, until this time unless it renews.
    Others(Instant),
    /// The API server is unreachable, or the write conflicted.
    Unknown,
}

impl Candidate {
    /// A candidate for `namespace/name` that calls itself `identity`, which must be unique among the candidates.
    pub fn new(context: Context, namespace: &str, name: &str, identity: String) -> Self {
        let api = Api::namespaced(context.client.clone(), namespace);
        let name = name.to_owned();
        let timing = Timing::default();
        Self {
            context,
            api,
            name,
            identity,
            timing,
            observed: None,
            written: None,
            failing: false,
            latency: Duration::ZERO,
            may_lead_until: Instant::now(),
            gate: None,
        }
    }

    /// Overrides the default timing.
    #[must_use]
    pub fn timing(self, timing: Timing) -> Self {
        Self { timing, ..self }
    }

    /// Waits until this candidate leads; `None` after the shutdown.
    pub async fn lead(mut self) -> Option<Leadership> {
        let shutdown = self.context.shutdown.clone();
        let lease = self.name.clone();
        tracing::info!(lease, identity = self.identity, "waiting to acquire the leader lease");
        // An attempt is never cancelled: it may have acquired the Lease, which must then be released.
        while self.attempt().await != Attempt::Held || self.needs_longer_lease() {
            shutdown.run_until_cancelled(tokio::time::sleep(self.jittered_retry_period())).await?;
        }
        tracing::info!(lease, identity = self.identity, "leading");
        self.open_gate();

        let leading = shutdown.child_token();
        let lost = CancellationToken::new();
        let finished = CancellationToken::new();
        let mut renewal = JoinSet::new();
        renewal.spawn_boxed({
            let leading = leading.clone();
            let lost = lost.clone();
            let finished = finished.clone();
            async move {
                match self.renew_until_lost(&finished).await {
                    RenewalEnd::Finished => Some(self),
                    RenewalEnd::Lost => {
                        self.close_gate();
                        lost.cancel();
                        leading.cancel();
                        None
                    }
                }
            }
        });
        Some(Leadership { leading, lost, finished, renewal })
    }

    /// Renews the Lease until `finished` is cancelled or the Lease is lost.
    async fn renew_until_lost(&mut self, finished: &CancellationToken) -> RenewalEnd {
        let shutdown = self.context.shutdown.clone();
        let mut term = self.term();
        let mut renewal_due = Instant::now() + self.timing.renew_deadline + self.extension();
        let mut next_attempt = Instant::now() + self.timing.retry.saturating_sub(self.latency);

        loop {
            let deadline = self.may_lead_until;
            let end_of_pause = match self.gate {
                Some(_) => renewal_due + MAX_PAUSE,
                None => deadline,
            };
            let giving_up = async {
                tokio::time::sleep_until(deadline).await;
                shutdown.run_until_cancelled(tokio::time::sleep_until(end_of_pause)).await;
            };
            let renewal = async {
                finished.run_until_cancelled(tokio::time::sleep_until(next_attempt)).await?;
                next_attempt = Instant::now() + self.timing.retry;
                Some(self.attempt().await)
            };

            let attempt = tokio::select! {
                biased;
                attempt = renewal => attempt,
                () = giving_up => break,
            };
            match attempt {
                None => return RenewalEnd::Finished,
                Some(Attempt::Unknown) => continue,
                Some(Attempt::Others(_)) => break,
                Some(Attempt::Held) => {}
            }

            // Unlike the right to lead, the wait may use an extension that the Lease does not have yet.
            let due = Instant::now() + self.timing.renew_deadline + self.extension();
            renewal_due = due.max(self.may_lead_until);

            let late = deadline.elapsed();
            if !late.is_zero() {
                // Another candidate may have led and released the Lease meanwhile. The writes that were held back are then stale.
                if self.term() != term {
                    break;
                }
                tracing::warn!(
                    lease = self.name,
                    "the leader lease was renewed {late:.1?} late; writes were held back"
                );
            }
            term = self.term();
            self.open_gate();
        }

        tracing::error!(lease = self.name, identity = self.identity, "lost the leader lease");
        RenewalEnd::Lost
    }

    fn term(&self) -> Option<Term> {
        let spec = self.written.as_ref()?.spec.as_ref()?;
        Some(Term {
            acquire_time: spec.acquire_time.clone()?,
            transitions: spec.lease_transitions.unwrap_or(0),
        })
    }

    fn max_pause(&self) -> Duration {
        if self.gate.is_some() { MAX_PAUSE } else { Duration::ZERO }
    }

    fn open_gate(&self) {
        if let Some(gate) = &self.gate {
            gate.open_until(self.may_lead_until);
        }
    }

    fn close_gate(&self) {
        if let Some(gate) = &self.gate {
            gate.close();
        }
    }

    /// Whether the Lease that was just written would expire during the next renewal. Its duration was chosen before that write
    /// revealed how slow writes are.
    fn needs_longer_lease(&self) -> bool {
        Instant::now() + self.extension() / 2 > self.may_lead_until
    }

    /// What is added to the Lease's duration and to timeouts, in the whole seconds that a Lease can hold.
    fn extension(&self) -> Duration {
        if self.latency <= self.timing.retry / 2 {
            return Duration::ZERO;
        }
        Duration::from_secs((3 * self.latency).as_secs()).min(MAX_EXTENSION)
    }

    /// How long to wait after another holder's Lease has expired. While reads are slow, a paused holder's renewal may be on its way.
    fn takeover_delay(&self, read_time: Duration) -> Duration {
        let is_slow = self.latency.max(read_time) > self.timing.retry / 2;
        if is_slow && self.gate.is_some() { MAX_PAUSE + MAX_EXTENSION } else { Duration::ZERO }
    }

    /// The retry period plus up to a fifth, so that candidates do not run in lockstep.
    pub fn jittered_retry_period(&self) -> Duration {
        self.timing.retry.mul_f64(1.0 + JITTER * self.context.entropy.unit_f64())
    }

    /// One attempt to acquire or renew. Most callers want [`Candidate::lead`].
    pub async fn attempt(&mut self) -> Attempt {
        let Timing { duration, renew_deadline, .. } = self.timing;
        let extension = self.extension();
        let began = Instant::now();
        let timeout = renew_deadline + extension + self.max_pause();
        let outcome = tokio::time::timeout(timeout, self.try_acquire_or_renew()).await;
        self.latency = began.elapsed().max(self.latency / 2);

        let attempt = self.report_failure(outcome).unwrap_or(Attempt::Unknown);
        if attempt == Attempt::Held {
            // As in client-go, the deadline counts from the response. But a successor may count from the request.
            let latest = began + duration.saturating_sub(MIN_SAFETY_MARGIN).max(renew_deadline);
            self.may_lead_until = (Instant::now() + renew_deadline).min(latest) + extension;
        }
        attempt
    }

    /// Reads who holds the Lease, and writes nothing. The name is empty if nobody does, and `None` if that is unknown.
    pub async fn read_holder(&mut self) -> Option<String> {
        let outcome = tokio::time::timeout(READ_TIMEOUT, self.read()).await;
        let lease = self.report_failure(outcome)?;

        let holder =
            lease.as_ref().and_then(|lease| lease.spec.as_ref()?.holder_identity.clone()).unwrap_or_default();
        self.written = if holder == self.identity { lease } else { None };
        Some(holder)
    }

    /// Logs the first of a series of failures.
    fn report_failure<T>(&mut self, outcome: Result<kube::Result<T>, Elapsed>) -> Option<T> {
        let error = match outcome {
            Ok(Ok(result)) => {
                self.failing = false;
                return Some(result);
            }
            Ok(Err(kube::Error::Api(status))) if status.code == 409 => return None,
            Ok(Err(error)) => error.to_string(),
            Err(_) => {
                // An API server that does not respond would not take a release either.
                self.written = None;
                "the API server did not respond in time; it may be down, or its disk may be slow".to_owned()
            }
        };

        if !std::mem::replace(&mut self.failing, true) {
            tracing::warn!(lease = self.name, %error, "failed to update the lease; retrying");
        }
        None
    }

    /// Clears the holder if the Lease is unchanged since our last write, so that other candidates need not wait for it
    /// to expire. Must not run during an attempt.
    pub async fn release(&mut self) {
        let Some(mut lease) = self.written.take() else { return };
        let now = MicroTime(self.context.clock.now());
        lease.spec = Some(LeaseSpec {
            // Validation requires a positive duration, so client-go's `release` writes 1 too.
            lease_duration_seconds: Some(1),
            acquire_time: Some(now.clone()),
            renew_time: Some(now),
            lease_transitions: lease.spec.and_then(|held| held.lease_transitions),
            ..LeaseSpec::default()
        });

        let parameters = PostParams::default();
        let releasing = self.api.replace(&self.name, &parameters, &lease);
        match tokio::time::timeout(self.timing.renew_deadline, releasing).await {
            Ok(Ok(_)) => {
                tracing::info!(lease = self.name, identity = self.identity, "released the lease")
            }
            Ok(Err(error)) => {
                tracing::warn!(lease = self.name, %error, "failed to release the lease; it will expire")
            }
            Err(_) => tracing::info!(lease = self.name, "failed to release the lease; it will expire"),
        }
    }

    async fn read(&mut self) -> kube::Result<Option<Lease>> {
        let lease = self.api.get_opt(&self.name).await?;
        let spec = lease.as_ref().and_then(|lease| lease.spec.clone()).unwrap_or_default();
        if self.observed.as_ref().is_none_or(|observed| observed.spec != spec) {
            self.observed = Some(ObservedSpec { spec, since: Instant::now() });
        }
        Ok(lease)
    }

    async fn try_acquire_or_renew(&mut self) -> kube::Result<Attempt> {
        // As in client-go's `tryAcquireOrRenew`, a holder skips the read, which on a slow etcd takes as long as the write.
        if let Some(mut lease) = self.written.clone() {
            lease.spec = Some(self.spec_as_holder(lease.spec.as_ref()));
            match self.api.replace(&self.name, &PostParams::default(), &lease).await {
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
                renewed => {
                    self.written = Some(renewed?);
                    return Ok(Attempt::Held);
                }
            }
        }

        let read_began = Instant::now();
        let Some(mut lease) = self.read().await? else {
            let lease = Lease {
                metadata: ObjectMeta { name: Some(self.name.clone()), ..ObjectMeta::default() },
                spec: Some(self.spec_as_holder(None)),
            };
            self.written = Some(self.api.create(&PostParams::default(), &lease).await?);
            return Ok(Attempt::Held);
        };

        let spec = lease.spec.clone().unwrap_or_default();
        let holder = spec.holder_identity.as_deref().unwrap_or("");
        let unchanged_since = self.observed.as_ref().map_or_else(Instant::now, |observed| observed.since);
        let takeover_after = self.honoured_duration(&spec) + self.takeover_delay(read_began.elapsed());
        if !holder.is_empty() && holder != self.identity && unchanged_since.elapsed() < takeover_after {
            self.written = None;
            return Ok(Attempt::Others(unchanged_since + takeover_after));
        }

        lease.spec = Some(self.spec_as_holder(Some(&spec)));
        // The resourceVersion of what was read makes this a compare-and-swap.
        self.written = Some(self.api.replace(&self.name, &PostParams::default(), &lease).await?);
        Ok(Attempt::Held)
    }

    /// The duration that a Lease states, limited to what this candidate could have written itself.
    fn honoured_duration(&self, spec: &LeaseSpec) -> Duration {
        let seconds = spec.lease_duration_seconds.unwrap_or(0).try_into().unwrap_or(0);
        Duration::from_secs(seconds).clamp(self.timing.duration, self.timing.duration + MAX_EXTENSION)
    }

    fn spec_as_holder(&self, before: Option<&LeaseSpec>) -> LeaseSpec {
        let now = MicroTime(self.context.clock.now());
        let term = match before {
            Some(before) if before.holder_identity.as_deref() == Some(&self.identity) => Term {
                acquire_time: before.acquire_time.as_ref().unwrap_or(&now).clone(),
                transitions: before.lease_transitions.unwrap_or(0),
            },
            Some(before) => {
                Term { acquire_time: now.clone(), transitions: before.lease_transitions.unwrap_or(0) + 1 }
            }
            None => Term { acquire_time: now.clone(), transitions: 0 },
        };

        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from((self.timing.duration + self.extension()).as_secs()).ok(),
            acquire_time: Some(term.acquire_time),
            renew_time: Some(now),
            lease_transitions: Some(term.transitions),
            ..LeaseSpec::default()
        }
    }
}

/// A held Lease, renewed in the background. If dropped, the Lease expires as if the leader had crashed.
pub struct Leadership {
    leading: CancellationToken,
    lost: CancellationToken,
    finished: CancellationToken,
    /// Returns the candidate when asked to finish, or `None` if leadership was lost.
    renewal: JoinSet<Option<Candidate>>,
}

impl Leadership {
    /// Cancelled when the leader must stop: at shutdown, or when leadership is lost and another may lead already.
    pub fn token(&self) -> CancellationToken {
        self.leading.clone()
    }

    /// Waits until leadership is lost.
    pub async fn lost(&self) {
        self.lost.cancelled().await;
    }

    /// Runs a component as the leader, until its context is cancelled and all its tasks have finished.
    pub async fn run<F: Future<Output = ()>>(&self, context: &Context, component: impl FnOnce(Context) -> F) {
        let tasks = TaskTracker::new();
        component(Context { tasks: tasks.clone(), shutdown: self.token(), ..context.clone() }).await;
        tasks.close();
        tasks.wait().await;
    }

    /// Releases the Lease, unless it was lost. All leader work must have stopped.
    pub async fn release(mut self) {
        self.leading.cancel();
        self.finished.cancel();
        let ended =
            self.renewal.join_next().await.expect("there is one task, and only this handle awaits it");
        if let Some(mut candidate) = ended.expect("the task neither panics nor is cancelled") {
            candidate.release().await;
        }
    }
}

/// Runs a control-plane component whenever `identity` holds the Lease `name`, until shutdown. The Lease is then
/// released, so another instance takes over at once. The component must act only through its context's client.
pub async fn run_while_leading<F: Future<Output = ()>>(
    context: Context,
    name: &str,
    identity: &str,
    component: impl Fn(Context) -> F,
) {
    run_while_leading_with(context, name, identity, Timing::default(), WriteGate::default(), component).await;
}

/// Like [`run_while_leading`], with another timing, and a gate that guards any further clients of the component.
pub async fn run_while_leading_with<F: Future<Output = ()>>(
    context: Context,
    name: &str,
    identity: &str,
    timing: Timing,
    gate: WriteGate,
    component: impl Fn(Context) -> F,
) {
    let guarded = Context { client: gate.guard(context.client.clone()), ..context.clone() };
    while !context.shutdown.is_cancelled() {
        let candidate = Candidate::new(context.clone(), "kube-system", name, identity.to_owned());
        let candidate = Candidate { timing, gate: Some(gate.clone()), ..candidate };
        let Some(leadership) = candidate.lead().await else { return };
        leadership.run(&guarded, &component).await;
        leadership.release().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_that_would_elect_two_leaders_are_refused() {
        let of = |duration, renew_deadline, retry| {
            let [duration, renew_deadline, retry] =
                [duration, renew_deadline, retry].map(Duration::from_secs);
            Timing { duration, renew_deadline, retry }.validate()
        };
        assert_eq!(Timing::default().validate(), Ok(Timing::default()));
        assert_eq!(of(10, 10, 2), Err(TimingError::Duration));
        assert_eq!(of(15, 10, 9), Err(TimingError::Deadline));
        assert_eq!(of(15, 10, 0), Err(TimingError::Zero));
        assert!(of(6, 4, 1).is_ok());
    }
}
