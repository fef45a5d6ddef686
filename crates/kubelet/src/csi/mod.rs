//! Volumes of drivers that others bring: CSI. A driver registers at this node, says what the node is to it, and is asked to
//! mount volumes where pods have theirs and to take them away again.
//!
//! What a pod has is in a record in its directory, written before the driver is asked: whatever happens, somebody asks the
//! driver to give it back. Deliberately absent: volumes as block devices, making them larger on the node, and publishing
//! them again while a pod runs (`requiresRepublish`).

pub mod messages;
mod registration;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use component::Context;
use grpc::{Connection, Error};
use tokio::sync::watch;

pub(crate) use self::volumes::{give_back, in_use, is_published, of_pod, of_volume, publish};
use crate::config::Config;
use crate::dra::DraManager;

/// Where upstream's kubelets have their files unless told otherwise, and drivers look for them.
const UPSTREAM: &str = "/var/lib/kubelet";
/// Folders that drivers know there; ours are in the agent's own.
const KNOWN: [&str; 3] = ["plugins", REGISTRY, "pods"];
/// The one with the sockets of those who register.
const REGISTRY: &str = "plugins_registry";
/// Calls that a driver answers from its memory.
const QUICK: Duration = Duration::from_secs(15);
/// Volumes may have to be found and formatted.
const SLOW: Duration = Duration::from_secs(120);

/// Where something is that a manifest of a driver names by upstream's path; `None` for what is no driver's.
pub(crate) fn own_place(data_dir: &Path, path: &Path) -> Option<PathBuf> {
    let below = path.strip_prefix(UPSTREAM).ok()?;
    // Some have all of it. Where it is our data directory as well, the folders are to be found in it.
    let whole = below.as_os_str().is_empty() && !is_upstream_root(data_dir);
    let known = KNOWN.iter().any(|folder| below.starts_with(folder));
    (whole || known).then(|| Config::agent_dir_in(data_dir).join(below))
}

/// Whether the resolved data directory is upstream's kubelet root.
fn is_upstream_root(data_dir: &Path) -> bool {
    host::paths::resolve(Path::new(UPSTREAM)).is_ok_and(|root| root == data_dir)
}

/// A driver on this node.
#[derive(Clone, Debug)]
struct Driver {
    connection: Connection,
    can: BTreeSet<i32>,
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
    turns: BTreeMap<String, Weak<tokio::sync::Mutex<()>>>,
}

/// The drivers of this node.
pub(crate) struct Csi {
    context: Context,
    node: String,
    data_dir: PathBuf,
    /// The agent directory by the name that drivers are configured with.
    configured_agent_dir: PathBuf,
    state: Mutex<State>,
    /// Raised when pods have other volumes than before.
    changed: watch::Sender<()>,
    /// Whoever changes what the API knows of this node's drivers.
    writer: tokio::sync::Mutex<()>,
}

impl Csi {
    /// Of one node; nobody has registered yet.
    pub fn new(context: Context, config: &Config) -> Arc<Self> {
        let (node, data_dir) = (config.node_name.clone(), config.data_dir.clone());
        Arc::new(Self {
            context,
            node,
            data_dir,
            configured_agent_dir: Config::agent_dir_in(&config.configured_data_dir),
            state: Mutex::default(),
            changed: watch::Sender::default(),
            writer: tokio::sync::Mutex::default(),
        })
    }

    /// Waits for drivers for as long as the kubelet runs. DRA drivers register in the same directory, and go to `dra`.
    pub fn serve(self: &Arc<Self>, dra: Arc<DraManager>) {
        let (csi, shutdown) = (self.clone(), self.context.shutdown.clone());
        self.context.tasks.spawn(shutdown.run_until_cancelled_owned(registration::run(csi, dra)));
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
    async fn turn(&self, volume: &str) -> tokio::sync::OwnedMutexGuard<()> {
        let turn = {
            let turns = &mut self.lock().turns;
            turns.retain(|_, turn| turn.strong_count() > 0);
            let known = turns.get(volume).and_then(Weak::upgrade);
            known.unwrap_or_else(|| {
                let turn = Arc::default();
                turns.insert(volume.to_owned(), Arc::downgrade(&turn));
                turn
            })
        };
        turn.lock_owned().await
    }

    fn agent_dir(&self) -> PathBuf {
        Config::agent_dir_in(&self.data_dir)
    }

    /// A place of ours as the driver sees it.
    fn seen_by(&self, driver: &Driver, path: &Path) -> String {
        let root = if driver.sees_upstream { Path::new(UPSTREAM) } else { &self.configured_agent_dir };
        let seen =
            path.strip_prefix(self.agent_dir()).map_or_else(|_| path.to_owned(), |below| root.join(below));
        seen.to_string_lossy().into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drivers_find_upstreams_folders_in_ours() {
        let cases = [
            ("/data", "/var/lib/kubelet/plugins/a/csi.sock", Some("/data/agent/plugins/a/csi.sock")),
            ("/data", "/var/lib/kubelet/plugins_registry/", Some("/data/agent/plugins_registry")),
            ("/data", "/var/lib/kubelet/pods", Some("/data/agent/pods")),
            ("/data", "/var/lib/kubelet", Some("/data/agent")),
            ("/data", "/var/lib/kubelet/config.yaml", None),
            ("/data", "/var/lib", None),
            (UPSTREAM, "/var/lib/kubelet", None),
            (UPSTREAM, "/var/lib/kubelet/pods", Some("/var/lib/kubelet/agent/pods")),
        ];
        for (data_dir, path, expected) in cases {
            let found = own_place(Path::new(data_dir), Path::new(path));
            assert_eq!(found.as_deref(), expected.map(Path::new), "{path}");
        }
    }
}
