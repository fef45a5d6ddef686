//! Volumes of drivers that others bring: CSI. A driver registers at this node, says what the node is to it, and is asked to
//! mount volumes where pods have theirs and to take them away again.
//!
//! What a pod has is in a record in its directory, written before the driver is asked: whatever happens, somebody asks the
//! driver to give it back. Deliberately absent: volumes as block devices, making them larger on the node, and publishing
//! them again while a pod runs (`requiresRepublish`).

pub mod messages;
pub(crate) mod registration;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use component::Context;
use grpc::{Connection, Error};
use host::mount::Mounts;
use tokio::sync::watch;

use crate::config::Config;
use crate::events::EventRecorder;
use crate::paths::{Paths, UPSTREAM_ROOT, agent_dir_in};
use crate::tokens::TokenManager;

pub(crate) use self::volumes::{in_use, of_pod, of_volume};

/// Calls that a driver answers from its memory.
pub(crate) const INFO_TIMEOUT: Duration = Duration::from_secs(15);
/// Volumes may have to be found and formatted.
const VOLUME_TIMEOUT: Duration = Duration::from_secs(120);

/// A driver on this node.
#[derive(Clone, Debug)]
struct Driver {
    connection: Connection,
    capabilities: BTreeSet<i32>,
    /// It sees our files where upstream's kubelet has them.
    sees_upstream: bool,
    /// Which registration this is: one that was followed by another says nothing when it ends.
    number: u64,
}

impl Driver {
    async fn call<Q, A>(&self, path: &'static str, question: Q, limit: Duration) -> Result<A, String>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        self.connection.unary(path, question, limit).await.map_err(|error: Error| error.to_string())
    }
}

#[derive(Default)]
struct State {
    drivers: BTreeMap<String, Driver>,
    registrations: u64,
    /// Who is at a volume; the next waits.
    volume_locks: BTreeMap<String, Weak<tokio::sync::Mutex<()>>>,
}

/// The drivers of this node.
pub(crate) struct CsiManager {
    context: Context,
    node: String,
    paths: Paths,
    events: EventRecorder,
    tokens: Arc<TokenManager>,
    mounts: Arc<dyn Mounts>,
    state: Mutex<State>,
    /// Raised when pods have other volumes than before.
    changed: watch::Sender<()>,
    /// Whoever changes what the API knows of this node's drivers.
    writer: tokio::sync::Mutex<()>,
}

impl CsiManager {
    /// Of one node; nobody has registered yet.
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
            state: Mutex::default(),
            changed: watch::Sender::default(),
            writer: tokio::sync::Mutex::default(),
        })
    }

    /// Whenever pods have other volumes than before.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn driver(&self, name: &str) -> Result<Driver, String> {
        let found = self.lock().drivers.get(name).cloned();
        found.ok_or_else(|| {
            format!(
                "kubernetes.io/csi: failed to get CSI client: driver name {name} not found in the list of registered CSI \
                 drivers"
            )
        })
    }

    /// Nobody else does anything with the volume while this is held.
    async fn lock_volume(&self, volume: &str) -> tokio::sync::OwnedMutexGuard<()> {
        let lock_volume = {
            let volume_locks = &mut self.lock().volume_locks;
            volume_locks.retain(|_, lock_volume| lock_volume.strong_count() > 0);
            let known = volume_locks.get(volume).and_then(Weak::upgrade);
            known.unwrap_or_else(|| {
                let lock_volume = Arc::default();
                volume_locks.insert(volume.to_owned(), Arc::downgrade(&lock_volume));
                lock_volume
            })
        };
        lock_volume.lock_owned().await
    }

    /// A place of ours as the driver sees it.
    fn seen_by(&self, driver: &Driver, path: &Path) -> String {
        let root = if driver.sees_upstream {
            UPSTREAM_ROOT.into()
        } else {
            agent_dir_in(&self.paths.configured_data_dir)
        };
        let seen = path
            .strip_prefix(self.paths.agent_dir())
            .map_or_else(|_| path.to_owned(), |below| root.join(below));
        seen.to_string_lossy().into_owned()
    }
}
