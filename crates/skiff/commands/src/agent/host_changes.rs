//! Runs a server or an agent on a host whose disks, clock and addresses may come late or change.
//!
//! Certificates, listeners, etcd's URLs and the pod network all derive from the node's address. So the process follows a new
//! address by restarting in place, which containers do not notice.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use api_machinery::clock::Clock;
use data_dir::inspection::Inspection;
use data_dir::layout::{CA, EMBEDDED_STORE};
use futures::future::LocalBoxFuture;
use host::system::disk_reserve::DiskReserve;
use offload::PathExt;
use pki::rotation::{CertificateInfo, certificates};
use settings::address_tracker::{self, AddressTracker, KNOWN_ADDRESS_TIMEOUT};
use settings::recorded::Recorded;
use settings::supervised::is_supervised;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::flags::{AgentFlags, NodeFlags, ServerFlags};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// How long a start waits for what may be a mistake rather than late. It then goes on to the error that names the remedy.
const MISTAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// Connections from a lost address hang, and must not hold up the restart.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// For the certificates, kubeconfigs and settings that a start may have to replace.
const RESERVE_BYTES: u64 = 2 << 20;

/// The flags of a server or an agent.
pub trait RoleFlags {
    /// The role's directory in the data directory.
    const ROLE: &str;
    fn node(&mut self) -> &mut Recorded<NodeFlags>;
    fn needs(&self) -> HostNeeds;
    fn files(&self) -> Inspection<'_>;
}

/// Waits for the host, and then runs the components that `start` returns until shutdown.
pub async fn run<F: RoleFlags>(
    mut flags: F,
    shutdown: CancellationToken,
    start: impl AsyncFnOnce(F, CancellationToken) -> Result<()>,
) -> Result<()> {
    let host_is_ready = async {
        // The other needs depend on what is on the disk.
        wait_for_disks(&flags.node().data_dir, F::ROLE).await;
        flags.files().before_start()?;
        flags.needs().wait(flags.node()).await
    };
    let Some(tracker) = shutdown.run_until_cancelled(host_is_ready).await else { return Ok(()) };

    let stop = shutdown.child_token();
    follow(tracker?, Box::pin(start(flags, stop.clone())), &stop, &shutdown).await
}

/// What a server or an agent needs of its host.
pub struct HostNeeds {
    /// `server` or `agent`.
    role: &'static str,
    /// The certificate that its first successful start leaves.
    certificate: PathBuf,
    /// The configured addresses that it listens on, each with its flag.
    listen_addresses: Vec<(&'static str, IpAddr)>,
}

impl RoleFlags for ServerFlags {
    const ROLE: &str = "server";

    fn node(&mut self) -> &mut Recorded<NodeFlags> {
        &mut self.node
    }

    fn files(&self) -> Inspection<'_> {
        self.inspection()
    }

    fn needs(&self) -> HostNeeds {
        let node = &self.node;
        let mut listen_addresses =
            Vec::from_iter(self.serving.only_address().map(|address| ("--bind-address", address)));
        // Without etcd only the agent listens there, and the API need not wait for it.
        if self.ha.runs_etcd(&node.data_dir) {
            listen_addresses.extend(configured_address(node));
        }
        HostNeeds { role: Self::ROLE, certificate: node.data_dir.join(CA), listen_addresses }
    }
}

impl RoleFlags for AgentFlags {
    const ROLE: &str = "agent";

    fn node(&mut self) -> &mut Recorded<NodeFlags> {
        &mut self.node
    }

    fn files(&self) -> Inspection<'_> {
        self.inspection()
    }

    fn needs(&self) -> HostNeeds {
        let certificate = self.node.data_dir.join(join::agent::PKI_DIR).join("kubelet-client.pem");
        HostNeeds {
            role: Self::ROLE,
            certificate,
            listen_addresses: Vec::from_iter(configured_address(&self.node)),
        }
    }
}

impl HostNeeds {
    /// Waits for the clock and the addresses, and chooses the node's. Returns their tracker, unless a flag sets them.
    async fn wait(&self, node: &mut Recorded<NodeFlags>) -> Result<Option<AddressTracker>> {
        wait_for(Some(MISTAKE_TIMEOUT), &|| self.missing_time()).await;

        let timeout = if self.certificate.is_present() { None } else { Some(MISTAKE_TIMEOUT) };
        wait_for(timeout, &|| node.addressing.missing_on_interface()).await;
        // The addresses of `--flannel-iface` are read when it is parsed.
        node.addressing = node.with(Vec::new())?.addressing.clone();
        node.addressing.check_interface()?;
        wait_for(timeout, &|| self.missing_address()).await;

        let tracker = self.choose_addresses(node).await;
        DiskReserve::new(&node.data_dir.join(self.role), RESERVE_BYTES).release_if_needed();
        Ok(tracker)
    }

    async fn choose_addresses(&self, node: &NodeFlags) -> Option<AddressTracker> {
        // A server's agent must choose as its server did, which has also done the waiting.
        let owner = if is_supervised() { "server" } else { self.role };
        let mut tracker = AddressTracker::new(&node.addressing, &node.data_dir, owner)?;
        if !is_supervised() {
            wait_for(Some(KNOWN_ADDRESS_TIMEOUT), &|| tracker.missing_address()).await;
        }

        // Some sandboxes have no netlink, and a control plane runs there all the same.
        if let Err(error) = tracker.pin() {
            tracing::warn!(error = format!("{error:#}"), "cannot follow the host's addresses");
            return None;
        }
        Some(tracker)
    }

    fn missing_address(&self) -> Option<String> {
        let (flag, address) =
            self.listen_addresses.iter().find(|(_, address)| !host::network::links::can_bind(*address))?;
        Some(format!("the address {address} of {flag}"))
    }

    /// The start itself reports a missing or damaged certificate.
    fn missing_time(&self) -> Option<String> {
        let pem = offload::fs::read_to_string(&self.certificate).ok()?;
        let not_before = CertificateInfo::of(certificates(&pem).first()?)?.not_before;
        if Clock::system().now() >= not_before {
            return None;
        }
        Some(format!("the clock to be set: {} is valid from {not_before}", self.certificate.display()))
    }
}

fn configured_address(node: &NodeFlags) -> Option<(&'static str, IpAddr)> {
    node.addressing.configured_ips().first().map(|address| ("--node-ip", *address))
}

/// Waits while the data directory, or a part that is often moved to another disk, is a symlink to nothing or lacks
/// the disk that it was on.
async fn wait_for_disks(data_dir: &Path, role: &str) {
    let parts = if role == "server" { &[EMBEDDED_STORE, "server/etcd/data"][..] } else { &["agent"] };
    wait_for(None, &|| missing_disk(data_dir, parts)).await;

    let describe = |missing| format!("the disk of {}: {missing}", data_dir.join(role).display());
    wait_for(None, &|| data_dir::disks::find_missing(data_dir, role).map(describe)).await;
}

fn missing_disk(data_dir: &Path, parts: &[&str]) -> Option<String> {
    let mut paths = parts.iter().map(|part| data_dir.join(part));
    let dangling = paths.find(|path| {
        host::files::paths::resolve(path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
    })?;

    let link = dangling.ancestors().find(|ancestor| ancestor.is_link())?;
    Some(format!("the target of the symlink {}; is its disk mounted?", link.display()))
}

/// Waits until `missing` describes nothing, or until the timeout.
async fn wait_for(timeout: Option<Duration>, missing: &dyn Fn() -> Option<String>) {
    let start = Instant::now();
    let mut log_at = start;
    while let Some(what) = missing() {
        if timeout.is_some_and(|timeout| start.elapsed() >= timeout) {
            return;
        }
        if Instant::now() >= log_at {
            tracing::warn!("waiting for {what}");
            log_at = Instant::now() + WAIT_LOG_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Records the node's addresses and disk, and sets disk space aside. Call it once this start can no longer be refused.
pub fn prepare_next_start(node: &NodeFlags, role: &str) {
    let directory = node.data_dir.join(role);
    if !is_supervised() {
        address_tracker::remember(&node.addressing, &directory);
    }
    data_dir::disks::remember(&node.data_dir, role);
    DiskReserve::new(&directory, RESERVE_BYTES).fill();
}

/// Runs the components, which end at `stop`, and restarts the process when the node's address has changed.
async fn follow(
    tracker: Option<AddressTracker>,
    mut components: LocalBoxFuture<'_, Result<()>>,
    stop: &CancellationToken,
    shutdown: &CancellationToken,
) -> Result<()> {
    let Some(tracker) = tracker else { return components.await };
    let address = tokio::select! {
        outcome = &mut components => return outcome,
        address = tracker.wait_for_change() => address?,
    };

    tracing::warn!(%address, "the node's address has changed; restarting, while containers keep running");
    stop.cancel();
    if let Ok(Err(error)) = tokio::time::timeout(DRAIN_TIMEOUT, components).await {
        tracing::warn!(error = format!("{error:#}"), "a component failed while it stopped");
    }
    if shutdown.is_cancelled() { Ok(()) } else { Err(settings::cluster::restart_process()) }
}
