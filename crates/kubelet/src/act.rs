//! Doing what was decided about a pod. Each function here is one action, from beginning to end; it may be dropped at
//! any await, since the next decision looks at what is there.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use component::Api;
use component::events::EventType;
use cri::messages::{ContainerConfig, CreateContainerRequest, Image, Int64Value, RunPodSandboxRequest};
use host::cgroup::Limits;
use k8s_openapi::api::core::v1::{ConfigMap, Container, Pod, ResourceRequirements, Secret, Service};
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::api::{DeleteParams, Preconditions};
use tokio::time::Instant;

use crate::collectors;
use crate::images::{self, Wanted, waiting};
use crate::isolation::PodIsolation;
use crate::lifecycle::resize::meanwhile;
use crate::lifecycle::{Container as Found, Waiting, find_container, is_mirror, uid};
use crate::objects::{Known, Mentioned, mentioned};
use crate::podspec::{
    ConfigError, ContainerParts, Downward, EnvSources, container_config, container_resources, environment,
    name, namespace, pod_limits, runs_as_root, sandbox_config, spec,
};
use crate::shared::{FIRST_READ, Shared};
use crate::start_guard::StartGuard;
use crate::volumes::{MountParts, container_mounts, termination_file};
use crate::{bandwidth, hooks, rotate, stop_signal, user_namespaces, volumes};

/// Seconds that a container gets after its hook used up its time.
const LEAST_SECONDS: i64 = 2;
/// No answer to a deletion within this time is no answer.
const ANSWER_LIMIT: Duration = Duration::from_secs(10);

fn text(error: cri::Error) -> String {
    error.to_string()
}

/// Directories, cgroup and volumes of a pod. Says when volumes must be refreshed.
pub(crate) async fn prepare(
    shared: &Shared,
    pod: &Pod,
    pod_ips: &[String],
    limits: &Limits,
) -> Result<Option<jiff::Timestamp>, String> {
    let text = |error: std::io::Error| error.to_string();
    host::files::make_dir(&shared.pod_dir(uid(pod)), 0o750).map_err(text)?;
    host::files::make_dir(&shared.pod_dir(uid(pod)).join("volumes"), 0o750).map_err(text)?;
    host::files::make_dir(&shared.log_dir(pod), 0o755).map_err(text)?;
    if let Some(cgroups) = &shared.cgroups {
        cgroups
            .apply(&shared.cluster.groups.of(pod), &shared.config.enforced(*limits))
            .await
            .map_err(text)?;
    }
    volumes::prepare(shared, pod, pod_ips).await.map_err(|error| error.to_string())
}

/// A new sandbox.
pub(crate) async fn create_sandbox(
    shared: &Shared,
    pod: &Pod,
    attempt: u32,
    isolation: &PodIsolation,
) -> Result<(), String> {
    if attempt > 0 {
        let note = "Pod sandbox changed, it will be killed and re-created.";
        shared.pod_event(pod, EventType::Normal, "SandboxChanged", note);
    }
    let log_dir = shared.log_dir(pod);
    host::files::make_dir(&log_dir, 0o755).map_err(|error| error.to_string())?;
    if let Some(cgroups) = &shared.cgroups {
        let group = shared.cluster.groups.of(pod);
        let limits = shared.config.enforced(pod_limits(pod));
        cgroups.apply(&group, &limits).await.map_err(|error| error.to_string())?;
    }
    let mut config =
        sandbox_config(pod, attempt, &shared.cluster, &shared.resolver(), &log_dir.to_string_lossy());
    isolation.apply_to_sandbox(&mut config);
    let runtime_handler = runtime_handler(shared, pod).await?;
    let request = RunPodSandboxRequest { config: Some(config), runtime_handler };
    shared.runtime.run_sandbox(request).await.map(drop).map_err(|error| error.to_string())
}

/// The runtime's own name for what the pod's class stands for. A class never changes its handler, so that one that was read
/// once holds while the API is away.
pub(crate) async fn runtime_handler(shared: &Shared, pod: &Pod) -> Result<String, String> {
    let Some(class) = spec(pod).runtime_class_name.as_deref().filter(|class| !class.is_empty()) else {
        return Ok(String::new());
    };
    let known = || shared.handlers.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(handler) = known().get(class).cloned() {
        return Ok(handler);
    }
    let api = Api::<RuntimeClass>::all(shared.context.client.clone());
    let found =
        tokio::time::timeout(ANSWER_LIMIT, api.get_opt(class)).await.map_err(|_| "no answer".to_owned());
    let found = found.and_then(|found| found.map_err(|error| error.to_string()));
    let found = found.and_then(|found| found.ok_or_else(|| format!("RuntimeClass {class:?} not found")));
    let handler = found.map_err(|error| format!("failed to get runtime handler: {error}"))?.handler;
    known().insert(class.to_owned(), handler.clone());
    Ok(handler)
}

/// What a container's start is told.
pub(crate) struct Start {
    pub name: String,
    pub sandbox: String,
    pub attempt: u32,
    pub pod_ips: Vec<String>,
    /// Its predecessor in the runtime.
    pub previous: Option<String>,
    /// The name of the container that it is there to look into, and the runtime's id of it.
    pub target: Option<(String, Option<String>)>,
    pub guard: StartGuard,
}

/// Image, configuration, creation, start, and the hook after it.
pub(crate) async fn start(shared: &Shared, pod: &Pod, start: &Start) -> Result<(), Waiting> {
    let Some(container) = find_container(pod, &start.name) else { return Ok(()) };
    let result = try_start(shared, pod, &container, start).await;
    if let Err(waiting) = &result
        && !matches!(
            waiting.reason.as_str(),
            "ErrImagePull" | "ImagePullBackOff" | "ErrImageNeverPull" | "InvalidImageName"
        )
    {
        let note = format!("Error: {}", waiting.message);
        shared.container_event(pod, &start.name, EventType::Warning, "Failed", note);
    }
    result
}

async fn try_start(shared: &Shared, pod: &Pod, container: &Container, start: &Start) -> Result<(), Waiting> {
    if let Some(gate) = &shared.config.network_gate {
        gate.wait(pod, &start.pod_ips).await.map_err(|message| waiting("NetworkNotReady", message))?;
    }
    let log_dir = shared.log_dir(pod);
    let mut sandbox = sandbox_config(pod, 0, &shared.cluster, &shared.resolver(), &log_dir.to_string_lossy());
    let by_runtime = volumes::provide_images(shared, pod, container, &sandbox).await?;
    let image = images::ensure(shared, pod, &Wanted::of(container), &sandbox).await?;
    let config_error = |error: ConfigError| waiting("CreateContainerConfigError", error.0);
    let isolation = PodIsolation::resolve(shared, pod, Some(container)).await;
    let isolation = isolation.map_err(|error| config_error(ConfigError(error.to_string())))?;
    isolation.apply_to_sandbox(&mut sandbox);
    stop_signal::validate(container).map_err(config_error)?;
    check_user(pod, container, &image).map_err(config_error)?;
    let env = container_env(shared, pod, container, start).await.map_err(config_error)?;
    let equipment = shared.devices.equipment(pod, &container.name).await.map_err(config_error)?;
    let env = equipment.environment(env);
    let parts = MountParts {
        env: &env,
        pod_ips: &start.pod_ips,
        attempt: start.attempt,
        images: &by_runtime,
        isolation: &isolation,
    };
    let mounts = container_mounts(shared, pod, container, &parts).map_err(config_error)?;
    host::files::make_dir(&log_dir.join(&container.name), 0o755)
        .map_err(|error| waiting("CreateContainerError", error.to_string()))?;
    let target = match start.target.clone() {
        Some((name, None)) => {
            return Err(config_error(ConfigError(format!("unable to find target container {name}"))));
        }
        Some((_, id)) => id,
        None => None,
    };
    let (image_ref, restart_count) = (image.id.clone(), start.attempt);
    let parts = ContainerParts { env: &env, mounts, image_ref, restart_count, target };
    let mut config = container_config(pod, container, parts, &shared.cluster, &shared.resources);
    equipment.add_to(&mut config);
    add_claimed_devices(shared, pod, container, &mut config).await.map_err(config_error)?;
    isolation.apply_to_container(&mut config);
    default_user(&mut config, &image);
    bandwidth::limit(shared, pod, &start.sandbox).await;
    let log = log_dir.join(&config.log_path);
    let request = CreateContainerRequest {
        pod_sandbox_id: start.sandbox.clone(),
        config: Some(config),
        sandbox_config: Some(sandbox),
    };
    create_and_start(shared, pod, container, start, request, &log).await
}

async fn create_and_start(
    shared: &Shared,
    pod: &Pod,
    container: &Container,
    start: &Start,
    request: CreateContainerRequest,
    log: &Path,
) -> Result<(), Waiting> {
    let Some(created) = start.guard.protect(shared.runtime.create_container(request)).await else {
        return Ok(());
    };
    let id = created.map_err(|error| waiting("CreateContainerError", error.to_string()))?;
    let event = |reason: &str, note: &str| {
        shared.container_event(pod, &container.name, EventType::Normal, reason, note);
    };
    event("Created", "Container created");
    stop_signal::warn_if_ignored(shared, pod, container, &id).await;
    let Some(started) = start.guard.protect(shared.runtime.start_container(&id)).await else { return Ok(()) };
    started.map_err(|error| waiting("RunContainerError", error.to_string()))?;
    event("Started", "Container started");
    if let Some(links) = shared.config.links_dir()
        && let Err(error) = collectors::link(&links, pod, &container.name, &id, log)
    {
        tracing::warn!(%error, log = %log.display(), "collectors of logs will not find this one");
    }
    after_start(shared, pod, container, &id, start).await
}

/// Adds the CDI devices of the container's ResourceClaims.
async fn add_claimed_devices(
    shared: &Shared,
    pod: &Pod,
    container: &Container,
    config: &mut ContainerConfig,
) -> Result<(), ConfigError> {
    let names = shared.devices.dra.cdi_devices(pod, container).await.map_err(ConfigError)?;
    if !names.is_empty() {
        crate::dra::cdi::check_runtime(shared.runtime.as_ref()).await.map_err(ConfigError)?;
    }
    config.cdi_devices.extend(names.into_iter().map(|name| cri::messages::CdiDevice { name }));
    Ok(())
}

async fn after_start(
    shared: &Shared,
    pod: &Pod,
    container: &Container,
    id: &str,
    start: &Start,
) -> Result<(), Waiting> {
    let Some(hook) = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref()) else {
        return Ok(());
    };
    let pod_ip = start.pod_ips.first().map(String::as_str).unwrap_or_default();
    let result = hooks::run(shared, container, id, pod_ip, hook, Duration::from_secs(600)).await;
    let Err(words) = result else { return Ok(()) };
    // Its words may hold secrets; they are in the container's status.
    let note = "PostStartHook failed";
    shared.container_event(pod, &container.name, EventType::Warning, "FailedPostStartHook", note);
    let end = Kill {
        name: container.name.clone(),
        id: id.to_owned(),
        grace: crate::lifecycle::grace_period(pod),
        message: "FailedPostStartHook".to_owned(),
        again: false,
    };
    kill(shared, pod, &end, pod_ip).await.map_err(|error| waiting("PostStartHookError", error))?;
    Err(waiting("PostStartHookError", words))
}

fn check_user(pod: &Pod, container: &Container, image: &Image) -> Result<(), ConfigError> {
    let uid = image.uid.map(|uid| uid.value);
    runs_as_root(pod, container, uid, &image.username)
}

/// Runtimes refuse `runAsGroup` without a user: that is the image's then.
fn default_user(config: &mut ContainerConfig, image: &Image) {
    let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
    if context.run_as_group.is_some() && context.run_as_user.is_none() {
        context.run_as_user = image.uid.or(image.username.is_empty().then_some(Int64Value { value: 0 }));
        context.run_as_username.clone_from(&image.username);
    }
}

async fn container_env(
    shared: &Shared,
    pod: &Pod,
    container: &Container,
    start: &Start,
) -> Result<Vec<(String, String)>, ConfigError> {
    match fresh_env(shared, pod, container, &start.pod_ips).await {
        Ok(env) => Ok(env),
        Err(EnvError::Config(error)) => Err(error),
        Err(EnvError::Unread(what)) => {
            // The control plane is away: what its predecessor had is what it would get.
            let previous = match &start.previous {
                Some(id) => previous_env(shared, id).await,
                None => None,
            };
            previous.ok_or_else(|| ConfigError::new(format!("{what} could not be read yet")))
        }
    }
}

enum EnvError {
    Config(ConfigError),
    Unread(String),
}

async fn fresh_env(
    shared: &Shared,
    pod: &Pod,
    container: &Container,
    pod_ips: &[String],
) -> Result<Vec<(String, String)>, EnvError> {
    let place = namespace(pod);
    let mut config_maps: BTreeMap<String, Arc<ConfigMap>> = BTreeMap::new();
    let mut secrets: BTreeMap<String, Arc<Secret>> = BTreeMap::new();
    for found in of_environment(pod, container) {
        match &found {
            Mentioned::ConfigMap(name) => match shared.objects.config_map(place, name, FIRST_READ).await {
                Known::Found(object) => drop(config_maps.insert(name.clone(), object)),
                Known::Missing => {}
                Known::Unread => return Err(EnvError::Unread(format!("configmap {name:?}"))),
            },
            Mentioned::Secret(name) => match shared.objects.secret(place, name, FIRST_READ).await {
                Known::Found(object) => drop(secrets.insert(name.clone(), object)),
                Known::Missing => {}
                Known::Unread => return Err(EnvError::Unread(format!("secret {name:?}"))),
            },
        }
    }
    // A static pod does without: it may be what serves the API.
    if !is_mirror(pod) && tokio::time::timeout(FIRST_READ, shared.services.synced()).await.is_err() {
        return Err(EnvError::Unread("services".to_owned()));
    }
    let services: Vec<Arc<Service>> = shared.services.list();
    let downward = Downward { pod, pod_ips, host_ips: &shared.node.addresses, node: &shared.resources };
    let files = volumes::env_files(&shared.pod_dir(uid(pod)), pod, container).map_err(EnvError::Config)?;
    let sources = EnvSources {
        downward,
        config_maps: &config_maps,
        secrets: &secrets,
        services: &services,
        files: &files,
    };
    environment(&sources, container).map_err(EnvError::Config)
}

/// What one container's environment mentions: the whole pod's mentions, were it the pod's only container.
fn of_environment(pod: &Pod, container: &Container) -> std::collections::BTreeSet<Mentioned> {
    let alone =
        k8s_openapi::api::core::v1::PodSpec { containers: vec![container.clone()], ..Default::default() };
    mentioned(&Pod { metadata: pod.metadata.clone(), spec: Some(alone), status: None })
}

/// The environment of a container that is or was, from the runtime's own records.
async fn previous_env(shared: &Shared, id: &str) -> Option<Vec<(String, String)>> {
    let answer = shared.runtime.container(id, true).await.ok()?;
    let info: serde_json::Value = serde_json::from_str(answer.info.get("info")?).ok()?;
    let envs = info.get("config")?.get("envs")?.as_array()?;
    let pair = |entry: &serde_json::Value| {
        let key = entry.get("key")?.as_str()?.to_owned();
        Some((key, entry.get("value").and_then(|value| value.as_str()).unwrap_or_default().to_owned()))
    };
    envs.iter().map(pair).collect()
}

/// What a resize is told.
pub(crate) struct Resize {
    /// Those that do not have what they were granted.
    pub containers: Vec<Found>,
    /// What the pod's group is limited to.
    pub before: Limits,
}

/// Gives running containers the resources that the pod was granted; says what they and the pod's group have now. The group
/// allows both the old and the new while containers change, and the smaller go first.
pub(crate) async fn resize(
    shared: &Shared,
    pod: &Pod,
    resize: Resize,
) -> Result<(Vec<(String, String, ResourceRequirements)>, Limits), String> {
    let after = pod_limits(pod);
    let group = shared.cluster.groups.of(pod);
    let limit = async |limits: &Limits| match &shared.cgroups {
        Some(cgroups) => {
            cgroups.apply(&group, &shared.config.enforced(*limits)).await.map_err(|error| error.to_string())
        }
        None => Ok(()),
    };
    let mut updates = Vec::new();
    for Found { name, id, .. } in resize.containers {
        let Some(container) = find_container(pod, &name) else { continue };
        let wanted = container_resources(pod, &container, &shared.resources, shared.cluster.oom_scope());
        let bytes = u64::try_from(wanted.memory_limit_in_bytes).unwrap_or(0);
        let used = if bytes == 0 { 0 } else { shared.runtime.memory_in_use(&id).await.map_err(text)? };
        if used > bytes {
            // The kernel would make room by ending processes.
            return Err(format!(
                "attempting to set container {name:?} memory limit ({bytes}) below current usage ({used})"
            ));
        }
        updates.push((name, id, wanted, container.resources.clone().unwrap_or_default()));
    }
    updates.sort_by_key(|(_, _, wanted, _)| (wanted.memory_limit_in_bytes, wanted.cpu_quota));
    limit(&meanwhile(&resize.before, &after)).await?;
    let mut has = Vec::new();
    for (name, id, wanted, resources) in updates {
        shared.runtime.update_container(&id, wanted).await.map_err(text)?;
        has.push((name, id, resources));
    }
    limit(&after).await?;
    Ok((has, after))
}

/// What a container's end is told.
pub(crate) struct Kill {
    pub name: String,
    pub id: String,
    pub grace: Duration,
    /// For the event.
    pub message: String,
    /// It is being ended already and may only live shorter now: its hook had its chance.
    pub again: bool,
}

/// The hook before the end, the stop signal, and force when the time is over.
pub(crate) async fn kill(shared: &Shared, pod: &Pod, kill: &Kill, pod_ip: &str) -> Result<(), String> {
    let Kill { name, id, grace, message, again } = kill;
    let begun = Instant::now();
    if !again {
        shared.container_event(pod, name, EventType::Normal, "Killing", message);
        before_stop(shared, pod, kill, pod_ip).await;
    }
    let left = grace.saturating_sub(begun.elapsed());
    // The runtime counts whole seconds: what is left of one is one.
    let whole = i64::try_from(left.as_secs_f64().ceil() as u64).unwrap_or(i64::MAX);
    let seconds = whole.max(LEAST_SECONDS.min(i64::try_from(grace.as_secs()).unwrap_or(i64::MAX)));
    let signal = find_container(pod, name).and_then(|container| stop_signal::of(&container));
    stop_signal::stop(shared.runtime.as_ref(), id, signal, seconds).await.map_err(|error| error.to_string())
}

async fn before_stop(shared: &Shared, pod: &Pod, kill: &Kill, pod_ip: &str) {
    let Some(container) = find_container(pod, &kill.name) else { return };
    let Some(hook) = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.pre_stop.as_ref()) else {
        return;
    };
    let run = hooks::run(shared, &container, &kill.id, pod_ip, hook, kill.grace);
    match tokio::time::timeout(kill.grace, run).await {
        Ok(Ok(())) => {}
        Ok(Err(words)) => {
            tracing::info!(container = kill.name, words, "the hook before the end failed");
            let note = "PreStopHook failed";
            shared.container_event(pod, &kill.name, EventType::Warning, "FailedPreStopHook", note);
        }
        Err(_) => {
            tracing::info!(container = kill.name, "the hook before the end took all of the grace period")
        }
    }
}

/// Stops sandboxes and what runs in them.
pub(crate) async fn stop_sandboxes(shared: &Shared, ids: &[String]) -> Result<(), String> {
    for id in ids {
        shared.runtime.stop_sandbox(id).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// ResourceClaims unprepared, volumes unmounted, cgroup removed.
pub(crate) async fn teardown(shared: &Shared, uid: &str) -> Result<(), String> {
    // Neither waits for the other's driver.
    let unprepared = shared.devices.dra.unprepare(uid).await;
    volumes::teardown(shared, uid).await?;
    unprepared?;
    remove_cgroups(shared, uid).await.map_err(|error| error.to_string())?;
    user_namespaces::release(&shared.pod_dir(uid)).map_err(|error| error.to_string())
}

/// Removes the pod's cgroup. What class it was of may no longer be known.
async fn remove_cgroups(shared: &Shared, uid: &str) -> std::io::Result<()> {
    let Some(cgroups) = &shared.cgroups else { return Ok(()) };
    for group in shared.cluster.groups.possible(uid) {
        if let Err(error) = cgroups.remove(&group).await {
            // All that the runtime knows has ended. What it was making when it was killed has not, and never would.
            cgroups.kill(&group)?;
            return Err(error);
        }
    }
    Ok(())
}

/// Removes a directory of a pod's, but nothing that is mounted in it.
pub(crate) fn remove_directory(shared: &Shared, directory: &std::path::Path) -> std::io::Result<()> {
    host::mount::unmount_under(shared.mounts.as_ref(), directory)?;
    host::remove::remove_tree(directory)
}

/// Deletes the API object, and only the one with our pod's uid.
pub(crate) async fn delete(shared: &Shared, pod: &Pod) -> Result<(), String> {
    let api = Api::<Pod>::namespaced(shared.context.client.clone(), namespace(pod));
    let parameters = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(Preconditions { uid: Some(uid(pod).to_owned()), resource_version: None }),
        ..DeleteParams::default()
    };
    let call = tokio::time::timeout(ANSWER_LIMIT, api.delete(name(pod), &parameters));
    match call.await.map_err(|_| "no answer".to_owned())? {
        Ok(_) => Ok(()),
        // Gone, or another pod has the name by now.
        Err(kube::Error::Api(status)) if status.code == 404 || status.code == 409 => Ok(()),
        Err(error) => Err(error.to_string()),
    }
}

/// Removes containers with their logs and last messages, then sandboxes.
pub(crate) async fn collect(
    shared: &Shared,
    pod: &Pod,
    containers: &[Found],
    sandboxes: &[String],
) -> Result<(), String> {
    let file = |path: &Path, error: std::io::Error| format!("{}: {error}", path.display());
    for dead in containers {
        shared.runtime.remove_container(&dead.id).await.map_err(text)?;
        if !dead.log_path.is_empty() {
            let log = Path::new(&dead.log_path);
            rotate::remove(log).map_err(|error| file(log, error))?;
        }
        let message = termination_file(&shared.pod_dir(uid(pod)), &dead.name, dead.restart_count);
        match std::fs::remove_file(&message) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(file(&message, error)),
            _ => {}
        }
    }
    shared.remove_dead_links();
    for id in sandboxes {
        shared.runtime.stop_sandbox(id).await.map_err(|error| error.to_string())?;
        shared.runtime.remove_sandbox(id).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Whether the pod runs on the node's own network, where the pod's address is the node's.
pub(crate) fn own_ips(shared: &Shared, pod: &Pod, sandbox_ips: &[String]) -> Vec<String> {
    if spec(pod).host_network.unwrap_or(false) { shared.node.addresses.clone() } else { sandbox_ips.to_vec() }
}
