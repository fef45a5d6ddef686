//! Binds each port of the pods' bridge to its pod's addresses, so that no pod can pass for another, whichever runtime attached it.
//!
//! A sandbox's owner is recorded at its port before a container starts. The rules follow from these records alone, so they need
//! no state, and go with the port.

mod rules;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use host::network::links::{LinkError, PodBridge, PortOwner, RouteSocket};
use host::network::nft::netlink::Family;
use host::network::nft::{Nft, NftError, NftProgram};
use host_setup::cni_config::{self, BRIDGE};
use node_files::paths::{Paths, cni_config_dir_in};
use offload::fs::File;
use serde_json::Value;
use tokio::sync::{Mutex, MutexGuard, Notify};
use tokio_util::task::TaskTracker;

use self::rules::{Owners, TABLE};
use crate::shared::runtime::Runtime;

/// How long to wait after the tables were restored, or could not be.
const MIN_REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// Who runs the container runtime.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RuntimeOrigin {
    Managed,
    /// It may not name its sandboxes' namespaces, and those may not be visible here.
    External,
}

pub(crate) struct PortGuard {
    paths: Paths,
    runtime: Arc<dyn Runtime>,
    origin: RuntimeOrigin,
    /// The sandboxes of an external runtime whose ports cannot be found.
    unbound: offload::Mutex<BTreeSet<String>>,
    nft: NftProgram,
    /// Held while aliases are written, so that the mark of a new port does not replace its owner.
    aliases: Mutex<()>,
    applied: Mutex<Applied>,
    has_rules: Notify,
}

/// What was last written to the kernel.
#[derive(Default)]
struct Applied {
    bridge: Option<PodBridge>,
    owners: Owners,
    /// Whether another program may have changed it since.
    is_stale: bool,
    lacks_bridge_family: bool,
}

impl Applied {
    /// Whether the kernel has the table for this bridge, and nothing of this port in it.
    fn can_add(&self, bridge: &PodBridge, port: &str) -> bool {
        let has_table = !self.owners.is_empty() && !self.is_stale && !self.lacks_bridge_family;
        let has_same_subnets = self.bridge.as_ref().is_some_and(|last| last.gateways == bridge.gateways);
        has_table && has_same_subnets && !self.owners.contains_key(port)
    }
}

impl PortGuard {
    pub fn new(paths: Paths, runtime: Arc<dyn Runtime>, origin: RuntimeOrigin, tasks: TaskTracker) -> Self {
        Self {
            paths,
            runtime,
            origin,
            unbound: offload::Mutex::default(),
            nft: NftProgram::new(tasks),
            aliases: Mutex::default(),
            applied: Mutex::default(),
            has_rules: Notify::new(),
        }
    }

    pub async fn lock_aliases(&self) -> MutexGuard<'_, ()> {
        self.aliases.lock().await
    }

    /// Returns once the sandbox's packets pass the IP hooks and its port is bound, or at once if it is not on Skiff's bridge.
    pub async fn bind(&self, sandbox: &str, ips: &[String]) -> Result<()> {
        if self.is_bound(sandbox).await
            || self.unbound.lock().contains(sandbox)
            || !ips.iter().any(|ip| cni_config::is_allocated(ip, &self.paths.ipam_dir()))
        {
            return Ok(());
        }
        let subnets = cni_config::configured_subnets(&cni_config_dir_in(&self.paths.data_dir));
        if subnets.is_empty() {
            return Ok(());
        }

        let bridge = PodBridge::new(BRIDGE, &subnets);
        on_bridge(&bridge, |bridge, socket| bridge.ensure_filtered(socket)).await?;

        let description = describe_sandbox(self.runtime.as_ref(), sandbox).await?;
        match self.record_owner(&bridge, sandbox, description, ips).await {
            Ok((port, owner)) => self.add_port(&bridge, port, owner).await,
            Err(error) if self.origin == RuntimeOrigin::External => {
                tracing::warn!(
                    sandbox,
                    error = format!("{error:#}"),
                    "cannot find a sandbox's port, so its pod can send from the address of another"
                );
                self.unbound.lock().insert(sandbox.to_owned());
                Ok(())
            }
            Err(error) => Err(error),
        }
    }

    /// Forgets the sandboxes that have ended.
    pub fn retain_sandboxes(&self, is_running: impl Fn(&str) -> bool) {
        self.unbound.lock().retain(|sandbox| is_running(sandbox));
    }

    async fn record_owner(
        &self,
        bridge: &PodBridge,
        sandbox: &str,
        description: Option<String>,
        ips: &[String],
    ) -> Result<(String, PortOwner)> {
        let namespace = open_described_namespace(description)?;
        let addresses: Vec<IpAddr> = ips.iter().filter_map(|ip| ip.parse().ok()).collect();
        let id = sandbox.to_owned();
        let _lock = self.lock_aliases().await;
        let recording =
            on_bridge(bridge, move |bridge, socket| bridge.record_owner(socket, &namespace, &id, &addresses));
        recording.await?.with_context(|| format!("the sandbox has no port on the bridge {BRIDGE}"))
    }

    /// Adds one port to the tables. Running `nft` would cost each start as much as the node has pods and Services.
    async fn add_port(&self, bridge: &PodBridge, port: String, owner: PortOwner) -> Result<()> {
        let mut applied = self.applied.lock().await;
        if applied.can_add(bridge, &port)
            && let Some(elements) = rules::elements_of_port(&port, &owner)
        {
            match self.nft.change_in(Family::Bridge, TABLE, elements).await {
                Ok(()) => {
                    applied.owners.insert(port, owner);
                    return Ok(());
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to add a port to {TABLE}; loading the tables again");
                    applied.is_stale = true;
                }
            }
        }

        drop(applied);
        self.sync(bridge).await
    }

    async fn is_bound(&self, sandbox: &str) -> bool {
        self.applied.lock().await.owners.values().any(|owner| owner.sandbox == sandbox)
    }

    /// Brings the rules in line with the ports. Sandboxes that start together share one update.
    pub async fn sync(&self, bridge: &PodBridge) -> Result<()> {
        let mut applied = self.applied.lock().await;
        let owners = on_bridge(bridge, |bridge, socket| bridge.owners(socket)).await?;
        let has_same_subnets = applied.bridge.as_ref().is_none_or(|last| last.gateways == bridge.gateways);
        if owners == applied.owners && has_same_subnets && !applied.is_stale {
            return Ok(());
        }

        let packets = rules::packet_script(bridge, &owners);
        if !applied.lacks_bridge_family {
            match self.nft.apply(&(rules::frame_script(bridge, &owners) + &packets)).await {
                Err(NftError::Refused(_)) if self.lacks_bridge_family(&packets).await => {
                    tracing::warn!(
                        "the kernel lacks CONFIG_NF_TABLES_BRIDGE, so a pod can send from the address of another on this node"
                    );
                    applied.lacks_bridge_family = true;
                }
                outcome => outcome?,
            }
        } else {
            self.nft.apply(&packets).await?;
        }

        *applied = Applied { bridge: Some(bridge.clone()), owners, is_stale: false, ..*applied };
        self.has_rules.notify_one();
        Ok(())
    }

    /// Whether nftables refuses even an empty chain for bridges, but accepts the other rules.
    async fn lacks_bridge_family(&self, packets: &str) -> bool {
        matches!(self.nft.apply(&rules::probe_script()).await, Err(NftError::Refused(_)))
            && self.nft.apply(packets).await.is_ok()
    }

    /// Restores the tables whenever another program changes them.
    pub async fn keep_rules(self: Arc<Self>) {
        self.has_rules.notified().await;
        let mut reported = None;
        loop {
            let Err(error) = self.restore_after_changes().await;
            let error = Some(format!("{error:#}"));
            if error != reported {
                tracing::warn!(error, "failed to restore the nftables tables {TABLE}; retrying");
            }
            reported = error;
            tokio::time::sleep(MIN_REPAIR_INTERVAL).await;
        }
    }

    async fn restore_after_changes(&self) -> Result<std::convert::Infallible> {
        let mut monitor = self.nft.monitor(&[TABLE])?;
        loop {
            let mut applied = self.applied.lock().await;
            applied.is_stale = true;
            let bridge = applied.bridge.clone();
            drop(applied);

            if let Some(bridge) = bridge {
                self.sync(&bridge).await?;
            }
            tokio::time::sleep(MIN_REPAIR_INTERVAL).await;
            monitor.recv().await.ok_or_else(|| NftError::Connection(ErrorKind::BrokenPipe.into()))?;
        }
    }
}

/// Runs rtnetlink requests on a blocking thread, in this thread's network namespace.
pub(crate) async fn on_bridge<T: Send + 'static>(
    bridge: &PodBridge,
    work: impl FnOnce(&PodBridge, &RouteSocket) -> Result<T, LinkError> + Send + 'static,
) -> Result<T> {
    let socket = RouteSocket::open()?;
    let bridge = bridge.clone();
    Ok(small_code::spawn_blocking(move || work(&bridge, &socket)).await??)
}

/// The namespace that has the sandbox's end of its veth pair.
pub(crate) async fn open_network_namespace(runtime: &dyn Runtime, sandbox: &str) -> Result<File> {
    open_described_namespace(describe_sandbox(runtime, sandbox).await?)
}

/// The JSON of a verbose status, which the CRI leaves to each runtime.
async fn describe_sandbox(runtime: &dyn Runtime, sandbox: &str) -> Result<Option<String>> {
    Ok(runtime.sandbox_info(sandbox).await?.remove("info"))
}

fn open_described_namespace(description: Option<String>) -> Result<File> {
    let details: Value = serde_json::from_str(&description.context("the runtime describes no sandbox")?)?;
    let path = cni_config::namespace_of_sandbox(&details)?;
    File::open(&path).with_context(|| format!("cannot open the sandbox's network namespace {path}"))
}
