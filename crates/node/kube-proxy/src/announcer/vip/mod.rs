//! `--control-plane-vip`: the servers announce one address for the API.
//!
//! It must move while no Lease can be written, so the servers elect its holder on the link itself, with ARP requests as
//! heartbeats. The holder assigns the address with a short lifetime, so the kernel takes it from a killed or frozen server.

mod election;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use host::network::arp::{ArpEndpoint, ArpSocket, MacAddress, Packet, PacketSocket};
use host::network::links::{self, Change, LinkError};
use ipnet::Ipv4Net;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use self::election::Election;
use super::election::announce;
use super::responder::{self, Reaction};
use super::{LINK_BACKOFF, send_reply};

const TICK: Duration = Duration::from_millis(500);
const LIFETIME_SECONDS: u32 = 3;
/// Every second tick, since each renewal wakes the programs that monitor the host's addresses.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(750);
/// How many ticks a takeover is announced for: until the address has expired on the previous holder.
const ANNOUNCEMENTS: u8 = 8;
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Why this server cannot take part in the election.
#[derive(Debug, thiserror::Error)]
pub enum VipError {
    /// No host would send ARP requests for the address.
    #[error(
        "{0} is not a host address in the subnet of any network interface; choose an unused address on the servers' link"
    )]
    NotOnLink(Ipv4Addr),
    /// The address could not leave this host.
    #[error("{0} is already assigned to {1}; choose an unused address, or stop the program that assigned it")]
    Assigned(Ipv4Addr, String),
    /// The packet socket failed.
    #[error("cannot use ARP, which needs root and an Ethernet interface that is up: {0}")]
    Arp(#[from] io::Error),
    /// Addresses cannot be read or changed.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The others have probably elected a successor.
    #[error("this server was paused for more than {LIFETIME_SECONDS} s")]
    Paused,
}

/// The address to announce.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// `--control-plane-vip`.
    pub vip: Ipv4Addr,
    /// The node's address, whose link is preferred if several are on the subnet.
    pub node_address: IpAddr,
}

impl Config {
    /// Fails unless this host could announce the address now. Sends and changes nothing.
    pub fn check_host(self) -> Result<(), VipError> {
        Participant::open(self).map(drop)
    }

    /// The link on the address's subnet, and this host's own address there.
    fn find_link(self) -> Result<(String, Ipv4Addr), VipError> {
        let mut found = None;
        for link in links::attached_to(self.vip.into())? {
            let IpAddr::V4(own) = link.address else { continue };
            if own == self.vip {
                return Err(VipError::Assigned(self.vip, link.link));
            }

            let subnet = Ipv4Net::new_assert(own, link.prefix);
            let is_host_address = self.vip != subnet.network() && self.vip != subnet.broadcast();
            if is_host_address && (found.is_none() || link.address == self.node_address) {
                found = Some((link.link, own));
            }
        }
        found.ok_or(VipError::NotOnLink(self.vip))
    }
}

/// Runs until shutdown, and then hands the address over. `client` reaches this server's own API server.
pub async fn run(config: Config, client: kube::Client, shutdown: CancellationToken) {
    let (sender, is_ready) = watch::channel(false);
    let keep_participating = async {
        let mut backoff = LINK_BACKOFF;
        while !shutdown.is_cancelled() {
            let Err(error) = participate(config, &is_ready, &shutdown).await else { return };
            tracing::warn!(%error, "cannot hold the control plane VIP; retrying");
            shutdown.run_until_cancelled(backoff.wait()).await;
        }
    };
    tokio::select! {
        () = keep_participating => {}
        never = probe_readiness(client, sender) => match never {},
    }
}

async fn probe_readiness(client: kube::Client, is_ready: watch::Sender<bool>) -> Infallible {
    loop {
        let mut request = hyper::Request::new(kube::client::Body::empty());
        *request.uri_mut() = hyper::Uri::from_static("/readyz");
        let response = tokio::time::timeout(PROBE_TIMEOUT, client.send(request)).await;
        is_ready.send_replace(matches!(response, Ok(Ok(response)) if response.status().is_success()));
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
}

/// Takes part in the election until shutdown or a failure.
async fn participate(
    config: Config,
    is_ready: &watch::Receiver<bool>,
    shutdown: &CancellationToken,
) -> Result<(), VipError> {
    let mut participant = Participant::open(config)?;
    let outcome = participant.serve(is_ready, shutdown).await;

    participant.release().await?;
    outcome?;
    Ok(participant.socket.send(MacAddress::BROADCAST, &participant.election.farewell())?)
}

/// This server on its link.
struct Participant {
    vip: Ipv4Addr,
    link: String,
    socket: PacketSocket,
    election: Election,
    /// Set while the address is assigned.
    renewed_at: Option<Instant>,
    announcements_left: u8,
    reported_stranger: Option<MacAddress>,
}

impl Participant {
    fn open(config: Config) -> Result<Self, VipError> {
        let (link, address) = config.find_link()?;
        let socket = PacketSocket::open(&link)?;
        let mac = socket.hardware_address()?;
        let election = Election::new(config.vip, ArpEndpoint { mac, address });
        Ok(Self {
            vip: config.vip,
            link,
            socket,
            election,
            renewed_at: None,
            announcements_left: 0,
            reported_stranger: None,
        })
    }

    async fn serve(
        &mut self,
        is_ready: &watch::Receiver<bool>,
        shutdown: &CancellationToken,
    ) -> Result<(), VipError> {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // After a pause, the tick must notice it before old requests are answered.
                biased;
                () = shutdown.cancelled() => return Ok(()),
                _ = ticks.tick() => {
                    let is_ready = *is_ready.borrow();
                    self.tick(is_ready).await?;
                    // A tick that waited for the kernel must not be followed by one that has heard nothing.
                    ticks.reset();
                }
                packet = self.socket.receive() => self.handle_packet(&packet?)?,
            }
        }
    }

    async fn tick(&mut self, is_ready: bool) -> Result<(), VipError> {
        if self.renewed_at.is_some_and(|at| at.elapsed().as_secs() >= LIFETIME_SECONDS.into()) {
            return Err(VipError::Paused);
        }

        self.election.set_mac(self.socket.hardware_address()?);
        let heartbeat = self.election.tick(is_ready);
        if self.election.holds() {
            self.hold().await?;
        } else {
            self.release().await?;
        }
        self.socket.send(MacAddress::BROADCAST, &heartbeat)?;

        let stranger = self.election.stranger();
        if let Some(by) = stranger
            && stranger != self.reported_stranger
        {
            tracing::warn!(address = %self.vip, %by, "address conflict: another host on the link uses the control plane VIP");
        }
        self.reported_stranger = stranger;
        Ok(())
    }

    async fn hold(&mut self) -> Result<(), LinkError> {
        if self.renewed_at.is_none_or(|at| at.elapsed() >= RENEWAL_INTERVAL) {
            links::apply([Change::RenewFloatingAddress(self.link.clone(), self.vip, LIFETIME_SECONDS)])
                .await?;
            if self.renewed_at.replace(Instant::now()).is_none() {
                tracing::info!(address = %self.vip, link = self.link, "holding the control plane VIP");
                self.announcements_left = ANNOUNCEMENTS;
            }
        }

        if self.announcements_left > 0 {
            self.announcements_left -= 1;
            announce(&self.socket, self.vip);
        }
        Ok(())
    }

    async fn release(&mut self) -> Result<(), LinkError> {
        if self.renewed_at.take().is_some() {
            links::apply([Change::DeleteFloatingAddress(self.link.clone(), self.vip)]).await?;
            tracing::info!(address = %self.vip, "released the control plane VIP");
        }
        Ok(())
    }

    fn handle_packet(&mut self, packet: &Packet) -> io::Result<()> {
        self.election.observe(packet);

        let is_held = |address| address == self.vip && self.election.holds();
        match responder::react(packet, self.socket.hardware_address()?, is_held) {
            Reaction::None => {}
            // Clients may have believed the other host.
            Reaction::Contested(_) => self.announcements_left = ANNOUNCEMENTS,
            // With `arp_ignore=2`, the kernel does not reply for an address without a subnet.
            Reaction::Respond(reply) => send_reply(&self.socket, &reply),
        }
        Ok(())
    }
}
