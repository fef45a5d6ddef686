//! Keeps a server's etcd member running with valid certificates and free space, and removes learners whose join was abandoned.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use api_client::options::BaseContext;
use store::EtcdMember;
use supervisor::{FailureKind, Reports, Supervisor};
use tokio::net::TcpStream;
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::files::{MemberFiles, MemberRecord};
use crate::joining::CATCH_UP_TIMEOUT;
use crate::membership::Membership;
use crate::process::{EtcdProcess, ProgramChoice};
use crate::program::Programs;
use crate::tuning::Tuning;
use crate::{account, defragmentation, exit, process, readiness};

const READY_BACKOFF: Backoff = Backoff::from_millis(50, 500);
/// How often a server logs that it is waiting for a quorum.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// etcd allows one learner at a time. One that has been unreachable for this long is removed for the next.
const LEARNER_DOWN_TIMEOUT: Duration = Duration::from_secs(15);
/// A learner that its server has not promoted within this time is removed too.
const LEARNER_TIMEOUT: Duration = CATCH_UP_TIMEOUT.saturating_add(Duration::from_mins(1));
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Defragmentation blocks the member, and frees space only after a compaction.
const RECLAIM_INTERVAL: Duration = Duration::from_mins(5);
/// How often the members' versions are recorded.
const RECORD_INTERVAL: Duration = Duration::from_mins(1);
/// A NOSPACE alarm is disarmed once the data is below this part of the quota.
const RECLAIM_BELOW_PERCENT: u64 = 80;
/// etcd's CA cannot be rotated in place, so its user gets a year's notice.
const CA_WARNING_DAYS: i64 = 365;

/// A server's member.
pub struct Member {
    pub files: MemberFiles,
    pub programs: Programs,
    pub tuning: Tuning,
    pub name: String,
    pub record: MemberRecord,
    pub membership: Membership,
}

/// Learners by member ID.
type Learners = BTreeMap<u64, LearnerTimes>;

struct LearnerTimes {
    first_seen: Instant,
    last_reached: Instant,
}

impl Member {
    fn process<'a>(&'a self, program: ProgramChoice<'a>) -> EtcdProcess<'a> {
        let Member { files, tuning, name, record, membership, .. } = self;
        EtcdProcess { files, program, tuning, name, record, admin: &membership.admin }
    }

    /// Starts or adopts etcd, waits until it has a quorum, and returns the members.
    pub async fn wait_until_ready(&self) -> Result<Vec<EtcdMember>> {
        let had_crashed = exit::met_unknown_entry(&self.files);
        let outcome = self.start_and_wait().await;

        // Only the crash shows that the data needs another etcd, which the next start then takes.
        if outcome.is_err() && !had_crashed && exit::met_unknown_entry(&self.programs.files) {
            return self.start_and_wait().await;
        }
        outcome
    }

    async fn start_and_wait(&self) -> Result<Vec<EtcdMember>> {
        // Chosen here, so that a program that does not fit is refused even while another etcd runs.
        let program = ProgramChoice::AtEachStart(&self.programs).choose(&self.files).await?;
        let process = self.process(ProgramChoice::Fixed(&program));
        let mut supervisor = Supervisor::new(&process, &Reports::default());

        loop {
            let running = supervisor.adopt_or_start().await?;
            let failure = tokio::select! {
                members = self.wait_for_quorum() => return Ok(members),
                failure = supervisor.wait_for_failure(running) => failure,
            };

            process.refuse_if_removed()?;
            if !matches!(failure.kind, FailureKind::Hung { .. }) {
                return Err(failure.into());
            }
            tracing::error!(error = %failure, "restarting etcd");
        }
    }

    async fn wait_for_quorum(&self) -> Vec<EtcdMember> {
        let mut backoff = READY_BACKOFF;
        let mut logged = Instant::now();
        loop {
            let error = match self.membership.admin.members().await {
                Ok(members) => return members,
                Err(error) => error,
            };

            if logged.elapsed() > WAIT_LOG_INTERVAL {
                tracing::warn!(%error, "waiting for etcd, which needs a majority of the servers; see docs/high-availability.md");
                logged = Instant::now();
            }
            backoff.wait().await;
        }
    }

    /// Restarts etcd whenever it exits or hangs. Fails once the member has been removed.
    pub async fn keep_running(&self, reports: &Reports) -> Result<()> {
        let _reserved = process::reserve_ports(self.record.address, &self.tuning)?;
        let process = self.process(ProgramChoice::AtEachStart(&self.programs));
        Err(Supervisor::new(&process, reports).keep_running().await)
    }

    /// Keeps the member's certificates valid, forever. They can expire at any moment, when the clock is set.
    pub async fn renew_certificates(&self, base: &BaseContext) -> Infallible {
        let mut warned_at_days = CA_WARNING_DAYS;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let issued = self.files.issue_certificates(self.record.address, false, base);
            let issued = issued.and_then(|pki| account::copy_certificates(&self.files).map(|()| pki));
            match issued.map(|pki| pki.ca_days_left()) {
                Ok(Some(days)) if days < warned_at_days => {
                    tracing::warn!(
                        days,
                        "etcd's CA is about to expire; see docs/operations/small-machines.md"
                    );
                    warned_at_days = days;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::error!(error = format!("{error:#}"), "failed to renew etcd's certificates")
                }
            }
        }
    }

    /// Runs the periodic tasks, forever.
    pub async fn maintain(&self) {
        let mut learners = Learners::new();
        let mut reclaim_at = Instant::now();
        let mut record_at = Instant::now();
        let quota_bytes = self.tuning.quota_bytes();
        let directory = self.files.member_path("data");

        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if Instant::now() >= reclaim_at {
                match self.membership.admin.reclaim_space(quota_bytes / 100 * RECLAIM_BELOW_PERCENT).await {
                    Ok(false) => {}
                    Ok(true) => tracing::info!("etcd has space again; disarmed its NOSPACE alarm"),
                    Err(error) => tracing::warn!(%error, "failed to check or reclaim etcd's space"),
                }
                reclaim_at = Instant::now() + RECLAIM_INTERVAL;
            }

            if Instant::now() >= record_at {
                if let Err(error) = readiness::record_oldest_version(&self.membership, &directory).await {
                    tracing::warn!(error = format!("{error:#}"), "failed to record the version of etcd");
                }
                record_at = Instant::now() + RECORD_INTERVAL;
            }

            if let Err(error) =
                defragmentation::run_if_due(&self.membership.admin, &directory, quota_bytes).await
            {
                tracing::warn!(%error, "failed to check or defragment etcd's database");
            }
            if let Err(error) = self.remove_abandoned_learners(&mut learners).await {
                tracing::warn!(error = format!("{error:#}"), "failed to check etcd's members");
            }
        }
    }

    async fn remove_abandoned_learners(&self, learners: &mut Learners) -> Result<()> {
        let members = self.membership.admin.members().await?;
        learners.retain(|id, _| members.iter().any(|member| member.id == *id && member.is_learner));

        for learner in members.iter().filter(|member| member.is_learner) {
            let now = Instant::now();
            let LearnerTimes { first_seen, last_reached } =
                learners.entry(learner.id).or_insert(LearnerTimes { first_seen: now, last_reached: now });
            if is_reachable(learner).await {
                *last_reached = Instant::now();
            }

            if last_reached.elapsed() > LEARNER_DOWN_TIMEOUT || first_seen.elapsed() > LEARNER_TIMEOUT {
                let urls = learner.peer_urls.join(",");
                tracing::warn!(urls, "removing the learner of a server that did not finish joining");
                self.membership.remove(|member| member.id == learner.id && member.is_learner).await?;
            }
        }
        Ok(())
    }
}

/// A learner that is still receiving the data serves no requests, but accepts connections.
async fn is_reachable(member: &EtcdMember) -> bool {
    let url = member.peer_urls.first().and_then(|url| url.strip_prefix("https://"));
    let Some(address) = url.and_then(|address| address.parse::<SocketAddr>().ok()) else { return false };
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}
