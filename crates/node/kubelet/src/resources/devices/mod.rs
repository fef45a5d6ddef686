//! The device manager: allocates the devices of device plugins to containers, and reports their counts for the node
//! status.
//!
//! Allocations are restored from the runtime at start: each container has its pod's in an annotation. Only resource
//! names are checkpointed, because nothing else tells a plugin's resource from one that an administrator added.
//! ResourceClaims are in [`crate::resources::dra`].

mod allocations;
pub mod messages;
mod plugin;
mod run_options;

mod registration;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_client::Context;
use cri::messages::PodSandboxState;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};
use node_files::paths::DEVICE_PLUGINS_DIR;
use offload::{Mutex, MutexGuard};
use pod_rules::resource_claims::provides_resource;
use pod_rules::resources::{Resources, is_extended};
use small_code::SpawnBoxed;
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::DropGuard;
use transport::retry::Backoff;

use self::allocations::{DeviceAllocations, DeviceIds, DeviceRequest, PodAllocations};
use self::messages::ContainerDevices;
use self::plugin::Plugin;
use crate::config::Config;
use crate::resources::numa::{NumaSet, Supply};
use crate::rules::pod::{all_containers, init_containers, is_sidecar, uid};
use crate::rules::podspec::ConfigError;
use crate::shared::runtime::{POD_UID, Runtime};

#[cfg(test)]
pub(crate) use self::allocations::Amount;
pub(crate) use self::allocations::{AllocationError, Amounts};
pub(crate) use self::run_options::{CdiUse, DeviceRunOptions};

/// How long after a kubelet start pods wait for plugins to register again.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY: Backoff = Backoff::from_millis(250, 5_000);

#[derive(Default)]
struct State {
    allocations: DeviceAllocations,
    /// By resource. Dropping the guard stops the plugin's `ListAndWatch` task.
    plugins: BTreeMap<String, (Plugin, DropGuard)>,
}

pub(crate) struct DeviceManager {
    context: Context,
    directory: PathBuf,
    /// The checkpoint of resource names.
    checkpoint_path: PathBuf,
    state: Mutex<State>,
    amounts: watch::Sender<Amounts>,
    /// Notified on every update from a plugin.
    health_updates: watch::Sender<()>,
    registration_deadline: Instant,
}

/// Whether the pod requests an extended resource, which may be a plugin's.
pub(crate) fn are_requested(pod: &Pod) -> bool {
    all_containers(pod).any(|container| requested_devices(container).next().is_some())
}

pub(crate) fn requested_devices(container: &Container) -> impl Iterator<Item = (String, usize)> {
    let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
    Resources::of(limits).extended.into_iter().filter_map(|(name, count)| match usize::try_from(count) {
        Ok(count @ 1..) if is_extended(&name) => Some((name, count)),
        _ => None,
    })
}

impl DeviceManager {
    /// Resources in the checkpoint are known from the start, without devices.
    pub fn new(context: Context, config: &Config) -> Arc<Self> {
        let checkpoint_path = config.paths().agent_dir().join("device-resources");
        let mut state = State::default();
        match offload::fs::read_to_string(&checkpoint_path) {
            Ok(text) => {
                for name in text.lines() {
                    state.allocations.add_resource(name);
                }
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(%error, "failed to access the device plugin checkpoint; resources of plugins that do not register again stay in the node's capacity")
            }
        }

        Arc::new(Self {
            context,
            directory: config.data_dir.join(DEVICE_PLUGINS_DIR),
            checkpoint_path,
            amounts: watch::Sender::new(state.allocations.amounts()),
            health_updates: watch::Sender::new(()),
            state: Mutex::new(state),
            registration_deadline: Instant::now() + REGISTRATION_TIMEOUT,
        })
    }

    pub fn amounts(&self) -> watch::Receiver<Amounts> {
        self.amounts.subscribe()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn update_and_notify(&self, change: impl FnOnce(&mut DeviceAllocations)) {
        let mut state = self.lock();
        change(&mut state.allocations);

        let current = state.allocations.amounts();
        self.amounts.send_if_modified(|previous| std::mem::replace(previous, current.clone()) != current);
        drop(state);

        self.health_updates.send_replace(());
    }

    /// Notifies when device health may have changed.
    pub fn updates(&self) -> watch::Receiver<()> {
        self.health_updates.subscribe()
    }

    pub fn set_health_status(&self, uid: &str, status: &mut PodStatus) {
        let state = self.lock();
        for container in status.container_statuses.iter_mut().flatten() {
            let health = state.allocations.health_of(uid, &container.name);
            container.allocated_resources_status = (!health.is_empty()).then_some(health);
        }
    }

    fn write_checkpoint(&self) {
        let text: String = self.lock().allocations.resource_names().flat_map(|name| [name, "\n"]).collect();
        if let Err(error) = host::files::write_atomic(&self.checkpoint_path, text.as_bytes(), 0o600) {
            tracing::warn!(%error, "failed to access the device plugin checkpoint; resources of plugins that do not register again stay in the node's capacity");
        }
    }

    pub fn serve(self: &Arc<Self>) {
        serve(&self.context, &self.directory, registration::service(self.clone()));
    }

    pub fn allocated(&self, uid: &str, container: &str) -> Vec<ContainerDevices> {
        self.lock().allocations.devices_of(uid, container)
    }

    pub fn allocatable(&self) -> Vec<ContainerDevices> {
        self.lock().allocations.usable()
    }

    /// Restores allocations from the runtime. Must complete before any pod is admitted.
    pub async fn restore(&self, runtime: &dyn Runtime) {
        let mut backoff = RETRY;
        loop {
            match read_allocations(runtime).await {
                Ok(by_pod) => {
                    let mut state = self.lock();
                    for (uid, pod_allocations) in by_pod {
                        state.allocations.restore_pod(uid, pod_allocations);
                    }
                    return;
                }
                Err(error) => {
                    tracing::debug!(%error, "failed to restore device allocations from the runtime; retrying")
                }
            }
            backoff.wait().await;
        }
    }

    /// Allocates the devices that the pod's containers request. A running pod keeps its allocation. Resources that no
    /// plugin ever advertised are ignored.
    pub async fn admit(&self, pod: &Pod) -> Result<(), AllocationError> {
        let Some(mut admission) = self.begin_admission(pod).await else { return Ok(()) };
        for container in all_containers(pod) {
            admission.allocate(container, None).await?;
        }
        admission.commit();
        Ok(())
    }

    /// Also true for any pod that was running when the kubelet started.
    pub fn has_admitted(&self, uid: &str) -> bool {
        self.lock().allocations.pod_allocations(uid).is_some()
    }

    /// Waits for the pod's plugins. `None` if it has its devices already.
    pub async fn begin_admission<'a>(&'a self, pod: &'a Pod) -> Option<DeviceAdmission<'a>> {
        if self.has_admitted(uid(pod)) {
            return None;
        }

        let mut requests = Vec::new();
        for container in all_containers(pod) {
            for (resource, count) in requested_devices(container) {
                if !provides_resource(pod, &resource) && self.lock().allocations.has_resource(&resource) {
                    self.wait_for_plugin(&resource).await;
                    requests.push(ContainerRequest { container: &container.name, resource, count });
                }
            }
        }
        Some(DeviceAdmission { devices: self, pod, requests, reusable: BTreeMap::new(), is_committed: false })
    }

    async fn allocate_devices(&self, request: &DeviceRequest<'_>) -> Result<DeviceIds, AllocationError> {
        let (candidates, plugin) = {
            let state = self.lock();
            let plugin = state.plugins.get(request.resource).map(|(plugin, _)| plugin.clone());
            (state.allocations.candidates(request)?, plugin)
        };
        let Some(plugin) = plugin else {
            return Err(AllocationError::UnknownPlugin { resource: request.resource.to_owned() });
        };

        let preferred = plugin
            .preferred_allocation(&candidates, request.count)
            .await
            .map_err(AllocationError::GetPreferredAllocation)?;

        // The lock was released for that call, so the devices are chosen from those that are free now.
        let ids = self.lock().allocations.allocate(request, &preferred)?;
        let response = plugin.allocate(&ids).await.map_err(AllocationError::Allocate)?;
        let response = response.ok_or(AllocationError::EmptyResponse)?;
        self.lock().allocations.set_allocate_response(request, response);
        Ok(ids)
    }

    /// Waits for a plugin that may still register after the kubelet's start.
    async fn wait_for_plugin(&self, resource: &str) {
        let mut amounts = self.amounts();
        let served = amounts.wait_for(|all| all.get(resource).is_some_and(|amount| amount.is_served));
        if tokio::time::timeout_at(self.registration_deadline, served).await.is_err() {
            tracing::debug!(resource, "timed out waiting for the device plugin to register");
        }
    }

    /// The settings that a container's devices need. Also calls `PreStartContainer`.
    pub async fn run_options(&self, pod: &Pod, container: &str) -> Result<DeviceRunOptions, ConfigError> {
        let pod_allocations = self.lock().allocations.pod_allocations(uid(pod)).cloned().unwrap_or_default();
        let by_resource = pod_allocations.get(container);
        for (resource, allocation) in by_resource.into_iter().flatten() {
            let plugin = self.lock().plugins.get(resource).map(|(plugin, _)| plugin.clone());
            // The plugin has not registered again yet.
            let Some(plugin) = plugin else { continue };
            plugin.pre_start_container(&allocation.ids).await.map_err(|error| {
                ConfigError::new(format!("device plugin PreStartContainer rpc failed with err: {error}"))
            })?;
        }

        let checkpoint = if pod_allocations.is_empty() {
            None
        } else {
            Some(serde_json::to_string(&pod_allocations).map_err(ConfigError::caused_by)?)
        };
        let responses =
            by_resource.into_iter().flat_map(BTreeMap::values).map(|allocation| &allocation.response);
        Ok(DeviceRunOptions::new(responses, checkpoint))
    }

    /// Releases the devices of the pods whose UIDs are not kept.
    pub fn retain(&self, keep: &dyn Fn(&str) -> bool) {
        self.lock().allocations.retain(keep);
    }

    pub fn release(&self, uid: &str) {
        self.lock().allocations.release(uid);
    }
}

struct ContainerRequest<'a> {
    container: &'a str,
    resource: String,
    count: usize,
}

/// The allocation of a pod's devices, container by container. It is rolled back unless it is committed.
pub(crate) struct DeviceAdmission<'a> {
    devices: &'a DeviceManager,
    pod: &'a Pod,
    /// Those that plugins serve.
    requests: Vec<ContainerRequest<'a>>,
    /// By resource.
    reusable: BTreeMap<String, DeviceIds>,
    is_committed: bool,
}

impl DeviceAdmission<'_> {
    /// Where the next container could get a resource. Empty if its plugin does not say.
    pub fn supplies(&self, resource: &str) -> BTreeMap<NumaSet, Supply> {
        if self.requests.iter().all(|request| request.resource != resource) {
            return BTreeMap::new();
        }
        let reusable = self.reusable.get(resource).cloned().unwrap_or_default();
        self.devices.lock().allocations.supplies(resource, &reusable)
    }

    /// Allocates the devices of the pod's next container, from `nodes` as far as possible.
    pub async fn allocate(
        &mut self,
        container: &Container,
        nodes: Option<NumaSet>,
    ) -> Result<(), AllocationError> {
        let is_init = init_containers(self.pod).iter().any(|init| init.name == container.name);
        for ContainerRequest { container: name, resource, count } in &self.requests {
            if *name != container.name {
                continue;
            }

            let reusable = self.reusable.entry(resource.clone()).or_default();
            let request = DeviceRequest {
                uid: uid(self.pod),
                container: name,
                resource,
                count: *count,
                reusable,
                nodes,
            };
            let allocated = self.devices.allocate_devices(&request).await?;

            // Later containers may reuse the devices of an init container, unless it is a sidecar.
            if is_init && !is_sidecar(container) {
                reusable.extend(allocated);
            } else {
                reusable.retain(|id| !allocated.contains(id));
            }
        }
        Ok(())
    }

    pub fn commit(mut self) {
        self.devices.lock().allocations.mark_admitted(uid(self.pod));
        self.is_committed = true;
    }
}

impl Drop for DeviceAdmission<'_> {
    fn drop(&mut self) {
        if !self.is_committed {
            self.devices.release(uid(self.pod));
        }
    }
}

/// Serves a gRPC service at `kubelet.sock` in `directory`. The node keeps running if that fails.
pub(crate) fn serve(context: &Context, directory: &Path, service: grpc::Service) {
    match bind_kubelet_socket(directory) {
        Ok(listener) => {
            let server = grpc::serve(listener, service);
            context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(server));
        }
        Err(error) => {
            tracing::error!(%error, directory = %directory.display(), "failed to listen on kubelet.sock")
        }
    }
}

/// Removes all sockets in the directory and binds `kubelet.sock`, which tells plugins to register again.
fn bind_kubelet_socket(directory: &Path) -> std::io::Result<UnixListener> {
    use std::os::unix::fs::FileTypeExt;

    host::files::create_dir(directory, 0o750)?;
    for entry in offload::fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_socket() {
            offload::fs::remove_file(entry.path())?;
        }
    }

    UnixListener::bind(directory.join("kubelet.sock"))
}

/// The allocations of pods with a ready sandbox. Other pods run nothing, and are admitted again.
async fn read_allocations(runtime: &dyn Runtime) -> Result<BTreeMap<String, PodAllocations>, cri::Error> {
    let mut by_pod: BTreeMap<String, PodAllocations> = BTreeMap::new();
    let mut sandboxes = runtime.sandboxes(None).await?;
    sandboxes.retain(|sandbox| sandbox.state() == PodSandboxState::SandboxReady);

    for container in runtime.containers(None).await? {
        if !sandboxes.iter().any(|sandbox| sandbox.id == container.pod_sandbox_id) {
            continue;
        }
        let Some(uid) = container.labels.get(POD_UID) else { continue };
        let pod_allocations = by_pod.entry(uid.clone()).or_default();

        let Some(checkpoint) = container.annotations.get(run_options::DEVICES_ANNOTATION) else { continue };
        match serde_json::from_str(checkpoint) {
            Ok(restored) => *pod_allocations = restored,
            Err(error) => {
                tracing::warn!(%error, uid, "failed to decode the pod's device allocation annotation")
            }
        }
    }
    Ok(by_pod)
}

#[cfg(test)]
pub(crate) mod tests;
