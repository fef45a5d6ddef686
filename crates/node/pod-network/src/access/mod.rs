//! Keeps machines that are no nodes from what is not published, and the host from becoming a router.
//!
//! The rules are installed before anything else and outlast the agent. Until the API server has responded, the nodes are those that
//! the kernel knows, so neither a restart nor an upgrade interrupts traffic.

mod node_addresses;
mod rules;

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use api_client::Api;
use api_client::informer::Informer;
use host::network::forwarding::{self, ForwardingRecord};
use host::network::links::{self, LinkError};
use host::network::nft::{Nft, NftError};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use tokio::sync::{Mutex, Notify};
use tokio::time::Instant;
use transport::retry::Backoff;

pub use self::rules::{Clients, Settings, TABLE};
use self::rules::{NODES_SET, Observed, SERVICES_SET};
use crate::firewall::with_added_cidrs;
use crate::plan::{DEVICE, Mode, PROTOCOL, WIREGUARD_DEVICE};

const RETRY: Backoff = Backoff::from_millis(100, 30_000);
/// Changes within this interval are applied together.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// A large transaction of our own can overflow the monitor, which then reports a change.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_millis(500);

/// The node's rules. Clones share them.
#[derive(Clone, Debug)]
pub struct Access {
    settings: Settings,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    observed: Observed,
    forwarding: ForwardingRecord,
    /// The script that the kernel is known to have.
    applied: Option<String>,
    /// While this is set, no rules are written.
    trial: Option<UpgradeTrial>,
}

/// An upgrade that may still be rolled back. Notify it once that is ruled out.
///
/// 0.5 would neither update nor remove the table, and so never admit a later node. A node without one therefore waits.
pub type UpgradeTrial = Arc<Notify>;

impl Access {
    /// Installs the rules. Call it before forwarding is turned on. Needs no API server.
    ///
    /// If nftables fails, the agent must still look after its pods, and [`Self::keep`] retries.
    pub async fn install(
        settings: Settings,
        nft: &dyn Nft,
        trial: Option<UpgradeTrial>,
    ) -> Result<Self, LinkError> {
        let mut state = State { observed: adopt(&settings, nft).await?, ..State::default() };
        state.record_forwarding(&settings)?;
        if !state.observed.has_table && state.observed.separate.is_empty() {
            state.trial = trial;
        }
        state.apply(&settings, nft).await;
        Ok(Self { settings, state: Arc::new(Mutex::new(state)) })
    }

    /// Call it before forwarding is turned on again, or the link with its record is restored.
    pub(crate) async fn before_restoring(&self, nft: &dyn Nft) -> Result<(), LinkError> {
        // The links of another plugin's pods exist by now, and cannot be told from the host's.
        if self.settings.mode.is_none() {
            return Ok(());
        }

        let mut state = self.state.lock().await;
        state.record_forwarding(&self.settings)?;
        state.apply(&self.settings, nft).await;
        Ok(())
    }

    /// Whether another program has turned forwarding off.
    pub(crate) fn is_forwarding_off(&self) -> bool {
        self.settings.pod_families().into_iter().any(forwarding::is_off)
    }

    /// Follows the Nodes and ServiceCIDRs, and restores the rules whenever another program changes them.
    pub(crate) async fn keep(
        &self,
        nft: &dyn Nft,
        nodes: Option<&Informer<Node>>,
        service_cidrs: &Informer<ServiceCIDR>,
    ) -> Result<(), NftError> {
        let changed = Arc::new(Notify::new());
        let (for_nodes, for_cidrs) = (changed.clone(), changed.clone());
        service_cidrs.on_change(move |_| for_cidrs.notify_one());
        if let Some(nodes) = nodes {
            nodes.on_change(move |_| for_nodes.notify_one());
        }

        let mut monitor = nft.monitor(&[TABLE])?;
        let mut backoff = RETRY;
        let mut next_repair = Instant::now();
        // Nothing has monitored the table so far.
        self.state.lock().await.applied = None;
        loop {
            let listed_nodes = nodes.filter(|nodes| nodes.has_synced());
            let has_cidrs = service_cidrs.has_synced();

            let mut state = self.state.lock().await;
            if let Some(nodes) = listed_nodes {
                state.observed.nodes = node_addresses::of_all(&nodes.list());
            }
            if has_cidrs {
                state.observed.services = with_added_cidrs(&[], service_cidrs.list().into_iter());
            }
            state.apply(&self.settings, nft).await;
            let trial = state.trial.clone();
            let has_failed = state.applied.is_none() && trial.is_none();
            drop(state);

            let tampered = async {
                tokio::time::sleep_until(next_repair).await;
                monitor.recv().await
            };
            tokio::select! {
                () = changed.notified() => {}
                () = first_list(nodes), if listed_nodes.is_none() => {}
                () = service_cidrs.synced(), if !has_cidrs => {}
                () = backoff.wait(), if has_failed => {}
                () = passed(trial) => self.state.lock().await.trial = None,
                signal = tampered => {
                    signal.ok_or_else(|| NftError::Connection(ErrorKind::BrokenPipe.into()))?;
                    self.state.lock().await.applied = None;
                    next_repair = Instant::now() + MIN_REPAIR_INTERVAL;
                    continue;
                }
            }
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }

    /// Tells the other nodes which further addresses this one sends from. `own` may annotate the Node `name`.
    pub(crate) async fn publish(
        &self,
        nodes: &Informer<Node>,
        own: &Api<Node>,
        name: &str,
    ) -> Result<(), LinkError> {
        if !self.settings.mode.is_some_and(Mode::uses_direct_routes) {
            return Ok(());
        }
        let Err(error) = node_addresses::publish(&self.settings, nodes, own, name).await;
        Err(error)
    }
}

impl State {
    fn record_forwarding(&mut self, settings: &Settings) -> Result<(), LinkError> {
        self.observed.separate = offload::in_place(|| self.forwarding.update(&settings.pod_families()))?;
        Ok(())
    }

    /// Applies the rules, unless the kernel has them. A failure is logged.
    async fn apply(&mut self, settings: &Settings, nft: &dyn Nft) {
        let script = rules::script(settings, &self.observed);
        if self.trial.is_some() || self.applied.as_ref() == Some(&script) {
            return;
        }

        self.applied = match nft.apply(&script).await {
            Ok(()) => Some(script),
            // A node with another plugin and without kube-proxy need not have the program.
            Err(NftError::Start(error)) if error.kind() == ErrorKind::NotFound && settings.mode.is_none() => {
                if !self.observed.separate.is_empty() {
                    tracing::warn!("without nft, this node routes between its networks; install nftables");
                }
                Some(script)
            }
            Err(error) => {
                tracing::error!(%error, "failed to update the nftables table {TABLE}, which keeps other machines from pods; retrying");
                None
            }
        };
    }
}

async fn first_list(nodes: Option<&Informer<Node>>) {
    match nodes {
        Some(nodes) => nodes.synced().await,
        None => std::future::pending().await,
    }
}

async fn passed(trial: Option<UpgradeTrial>) {
    match trial {
        Some(trial) => trial.notified().await,
        None => std::future::pending().await,
    }
}

/// What an earlier agent left in the kernel. One of 0.5 has no table, but routes to the other nodes.
async fn adopt(settings: &Settings, nft: &dyn Nft) -> Result<Observed, LinkError> {
    if settings.mode.is_none() {
        return Ok(Observed::default());
    }

    let overlay = links::overlay_state(DEVICE, PROTOCOL).await?;
    let mut observed = Observed { has_vxlan: overlay.vxlan.is_some(), ..Observed::default() };
    observed.nodes.extend(overlay.forwarding.iter().map(|entry| entry.address));
    let direct =
        overlay.routes.iter().filter(|route| ![DEVICE, WIREGUARD_DEVICE].contains(&route.link.as_str()));
    observed.nodes.extend(direct.map(|route| route.gateway));

    for family in settings.families() {
        match nft.list(family, TABLE).await {
            Ok(Some(listing)) => {
                observed.has_table = true;
                observed.nodes.extend(rules::listed_elements(&listing, NODES_SET).iter().map(IpNet::addr));
                observed.services.extend(rules::listed_elements(&listing, SERVICES_SET));
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, "failed to read the nftables table {TABLE}; replacing it"),
        }
    }
    Ok(observed)
}
