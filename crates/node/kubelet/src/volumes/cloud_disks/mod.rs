//! The built-in CSI node plugin for the disks that Skiff's cloud controller manager attaches.
//!
//! It registers like any driver, under the name of the node's cloud, so a vendor's driver can run beside it. It uses no
//! cloud API and no credentials.

mod device;
#[cfg(test)]
mod device_tests;
mod node;

use std::path::Path;
use std::sync::Arc;

use api_client::{Api, Context};
use grpc::{Service, Status};
use host::mount::Mounts;
use host::process::LinuxRunner;
use k8s_openapi::api::core::v1::Node;
use offload::PathExt;
use offload::keyed_lock::KeyedLock;
use small_code::SpawnBoxed;
use tokio::net::UnixListener;
use transport::retry::Backoff;

use self::device::{Cloud, Devices};
use self::node::NodePlugin;
use crate::config::Config;
use crate::shared::api::with_request_timeout;
use crate::volumes::csi::messages::*;
use crate::volumes::csi::{CsiManager, registration};

const RETRY: Backoff = Backoff::from_millis(250, 5_000);
/// Below the agent's directory.
const SOCKET: &str = "plugins/cloud-disks.sock";

/// A cloud's driver.
struct Driver {
    cloud: Cloud,
    provider_id_prefix: &'static str,
    /// The cloud controller manager's provisioner.
    name: &'static str,
    /// The limit of most instance types, less the root disk and network interfaces; 0 if it varies too much.
    max_volumes: i64,
}

const DRIVERS: [Driver; 3] = [
    Driver { cloud: Cloud::Aws, provider_id_prefix: "aws://", name: "ebs.aws.skiff.dev", max_volumes: 25 },
    Driver { cloud: Cloud::Gce, provider_id_prefix: "gce://", name: "pd.gce.skiff.dev", max_volumes: 127 },
    Driver {
        cloud: Cloud::Azure,
        provider_id_prefix: "azure://",
        name: "disk.azure.skiff.dev",
        max_volumes: 0,
    },
];

/// Starts the plugin of the node's cloud, once its Node has a provider ID.
pub(crate) fn start(context: &Context, config: &Config, csi: Arc<CsiManager>, mounts: Arc<dyn Mounts>) {
    if !config.external_cloud && config.provider_id.is_none() {
        return;
    }

    let task_context = context.clone();
    let node = config.node_name.clone();
    let socket = config.paths().agent_dir().join(SOCKET);
    let run = async move {
        let id = wait_for_provider_id(&task_context, &node).await;
        let Some(driver) = DRIVERS.into_iter().find(|driver| id.starts_with(driver.provider_id_prefix))
        else {
            return;
        };

        let listener = match bind_socket(&socket) {
            Ok(listener) => listener,
            Err(error) => {
                tracing::error!(%error, socket = %socket.display(), "cannot serve cloud disks");
                return;
            }
        };

        let devices = Devices::of_host(driver.cloud);
        let plugin = NodePlugin { devices, mounts, runner: Arc::new(LinuxRunner) };
        let server = Server { context: task_context, plugin: Arc::new(plugin), locks: Arc::default() };
        let info = NodeGetInfoResponse {
            node_id: node,
            max_volumes_per_node: driver.max_volumes,
            accessible_topology: None,
        };

        tokio::join!(
            grpc::serve(listener, server.service(info)),
            register_with_retries(&csi, driver.name, &socket)
        );
    };
    context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(run));
}

async fn wait_for_provider_id(context: &Context, name: &str) -> String {
    let api = Api::<Node>::all(context.client.clone());
    let mut backoff = RETRY;
    loop {
        match with_request_timeout(api.get_opt(name)).await {
            Ok(node) => {
                if let Some(id) = node.and_then(|node| node.spec?.provider_id).filter(|id| !id.is_empty()) {
                    return id;
                }
            }
            Err(error) => tracing::debug!(%error, "failed to get the node's provider ID; retrying"),
        }
        backoff.wait().await;
    }
}

fn bind_socket(socket: &Path) -> std::io::Result<UnixListener> {
    host::files::create_dir(socket.parent().unwrap_or(socket), 0o750)?;
    if socket.is_present() {
        offload::fs::remove_file(socket)?;
    }
    UnixListener::bind(socket)
}

async fn register_with_retries(csi: &CsiManager, name: &str, socket: &Path) {
    let info = PluginInfo {
        r#type: CSI_PLUGIN.to_owned(),
        name: name.to_owned(),
        endpoint: socket.to_string_lossy().into_owned(),
        supported_versions: vec!["1.0.0".to_owned()],
    };

    let mut backoff = RETRY;
    while let Err(error) = registration::register(csi, &info).await {
        tracing::warn!(%error, driver = name, "failed to register the cloud disk driver; retrying");
        backoff.wait().await;
    }
}

#[derive(Clone)]
struct Server {
    context: Context,
    plugin: Arc<NodePlugin>,
    locks: Arc<KeyedLock<String>>,
}

impl Server {
    fn service(self, info: NodeGetInfoResponse) -> Service {
        let capability = |kind| NodeServiceCapability { rpc: Some(Rpc { r#type: kind }) };
        let capabilities = NodeGetCapabilitiesResponse {
            capabilities: [STAGE_UNSTAGE_VOLUME, EXPAND_VOLUME].map(capability).into(),
        };

        macro_rules! method {
            ($request:ty, $method:ident) => {{
                let server = self.clone();
                move |request: $request| {
                    let plugin = server.plugin.clone();
                    let volume = request.volume_id.clone();
                    server.clone().run_with_volume_lock(volume, async move { plugin.$method(&request).await })
                }
            }};
        }

        Service::default()
            .unary("/csi.v1.Node/NodeGetInfo", move |_: Empty| std::future::ready(Ok(info.clone())))
            .unary("/csi.v1.Node/NodeGetCapabilities", move |_: Empty| {
                std::future::ready(Ok(capabilities.clone()))
            })
            .unary("/csi.v1.Node/NodeStageVolume", method!(NodeStageVolumeRequest, stage))
            .unary("/csi.v1.Node/NodePublishVolume", method!(NodePublishVolumeRequest, publish))
            .unary("/csi.v1.Node/NodeUnpublishVolume", method!(NodeTeardownRequest, unpublish))
            .unary("/csi.v1.Node/NodeUnstageVolume", method!(NodeTeardownRequest, unmount))
            .unary("/csi.v1.Node/NodeExpandVolume", method!(NodeExpandVolumeRequest, expand))
    }

    /// Runs one operation per volume at a time. It outlives a call that times out, so that no `mkfs` or `fsck` is killed.
    async fn run_with_volume_lock<T: Send + 'static>(
        self,
        volume: String,
        operation: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> Result<T, Status> {
        let lock = self.locks.lock(volume).await;
        let task = self.context.tasks.spawn(async move {
            let result = operation.await;
            drop(lock);
            result
        });

        let result = task.await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(|error| Status::internal(format!("{error:#}")))
    }
}
