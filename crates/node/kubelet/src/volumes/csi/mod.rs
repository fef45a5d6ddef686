//! The node side of CSI: registered drivers, and staging, publishing and expanding their volumes.
//!
//! A record is written to the pod's directory before the driver is called, so the volume is unpublished even after a
//! crash. Staging is state of the node: it happens once for all pods, and no pod waits for unstaging.

mod calls;
mod expansion;
pub mod messages;
mod records;
pub(crate) mod registration;
mod selinux;
mod source;
mod staging;
#[cfg(test)]
mod tests;
mod usage;
mod volume_limit;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use grpc::{Connection, Error};
use host::mount::Mounts;
use k8s_openapi::api::storage::v1::CSIDriverSpec;
use node_files::paths::{Paths, UPSTREAM_ROOT, agent_dir_in};
use offload::keyed_lock::KeyedLock;
use offload::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::config::Config;
use crate::shared::events::EventRecorder;
use crate::shared::metrics::CSI_DURATION;
use crate::shared::tokens::TokenManager;

pub(crate) use self::expansion::{may_need_expansion, pending_size};
pub(crate) use self::records::{has_volumes, is_target, volumes_in_use};
pub(crate) use self::source::{CsiVolume, inline_source, persistent_source};
pub(crate) use self::volumes::PublishError;

pub(crate) const INFO_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout of volume operations, which may have to format a device.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a mounted volume is republished and checked for expansion. A kubelet may not watch PVCs.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// The `volume_plugin` of a driver's volumes in metrics.
pub(crate) fn plugin_name(driver: &str) -> String {
    format!("kubernetes.io/csi:{driver}")
}

#[derive(Debug, thiserror::Error)]
#[error(
    "kubernetes.io/csi: failed to get CSI client: driver name {name} not found in the list of registered CSI drivers"
)]
pub(crate) struct UnregisteredDriver {
    name: String,
}

#[derive(Clone, Debug)]
struct Driver {
    name: String,
    connection: Connection,
    capabilities: BTreeSet<i32>,
    /// The driver sees the kubelet's files below upstream's root directory.
    uses_upstream_root: bool,
    /// The number of this registration. One that was superseded does not deregister the driver.
    registration_id: u64,
}

impl Driver {
    async fn call<Request, Response>(
        &self,
        path: &'static str,
        request: Request,
        timeout: Duration,
    ) -> Result<Response, Error>
    where
        Request: prost::Message + 'static,
        Response: prost::Message + Default + 'static,
    {
        let started = Instant::now();
        let result = self.connection.unary(path, request, timeout).await;
        self.record_call_duration(path, result.as_ref().err(), started.elapsed());
        result
    }

    fn needs_staging(&self, volume: &records::VolumeRecord) -> bool {
        !volume.ephemeral && self.capabilities.contains(&messages::STAGE_UNSTAGE_VOLUME)
    }

    fn record_call_duration(&self, method: &str, error: Option<&Error>, elapsed: Duration) {
        let code = match error {
            None => "OK",
            Some(Error::Unavailable(_)) => "Unavailable",
            Some(Error::NotFound(_)) => "NotFound",
            Some(Error::Unimplemented(_)) => "Unimplemented",
            Some(Error::Deadline(_)) => "DeadlineExceeded",
            Some(Error::Failed { code, .. }) => code,
        };
        CSI_DURATION.with([&self.name, code, method, "false"]).observe_duration(elapsed);
    }
}

#[derive(Default)]
struct State {
    drivers: BTreeMap<String, Driver>,
    registrations: u64,
    /// The CSIDriver of each driver, and when it was read.
    specs: BTreeMap<String, (Instant, CSIDriverSpec)>,
    /// The staging directories of the volumes that this process has staged.
    staged: BTreeSet<PathBuf>,
}

pub(crate) struct CsiManager {
    context: Context,
    node: String,
    paths: Paths,
    events: EventRecorder,
    tokens: Arc<TokenManager>,
    mounts: Arc<dyn Mounts>,
    has_selinux: bool,
    state: Mutex<State>,
    volume_locks: KeyedLock<String>,
    /// The drivers that are known to need no attachments. Receivers are also notified when the volumes in use change.
    drivers_without_attachments: watch::Sender<BTreeSet<String>>,
    /// Serializes updates of the CSINode and the Node.
    csi_node_lock: tokio::sync::Mutex<()>,
}

impl CsiManager {
    pub fn new(
        context: Context,
        config: &Config,
        events: EventRecorder,
        tokens: Arc<TokenManager>,
        mounts: Arc<dyn Mounts>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            node: config.node_name.clone(),
            paths: config.paths(),
            events,
            tokens,
            mounts,
            has_selinux: host::system::kernel_features::has_container_selinux(),
            state: Mutex::default(),
            volume_locks: KeyedLock::default(),
            drivers_without_attachments: watch::Sender::default(),
            csi_node_lock: tokio::sync::Mutex::default(),
        })
    }

    pub fn subscribe(&self) -> watch::Receiver<BTreeSet<String>> {
        self.drivers_without_attachments.subscribe()
    }

    /// Wakes the node status manager, which reads the volumes in use from their records.
    fn notify_volumes_in_use_changed(&self) {
        self.drivers_without_attachments.send_modify(|_| ());
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn driver(&self, name: &str) -> Result<Driver, UnregisteredDriver> {
        let driver = self.lock().drivers.get(name).cloned();
        driver.ok_or_else(|| UnregisteredDriver { name: name.to_owned() })
    }

    /// Translates one of the kubelet's paths to the driver's view.
    fn path_for_driver(&self, driver: &Driver, path: &Path) -> String {
        let root = if driver.uses_upstream_root {
            UPSTREAM_ROOT.into()
        } else {
            agent_dir_in(&self.paths.configured_data_dir)
        };
        let translated = match path.strip_prefix(self.paths.agent_dir()) {
            Ok(relative) => root.join(relative),
            Err(_) => path.to_owned(),
        };
        translated.to_string_lossy().into_owned()
    }
}
