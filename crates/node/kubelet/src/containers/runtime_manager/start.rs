//! Starts a container: image, configuration, CreateContainer, StartContainer and the postStart hook.

use std::path::Path;

use api_client::events::EventType;
use cri::messages::{ContainerConfig, CreateContainerRequest, Image, Int64Value};
use host::containers::seccomp::FIXED_ATTRIBUTES_ANNOTATION;
use k8s_openapi::api::core::v1::{Container, Pod};
use node_files::files;

use super::{KillRequest, RuntimeManager, StartGuard, hooks, masked_paths};
use crate::images::ImageRequest;
use crate::resources::devices::CdiUse;
use crate::rules::lifecycle::Waiting;
use crate::rules::pod::find_container;
use crate::rules::podspec::{
    ConfigError, ContainerParts, container_config, record_round, stop_signal, verify_dropped_capabilities,
    verify_run_as_non_root,
};
use crate::shared::log_links;
use crate::shared::log_links::log_directory;
use crate::volumes::MountParts;

pub(crate) struct StartRequest {
    pub name: String,
    pub sandbox: String,
    /// The number of earlier sandboxes.
    pub sandbox_attempt: u32,
    pub attempt: u32,
    /// How often all of the pod's containers have been restarted together.
    pub round: u32,
    pub pod_ips: Vec<String>,
    /// The ID of its previous instance.
    pub previous: Option<String>,
    pub target: Option<TargetContainer>,
    pub guard: StartGuard,
}

/// An ephemeral container's `targetContainerName`.
pub(crate) struct TargetContainer {
    pub name: String,
    /// `None` if the runtime does not have it.
    pub id: Option<String>,
}

impl TargetContainer {
    fn require_id(&self) -> Result<String, ConfigError> {
        self.id
            .clone()
            .ok_or_else(|| ConfigError::new(format!("unable to find target container {}", self.name)))
    }
}

impl RuntimeManager {
    /// Corresponds to upstream's `startContainer`. The error becomes the container's waiting state.
    pub async fn start_container(&self, pod: &Pod, start: &StartRequest) -> Result<(), Waiting> {
        let Some(container) = find_container(pod, &start.name) else { return Ok(()) };
        let result = self.try_start(pod, &container, start).await;
        super::metrics::count_container_start(pod, &start.name, &result);

        // The image manager has recorded events for its own failures.
        if let Err(waiting) = &result
            && !matches!(
                waiting.reason.as_str(),
                "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName"
            )
        {
            let note = format!("Error: {}", waiting.message);
            self.events.container_event(pod, &start.name, EventType::Warning, "Failed", note);
        }
        result
    }

    /// No container runs before the packet rules for its pod exist.
    async fn wait_for_network(&self, pod: &Pod, start: &StartRequest) -> Result<(), String> {
        if let Some(guard) = &self.port_guard {
            let bound = guard.bind(&start.sandbox, &start.pod_ips).await;
            bound.map_err(|error| format!("failed to bind the pod's addresses to its port: {error:#}"))?;
        }
        match &self.network_gate {
            Some(gate) => gate.wait(pod, &start.pod_ips).await,
            None => Ok(()),
        }
    }

    async fn try_start(&self, pod: &Pod, container: &Container, start: &StartRequest) -> Result<(), Waiting> {
        self.wait_for_network(pod, start)
            .await
            .map_err(|message| Waiting::new("NetworkNotReady", message))?;

        let log_dir = log_directory(&self.paths, pod);
        let mut sandbox = self.sandbox_config(pod, start.sandbox_attempt);
        let config_error = |error: ConfigError| Waiting::new("CreateContainerConfigError", error.0);
        self.add_volume_groups_to_sandbox(pod, &mut sandbox).map_err(config_error)?;

        let runtime_image_mounts = self.volumes.set_up_image_volumes(pod, container, &sandbox).await?;
        if !runtime_image_mounts.is_empty() && self.node.facts.runtime_name == "docker" {
            let message = "ImageVolumeMountFailed: Docker does not support image volumes";
            return Err(Waiting::new("CreateContainerError", message));
        }
        let image = self.images.ensure_image(pod, &ImageRequest::of(container), &sandbox).await?;

        let isolation = self.isolation.resolve(pod, Some(container)).await;
        let isolation = isolation.map_err(|error| config_error(ConfigError::caused_by(error)))?;
        isolation.apply_to_sandbox(&mut sandbox);
        stop_signal::validate(container).map_err(config_error)?;
        check_security_context(pod, container, &image).map_err(config_error)?;

        let env = self.env.container_env(pod, container, start).await.map_err(config_error)?;
        let run_options = self.devices.run_options(pod, &container.name).await.map_err(config_error)?;
        self.check_cdi_of_plugins(pod, container, run_options.cdi_use).await.map_err(config_error)?;
        let env = run_options.environment(env);
        let parts = MountParts {
            env: &env,
            pod_ips: &start.pod_ips,
            attempt: start.attempt,
            images: &runtime_image_mounts,
            isolation: &isolation,
        };
        let mounts = self.volumes.container_mounts(pod, container, &parts).await.map_err(config_error)?;
        files::create_dir(&log_dir.join(&container.name), 0o755)
            .map_err(|error| Waiting::new("CreateContainerError", error.to_string()))?;

        let target = start.target.as_ref().map(TargetContainer::require_id);
        let target = target.transpose().map_err(config_error)?;
        let image_ref = image.id.clone();
        let restart_count = start.attempt;
        let parts = ContainerParts { env: &env, mounts, image_ref, restart_count, target };
        let mut config = container_config(pod, container, parts, &self.node.cluster, &self.node.resources)
            .map_err(config_error)?;
        run_options.add_to(&mut config);
        record_round(&mut config, start.round);
        // For all of the pod's containers, since one can pass an open file to another.
        if self.volumes.has_size_limits(pod).map_err(|error| config_error(ConfigError::caused_by(error)))? {
            config.annotations.insert(FIXED_ATTRIBUTES_ANNOTATION.to_owned(), "true".to_owned());
        }

        let resources = config.linux.get_or_insert_default().resources.get_or_insert_default();
        self.cpus.pin(crate::rules::pod::uid(pod), &container.name, resources);
        config.devices.extend(self.volumes.container_devices(pod, container).map_err(config_error)?);
        self.add_claimed_devices(pod, container, &mut config).await.map_err(config_error)?;

        isolation.apply_to_container(&mut config);
        apply_image_user(&mut config, &image);
        mask_machine_paths(&mut config).map_err(config_error)?;
        let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
        self.add_volume_groups(pod, &mut context.supplemental_groups).map_err(config_error)?;
        if let Some(profile) = context.seccomp.as_mut().filter(|profile| !profile.localhost_ref.is_empty()) {
            profile.localhost_ref = self.paths.seccomp_profile(&profile.localhost_ref).display().to_string();
        }

        self.limit_bandwidth(pod, &start.sandbox).await;
        let log = log_dir.join(&config.log_path);
        let request = CreateContainerRequest {
            pod_sandbox_id: start.sandbox.clone(),
            config: Some(config),
            sandbox_config: Some(sandbox),
        };
        self.create_and_start(pod, container, start, request, &log).await
    }

    async fn create_and_start(
        &self,
        pod: &Pod,
        container: &Container,
        start: &StartRequest,
        request: CreateContainerRequest,
        log: &Path,
    ) -> Result<(), Waiting> {
        let _start = self.pauser.begin_start(crate::rules::pod::uid(pod)).await;
        let Some(created) = start.guard.protect(self.runtime.create_container(request)).await else {
            return Ok(());
        };
        let id = created.map_err(|error| Waiting::new("CreateContainerError", error.message()))?;
        let event = |reason: &str, note: &str| {
            self.events.container_event(pod, &container.name, EventType::Normal, reason, note);
        };
        event("Created", "Container created");
        self.warn_if_stop_signal_ignored(pod, container, &id).await;

        let Some(started) = start.guard.protect(self.runtime.start_container(&id)).await else {
            return Ok(());
        };
        started.map_err(|error| Waiting::new("RunContainerError", error.message()))?;
        event("Started", "Container started");

        if let Some(links) = self.paths.links_dir()
            && let Err(error) = offload::in_place(|| log_links::link(&links, pod, &container.name, &id, log))
        {
            tracing::warn!(%error, log = %log.display(), "failed to create the container log link");
        }

        if start.guard.is_cancelled() {
            return Ok(());
        }
        self.run_post_start_hook(pod, container, &id, start).await
    }

    /// A runtime without CDI would start the container without the devices, and without an error.
    async fn check_cdi_of_plugins(
        &self,
        pod: &Pod,
        container: &Container,
        cdi_use: CdiUse,
    ) -> Result<(), ConfigError> {
        if cdi_use == CdiUse::None {
            return Ok(());
        }
        let Err(error) = crate::resources::dra::cdi::check_runtime(self.runtime.as_ref()).await else {
            return Ok(());
        };
        if cdi_use == CdiUse::Only {
            return Err(ConfigError::caused_by(error));
        }

        let note = format!("The container may lack devices of its device plugin: {error}");
        self.events.container_event(pod, &container.name, EventType::Warning, "CDIDevicesIgnored", note);
        Ok(())
    }

    async fn add_claimed_devices(
        &self,
        pod: &Pod,
        container: &Container,
        config: &mut ContainerConfig,
    ) -> Result<(), ConfigError> {
        let names = self.dra.cdi_devices(pod, container).await.map_err(ConfigError::caused_by)?;
        if !names.is_empty() {
            crate::resources::dra::cdi::check_runtime(self.runtime.as_ref())
                .await
                .map_err(ConfigError::caused_by)?;
        }
        config.cdi_devices.extend(names.into_iter().map(|name| cri::messages::CdiDevice { name }));
        Ok(())
    }

    async fn run_post_start_hook(
        &self,
        pod: &Pod,
        container: &Container,
        id: &str,
        start: &StartRequest,
    ) -> Result<(), Waiting> {
        let Some(hook) = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref())
        else {
            return Ok(());
        };

        let pod_ip = start.pod_ips.first().map(String::as_str).unwrap_or_default();
        let result = hooks::run(self.runtime.as_ref(), container, id, pod_ip, hook, hooks::NO_TIMEOUT).await;
        if let Ok(Some(note)) = &result {
            self.events.pod_event(pod, EventType::Warning, "LifecycleHTTPFallback", note);
        }
        let Err(error) = result else { return Ok(()) };

        // The hook's output may hold secrets, so it appears only in the container's status.
        let note = "PostStartHook failed";
        self.events.container_event(pod, &container.name, EventType::Warning, "FailedPostStartHook", note);

        let kill_request = KillRequest {
            name: container.name.clone(),
            id: id.to_owned(),
            grace: crate::rules::pod::grace_period(pod),
            message: "FailedPostStartHook".to_owned(),
            is_already_stopping: false,
            skips_hook: false,
        };
        self.kill_container(pod, &kill_request, pod_ip)
            .await
            .map_err(|error| Waiting::new("PostStartHookError", error.to_string()))?;
        Err(Waiting::new("PostStartHookError", error.describe(pod, container, hook)))
    }

    /// Tells the user if the signal of a new container depends on the runtime, and the runtime does not confirm it.
    async fn warn_if_stop_signal_ignored(&self, pod: &Pod, container: &Container, id: &str) {
        let Some(signal) = stop_signal::of(container) else { return };
        if self.node.facts.runtime_name == "containerd" {
            return;
        }

        let note = match self.runtime.container(id, false).await.map(|response| response.status) {
            Ok(Some(status)) if status.stop_signal == signal.cri => return,
            Ok(_) => {
                "The container runtime does not support stopSignal; the image's signal is used".to_owned()
            }
            Err(error) => format!("The container runtime did not confirm stopSignal: {error}"),
        };
        self.events.container_event(pod, &container.name, EventType::Warning, "StopSignalNotSupported", note);
    }
}

fn check_security_context(pod: &Pod, container: &Container, image: &Image) -> Result<(), ConfigError> {
    verify_dropped_capabilities(container)?;
    let uid = image.uid.map(|uid| uid.value);
    verify_run_as_non_root(pod, container, uid, &image.username)
}

/// Upstream always names the user, so the runtime runs the one that `runAsNonRoot` was checked against. Runtimes also refuse
/// `runAsGroup` without a user.
fn apply_image_user(config: &mut ContainerConfig, image: &Image) {
    let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
    if context.run_as_user.is_some() {
        return;
    }

    context.run_as_user = match image.uid {
        // An image that names no user runs as root.
        None if image.username.is_empty() => Some(Int64Value { value: 0 }),
        uid => uid,
    };
    context.run_as_username.clone_from(&image.username);
}

fn mask_machine_paths(config: &mut ContainerConfig) -> Result<(), ConfigError> {
    let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
    // The list is empty with `procMount: Unmasked`.
    if context.masked_paths.is_empty() {
        return Ok(());
    }

    let directory = masked_paths::CPU_DIRECTORY;
    let paths = masked_paths::thermal_throttle_paths(Path::new(directory))
        .map_err(|error| ConfigError::new(format!("failed to list {directory}: {error}")))?;
    context.masked_paths.extend(paths);
    Ok(())
}
