//! Leader election for one address, through a Lease named after it. The leader announces the address.
//!
//! The Lease decides who leads. That the leader is alive usually shows in its heartbeats, and otherwise in renewals.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::{EventType, Recorder};
use api_client::lease::{Attempt, Candidate, Timing};
use host::network::arp::{ArpSocket, MacAddress};
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::announcer::announcements::{AnnouncementTable, Change};
use crate::announcer::heartbeats::Heard;
use crate::announcer::plan::Candidacy;
use crate::announcer::responder;

/// A dead leader is noticed after at most `retry` plus `duration`.
pub const TIMING: Timing = Timing {
    duration: Duration::from_secs(2),
    renew_deadline: Duration::from_millis(1500),
    retry: Duration::from_millis(800),
};
/// Delay per rank before a candidate's attempt, so that higher-ranked nodes win.
const DELAY_PER_RANK: Duration = Duration::from_millis(150);
/// How many times a takeover is announced, since frames can be lost.
const ANNOUNCEMENTS: u8 = 5;
/// Minimum interval between attempts, however many ARP packets trigger them.
const MIN_ATTEMPT_INTERVAL: Duration = Duration::from_millis(400);
/// How often the Lease is read by a node that cannot take the address, or that no other can take it from.
const IDLE_INTERVAL: Duration = Duration::from_mins(1);

/// One node's part in an election.
pub(super) struct Election {
    /// The load balancer address.
    pub address: Ipv4Addr,
    /// The Service and this node's rank.
    pub candidacy: watch::Receiver<Candidacy>,
    /// The heartbeats of other nodes.
    pub heard: Arc<Heard>,
    /// The Lease.
    pub candidate: Candidate,
    /// Where the result is recorded.
    pub table: AnnouncementTable,
    /// The link.
    pub socket: Arc<dyn ArpSocket>,
    /// Records Events on the Service.
    pub recorder: Recorder,
    /// This node.
    pub node_name: String,
}

impl Election {
    /// Runs for the Lease until stopped, then releases it so that other nodes need not wait.
    pub async fn run(mut self, wake: Arc<Notify>, stop: CancellationToken) {
        let rank = u32::try_from(self.candidacy.borrow().rank).unwrap_or(u32::MAX);
        let head_start = tokio::time::sleep(DELAY_PER_RANK.saturating_mul(rank).min(TIMING.retry));

        let mut announcements_left = 0;
        let mut contested = false;
        let mut may_take_over_at = Instant::now();
        let mut is_running = stop.run_until_cancelled(head_start).await.is_some();
        while is_running {
            let began = Instant::now();
            let Some(holder) = stop.run_until_cancelled(self.candidate.read_holder()).await else { break };
            let candidacy = self.candidacy.borrow_and_update().clone();
            // A node that cannot reach the API server stops its heartbeats, since its packet rules go stale.
            let takes_part =
                holder.as_ref().is_some_and(|holder| candidacy.may_acquire() || *holder == self.node_name);
            self.table.set_active(self.address, takes_part);

            let attempt = if let Some(holder) = &holder {
                self.attempt(holder, &candidacy, may_take_over_at).await
            } else {
                // The holder has probably lost the API too, and gets time to notice its return.
                may_take_over_at = Instant::now() + TIMING.retry + TIMING.duration;
                Attempt::Unknown
            };

            let is_unrivalled = attempt == Attempt::Held && candidacy.eligible.len() == 1;
            let mut good_until = began + TIMING.renew_deadline;
            if is_unrivalled {
                good_until += IDLE_INTERVAL;
            }
            match self.table.record_attempt(self.address, &wake, attempt, good_until) {
                Change::None => {}
                Change::Taken => {
                    announcements_left = ANNOUNCEMENTS;
                    self.report_takeover();
                }
                Change::Lost => {
                    tracing::info!(address = %self.address, "another node took over the load balancer address")
                }
            }

            let conflict = self.table.take_conflict(self.address);
            if let Some(by) = conflict {
                announcements_left = announcements_left.max(1);
                // A conflict is reported once for as long as it lasts.
                if !contested && self.table.announces(self.address) {
                    self.report_conflict(by);
                }
            }
            contested = conflict.is_some();

            if announcements_left > 0 && self.table.announces(self.address) {
                announcements_left -= 1;
                announce(&*self.socket, self.address);
            }

            let is_alone = is_unrivalled && announcements_left == 0 && !contested;
            let is_idle = is_alone || (holder.is_some() && !takes_part);
            is_running = stop.run_until_cancelled(self.wait(attempt, is_idle, &wake)).await.is_some();
        }
        self.candidate.release().await;
    }

    /// Writes the Lease, unless heartbeats make that unnecessary.
    async fn attempt(&mut self, holder: &str, candidacy: &Candidacy, may_take_over_at: Instant) -> Attempt {
        if holder == self.node_name {
            let hears_all_rivals = candidacy.rivals().all(|rival| {
                self.heard.last(rival.signature).is_some_and(|at| at.elapsed() < TIMING.renew_deadline)
            });
            if hears_all_rivals && self.table.announces(self.address) {
                return Attempt::Held;
            }
            return self.candidate.attempt().await;
        }

        if !candidacy.may_acquire() {
            return Attempt::Others(Instant::now() + IDLE_INTERVAL);
        }
        if let Some(holder) = candidacy.eligible.iter().find(|node| node.name == holder) {
            let silent_at = self.heard.last(holder.signature).map(|at| at + TIMING.duration);
            let until = silent_at.unwrap_or(may_take_over_at).max(may_take_over_at);
            if Instant::now() < until {
                return Attempt::Others(until);
            }
        }
        self.candidate.attempt().await
    }

    /// Waits for the retry interval, the expiry of another node's Lease, a change of the nodes, or a conflicting ARP packet.
    async fn wait(&mut self, attempt: Attempt, is_idle: bool, wake: &Notify) {
        let now = Instant::now();
        let mut next = now + if is_idle { IDLE_INTERVAL } else { self.candidate.jittered_retry_period() };
        if let Attempt::Others(until) = attempt {
            next = next.min(until);
        }

        tokio::time::sleep_until((now + MIN_ATTEMPT_INTERVAL).min(next)).await;
        tokio::select! {
            () = tokio::time::sleep_until(next) => {}
            () = wake.notified() => {}
            Ok(()) = self.candidacy.changed() => {}
        }
    }

    fn report_takeover(&self) {
        let address = self.address;
        let node = &self.node_name;
        let service = self.candidacy.borrow().service.clone();
        tracing::info!(%address, %service, "announcing the load balancer address");
        let message = format!("{address} is announced by node {node:?}");
        self.recorder.event(&self.reference(), EventType::Normal, "AddressAnnounced", message);
    }

    fn report_conflict(&self, by: MacAddress) {
        let address = self.address;
        tracing::warn!(%address, %by, "address conflict: another host on the link uses the load balancer address");
        let message = format!("{address} is used by another machine on the link, too: {by}");
        self.recorder.event(&self.reference(), EventType::Warning, "AddressContested", message);
    }

    fn reference(&self) -> ObjectReference {
        let Candidacy { service, uid, .. } = &*self.candidacy.borrow();
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Service".to_owned()),
            namespace: Some(service.namespace.clone()),
            name: Some(service.name.clone()),
            uid: Some(uid.clone()),
            ..ObjectReference::default()
        }
    }
}

/// Tells the other hosts on the link that an address is here now.
pub(super) fn announce(socket: &dyn ArpSocket, address: Ipv4Addr) {
    if let Err(error) = send_announcements(socket, address) {
        tracing::warn!(%address, %error, "failed to send gratuitous ARP");
    }
}

fn send_announcements(socket: &dyn ArpSocket, address: Ipv4Addr) -> io::Result<()> {
    for packet in responder::announcements(address, socket.hardware_address()?) {
        socket.send(MacAddress::BROADCAST, &packet)?;
    }
    Ok(())
}
