//! Device plugin registration, at the kubelet's socket or through the plugin watcher, and each plugin's `ListAndWatch` stream.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{anyhow, bail};
use api_machinery::names::is_qualified_name;
use grpc::{Service, Status};
use pod_rules::resources::is_extended;
use small_code::SpawnBoxed;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::DeviceManager;
use super::messages::{Empty, RegisterRequest, VERSION};
use super::plugin::Plugin;

/// How long the devices of a disconnected plugin stay in the node's capacity.
const DISCONNECT_GRACE_PERIOD: Duration = Duration::from_secs(300);
const MAX_RESOURCES: usize = 512;

pub(super) fn service(devices: Arc<DeviceManager>) -> Service {
    Service::default()
        .unary("/v1beta1.Registration/Register", move |request| handle_register(devices.clone(), request))
}

fn validate_request(request: &RegisterRequest) -> anyhow::Result<()> {
    let RegisterRequest { version, endpoint, resource_name: name } = request;
    if version != VERSION {
        bail!(
            "requested API version {version:?} is not supported by kubelet. Supported version is [{VERSION:?}]"
        );
    }
    validate_resource_name(name)?;

    // The endpoint must be in the plugin directory.
    if Path::new(endpoint).file_name().is_none_or(|file| file != endpoint.as_str()) {
        bail!("the Endpoint {endpoint:?} is invalid");
    }
    Ok(())
}

fn validate_resource_name(name: &str) -> anyhow::Result<()> {
    if !is_extended(name) || !is_qualified_name(&format!("requests.{name}")).is_empty() {
        bail!("the ResourceName {name:?} is invalid");
    }
    Ok(())
}

impl DeviceManager {
    /// Registers a plugin that the plugin watcher found. It is disconnected when the result is dropped.
    pub async fn register_watched(
        self: &Arc<Self>,
        resource: &str,
        socket: &Path,
        versions: &[String],
    ) -> anyhow::Result<DropGuard> {
        if !versions.iter().any(|version| version == VERSION) {
            bail!(
                "manager version, {VERSION}, is not among plugin supported versions [{}]",
                versions.join(" ")
            );
        }
        validate_resource_name(resource)?;

        let removed = CancellationToken::new();
        let connected = connect_plugin(self.clone(), resource.to_owned(), socket, removed.clone()).await;
        connected.map_err(|status| anyhow!("{}", status.message()))?;
        Ok(removed.drop_guard())
    }
}

async fn handle_register(devices: Arc<DeviceManager>, request: RegisterRequest) -> Result<Empty, Status> {
    validate_request(&request).map_err(|error| Status::unknown(error.to_string()))?;
    let RegisterRequest { endpoint, resource_name: name, .. } = request;
    let socket = devices.directory.join(endpoint);
    connect_plugin(devices, name, &socket, CancellationToken::new()).await.map(|()| Empty {})
}

/// Follows a plugin's devices until it disconnects or `removed` is cancelled.
async fn connect_plugin(
    devices: Arc<DeviceManager>,
    name: String,
    socket: &Path,
    removed: CancellationToken,
) -> Result<(), Status> {
    let plugin = Plugin::connect(socket)
        .await
        .map_err(|error| Status::unknown(format!("failed to get device plugin options: {error}")))?;

    let stop = devices.context.shutdown.child_token();
    let registration_id = {
        let mut state = devices.lock();
        if !state.allocations.has_resource(&name) && state.allocations.resource_names().len() == MAX_RESOURCES
        {
            return Err(Status::resource_exhausted("too many resources"));
        }
        // This stops watching the previous plugin, if any.
        state.plugins.insert(name.clone(), (plugin.clone(), stop.clone().drop_guard()));
        state.allocations.register_plugin(&name)
    };
    tracing::info!(resource = name, "registered device plugin");
    devices.write_checkpoint();

    let watch_task = watch_plugin(devices.clone(), name, plugin, registration_id, removed);
    devices.context.tasks.spawn_boxed(stop.run_until_cancelled_owned(watch_task));
    Ok(())
}

async fn watch_plugin(
    devices: Arc<DeviceManager>,
    resource: String,
    plugin: Plugin,
    registration_id: u64,
    removed: CancellationToken,
) {
    let stream = apply_device_lists(&devices, &resource, &plugin, registration_id);
    let detail = match removed.run_until_cancelled(stream).await {
        Some(reason) => reason,
        None => "its registration socket was removed".to_owned(),
    };
    tracing::warn!(resource, detail, "device plugin disconnected");
    devices.update_and_notify(|allocations| allocations.mark_disconnected(&resource, registration_id));

    tokio::time::sleep(DISCONNECT_GRACE_PERIOD).await;
    devices.update_and_notify(|allocations| allocations.remove_stale_devices(&resource, registration_id));
}

/// Applies device lists until the stream ends. Returns the reason.
async fn apply_device_lists(
    devices: &DeviceManager,
    resource: &str,
    plugin: &Plugin,
    registration_id: u64,
) -> String {
    let mut lists = match plugin.list_and_watch().await {
        Ok(lists) => lists,
        Err(error) => return error.to_string(),
    };

    loop {
        match lists.next().await {
            Ok(Some(list)) => devices.update_and_notify(|allocations| {
                allocations.set_devices(resource, registration_id, list.devices)
            }),
            Ok(None) => return "the plugin closed its ListAndWatch stream".to_owned(),
            Err(error) => return error.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_registrations_are_rejected() {
        let cases = [
            ("v1beta1", "a.sock", "example.com/gpu", ""),
            (
                "v1alpha1",
                "a.sock",
                "example.com/gpu",
                "requested API version \"v1alpha1\" is not supported by kubelet. Supported version is [\"v1beta1\"]",
            ),
            ("v1beta1", "a.sock", "cpu", "the ResourceName \"cpu\" is invalid"),
            ("v1beta1", "a.sock", "kubernetes.io/gpu", "the ResourceName \"kubernetes.io/gpu\" is invalid"),
            ("v1beta1", "a.sock", "example.com/a b", "the ResourceName \"example.com/a b\" is invalid"),
            ("v1beta1", "../a.sock", "example.com/gpu", "the Endpoint \"../a.sock\" is invalid"),
            ("v1beta1", "/a.sock", "example.com/gpu", "the Endpoint \"/a.sock\" is invalid"),
            ("v1beta1", "..", "example.com/gpu", "the Endpoint \"..\" is invalid"),
            ("v1beta1", "a/", "example.com/gpu", "the Endpoint \"a/\" is invalid"),
            ("v1beta1", "", "example.com/gpu", "the Endpoint \"\" is invalid"),
        ];
        for (version, endpoint, name, expected) in cases {
            let request = RegisterRequest {
                version: version.to_owned(),
                endpoint: endpoint.to_owned(),
                resource_name: name.to_owned(),
            };
            assert_eq!(
                validate_request(&request).err().map(|error| error.to_string()).unwrap_or_default(),
                expected
            );
        }
    }
}
