//! Leader election for one address, through a Lease named after it. The leader announces the address.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use api_client::events::{EventType, Recorder};
use api_client::lease::{Attempt, Candidate, Timing};
use host::arp::{ArpSocket, MacAddress};
use k8s_openapi::api::core::v1::ObjectReference;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::announcer::announcements::{AnnouncementTable, Change};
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

/// One node's part in an election.
pub struct Election {
    /// The load balancer address.
    pub address: Ipv4Addr,
    /// The Service and this node's rank.
    pub candidacy: Candidacy,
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
        let rank = u32::try_from(self.candidacy.rank).unwrap_or(u32::MAX);
        let head_start = tokio::time::sleep(DELAY_PER_RANK.saturating_mul(rank));
        let mut announcements_left = 0;
        let mut contested = false;
        let mut is_running = stop.run_until_cancelled(head_start).await.is_some();
        while is_running {
            let began = Instant::now();
            let attempt = self.candidate.attempt().await;
            match self.table.record_attempt(self.address, &wake, attempt, began + TIMING.renew_deadline) {
                Change::None => {}
                Change::Taken => {
                    announcements_left = ANNOUNCEMENTS;
                    self.report_takeover();
                }
                Change::Lost => {
                    tracing::info!(address = %self.address, "another node took over the load balancer address")
                }
            }
            let by = self.table.take_conflict(self.address);
            if let Some(by) = by {
                announcements_left = announcements_left.max(1);
                // A conflict is reported once for as long as it lasts.
                if !contested {
                    self.report_conflict(by);
                }
            }
            contested = by.is_some();
            if announcements_left > 0 && self.table.announces(self.address) {
                announcements_left -= 1;
                announce(&*self.socket, self.address);
            }
            is_running = stop.run_until_cancelled(self.wait(attempt, &wake)).await.is_some();
        }
        self.candidate.release().await;
    }

    /// Waits for the retry interval, the expiry of another node's Lease, or a conflicting ARP packet.
    async fn wait(&self, attempt: Attempt, wake: &Notify) {
        let now = Instant::now();
        let mut next = now + self.candidate.jittered_retry_period();
        if let Attempt::Others(until) = attempt {
            next = next.min(until);
        }
        tokio::time::sleep_until((now + MIN_ATTEMPT_INTERVAL).min(next)).await;
        tokio::select! {
            () = tokio::time::sleep_until(next) => {}
            () = wake.notified() => {}
        }
    }

    fn report_takeover(&self) {
        let address = self.address;
        let node = &self.node_name;
        tracing::info!(%address, service = %self.candidacy.service, "announcing the load balancer address");
        let message = format!("{address} is announced by node {node:?}");
        self.recorder.event(&self.reference(), EventType::Normal, "AddressAnnounced", message);
    }

    /// Reports an address conflict.
    fn report_conflict(&self, by: MacAddress) {
        let address = self.address;
        tracing::warn!(%address, %by, "address conflict: another host on the link uses the load balancer address");
        let message = format!("{address} is used by another machine on the link, too: {by}");
        self.recorder.event(&self.reference(), EventType::Warning, "AddressContested", message);
    }

    fn reference(&self) -> ObjectReference {
        let Candidacy { service, uid, .. } = &self.candidacy;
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
    let send_all = || -> io::Result<()> {
        for packet in responder::announcements(address, socket.hardware_address()?) {
            socket.send(MacAddress::BROADCAST, &packet)?;
        }
        Ok(())
    };
    if let Err(error) = send_all() {
        tracing::warn!(%address, %error, "failed to send gratuitous ARP");
    }
}
