//! All members of one etcd: which of them is asked, for how long, and who is asked next.
//!
//! What may be asked again is the caller's to decide.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use retry::Backoff;
use tokio::time::Instant;

use super::failure::{Failure, classify};
use super::messages::{Answer, ResponseHeader, revision};
use super::options::EtcdOptions;
use super::transport::Member;
use crate::{Revision, StoreError};

/// A call ends after this, with an answer or an error: after two elections, and well before the ten seconds that are promised.
pub(crate) const BUDGET: Duration = Duration::from_secs(6);
/// While nobody answered the last call either, reads try no longer than this.
const BUDGET_WHILE_DOWN: Duration = Duration::from_millis(1500);
/// How long an attempt may take after so many that had no answer, the last one again and again. A frozen member must not use
/// up what the others need, and a proposal that a dying leader took with it is never answered; later ones have more time, for
/// an etcd that is only slow.
const SHORT: &[Duration] = &[QUICK, QUICK, QUICK, QUICK, QUICK, Duration::from_secs(2)];
const QUICK: Duration = Duration::from_millis(600);
/// The same for answers that may be large.
const LONG: &[Duration] = &[Duration::from_secs(3), BUDGET];
/// So long is one asked last from whom nothing was heard: a frozen member must not get every third attempt of an election,
/// and whoever was only slow must not be left out for good.
const SILENCE: Duration = Duration::from_secs(2);
/// Pause when all members have refused: an election takes a second or so.
pub(crate) const RETRY: Backoff = Backoff::from_millis(100, 400);

/// The members, and what their answers told.
#[derive(Debug)]
pub(crate) struct Cluster {
    members: Vec<Member>,
    /// Who is asked first; changed with `silent` held.
    preferred: AtomicUsize,
    /// Since when nothing is heard of each member.
    silent: Mutex<Vec<Option<Instant>>>,
    /// Of the first answer; 0 before it.
    id: AtomicU64,
    /// The newest revision in any answer.
    revision: AtomicU64,
    /// Whether the last call was answered by nobody.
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
            return Err(StoreError::InvalidOptions("no datastore endpoint is given".to_owned()));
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

    /// The newest revision that any answer told.
    pub(crate) fn revision(&self) -> Revision {
        self.revision.load(Ordering::Acquire)
    }

    /// The member that answered last.
    pub(crate) fn preferred(&self) -> &Member {
        &self.members[self.preferred.load(Ordering::Relaxed)]
    }

    /// The next call begins with another member, rather with one that speaks. `heard` says whether this one did.
    pub(crate) fn avoid(&self, member: &Member, heard: bool) {
        let Some(at) = self.members.iter().position(|one| one.address == member.address) else { return };
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        silent[at] = (!heard).then_some(now);
        // Otherwise somebody else has turned away from it already.
        if self.preferred.load(Ordering::Relaxed) == at {
            let others = (1..self.members.len()).map(|step| (at + step) % self.members.len());
            let since = |other: &usize| silent[*other].filter(|since| now - *since < SILENCE);
            self.preferred.store(others.min_by_key(since).unwrap_or(at), Ordering::Relaxed);
        }
    }

    /// How long a read tries.
    pub(crate) fn patience(&self) -> Duration {
        if self.down.load(Ordering::Acquire) { BUDGET_WHILE_DOWN } else { BUDGET }
    }

    /// Takes note of who answered, and refuses what comes from another cluster than the first answer did.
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

    /// Asks one member once.
    pub(crate) async fn ask<Q, A>(
        &self,
        member: &Member,
        limit: Duration,
        path: &'static str,
        question: Q,
    ) -> Result<A, Failure>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Answer + Default + 'static,
    {
        let answer = match tokio::time::timeout(limit, member.unary::<Q, A>(path, question)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(status)) => return Err(classify(&status)),
            Err(_) => return Err(Failure::Unknown(format!("no answer within {limit:.1?}"))),
        };
        self.note(member, answer.header())?;
        self.down.store(false, Ordering::Release);
        Ok(answer)
    }

    /// Asks one member after another until one answers; `large` says that this may take a while.
    pub(crate) async fn read<Q, A>(
        &self,
        patience: Duration,
        path: &'static str,
        question: Q,
        large: bool,
    ) -> Result<A, Failure>
    where
        Q: prost::Message + Clone + 'static,
        A: prost::Message + Answer + Default + 'static,
    {
        let mut tries = Tries::new(self, patience).large(large);
        while let Some((member, limit)) = tries.next().await {
            match self.ask(&member, limit, path, question.clone()).await {
                Err(failure @ (Failure::Refused(_) | Failure::Unknown(_))) => tries.failed(&member, &failure),
                decided => return decided,
            }
        }
        Err(Failure::Final(StoreError::Unavailable(tries.words())))
    }
}

/// The attempts of one call.
pub(crate) struct Tries<'a> {
    cluster: &'a Cluster,
    deadline: Instant,
    limits: &'static [Duration],
    made: usize,
    backoff: Backoff,
    /// How many of them ended without an answer.
    unheard: usize,
    /// What each member said last.
    said: BTreeMap<Arc<str>, String>,
}

impl<'a> Tries<'a> {
    pub(crate) fn new(cluster: &'a Cluster, patience: Duration) -> Tries<'a> {
        let deadline = Instant::now() + patience;
        Tries { cluster, deadline, limits: SHORT, made: 0, backoff: RETRY, unheard: 0, said: BTreeMap::new() }
    }

    /// For a call whose answer may be large.
    fn large(self, large: bool) -> Tries<'a> {
        if large { Tries { limits: LONG, ..self } } else { self }
    }

    /// Who is asked next and for how long; `None` when the time is up.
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

    /// How much time is left.
    pub(crate) fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    pub(crate) fn failed(&mut self, member: &Member, failure: &Failure) {
        tracing::debug!(member = %member.address, failure = failure.words(), "etcd did not answer");
        let heard = matches!(failure, Failure::Refused(_));
        self.unheard += usize::from(!heard);
        self.cluster.avoid(member, heard);
        self.said.insert(member.address.clone(), failure.words());
    }

    /// What went wrong, member by member.
    pub(crate) fn words(&self) -> String {
        let said: Vec<String> =
            self.said.iter().map(|(member, words)| format!("{member}: {words}")).collect();
        said.join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn whoever_is_silent_is_asked_last_but_not_left_out() {
        let endpoints = ["http://a", "http://b", "http://c"].map(str::to_owned);
        let cluster = Cluster::new(&EtcdOptions::new(endpoints.into(), "test")).expect("members");
        let next = |heard: bool| {
            let asked = cluster.preferred().clone();
            cluster.avoid(&asked, heard);
            asked.address.trim_start_matches("http://").to_owned()
        };
        assert_eq!([false, true, true, true, true].map(next).concat(), "abcbc");
        tokio::time::advance(SILENCE).await;
        assert_eq!([true, true, true].map(next).concat(), "bca");
        // Nobody speaks: all in turn.
        assert_eq!([false, false, false, false].map(next).concat(), "bcab");
    }
}
