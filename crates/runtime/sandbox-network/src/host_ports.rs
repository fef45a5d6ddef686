//! Keeps the kernel's hostPort rules, `route_localnet` and UDP flows in step with the attached sandboxes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::UdpSocket;

use cri::messages::Protocol;
use host::network::ip_family::IpFamily;
use host::network::nft::conntrack::{self, Flow};
use host::network::nft::{Nft, NftProgram};
use host::system::tunables::{SYSCTL_CHECK_INTERVAL, ensure_sysctl, sysctl};
use tokio::sync::{Mutex, Notify};
use tokio_util::task::TaskTracker;
use transport::retry::Backoff;

use crate::error::{Error, if_present};
use crate::port_rules::{self, Forward, TABLE};

const RETRY: Backoff = Backoff::from_millis(500, 30_000);

/// The hostPorts of all sandboxes on Skiff's own network.
pub(crate) struct HostPorts {
    nft: NftProgram,
    state: Mutex<State>,
    added: Notify,
}

#[derive(Default)]
struct State {
    by_sandbox: BTreeMap<String, Vec<Forward>>,
    /// Those that have had a pod with hostPorts.
    bridges: BTreeSet<String>,
}

impl State {
    fn forwards(&self) -> Vec<Forward> {
        self.by_sandbox.values().flatten().copied().collect()
    }

    fn insert(&mut self, sandbox: &str, bridge: &str, forwards: &[Forward]) {
        self.bridges.insert(bridge.to_owned());
        self.by_sandbox.insert(sandbox.to_owned(), forwards.to_vec());
    }

    fn serves_localhost(&self) -> bool {
        self.by_sandbox.values().flatten().any(|forward| forward.family() == IpFamily::V4)
    }

    /// A bridge that was created again has lost the sysctl too.
    fn has_lost_route_localnet(&self) -> bool {
        let is_off = |bridge: &String| sysctl(&route_localnet(bridge)).is_ok_and(|value| value == 0);
        self.serves_localhost() && self.bridges.iter().any(is_off)
    }

    /// Without this sysctl, a connection from 127.0.0.1 cannot be routed to a pod.
    fn set_route_localnet(&self, is_on: bool) -> Result<(), Error> {
        for bridge in &self.bridges {
            // There is no bridge after a reboot.
            if_present(ensure_sysctl(&route_localnet(bridge), is_on.into())).map_err(Error::Sysctl)?;
        }
        Ok(())
    }
}

fn route_localnet(bridge: &str) -> String {
    format!("net/ipv4/conf/{bridge}/route_localnet")
}

impl HostPorts {
    pub fn new() -> Self {
        Self { nft: NftProgram::new(TaskTracker::new()), state: Mutex::default(), added: Notify::new() }
    }

    /// Takes note of a running sandbox. Loading the table now would drop the rules of those not yet noted.
    pub async fn adopt(&self, sandbox: &str, bridge: &str, forwards: &[Forward]) {
        if !forwards.is_empty() {
            self.state.lock().await.insert(sandbox, bridge, forwards);
        }
    }

    pub async fn add(&self, sandbox: &str, bridge: &str, forwards: &[Forward]) -> Result<(), Error> {
        if forwards.is_empty() {
            return Ok(());
        }

        let mut state = self.state.lock().await;
        state.insert(sandbox, bridge, forwards);
        if let Err(error) = self.load(&state).await {
            // Rules that the kernel rejects must not fail other pods.
            state.by_sandbox.remove(sandbox);
            return Err(error);
        }

        self.added.notify_one();
        delete_udp_flows(forwards, bypasses_pod).await;
        Ok(())
    }

    /// The rules may be those of an earlier process, so the table is loaded even if the sandbox is unknown.
    pub async fn remove(&self, sandbox: &str, bridge: &str, forwards: &[Forward]) -> Result<(), Error> {
        if forwards.is_empty() {
            return Ok(());
        }

        let mut state = self.state.lock().await;
        state.bridges.insert(bridge.to_owned());
        state.by_sandbox.remove(sandbox);
        self.load(&state).await?;
        delete_udp_flows(forwards, reaches_pod).await;
        Ok(())
    }

    /// `route_localnet` is on only while the table guards the host's loopback addresses.
    async fn load(&self, state: &State) -> Result<(), Error> {
        let forwards = state.forwards();
        let serves_localhost = state.serves_localhost();
        if !serves_localhost {
            state.set_route_localnet(false)?;
        }
        self.nft.apply(&port_rules::render_script(&forwards)).await?;
        state.set_route_localnet(serves_localhost)
    }

    /// Loads the table again whenever another program changes it or `route_localnet`.
    pub async fn maintain(&self) {
        let mut backoff = RETRY;
        loop {
            if let Err(error) = self.repair_on_change(&mut backoff).await {
                tracing::warn!(%error, "failed to watch or restore the hostPort rules; retrying");
            }
            backoff.wait().await;
        }
    }

    async fn repair_on_change(&self, backoff: &mut Backoff) -> Result<(), Error> {
        let mut changes = self.nft.monitor(&[TABLE])?;
        // The table may have been changed while nothing watched it.
        let has_had_ports = !self.state.lock().await.bridges.is_empty();
        if has_had_ports {
            self.repair().await?;
        }
        backoff.reset();

        loop {
            tokio::select! {
                change = changes.recv() => if change.is_none() {
                    return Ok(());
                },
                () = self.wait_until_route_localnet_is_lost() => {}
            }
            self.repair().await?;
            tracing::info!("restored the hostPort rules after another program changed them");
        }
    }

    async fn wait_until_route_localnet_is_lost(&self) {
        loop {
            if !self.state.lock().await.serves_localhost() {
                self.added.notified().await;
            }
            tokio::time::sleep(SYSCTL_CHECK_INTERVAL).await;
            if self.state.lock().await.has_lost_route_localnet() {
                return;
            }
        }
    }

    async fn repair(&self) -> Result<(), Error> {
        let state = self.state.lock().await;
        let closed = state.set_route_localnet(false);
        self.load(&state).await?;
        delete_udp_flows(&state.forwards(), bypasses_pod).await;
        closed
    }
}

fn reaches_pod(forward: &Forward, flow: &Flow) -> bool {
    flow.reply_source == forward.target()
}

fn bypasses_pod(forward: &Forward, flow: &Flow) -> bool {
    let destination = flow.destination.ip();
    // Only an address of this host can be bound. Flows to the same port elsewhere, such as DNS queries, must stay.
    !reaches_pod(forward, flow)
        && forward.port.specific_host_ip().is_none_or(|address| address == destination)
        && UdpSocket::bind((destination, 0)).is_ok()
}

/// A UDP flow keeps its translation, or lack of one, for as long as the client sends. As with portmap, a failure does not
/// fail the pod: new clients are served.
async fn delete_udp_flows(forwards: &[Forward], is_stale: fn(&Forward, &Flow) -> bool) {
    for family in IpFamily::ALL {
        let mut forwards = forwards.to_vec();
        forwards.retain(|forward| forward.port.protocol == Protocol::Udp && forward.family() == family);
        if forwards.is_empty() {
            continue;
        }

        let is_selected = move |flow: &Flow| {
            let mut on_port =
                forwards.iter().filter(|forward| forward.port.host_port == flow.destination.port());
            flow.is_udp && on_port.any(|forward| is_stale(forward, flow))
        };
        if let Err(error) = conntrack::delete_flows(family, Box::new(is_selected)).await {
            tracing::warn!(%error, "failed to delete the stale UDP flows of hostPorts");
        }
    }
}
