//! Repairs the bridge of Skiff's pod network after other programs have changed it, whichever runtime attaches the pods.
//!
//! The CNI configuration says what the bridge should be, so this needs no API server.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use host::network::links::{Monitor, PodBridge, PodPort};
use host::system::tunables::SYSCTL_CHECK_INTERVAL;
use host_setup::cni_config::{self, BRIDGE};
use node_files::paths::{Paths, cni_config_dir_in};
use offload::Mutex;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::containers::port_guard::{PortGuard, on_bridge, open_network_namespace};
use crate::shared::runtime::Runtime;
use crate::shared::worker_registry::{Signal, WorkerRegistry};

/// Links are compared at most this often, however many pods come and go.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The IDs of the sandboxes whose interface was deleted. Their pod workers replace them.
pub(crate) type CutOffSandboxes = Arc<Mutex<BTreeSet<String>>>;

pub(crate) struct BridgeRepairer {
    pub paths: Paths,
    /// `None` if its processes may not be visible here.
    pub runtime: Option<Arc<dyn Runtime>>,
    pub workers: WorkerRegistry,
    pub cut_off: CutOffSandboxes,
    pub guard: Arc<PortGuard>,
    /// Why the last repair failed.
    pub failure: watch::Sender<Option<String>>,
}

/// What the last repair found.
#[derive(Default)]
struct Known {
    bridge: Option<PodBridge>,
    ports: usize,
}

impl BridgeRepairer {
    pub async fn run(self) {
        let mut known = Known::default();
        loop {
            let Err(error) = self.follow_changes(&mut known).await;
            let error = format!("{error:#}");
            if self.failure.send_replace(Some(error.clone())).as_ref() != Some(&error) {
                // A pod's port may have gone in the middle of the repair. The node's monitor reports what lasts.
                tracing::info!(error, "failed to repair the pods' bridge; retrying");
            }
            sleep(MIN_INTERVAL).await;
        }
    }

    async fn follow_changes(&self, known: &mut Known) -> Result<std::convert::Infallible> {
        let mut monitor = Monitor::without_neighbours()?;
        let mut ticks = interval(SYSCTL_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            self.repair(known).await?;
            if let Some(bridge) = &known.bridge {
                bridge.restore_sysctls()?;
                self.guard.sync(bridge).await?;
            }
            self.failure.send_replace(None);
            sleep(MIN_INTERVAL).await;

            loop {
                tokio::select! {
                    changed = monitor.changed() => break changed?,
                    _ = ticks.tick() => {}
                }
                let Some(bridge) = &known.bridge else { continue };
                bridge.restore_sysctls()?;
                self.find_missing_ports(bridge, known.ports).await;
                self.bind_running_sandboxes().await;
            }
        }
    }

    async fn repair(&self, known: &mut Known) -> Result<()> {
        let subnets = cni_config::configured_subnets(&cni_config_dir_in(&self.paths.data_dir));
        if subnets.is_empty() {
            return Ok(());
        }

        // Pods have the earlier MAC address in their caches.
        let mut bridge = PodBridge::new(BRIDGE, &subnets);
        if let Some(earlier) = &known.bridge {
            bridge.mac = earlier.mac;
        }

        let lock = self.guard.lock_aliases().await;
        let repair = on_bridge(&bridge, PodBridge::repair).await?;
        drop(lock);
        for change in &repair.changes {
            if repair.was_in_use {
                tracing::info!(%change, "repaired the pods' bridge");
            } else {
                tracing::debug!(%change, "set up the pods' bridge");
            }
        }

        bridge.mac = repair.mac.unwrap_or(bridge.mac);
        *known = Known { bridge: Some(bridge), ports: repair.ports };
        Ok(())
    }

    /// Covers the sandboxes that an earlier release started, and ports whose alias was cleared.
    async fn bind_running_sandboxes(&self) {
        let observed = self.workers.all_observed();
        let sandboxes: Vec<_> = observed.iter().filter_map(|pod| pod.ready_sandbox()).collect();
        self.guard.retain_sandboxes(|id| sandboxes.iter().any(|sandbox| sandbox.id == id));

        for sandbox in sandboxes {
            if let Err(error) = self.guard.bind(&sandbox.id, &sandbox.ips).await {
                // It may have stopped meanwhile. The next check tries again.
                tracing::info!(
                    sandbox = sandbox.id,
                    error = format!("{error:#}"),
                    "failed to bind a sandbox's addresses to its port"
                );
            }
        }
    }

    /// Looks into the sandboxes if there are more of them than ports.
    async fn find_missing_ports(&self, bridge: &PodBridge, ports: usize) {
        let Some(runtime) = &self.runtime else { return };
        let observed = self.workers.all_observed();
        let mut sandboxes: Vec<_> = observed.iter().filter_map(|pod| pod.ready_sandbox()).collect();
        self.cut_off.lock().retain(|id| sandboxes.iter().any(|sandbox| sandbox.id == *id));

        let is_in_subnet = |ip: std::net::IpAddr| bridge.gateways.iter().any(|subnet| subnet.contains(&ip));
        sandboxes.retain(|sandbox| sandbox.ips.iter().any(|ip| ip.parse().is_ok_and(is_in_subnet)));
        if sandboxes.len() <= ports {
            return;
        }

        // Another pod network may use the same CIDR.
        sandboxes.retain(|sandbox| {
            sandbox.ips.iter().any(|ip| cni_config::is_allocated(ip, &self.paths.ipam_dir()))
        });
        for sandbox in sandboxes {
            match adopt_port(runtime.as_ref(), bridge, &sandbox.id).await {
                Ok(PodPort::Present) => {}
                Ok(PodPort::Deleted) => {
                    tracing::warn!(
                        sandbox = sandbox.id,
                        "a pod's interface was deleted; replacing its sandbox"
                    );
                    self.cut_off.lock().insert(sandbox.id.clone());
                    self.workers.raise_all(Signal::Runtime);
                }
                // It has usually stopped meanwhile.
                Err(error) => {
                    tracing::debug!(sandbox = sandbox.id, %error, "failed to find a sandbox's port")
                }
            }
        }
    }
}

async fn adopt_port(runtime: &dyn Runtime, bridge: &PodBridge, sandbox: &str) -> Result<PodPort> {
    let namespace = open_network_namespace(runtime, sandbox).await?;
    on_bridge(bridge, move |bridge, socket| bridge.adopt(socket, &namespace)).await
}
