//! Failover between etcd members: which one is tried next, and when.
//!
//! A slow member cannot be distinguished from a frozen one. So an overdue request is not cancelled: another is sent beside it,
//! and the first response counts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use offload::Mutex;
use small_code::SpawnBoxedInSet;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use transport::retry::Backoff;

use super::failure::Failure;
use super::messages::{HasHeader, RangeRequest, RangeResponse, ResponseHeader, from_etcd_revision};
use super::options::EtcdOptions;
use super::transport::{Member, RANGE};
use crate::error::StoreError;
use crate::revision::Revision;

/// The timeout of a call that waits for no fsync.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// The upper bound of the other calls' timeout, which grows while etcd is slow.
const MAX_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The average latency at which etcd counts as slow.
const SLOW_LATENCY: Duration = Duration::from_millis(500);
const SLOW_WARNING_INTERVAL: Duration = Duration::from_mins(5);
/// The timeout of reads while etcd is down.
const READ_TIMEOUT_WHILE_DOWN: Duration = Duration::from_millis(1500);
/// A call that got no response for this long shows that etcd is down, and not only slow.
const DOWN_AFTER: Duration = Duration::from_secs(4);
/// The bounds of the time after which a request is overdue. Between them it is twice the recent latency, so that a frozen
/// member or a proposal lost with its leader does not use up the call, and a slow etcd gets no duplicates.
const MIN_OVERDUE_AFTER: Duration = Duration::from_millis(600);
const MAX_OVERDUE_AFTER: Duration = Duration::from_secs(2);
/// The same time for a request with a large response.
const LARGE_OVERDUE_AFTER: Duration = Duration::from_secs(3);
/// How long an unresponsive member is tried last. A frozen member must not get every third attempt during an election,
/// and a slow one must not be excluded forever.
const UNRESPONSIVE_PERIOD: Duration = Duration::from_secs(2);
/// The pause after all members have refused.
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::from_millis(100, 400);

/// How much work a request is for etcd, which decides when it is overdue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cost {
    /// A single key or a transaction.
    Low,
    /// A range or a compaction.
    High,
}

/// The etcd members, and their observed state.
#[derive(Debug)]
pub(crate) struct Cluster {
    members: Vec<Member>,
    /// The member to try first. Changed only while `unresponsive_since` is locked.
    preferred: AtomicUsize,
    /// When each member became unresponsive.
    unresponsive_since: Mutex<Vec<Option<Instant>>>,
    /// Notified when a member becomes unresponsive.
    became_unresponsive: Notify,
    /// The cluster ID of the first response; 0 before it.
    id: AtomicU64,
    /// The newest revision in any response.
    revision: AtomicU64,
    /// The moving average of response times, in microseconds.
    latency: AtomicU64,
    min_call_timeout: Duration,
    /// When a response last came while etcd was slow.
    last_slow_response: Mutex<Option<Instant>>,
    last_slow_warning: Mutex<Option<Instant>>,
    /// Whether no member responded to the last call.
    down: Arc<AtomicBool>,
    /// The reads that find out whether an etcd that was down is back, however slow it is.
    probes: Mutex<JoinSet<()>>,
    probe: RangeRequest,
}

impl Cluster {
    /// `probe` is a small read that this server's credentials allow.
    pub(crate) fn new(options: &EtcdOptions, probe: RangeRequest) -> Result<Cluster, StoreError> {
        let members: Vec<Member> = options
            .endpoints
            .iter()
            .map(|endpoint| Member::new(endpoint, options.tls.as_ref(), options.user.as_ref()))
            .collect::<Result<_, _>>()?;
        if members.is_empty() {
            return Err(StoreError::InvalidOptions("no etcd endpoint is configured".to_owned()));
        }

        Ok(Cluster {
            unresponsive_since: Mutex::new(vec![None; members.len()]),
            members,
            preferred: AtomicUsize::new(0),
            became_unresponsive: Notify::new(),
            id: AtomicU64::new(0),
            revision: AtomicU64::new(0),
            latency: AtomicU64::new(0),
            min_call_timeout: options.call_timeout,
            last_slow_response: Mutex::default(),
            last_slow_warning: Mutex::default(),
            down: Arc::default(),
            probes: Mutex::default(),
            probe,
        })
    }

    /// Lets the members respond without a leader.
    pub(crate) fn allow_missing_quorum(&mut self) {
        self.members = self.members.iter().map(Member::without_quorum).collect();
    }

    pub(crate) fn members(&self) -> &[Member] {
        &self.members
    }

    pub(crate) fn revision(&self) -> Revision {
        self.revision.load(Ordering::Acquire)
    }

    /// The member that responded last.
    pub(crate) fn preferred(&self) -> &Member {
        &self.members[self.preferred.load(Ordering::Relaxed)]
    }

    /// Makes the next call start at another member, preferably a responsive one. `responded` is whether this one
    /// responded.
    pub(crate) fn avoid(&self, member: &Member, responded: bool) {
        let Some(index) = self.position(member) else { return };
        let mut unresponsive_since = self.unresponsive_since.lock();
        let now = Instant::now();
        if responded {
            unresponsive_since[index] = None;
        } else {
            unresponsive_since[index] = Some(now);
            self.became_unresponsive.notify_waiters();
        }

        // Another call may have switched already.
        if self.preferred.load(Ordering::Relaxed) != index {
            return;
        }

        // `None` sorts first, so this is the next responsive member, or else the one that stopped responding first.
        let others = (1..self.members.len()).map(|step| (index + step) % self.members.len());
        let next = others.min_by_key(|other| {
            unresponsive_since[*other].filter(|since| now - *since < UNRESPONSIVE_PERIOD)
        });
        self.preferred.store(next.unwrap_or(index), Ordering::Relaxed);
    }

    /// Resolves once calls have left this member because it does not respond. That is sooner than its connection times out.
    pub(crate) async fn wait_until_abandoned(&self, member: &Member) {
        loop {
            self.became_unresponsive.notified().await;
            tokio::time::sleep(MAX_OVERDUE_AFTER).await;

            let unresponsive_since = self.unresponsive_since.lock();
            if self.preferred().address != member.address
                && self.position(member).is_some_and(|at| unresponsive_since[at].is_some())
            {
                return;
            }
        }
    }

    fn position(&self, member: &Member) -> Option<usize> {
        self.members.iter().position(|one| one.address == member.address)
    }

    /// Makes the next call start at this member, which has just responded.
    fn prefer(&self, member: &Member) {
        let Some(index) = self.position(member) else { return };
        let mut unresponsive_since = self.unresponsive_since.lock();
        unresponsive_since[index] = None;
        self.preferred.store(index, Ordering::Relaxed);
    }

    fn latency(&self) -> Duration {
        Duration::from_micros(self.latency.load(Ordering::Relaxed))
    }

    /// The total timeout of a call that may wait for etcd's disks.
    pub(crate) fn call_timeout(&self) -> Duration {
        (4 * self.latency()).min(MAX_CALL_TIMEOUT).max(self.min_call_timeout)
    }

    /// Whether etcd is responding, although late.
    pub(crate) fn is_only_slow(&self) -> bool {
        self.last_slow_response.lock().is_some_and(|at| at.elapsed() < self.call_timeout() / 2)
    }

    fn record_latency(&self, took: Duration) {
        let average = (3 * self.latency() + took.min(MAX_CALL_TIMEOUT)) / 4;
        self.latency.store(u64::try_from(average.as_micros()).unwrap_or_default(), Ordering::Relaxed);
        if average < SLOW_LATENCY {
            return;
        }

        *self.last_slow_response.lock() = Some(Instant::now());
        let mut last_warning = self.last_slow_warning.lock();
        if last_warning.is_none_or(|at| at.elapsed() >= SLOW_WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            drop(last_warning);
            tracing::warn!(
                "etcd took {took:.1?} for a request; unless it was electing a leader, its disk is slow or it lacks CPU time; see docs/operations/small-machines.md"
            );
        }
    }

    /// The current timeout of reads. While it is short, a probe with the full timeout runs beside them.
    pub(crate) fn read_timeout(&self) -> Duration {
        if !self.down.load(Ordering::Acquire) {
            return self.call_timeout();
        }

        self.start_probes();
        READ_TIMEOUT_WHILE_DOWN
    }

    /// Probes every member, unless the previous probes are still running.
    fn start_probes(&self) {
        let mut probes = self.probes.lock();
        while probes.try_join_next().is_some() {}
        if !probes.is_empty() {
            return;
        }

        for member in &self.members {
            let member = member.clone();
            let request = self.probe.clone();
            let down = self.down.clone();
            let limit = self.call_timeout();
            probes.spawn_boxed(async move {
                let reading = member.unary::<_, RangeResponse>(RANGE, request);
                if matches!(timeout(limit, reading).await, Ok(Ok(_))) {
                    down.store(false, Ordering::Release);
                }
            });
        }
    }

    /// Records a response, and rejects one from another etcd cluster than the first.
    pub(crate) fn record_header(
        &self,
        member: &Member,
        header: Option<ResponseHeader>,
    ) -> Result<(), Failure> {
        let Some(header) = header else { return Ok(()) };
        let pinned = self.id.compare_exchange(0, header.cluster_id, Ordering::AcqRel, Ordering::Acquire);
        if let Err(pinned) = pinned
            && pinned != header.cluster_id
        {
            return Err(Failure::Unknown(format!(
                "{} belongs to etcd cluster {:x}, the others to {pinned:x}",
                member.address, header.cluster_id
            )));
        }

        self.revision.fetch_max(from_etcd_revision(header.revision), Ordering::AcqRel);
        Ok(())
    }

    /// Sends one request to one member, without a timeout.
    pub(crate) async fn call<Q, A>(
        &self,
        member: &Member,
        path: &'static str,
        request: Q,
    ) -> Result<A, Failure>
    where
        Q: prost::Message + 'static,
        A: prost::Message + HasHeader + Default + 'static,
    {
        let sent = Instant::now();
        let response: A = member.unary(path, request).await?;
        self.record_header(member, response.header())?;

        self.down.store(false, Ordering::Release);
        self.record_latency(sent.elapsed());
        Ok(response)
    }

    /// Sends a request that may be repeated until a member responds.
    pub(crate) async fn call_with_failover<Q, A>(
        &self,
        limit: Duration,
        path: &'static str,
        request: Q,
        cost: Cost,
    ) -> Result<A, Failure>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + HasHeader + Default + 'static,
    {
        let mut attempts = Attempts::new(self, limit);
        let mut pending = FuturesUnordered::new();
        let mut in_flight = Vec::new();

        // At least once, also with no time left, so that the error names a member.
        while attempts.errors.is_empty() || !attempts.time_left().is_zero() {
            let member = self.preferred();
            // A small request may have been lost with a leader. A large one is more likely still being served.
            if cost == Cost::Low || !in_flight.contains(&&member.address) {
                let request = request.clone();
                pending.push(async move { (member, self.call::<Q, A>(member, path, request).await) });
                in_flight.push(&member.address);
            }

            let mut until = attempts.overdue_at(cost);
            let mut has_failed = false;
            while let Ok(Some((responder, response))) = timeout_at(until, pending.next()).await {
                let Err(failure @ (Failure::Refused(_) | Failure::Unknown(_))) = response else {
                    if !attempts.errors.is_empty() {
                        self.prefer(responder);
                    }
                    return response;
                };

                attempts.record_failure(responder, &failure);
                in_flight.retain(|address| **address != responder.address);
                if responder.address == member.address {
                    until = until.min(attempts.retry_at());
                    has_failed = true;
                }
            }

            if !has_failed {
                attempts.record_overdue(member);
            } else if until > Instant::now() {
                sleep_until(until).await;
            }
        }

        if (pending.is_empty() && !attempts.errors.is_empty()) || limit >= DOWN_AFTER {
            self.down.store(true, Ordering::Release);
        }
        Err(Failure::Final(StoreError::Unavailable(attempts.message())))
    }
}

/// The attempts of one call.
pub(crate) struct Attempts<'a> {
    cluster: &'a Cluster,
    began: Instant,
    deadline: Instant,
    /// How many have failed since the last pause.
    failures: usize,
    backoff: Backoff,
    /// The last failure of each member.
    errors: BTreeMap<Arc<str>, AttemptError>,
}

#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error("no response within {0:.1?}")]
    Overdue(Duration),
    #[error("{0}")]
    Failed(String),
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(cluster: &'a Cluster, limit: Duration) -> Attempts<'a> {
        let began = Instant::now();
        let errors = BTreeMap::new();
        Attempts { cluster, began, deadline: began + limit, failures: 0, backoff: RETRY_BACKOFF, errors }
    }

    /// The member for the next attempt, after any pause; `None` when the call has timed out.
    pub(crate) async fn next_member(&mut self) -> Option<&'a Member> {
        let at = self.retry_at();
        if at > Instant::now() {
            sleep_until(at).await;
        }
        if self.time_left().is_zero() { None } else { Some(self.cluster.preferred()) }
    }

    /// When to retry: at once, unless all members have failed in turn.
    fn retry_at(&mut self) -> Instant {
        if self.failures < self.cluster.members.len() {
            return self.began;
        }

        self.failures = 0;
        self.deadline.min(Instant::now() + self.backoff.next_delay())
    }

    /// When a request that is sent now is overdue.
    pub(crate) fn overdue_at(&self, cost: Cost) -> Instant {
        let longest = MAX_OVERDUE_AFTER.max(self.cluster.call_timeout() / 3);
        let wait = match cost {
            Cost::High => LARGE_OVERDUE_AFTER,
            Cost::Low => (2 * self.cluster.latency()).clamp(MIN_OVERDUE_AFTER, longest),
        };
        self.deadline.min(Instant::now() + wait)
    }

    pub(crate) fn deadline(&self) -> Instant {
        self.deadline
    }

    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Records that a member has not responded yet.
    pub(crate) fn record_overdue(&mut self, member: &Member) {
        tracing::debug!(member = %member.address, "an etcd response is overdue");
        self.cluster.avoid(member, false);

        // An earlier failure's reason is more useful than a timeout.
        if self.errors.get(&member.address).is_none_or(|why| matches!(why, AttemptError::Overdue(_))) {
            self.errors.insert(member.address.clone(), AttemptError::Overdue(self.began.elapsed()));
        }
    }

    pub(crate) fn record_failure(&mut self, member: &Member, failure: &Failure) {
        tracing::debug!(member = %member.address, failure = failure.message(), "etcd request failed");
        self.failures += 1;
        self.cluster.avoid(member, matches!(failure, Failure::Refused(_)));
        self.errors.insert(member.address.clone(), AttemptError::Failed(failure.message()));
    }

    /// Why the call failed, by member.
    pub(crate) fn message(&self) -> String {
        if self.errors.is_empty() {
            return format!("no result within {:.1?}", self.began.elapsed());
        }
        let errors: Vec<String> =
            self.errors.iter().map(|(member, why)| format!("{member}: {why}")).collect();
        errors.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_read_with_no_time_left_names_a_member() {
        let silent = test_support::bind_tcp_blocking("127.0.0.1:0").expect("a port");
        let endpoint = format!("http://{}", silent.local_addr().expect("an address"));
        let options = EtcdOptions::new(vec![endpoint.clone()], "test");
        let cluster = Cluster::new(&options, RangeRequest::default()).expect("a member");
        let read = cluster.call_with_failover::<_, RangeResponse>(
            Duration::ZERO,
            RANGE,
            RangeRequest::default(),
            Cost::Low,
        );
        let Err(failure) = read.await else { panic!("the member is silent") };
        assert!(failure.message().contains(&endpoint), "{}", failure.message());
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_member_is_tried_last() {
        let endpoints = ["http://a", "http://b", "http://c"].map(str::to_owned);
        let cluster = Cluster::new(&EtcdOptions::new(endpoints.into(), "test"), RangeRequest::default())
            .expect("members");
        let next = |responded: bool| {
            let requested = cluster.preferred().clone();
            cluster.avoid(&requested, responded);
            requested.address.trim_start_matches("http://").to_owned()
        };
        assert_eq!([false, true, true, true, true].map(next).concat(), "abcbc");
        tokio::time::advance(UNRESPONSIVE_PERIOD).await;
        assert_eq!([true, true, true].map(next).concat(), "bca");
        // With no responsive member, all are tried in turn.
        assert_eq!([false, false, false, false].map(next).concat(), "bcab");
    }
}
