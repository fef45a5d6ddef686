//! The plugin watcher: registers the CSI drivers, device plugins and DRA plugins whose sockets appear in
//! `plugins_registry`.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use api_client::Context;
use grpc::Connection;
use host::notify::Watch;
use node_files::paths::{PLUGIN_DIRS, PLUGIN_REGISTRY_DIR, Paths, resolve_kubelet_path};
use offload::PathExt;
use small_code::SpawnBoxed;
use tokio_util::sync::{CancellationToken, DropGuard};
use transport::retry::Backoff;

use crate::resources::devices::DeviceManager;
use crate::resources::devices::messages::DEVICE_PLUGIN;
use crate::resources::dra::DraManager;
use crate::resources::dra::messages::DRA_PLUGIN;
use crate::resources::dra::plugins::Plugin;
use crate::volumes::csi::messages::{Empty, PluginInfo, RegistrationStatus};
use crate::volumes::csi::{CsiManager, INFO_TIMEOUT, registration};

const RETRY: Backoff = Backoff::from_millis(250, 10_000);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    path: PathBuf,
    inode: u64,
    /// A plugin that restarts may get the same inode again.
    modified: SystemTime,
}

enum Registered {
    /// A CSI driver, which has a [`CsiRegistration`].
    Csi { name: String },
    /// A device plugin, which is connected until this is dropped.
    Device { _connected: DropGuard },
    /// A DRA plugin, which is registered until this is dropped.
    Dra(Arc<Plugin>),
}

/// Must be deregistered, even if the handshake does not complete.
struct CsiRegistration {
    name: String,
    id: u64,
}

pub(crate) struct PluginWatcher {
    pub context: Context,
    pub paths: Paths,
    pub csi: Arc<CsiManager>,
    pub devices: Arc<DeviceManager>,
    pub dra: Arc<DraManager>,
}

impl PluginWatcher {
    pub async fn run(self: Arc<Self>) {
        let registry = self.paths.agent_dir().join(PLUGIN_REGISTRY_DIR);
        let mut known: BTreeMap<Socket, DropGuard> = BTreeMap::new();
        let mut backoff = RETRY;
        loop {
            if let Err(error) = self.watch_registry(&registry, &mut known).await {
                tracing::warn!(%error, directory = %registry.display(), "failed to watch plugin registrations");
            }
            backoff.wait().await;
        }
    }

    async fn watch_registry(
        self: &Arc<Self>,
        registry: &Path,
        known: &mut BTreeMap<Socket, DropGuard>,
    ) -> std::io::Result<()> {
        for directory in PLUGIN_DIRS {
            host::files::create_dir(&self.paths.agent_dir().join(directory), 0o750)?;
        }

        let mut directory = Watch::of_sockets(registry)?;
        loop {
            let present = list_sockets(registry)?;
            // Dropping a socket's guard ends its plugin's registration.
            known.retain(|socket, _| present.contains(socket));
            for socket in present {
                known.entry(socket).or_insert_with_key(|Socket { path, .. }| {
                    let stop = self.context.shutdown.child_token();
                    self.context.tasks.spawn_boxed(self.clone().keep_registered(path.clone(), stop.clone()));
                    stop.drop_guard()
                });
            }
            directory.changed().await?;
        }
    }

    /// Keeps one plugin registered until its socket disappears.
    async fn keep_registered(self: Arc<Self>, socket: PathBuf, stop: CancellationToken) {
        let plugin = Connection::new(&socket);
        let mut csi_registration = None;
        let follow = async {
            let registered = self.handshake_with_retries(&plugin, &mut csi_registration).await;
            match &registered {
                Registered::Csi { name } => self.csi.track_volume_limit(name, stop.clone()).await,
                Registered::Dra(plugin) => plugin.watch_health().await,
                Registered::Device { .. } => {}
            }
            stop.cancelled().await;
        };
        stop.run_until_cancelled(follow).await;

        let Some(CsiRegistration { name, id }) = csi_registration else { return };
        // A kubelet shutdown leaves drivers registered.
        let shutdown = &self.context.shutdown;
        if !shutdown.is_cancelled() {
            shutdown.run_until_cancelled(registration::deregister(&self.csi, &name, id)).await;
        }
    }

    async fn handshake_with_retries(
        &self,
        plugin: &Connection,
        csi_registration: &mut Option<CsiRegistration>,
    ) -> Registered {
        let mut backoff = RETRY;
        loop {
            let detail = match self.handshake(plugin, csi_registration).await {
                Ok(registered) => return registered,
                Err(error) => error.to_string(),
            };
            tracing::warn!(socket = %plugin.socket().display(), detail, "failed to register plugin; retrying");
            backoff.wait().await;
        }
    }

    /// Registers a plugin and tells it the result, as upstream's `GenerateRegisterPluginFunc` does.
    async fn handshake(
        &self,
        plugin: &Connection,
        csi_registration: &mut Option<CsiRegistration>,
    ) -> anyhow::Result<Registered> {
        let mut info: PluginInfo =
            plugin.unary("/pluginregistration.Registration/GetInfo", Empty {}, INFO_TIMEOUT).await?;
        // Without an endpoint, the plugin serves at its registration socket.
        if info.endpoint.is_empty() {
            info.endpoint = plugin.socket().to_string_lossy().into_owned();
        }
        let endpoint = Path::new(info.endpoint.strip_prefix("unix://").unwrap_or(&info.endpoint));
        let socket = resolve_kubelet_path(&self.paths.data_dir, endpoint);

        let name = &info.name;
        let versions = &info.supported_versions;
        let registered = match info.r#type.as_str() {
            DRA_PLUGIN => self.dra.plugins.register(name, &socket, versions).map(Registered::Dra),
            DEVICE_PLUGIN => {
                let connected = self.devices.register_watched(name, &socket, versions).await;
                connected.map(|connected| Registered::Device { _connected: connected })
            }
            _ => registration::register(&self.csi, &info).await.map(|id| {
                *csi_registration = Some(CsiRegistration { name: name.clone(), id });
                Registered::Csi { name: name.clone() }
            }),
        };

        let status = RegistrationStatus {
            plugin_registered: registered.is_ok(),
            error: registered.as_ref().err().map(ToString::to_string).unwrap_or_default(),
        };
        let path = "/pluginregistration.Registration/NotifyRegistrationStatus";
        plugin.unary::<_, Empty>(path, status, INFO_TIMEOUT).await?;
        registered
    }
}

fn list_sockets(registry: &Path) -> std::io::Result<BTreeSet<Socket>> {
    let mut sockets = BTreeSet::new();
    for entry in offload::fs::read_dir(registry)? {
        let entry = entry?;
        if entry.file_type()?.is_socket() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            let metadata = entry.path().lstat()?;
            sockets.insert(Socket {
                path: entry.path(),
                inode: metadata.ino(),
                modified: metadata.modified()?,
            });
        }
    }
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use api_machinery::clock::Clock;
    use serde_json::json;

    use super::*;
    use crate::config::Config;
    use crate::fake_api::FakeApi;
    use crate::shared::events::EventRecorder;
    use crate::volumes::csi::messages::CSI_PLUGIN;

    #[tokio::test]
    async fn a_csi_driver_that_exits_during_its_handshake_is_deregistered() {
        let api = FakeApi::default();
        api.put("nodes/n", json!({}));
        let directory = tempfile::tempdir().unwrap();
        let context = api.context(Clock::system());
        let config = Config::new("n", directory.path());
        let events = EventRecorder::new(&context, "n", None);
        let watcher = PluginWatcher {
            paths: config.paths(),
            csi: CsiManager::new(
                context.clone(),
                &config,
                events,
                Arc::default(),
                Arc::new(host::mount::LinuxMounts),
            ),
            devices: DeviceManager::new(context.clone(), &config),
            dra: DraManager::new(context.clone(), &config),
            context,
        };

        let stop = CancellationToken::new();
        let socket_removal = stop.clone();
        let info = PluginInfo {
            r#type: CSI_PLUGIN.into(),
            name: "d".into(),
            endpoint: String::new(),
            supported_versions: vec!["1.0.0".into()],
        };
        let service = grpc::Service::default()
            .unary("/pluginregistration.Registration/GetInfo", move |Empty {}| ready(Ok(info.clone())))
            .unary("/csi.v1.Node/NodeGetCapabilities", |Empty {}| ready(Ok(Empty {})))
            .unary("/csi.v1.Node/NodeGetInfo", |Empty {}| ready(Ok(Empty {})))
            .unary("/pluginregistration.Registration/NotifyRegistrationStatus", move |Empty {}| {
                socket_removal.cancel();
                std::future::pending::<Result<Empty, grpc::Status>>()
            });
        let socket = directory.path().join("d.sock");
        let mut tasks = tokio::task::JoinSet::new();
        tasks.spawn(grpc::serve(tokio::net::UnixListener::bind(&socket).unwrap(), service));

        Arc::new(watcher).keep_registered(socket, stop).await;
        let csi_node = api.get("csinodes/n").unwrap();
        assert!(csi_node["spec"]["drivers"][0].is_null(), "{csi_node}");
    }
}
