//! Failover between etcd members: which one is tried next, and with what timeout.
//!
//! The caller decides which requests may be retried.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use retry::Backoff;
use tokio::time::Instant;

use super::failure::{Failure, classify};
use super::messages::{HasHeader, ResponseHeader, revision};
use super::options::EtcdOptions;
use super::transport::Member;
use crate::error::StoreError;
use crate::revision::Revision;

/// The total timeout of a call: longer than two elections, and well below the promised ten seconds.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(6);
/// The timeout of reads while no member responded to the previous call.
const READ_TIMEOUT_WHILE_DOWN: Duration = Duration::from_millis(1500);
/// The timeout of an attempt, by the number of unanswered ones before it; the last entry repeats. Early ones are short,
/// so that a frozen member or a proposal lost with its leader does not use up the call. Later ones allow for a slow
/// etcd.
const ATTEMPT_TIMEOUTS: &[Duration] = &[
    FIRST_ATTEMPT_TIMEOUT,
    FIRST_ATTEMPT_TIMEOUT,
    FIRST_ATTEMPT_TIMEOUT,
    FIRST_ATTEMPT_TIMEOUT,
    FIRST_ATTEMPT_TIMEOUT,
    Duration::from_secs(2),
];
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(600);
/// The same for large responses.
const LARGE_ATTEMPT_TIMEOUTS: &[Duration] = &[Duration::from_secs(3), CALL_TIMEOUT];
/// How long an unresponsive member is tried last. A frozen member must not get every third attempt during an election,
/// and a slow one must not be excluded forever.
const UNRESPONSIVE_PERIOD: Duration = Duration::from_secs(2);
/// The pause after all members have refused. An election takes about a second.
pub(crate) const RETRY_BACKOFF: Backoff = Backoff::from_millis(100, 400);

/// The etcd members, and their observed state.
#[derive(Debug)]
pub(crate) struct Cluster {
    members: Vec<Member>,
    /// The member to try first. Changed only while `silent` is locked.
    preferred: AtomicUsize,
    /// When each member became unresponsive.
    silent: Mutex<Vec<Option<Instant>>>,
    /// The cluster ID of the first response; 0 before it.
    id: AtomicU64,
    /// The newest revision in any response.
    revision: AtomicU64,
    /// Whether no member responded to the last call.
    down: AtomicBool,
}

impl Cluster {
    pub(crate) fn new(options: &EtcdOptions) -> Result<Cluster, StoreError> {
        let members: Vec<Member> = options
            .endpoints
            .iter()
            .map(|endpoint| Member::new(endpoint, options.tls.as_ref()))
            .collect::<Result<_, _>>()?;
        if members.is_empty() {
            return Err(StoreError::InvalidOptions("no etcd endpoint is configured".to_owned()));
        }
        Ok(Cluster {
            silent: Mutex::new(vec![None; members.len()]),
            members,
            preferred: AtomicUsize::new(0),
            id: AtomicU64::new(0),
            revision: AtomicU64::new(0),
            down: AtomicBool::new(false),
        })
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

    /// Makes the next call start at another member, preferably a responsive one. `heard` says whether this one
    /// responded.
    pub(crate) fn avoid(&self, member: &Member, heard: bool) {
        let Some(at) = self.members.iter().position(|one| one.address == member.address) else { return };
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        silent[at] = (!heard).then_some(now);
        // Otherwise another call has already switched.
        if self.preferred.load(Ordering::Relaxed) == at {
            let others = (1..self.members.len()).map(|step| (at + step) % self.members.len());
            let since = |other: &usize| silent[*other].filter(|since| now - *since < UNRESPONSIVE_PERIOD);
            self.preferred.store(others.min_by_key(since).unwrap_or(at), Ordering::Relaxed);
        }
    }

    /// The current timeout of reads.
    pub(crate) fn read_timeout(&self) -> Duration {
        if self.down.load(Ordering::Acquire) { READ_TIMEOUT_WHILE_DOWN } else { CALL_TIMEOUT }
    }

    /// Records a response, and rejects one from another etcd cluster than the first.
    pub(crate) fn note(&self, member: &Member, header: Option<ResponseHeader>) -> Result<(), Failure> {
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
        self.revision.fetch_max(revision(header.revision), Ordering::AcqRel);
        Ok(())
    }

    pub(crate) async fn ask<Q, A>(
        &self,
        member: &Member,
        limit: Duration,
        path: &'static str,
        request: Q,
    ) -> Result<A, Failure>
    where
        Q: prost::Message + 'static,
        A: prost::Message + HasHeader + Default + 'static,
    {
        let answer = match tokio::time::timeout(limit, member.unary::<Q, A>(path, request)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(status)) => return Err(classify(&status)),
            Err(_) => return Err(Failure::Unknown(format!("no response within {limit:.1?}"))),
        };
        self.note(member, answer.header())?;
        self.down.store(false, Ordering::Release);
        Ok(answer)
    }

    /// Tries members in turn until one responds. `large` allows time for a large response.
    pub(crate) async fn read<Q, A>(
        &self,
        patience: Duration,
        path: &'static str,
        request: Q,
        large: bool,
    ) -> Result<A, Failure>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + HasHeader + Default + 'static,
    {
        let mut tries = Attempts::new(self, patience).large(large);
        while let Some((member, limit)) = tries.next().await {
            match self.ask(&member, limit, path, request.clone()).await {
                Err(failure @ (Failure::Refused(_) | Failure::Unknown(_))) => tries.failed(&member, &failure),
                decided => return decided,
            }
        }
        Err(Failure::Final(StoreError::Unavailable(tries.message())))
    }
}

/// The attempts of one call.
pub(crate) struct Attempts<'a> {
    cluster: &'a Cluster,
    deadline: Instant,
    limits: &'static [Duration],
    made: usize,
    backoff: Backoff,
    unheard: usize,
    said: BTreeMap<Arc<str>, String>,
}

impl<'a> Attempts<'a> {
    pub(crate) fn new(cluster: &'a Cluster, patience: Duration) -> Attempts<'a> {
        let deadline = Instant::now() + patience;
        Attempts {
            cluster,
            deadline,
            limits: ATTEMPT_TIMEOUTS,
            made: 0,
            backoff: RETRY_BACKOFF,
            unheard: 0,
            said: BTreeMap::new(),
        }
    }

    fn large(self, large: bool) -> Attempts<'a> {
        if large { Attempts { limits: LARGE_ATTEMPT_TIMEOUTS, ..self } } else { self }
    }

    /// The next member and its timeout; `None` when the call has timed out.
    pub(crate) async fn next(&mut self) -> Option<(Member, Duration)> {
        let whole_round = self.made > 0 && self.made.is_multiple_of(self.cluster.members.len());
        if whole_round {
            tokio::time::sleep_until(self.deadline.min(Instant::now() + self.backoff.next_delay())).await;
        }
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            self.cluster.down.store(true, Ordering::Release);
            return None;
        }
        let limit = self.limits[self.unheard.min(self.limits.len() - 1)];
        self.made += 1;
        Some((self.cluster.preferred().clone(), limit.min(left)))
    }

    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    pub(crate) fn failed(&mut self, member: &Member, failure: &Failure) {
        tracing::debug!(member = %member.address, failure = failure.message(), "etcd request failed");
        let heard = matches!(failure, Failure::Refused(_));
        self.unheard += usize::from(!heard);
        self.cluster.avoid(member, heard);
        self.said.insert(member.address.clone(), failure.message());
    }

    pub(crate) fn message(&self) -> String {
        let said: Vec<String> =
            self.said.iter().map(|(member, words)| format!("{member}: {words}")).collect();
        said.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_member_is_tried_last() {
        let endpoints = ["http://a", "http://b", "http://c"].map(str::to_owned);
        let cluster = Cluster::new(&EtcdOptions::new(endpoints.into(), "test")).expect("members");
        let next = |heard: bool| {
            let asked = cluster.preferred().clone();
            cluster.avoid(&asked, heard);
            asked.address.trim_start_matches("http://").to_owned()
        };
        assert_eq!([false, true, true, true, true].map(next).concat(), "abcbc");
        tokio::time::advance(UNRESPONSIVE_PERIOD).await;
        assert_eq!([true, true, true].map(next).concat(), "bca");
        // With no responsive member, all are tried in turn.
        assert_eq!([false, false, false, false].map(next).concat(), "bcab");
    }
}
