//! Devices that plugins offer: who gets which, what containers need to use them, and what the node says that it has.
//!
//! Who has what is read back from the runtime after a start: each container carries what its pod was given. Only the names
//! of resources are in a file, since nobody else knows that a plugin, and not an administrator, stands behind them.
//! Nothing is aligned to memory nodes here. ResourceClaims are in [`crate::dra`].

mod book;
mod equipment;
pub mod messages;
mod plugin;

mod registration;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use component::Context;
use cri::messages::PodSandboxState;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use pod_rules::resources::{Resources, is_extended};
use retry::Backoff;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use self::book::{Book, Holdings, Ids, Wish};
use self::messages::ContainerDevices;
use self::plugin::Plugin;
use crate::config::Config;
use crate::paths::PLUGINS;
use crate::pod::{all_containers, is_sidecar, spec, uid};
use crate::podspec::ConfigError;
use crate::runtime::{POD_UID, Runtime};

#[cfg(test)]
pub(crate) use self::book::Amount;
pub(crate) use self::book::Amounts;
pub(crate) use self::equipment::Equipment;

/// Plugins have this long to come back after the kubelet was started. Pods that want their devices wait for them.
const PATIENCE: Duration = Duration::from_secs(60);
/// Between attempts to read from the runtime who has what.
const RETRY: Backoff = Backoff::from_millis(250, 5_000);

#[derive(Default)]
struct State {
    book: Book,
    /// By resource; who follows a plugin does so until the guard goes.
    plugins: BTreeMap<String, (Plugin, DropGuard)>,
}

/// The devices of one node.
pub(crate) struct Devices {
    context: Context,
    /// Where plugins have their sockets, and we ours for them.
    directory: PathBuf,

    /// The file with the names of resources that plugins offered.
    names: PathBuf,
    state: Mutex<State>,
    amounts: watch::Sender<Amounts>,
    /// Raised when a plugin said something.
    news: watch::Sender<()>,
    patient_until: Instant,
}

/// Whether anything in the pod asks for what may be a plugin's.
pub(crate) fn are_wanted(pod: &Pod) -> bool {
    all_containers(pod).any(|container| wanted(container).next().is_some())
}

fn wanted(container: &Container) -> impl Iterator<Item = (String, usize)> {
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    let asked = Resources::of(limits).extended.into_iter().filter(|(name, _)| is_extended(name));
    asked.filter_map(|(name, count)| Some((name, usize::try_from(count).ok().filter(|count| *count > 0)?)))
}

impl Devices {
    /// For one node. Resources that plugins offered before are known from the beginning, without devices.
    pub fn new(context: Context, config: &Config) -> Arc<Self> {
        let names = config.paths().agent_dir().join("device-resources");
        let mut state = State::default();
        match std::fs::read_to_string(&names) {
            Ok(text) => text.lines().for_each(|name| state.book.add(name)),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, "plugins that do not come back will not be missed"),
        }
        Arc::new(Self {
            context,
            directory: config.data_dir.join(PLUGINS),

            names,
            amounts: watch::Sender::new(state.book.amounts()),
            news: watch::Sender::new(()),
            state: Mutex::new(state),
            patient_until: Instant::now() + PATIENCE,
        })
    }

    /// How much there is, as it changes.
    pub fn amounts(&self) -> watch::Receiver<Amounts> {
        self.amounts.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut Book)) {
        let mut state = self.lock();
        change(&mut state.book);
        let now = state.book.amounts();
        self.amounts.send_if_modified(|known| std::mem::replace(known, now.clone()) != now);
        drop(state);
        self.news.send_replace(());
    }

    /// Whenever devices may have become ill or well.
    pub fn news(&self) -> watch::Receiver<()> {
        self.news.subscribe()
    }

    /// Says in a pod's status how the devices are that its containers have.
    pub fn tell(&self, uid: &str, status: &mut PodStatus) {
        let state = self.lock();
        for container in status.container_statuses.iter_mut().flatten() {
            let health = state.book.health_of(uid, &container.name);
            container.allocated_resources_status = (!health.is_empty()).then_some(health);
        }
    }

    fn remember(&self) {
        let text: String = self.lock().book.names().flat_map(|name| [name, "\n"]).collect();
        if let Err(error) = host::files::write_atomic(&self.names, text.as_bytes(), 0o600) {
            tracing::warn!(%error, "plugins that do not come back will not be missed");
        }
    }

    /// Serves the device plugin registration API.
    pub fn serve(self: &Arc<Self>) {
        serve(&self.context, &self.directory, registration::service(self.clone()));
    }

    /// The devices that are allocated to a container.
    pub fn allocated(&self, uid: &str, container: &str) -> Vec<ContainerDevices> {
        self.lock().book.devices_of(uid, container)
    }

    /// All healthy devices.
    pub fn allocatable(&self) -> Vec<ContainerDevices> {
        self.lock().book.usable()
    }

    /// Reads from the runtime who has what. Nothing may be given away before.
    pub async fn restore(&self, runtime: &dyn Runtime) {
        let mut backoff = RETRY;
        loop {
            match held(runtime).await {
                Ok(held) => {
                    let mut state = self.lock();
                    return held.into_iter().for_each(|(uid, holdings)| state.book.hold(uid, holdings));
                }
                Err(error) => tracing::debug!(%error, "not known yet who has which devices"),
            }
            backoff.wait().await;
        }
    }

    /// Gives a pod the devices that its containers ask for, or says why it cannot have them. What began already keeps what
    /// it has. Resources that no plugin ever offered are somebody else's.
    pub async fn admit(&self, pod: &Pod) -> Result<(), String> {
        let uid = uid(pod);
        if self.lock().book.holdings(uid).is_some() {
            return Ok(());
        }
        let mut attempt = Attempt { devices: self, uid, failed: true };
        let passing = spec(pod).init_containers.as_ref().map_or(0, Vec::len);
        let mut left: BTreeMap<String, Ids> = BTreeMap::new();
        for (position, container) in all_containers(pod).enumerate() {
            for (resource, count) in wanted(container) {
                if !self.lock().book.knows(&resource) {
                    continue;
                }
                let left = left.entry(resource.clone()).or_default();
                let wish = Wish { uid, container: &container.name, resource: &resource, count, left };
                let given = self.give(&wish).await?;
                // What an init container had is free for those after it, unless it stays.
                if position < passing && !is_sidecar(container) {
                    left.extend(given);
                } else {
                    left.retain(|id| !given.contains(id));
                }
            }
        }
        self.lock().book.settle(uid);
        attempt.failed = false;
        Ok(())
    }

    async fn give(&self, wish: &Wish<'_>) -> Result<Ids, String> {
        self.returned(wish.resource).await;
        let (offer, plugin) = {
            let state = self.lock();
            let plugin = state.plugins.get(wish.resource).map(|(plugin, _)| plugin.clone());
            (state.book.offer(wish)?, plugin)
        };
        let plugin = plugin.ok_or_else(|| format!("unknown Device Plugin {}", wish.resource))?;
        let preferred = plugin.preferred(&offer, wish.count).await;
        let preferred = preferred
            .map_err(|error| format!("device plugin GetPreferredAllocation rpc failed with err: {error}"))?;
        let ids = self.lock().book.take(wish, &preferred)?;
        let with = plugin.allocate(&ids).await.map_err(|error| error.to_string())?;
        let with = with.ok_or("no containers return in allocation response")?;
        self.lock().book.equip(wish, with);
        Ok(ids)
    }

    /// Waits for a plugin that may still come back after the kubelet's start.
    async fn returned(&self, resource: &str) {
        let mut amounts = self.amounts();
        let served = amounts.wait_for(|all| all.get(resource).is_some_and(|amount| amount.is_served));
        if tokio::time::timeout_at(self.patient_until, served).await.is_err() {
            tracing::debug!(resource, "its plugin is not there");
        }
    }

    /// What a container needs to use its devices. Their plugins are told that it is about to be made.
    pub async fn equipment(&self, pod: &Pod, container: &str) -> Result<Equipment, ConfigError> {
        let holdings = self.lock().book.holdings(uid(pod)).cloned().unwrap_or_default();
        let given = holdings.get(container);
        for (resource, given) in given.into_iter().flatten() {
            let plugin = self.lock().plugins.get(resource).map(|(plugin, _)| plugin.clone());
            // One that did not come back yet has nothing to say.
            let Some(plugin) = plugin else { continue };
            plugin.before_start(&given.ids).await.map_err(|error| {
                ConfigError::new(format!("device plugin PreStartContainer rpc failed with err: {error}"))
            })?;
        }
        let record = (!holdings.is_empty()).then(|| serde_json::to_string(&holdings)).transpose();
        let record = record.map_err(|error| ConfigError::new(error.to_string()))?;
        Ok(Equipment::new(given.into_iter().flat_map(BTreeMap::values).map(|given| &given.with), record))
    }

    /// The pod needs nothing any more.
    pub fn release(&self, uid: &str) {
        self.lock().book.release(uid);
    }
}

/// Of an attempt that fails, or is given up, nothing stays.
struct Attempt<'a> {
    devices: &'a Devices,
    uid: &'a str,
    failed: bool,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        if self.failed {
            self.devices.release(self.uid);
        }
    }
}

/// Serves a gRPC service at `kubelet.sock` in `directory`. The node keeps running if that fails.
pub(crate) fn serve(context: &Context, directory: &Path, service: grpc::Service) {
    match listen(directory) {
        Ok(listener) => drop(
            context
                .tasks
                .spawn(context.shutdown.clone().run_until_cancelled_owned(grpc::serve(listener, service))),
        ),
        Err(error) => {
            tracing::error!(%error, directory = %directory.display(), "failed to listen on kubelet.sock")
        }
    }
}

/// Listens in a directory of our own. That sockets vanish from it and ours appears anew tells plugins to register again.
fn listen(directory: &Path) -> std::io::Result<UnixListener> {
    use std::os::unix::fs::FileTypeExt;
    host::files::make_dir(directory, 0o750)?;
    for entry in std::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_socket() {
            std::fs::remove_file(entry.path())?;
        }
    }
    UnixListener::bind(directory.join("kubelet.sock"))
}

/// What pods have whose sandboxes are up. Of the others nothing runs: they ask anew.
async fn held(runtime: &dyn Runtime) -> Result<BTreeMap<String, Holdings>, cri::Error> {
    let mut held: BTreeMap<String, Holdings> = BTreeMap::new();
    let mut sandboxes = runtime.sandboxes(None).await?;
    sandboxes.retain(|sandbox| sandbox.state() == PodSandboxState::SandboxReady);
    for container in runtime.containers(None).await? {
        let is_up = sandboxes.iter().any(|sandbox| sandbox.id == container.pod_sandbox_id);
        let Some(uid) = container.labels.get(POD_UID).filter(|_| is_up) else { continue };
        let holdings = held.entry(uid.clone()).or_default();
        let Some(record) = container.annotations.get(equipment::DEVICES) else { continue };
        match serde_json::from_str(record) {
            Ok(found) => *holdings = found,
            Err(error) => tracing::warn!(%error, uid, "it is not known which devices the pod has"),
        }
    }
    Ok(held)
}

#[cfg(test)]
mod tests;
