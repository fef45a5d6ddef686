//! IPVS mode: a virtual service for each frontend, and a link that carries their addresses. nftables does the rest
//! (`rules::Translator::VirtualServer`).
//!
//! The kernel reports neither changes to virtual services nor the end of a destination's last connection, so both are
//! polled (`--ipvs-sync-period`).

mod table;

#[cfg(test)]
mod fake;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use host::network::ipvs::{Addresses, Change, Ipvs as VirtualServer, Services, VirtualService};
use host::network::nft::Nft;
use small_code::{CollectBTree, SpawnBoxed};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::nftables::Nftables;
use crate::plan::{Changes, Frontend, Network, Plan, PortChange, PortPlan, Protocol, Ranges};
use crate::proxier::{ApplyError, Proxier};
use crate::rules::Translator;
use table::Table;

/// The `--ipvs-*` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// IPVS scheduler name.
    pub scheduler: String,
    /// Only the link that has an address answers ARP for it, so that a load balancer can announce Service addresses.
    pub strict_arp: bool,
    /// Interval of full resyncs.
    pub sync_period: Duration,
    /// Virtual services in these CIDRs are never deleted.
    pub exclude: Vec<Network>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            scheduler: "rr".to_owned(),
            strict_arp: false,
            sync_period: Duration::from_secs(30),
            exclude: Vec::new(),
        }
    }
}

/// The IPVS proxy mode.
pub struct Ipvs {
    kernel: Arc<dyn VirtualServer>,
    nft: Arc<dyn Nft>,
    tasks: TaskTracker,
    ranges: Ranges,
    settings: Settings,
    filter: Nftables,
    table: Table,
    /// The cached IPVS table.
    services: Services,
    addresses: Addresses,
    /// Whether the kernel is known to match the cache.
    in_sync: bool,
    last_read: Option<Instant>,
}

/// Virtual services and addresses to delete once nftables no longer refers to them.
#[derive(Debug, Default)]
struct PendingRemovals {
    addresses: Vec<Ipv4Addr>,
    services: Vec<Change>,
}

impl Ipvs {
    /// Nothing is read or written yet.
    pub fn new(
        kernel: Arc<dyn VirtualServer>,
        nft: Arc<dyn Nft>,
        tasks: TaskTracker,
        ranges: Ranges,
        settings: Settings,
    ) -> Self {
        let filter =
            Nftables::with_translator(nft.clone(), Translator::VirtualServer(BTreeSet::new()), &ranges);
        let table = Table::new(settings.scheduler.clone());
        Self {
            kernel,
            nft,
            tasks,
            ranges,
            settings,
            filter,
            table,
            services: Services::new(),
            addresses: Addresses::default(),
            in_sync: false,
            last_read: None,
        }
    }

    fn is_managed(&self, service: &VirtualService) -> bool {
        !self.settings.exclude.iter().any(|network| network.contains(service.address))
    }

    /// Reads the kernel's state and returns whether the node's own addresses changed.
    async fn read_kernel_state(&mut self) -> Result<bool, ApplyError> {
        self.kernel.prepare(self.settings.strict_arp).await?;
        let mut services = self.kernel.services().await?;
        services.retain(|service, _| self.is_managed(service));
        self.services = services;

        let addresses = self.kernel.addresses().await?;
        let addresses_changed = addresses.own != self.addresses.own;
        self.addresses = addresses;
        self.last_read = Some(Instant::now());
        Ok(addresses_changed)
    }

    /// Applies the additions for some frontends, and returns the pending deletions.
    async fn apply_additions(
        &mut self,
        frontends: &BTreeSet<Frontend>,
    ) -> Result<PendingRemovals, ApplyError> {
        let own = self.node_port_addresses();
        let services = table::virtual_services(frontends, &own);
        self.refresh_connection_counts(&services, &own).await?;

        let mut additions = Vec::new();
        let mut removals = PendingRemovals::default();
        for service in services.into_iter().filter(|service| self.is_managed(service)) {
            let wanted = self.table.wanted(&service, &own);
            let changes = table::difference(service, self.services.get(&service), wanted);
            if wanted.is_some() {
                additions.extend(changes);
            } else {
                removals.services.extend(changes);
            }
        }
        self.apply_changes(additions).await?;

        let mut addresses = Vec::new();
        for address in frontends.iter().filter_map(frontend_address) {
            match (self.table.has_address(address), self.addresses.held.contains(&address)) {
                (true, false) if !self.addresses.own.contains(&address) => addresses.push(address),
                (false, true) => removals.addresses.push(address),
                _ => {}
            }
        }
        addresses.dedup();
        removals.addresses.dedup();
        self.kernel.hold(addresses.clone(), Vec::new()).await?;
        self.addresses.held.extend(addresses);
        Ok(removals)
    }

    /// The node's own addresses that serve node ports.
    fn node_port_addresses(&self) -> BTreeSet<Ipv4Addr> {
        let Some(networks) = self.ranges.node_port_networks() else { return self.addresses.own.clone() };
        let is_allowed =
            |address: &Ipv4Addr| networks.iter().any(|network| network.contains(&IpAddr::V4(*address)));
        self.addresses.own.iter().copied().filter(is_allowed).collect_btree()
    }

    /// Whether a destination is removed or drained depends on its connections, and the cached counts are old.
    async fn refresh_connection_counts(
        &mut self,
        services: &BTreeSet<VirtualService>,
        node_addresses: &BTreeSet<Ipv4Addr>,
    ) -> Result<(), ApplyError> {
        let mut shrinking = Vec::new();
        for service in services {
            if let Some(cached) = self.services.get(service)
                && table::loses_destination(cached, self.table.wanted(service, node_addresses))
            {
                shrinking.push(*service);
            }
        }
        if shrinking.is_empty() {
            return Ok(());
        }

        for (service, destinations) in self.kernel.destinations(shrinking).await? {
            if let Some(cached) = self.services.get_mut(&service) {
                cached.destinations = destinations;
            }
        }
        Ok(())
    }

    /// Applies the additions on the basis of the cache. `None` if the kernel must be read first.
    async fn try_incremental_sync(&mut self, frontends: &BTreeSet<Frontend>) -> Option<PendingRemovals> {
        // It stays false until the whole sync has succeeded.
        if !std::mem::take(&mut self.in_sync) {
            return None;
        }

        match self.apply_additions(frontends).await {
            Ok(removals) => Some(removals),
            Err(error) => {
                tracing::debug!(%error, "incremental IPVS sync failed; falling back to a full sync");
                None
            }
        }
    }

    /// All frontends, desired or existing.
    fn all_frontends(&self) -> BTreeSet<Frontend> {
        let mut all = self.table.frontends();
        for address in &self.addresses.held {
            // Any port: only the address counts.
            all.insert(Frontend::Address((*address).into(), Protocol::Tcp, 0));
        }
        for service in self.services.keys() {
            if let Some(protocol) = Protocol::from_number(service.protocol) {
                all.insert(Frontend::Address(service.address.into(), protocol, service.port));
            }
        }
        all
    }

    async fn apply_changes(&mut self, changes: Vec<Change>) -> Result<(), ApplyError> {
        if changes.is_empty() {
            return Ok(());
        }
        self.kernel.change(changes.clone()).await?;
        table::update_cache(&mut self.services, &changes);
        Ok(())
    }

    /// Addresses are deleted first: packets to an address without a virtual service would reach the node itself.
    async fn apply_removals(&mut self, removals: PendingRemovals) -> Result<(), ApplyError> {
        for address in &removals.addresses {
            self.addresses.held.remove(address);
        }
        self.kernel.hold(Vec::new(), removals.addresses).await?;
        self.apply_changes(removals.services).await
    }

    /// Rebuilds the nftables part for the node's current addresses.
    fn renew_filter(&mut self, plan: &Plan) -> Changes {
        let translator = Translator::VirtualServer(self.addresses.own.clone());
        self.filter = Nftables::with_translator(self.nft.clone(), translator, &self.ranges);
        let as_addition = |port: &PortPlan| PortChange { old: None, new: Some(port.clone()) };
        plan.ports.iter().map(|(name, port)| (name.clone(), as_addition(port))).collect_btree()
    }
}

fn frontend_address(frontend: &Frontend) -> Option<Ipv4Addr> {
    match frontend {
        Frontend::Address(address, ..) => table::ipv4(*address),
        Frontend::NodePort(..) => None,
    }
}

#[async_trait]
impl Proxier for Ipvs {
    fn monitor(&self) -> Result<mpsc::Receiver<()>, ApplyError> {
        let mut rules = self.filter.monitor()?;
        let mut addresses = self.kernel.monitor()?;

        let (sender, receiver) = mpsc::channel(1);
        self.tasks.spawn_boxed(async move {
            loop {
                let signal = tokio::select! {
                    signal = rules.recv() => signal,
                    signal = addresses.recv() => signal,
                    () = sender.closed() => None,
                };
                // A full channel already has a pending signal.
                let closed = matches!(sender.try_send(()), Err(mpsc::error::TrySendError::Closed(())));
                if signal.is_none() || closed {
                    break;
                }
            }
        });
        Ok(receiver)
    }

    fn invalidate(&mut self) {
        self.in_sync = false;
        self.filter.invalidate();
    }

    fn set_ranges(&mut self, ranges: &Ranges) {
        self.ranges = ranges.clone();
        self.filter.set_ranges(ranges);
    }

    fn next_resync(&self) -> Option<Instant> {
        self.last_read.map(|last_read| last_read + self.settings.sync_period)
    }

    async fn install_base_rules(&mut self) -> Result<(), ApplyError> {
        self.kernel.prepare(self.settings.strict_arp).await?;
        self.filter.install_base_rules().await
    }

    async fn reconcile(&mut self, plan: &Plan, changes: &Changes) -> Result<(), ApplyError> {
        let touched = self.table.record_changes(changes);
        let mut full_filter_changes = None;
        let removals = match self.try_incremental_sync(&touched).await {
            Some(removals) => Ok(removals),
            None => match self.read_kernel_state().await {
                Ok(addresses_changed) => {
                    if addresses_changed {
                        full_filter_changes = Some(self.renew_filter(plan));
                    }
                    let all = self.all_frontends();
                    self.apply_additions(&all).await
                }
                Err(error) => Err(error),
            },
        };

        // The changes are recorded even if IPVS fails.
        let filter_result =
            self.filter.reconcile(plan, full_filter_changes.as_ref().unwrap_or(changes)).await;
        let removals = removals?;
        filter_result?;

        self.apply_removals(removals).await?;
        self.in_sync = true;
        Ok(())
    }
}
