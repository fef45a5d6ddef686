//! The container runtime behind a trait, so that tests can use a fake, and its view of a pod in the kubelet's types.

mod exec_cleanup;
#[cfg(test)]
pub(crate) mod fake;
mod pull_progress;
mod snapshots;
mod termination_message;

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use cri::Error;
use cri::messages::*;
use futures::FutureExt;
use futures::future::BoxFuture;
use host::cgroup::Driver;
use jiff::Timestamp;
use small_code::{CollectBTree, SpawnBoxed};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::rules::lifecycle::{RuntimeContainer, RuntimePod, Sandbox, State};
use crate::rules::podspec::{POD_RESOURCES_ANNOTATION, RESOURCES_ANNOTATION};

pub use self::pull_progress::Progress;
pub(crate) use self::snapshots::snapshotter;

pub const POD_UID: &str = "io.kubernetes.pod.uid";
pub(crate) const POD_NAME: &str = "io.kubernetes.pod.name";
pub(crate) const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
pub(crate) const CONTAINER_NAME: &str = "io.kubernetes.container.name";
const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
const HASH: &str = "io.kubernetes.container.hash";
/// A runtime that does not implement a stream rejects it within this time.
const UNIMPLEMENTED_TIMEOUT: Duration = Duration::from_millis(200);
/// The number of buffered events; beyond that the stream is not read.
const EVENT_BUFFER: usize = 64;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuntimeEvent {
    /// This container or sandbox exited, which the runtime's lists may show a little later.
    Exited(String),
    /// A container or sandbox was created or started, as a rule at the request of its pod's worker.
    Started,
    /// Another change, which the lists already show.
    Other,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StreamRequest {
    Exec(ExecRequest),
    Attach(AttachRequest),
    PortForward(PortForwardRequest),
}

/// A container runtime. The calls are the CRI's.
#[async_trait]
pub trait Runtime: Send + Sync {
    async fn version(&self) -> Result<VersionResponse, Error>;
    /// Its conditions and features; with `verbose`, also its own details.
    async fn status(&self, verbose: bool) -> Result<StatusResponse, Error>;
    async fn cgroup_driver(&self) -> Result<Option<Driver>, Error> {
        Ok(None)
    }
    async fn run_sandbox(&self, request: RunPodSandboxRequest) -> Result<String, Error>;
    /// Stops a sandbox and what runs in it.
    async fn stop_sandbox(&self, id: &str) -> Result<(), Error>;
    /// Removes a sandbox and what is in it.
    async fn remove_sandbox(&self, id: &str) -> Result<(), Error>;
    async fn sandbox(&self, id: &str) -> Result<PodSandboxStatus, Error>;
    /// The runtime's own details of a sandbox, if it has any.
    async fn sandbox_info(&self, _id: &str) -> Result<StringMap, Error> {
        Ok(StringMap::new())
    }
    async fn sandboxes(&self, uid: Option<&str>) -> Result<Vec<PodSandbox>, Error>;
    async fn create_container(&self, request: CreateContainerRequest) -> Result<String, Error>;
    async fn start_container(&self, id: &str) -> Result<(), Error>;
    /// Stops a container, with SIGKILL after `seconds`.
    async fn stop_container(&self, id: &str, seconds: i64) -> Result<(), Error>;
    /// Sends a signal to a container and waits up to `timeout` for it to exit. Only containerd implements this.
    async fn signal_container(&self, _id: &str, _signal: u32, _timeout: Duration) -> Result<(), Error> {
        Err(Error::Unimplemented("signalling containers".to_owned()))
    }
    async fn remove_container(&self, id: &str) -> Result<(), Error>;
    async fn update_container(&self, id: &str, resources: LinuxContainerResources) -> Result<(), Error>;
    /// A container's memory working set in bytes.
    async fn memory_in_use(&self, id: &str) -> Result<u64, Error>;
    async fn containers(&self, uid: Option<&str>) -> Result<Vec<cri::messages::Container>, Error>;
    /// One container; with `verbose`, also the runtime's own details.
    async fn container(&self, id: &str, verbose: bool) -> Result<ContainerStatusResponse, Error>;
    async fn reopen_log(&self, id: &str) -> Result<(), Error>;
    async fn exec(&self, request: ExecSyncRequest) -> Result<ExecSyncResponse, Error>;
    /// A single-use streaming URL.
    async fn open_stream(&self, request: StreamRequest) -> Result<String, Error>;
    /// While it is polled, ensures that exec clients with stdin receive the exit code. Not every runtime needs this.
    async fn release_commands(&self, _container: &str) -> Result<(), Error> {
        Ok(())
    }
    async fn image(&self, name: &str) -> Result<Option<Image>, Error>;
    async fn pull(&self, request: PullImageRequest) -> Result<String, Error>;
    /// The progress of an image's pull; `None` if the runtime does not report it.
    async fn progress(&self, image: &str) -> Result<Option<Progress>, Error>;
    async fn images(&self) -> Result<Vec<Image>, Error>;
    async fn remove_image(&self, id: &str) -> Result<(), Error>;
    /// The layer directories of an image, topmost first, kept until the view is removed. `None` if the runtime mounts
    /// image volumes itself.
    async fn view_image(&self, image: &str, key: &str) -> Result<Option<Vec<PathBuf>>, Error>;
    async fn remove_view(&self, key: &str) -> Result<(), Error>;

    /// Waits until the files of removed containers and images are deleted. Only containerd confirms a removal before that.
    async fn wait_for_deletions(&self) -> Result<(), Error> {
        Ok(())
    }

    async fn container_stats(&self, uid: Option<&str>) -> Result<Vec<ContainerStats>, Error>;
    async fn filesystems(&self) -> Result<ImageFsInfoResponse, Error>;
    /// Subscribes to runtime events, until the connection closes. Fails if the runtime has no event stream or is down.
    async fn changes(
        &self,
        tasks: &TaskTracker,
        stop: CancellationToken,
    ) -> Result<mpsc::Receiver<RuntimeEvent>, Error>;
}

fn pod_uid_selector(uid: Option<&str>) -> StringMap {
    uid.map(|uid| (POD_UID.to_owned(), uid.to_owned())).into_iter().collect_btree()
}

#[async_trait]
impl Runtime for cri::Client {
    async fn version(&self) -> Result<VersionResponse, Error> {
        self.version(VersionRequest::default()).await
    }

    async fn status(&self, verbose: bool) -> Result<StatusResponse, Error> {
        self.status(StatusRequest { verbose }).await
    }

    async fn cgroup_driver(&self) -> Result<Option<Driver>, Error> {
        let reported = match self.runtime_config(RuntimeConfigRequest {}).await {
            Err(Error::Unimplemented(_)) => return Ok(None),
            reported => reported?.linux,
        };
        Ok(reported.map(|linux| match linux.cgroup_driver() {
            CgroupDriver::Systemd => Driver::Systemd,
            CgroupDriver::Cgroupfs => Driver::Cgroupfs,
        }))
    }

    async fn run_sandbox(&self, request: RunPodSandboxRequest) -> Result<String, Error> {
        Ok(self.run_pod_sandbox(request).await?.pod_sandbox_id)
    }

    async fn stop_sandbox(&self, id: &str) -> Result<(), Error> {
        let request = StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        ignore_not_found(self.stop_pod_sandbox(request).await.map(drop))
    }

    async fn remove_sandbox(&self, id: &str) -> Result<(), Error> {
        let request = RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        ignore_not_found(self.remove_pod_sandbox(request).await.map(drop))
    }

    async fn sandbox(&self, id: &str) -> Result<PodSandboxStatus, Error> {
        let request = PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
        let status = self.pod_sandbox_status(request).await?.status;
        status.ok_or_else(|| Error::NotFound(format!("sandbox {id}")))
    }

    async fn sandbox_info(&self, id: &str) -> Result<StringMap, Error> {
        let request = PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: true };
        Ok(self.pod_sandbox_status(request).await?.info)
    }

    async fn sandboxes(&self, uid: Option<&str>) -> Result<Vec<PodSandbox>, Error> {
        let filter =
            PodSandboxFilter { label_selector: pod_uid_selector(uid), ..PodSandboxFilter::default() };
        Ok(self.list_pod_sandbox(ListPodSandboxRequest { filter: Some(filter) }).await?.items)
    }

    async fn create_container(&self, request: CreateContainerRequest) -> Result<String, Error> {
        Ok(cri::Client::create_container(self, request).await?.container_id)
    }

    async fn start_container(&self, id: &str) -> Result<(), Error> {
        let request = StartContainerRequest { container_id: id.to_owned() };
        cri::Client::start_container(self, request).await.map(drop)
    }

    async fn stop_container(&self, id: &str, seconds: i64) -> Result<(), Error> {
        let request = StopContainerRequest { container_id: id.to_owned(), timeout: seconds };
        ignore_not_found(cri::Client::stop_container(self, request).await.map(drop))
    }

    async fn signal_container(&self, id: &str, signal: u32, timeout: Duration) -> Result<(), Error> {
        let kill = KillTaskRequest { container_id: id.to_owned(), signal };
        ignore_not_found(self.kill_task(kill).await.map(drop))?;

        let request = ProcessRequest { container_id: id.to_owned(), exec_id: String::new() };
        match tokio::time::timeout(timeout, self.wait_task(request, timeout)).await {
            Ok(exited) => ignore_not_found(exited.map(drop)),
            // The caller kills a container that is still running.
            Err(_) => Ok(()),
        }
    }

    async fn remove_container(&self, id: &str) -> Result<(), Error> {
        let request = RemoveContainerRequest { container_id: id.to_owned() };
        ignore_not_found(cri::Client::remove_container(self, request).await.map(drop))
    }

    async fn update_container(&self, id: &str, resources: LinuxContainerResources) -> Result<(), Error> {
        let request = UpdateContainerResourcesRequest {
            container_id: id.to_owned(),
            linux: Some(resources),
            annotations: StringMap::new(),
        };
        self.update_container_resources(request).await.map(drop)
    }

    async fn memory_in_use(&self, id: &str) -> Result<u64, Error> {
        let response = self.container_stats(ContainerStatsRequest { container_id: id.to_owned() }).await?;
        let memory = response.stats.and_then(|stats| stats.memory).unwrap_or_default();
        Ok(memory.working_set_bytes.map_or(0, |bytes| bytes.value))
    }

    async fn containers(&self, uid: Option<&str>) -> Result<Vec<cri::messages::Container>, Error> {
        let filter = ContainerFilter { label_selector: pod_uid_selector(uid), ..ContainerFilter::default() };
        Ok(self.list_containers(ListContainersRequest { filter: Some(filter) }).await?.containers)
    }

    async fn container(&self, id: &str, verbose: bool) -> Result<ContainerStatusResponse, Error> {
        self.container_status(ContainerStatusRequest { container_id: id.to_owned(), verbose }).await
    }

    async fn reopen_log(&self, id: &str) -> Result<(), Error> {
        self.reopen_container_log(ReopenContainerLogRequest { container_id: id.to_owned() }).await.map(drop)
    }

    async fn exec(&self, request: ExecSyncRequest) -> Result<ExecSyncResponse, Error> {
        self.exec_sync(request).await
    }

    async fn open_stream(&self, request: StreamRequest) -> Result<String, Error> {
        let opened = match request {
            StreamRequest::Exec(request) => self.open_exec(request).await,
            StreamRequest::Attach(request) => self.open_attach(request).await,
            StreamRequest::PortForward(request) => self.open_port_forward(request).await,
        };
        Ok(opened?.url)
    }

    async fn release_commands(&self, container: &str) -> Result<(), Error> {
        exec_cleanup::release_exited_processes(self, container).await
    }

    async fn image(&self, name: &str) -> Result<Option<Image>, Error> {
        let image = ImageSpec { image: name.to_owned(), ..ImageSpec::default() };
        Ok(self.image_status(ImageStatusRequest { image: Some(image), verbose: false }).await?.image)
    }

    async fn pull(&self, request: PullImageRequest) -> Result<String, Error> {
        Ok(self.pull_image(request).await?.image_ref)
    }

    async fn progress(&self, image: &str) -> Result<Option<Progress>, Error> {
        pull_progress::query(self, image).await
    }

    async fn images(&self) -> Result<Vec<Image>, Error> {
        Ok(self.list_images(ListImagesRequest::default()).await?.images)
    }

    async fn remove_image(&self, id: &str) -> Result<(), Error> {
        let image = ImageSpec { image: id.to_owned(), ..ImageSpec::default() };
        ignore_not_found(
            cri::Client::remove_image(self, RemoveImageRequest { image: Some(image) }).await.map(drop),
        )
    }

    async fn view_image(&self, image: &str, key: &str) -> Result<Option<Vec<PathBuf>>, Error> {
        snapshots::view(self, image, key).await
    }

    async fn remove_view(&self, key: &str) -> Result<(), Error> {
        ignore_not_found(snapshots::remove(self, key).await)
    }

    async fn wait_for_deletions(&self) -> Result<(), Error> {
        snapshots::collect_garbage(self).await
    }

    async fn container_stats(&self, uid: Option<&str>) -> Result<Vec<ContainerStats>, Error> {
        let filter =
            ContainerStatsFilter { label_selector: pod_uid_selector(uid), ..ContainerStatsFilter::default() };
        Ok(self.list_container_stats(ListContainerStatsRequest { filter: Some(filter) }).await?.stats)
    }

    async fn filesystems(&self) -> Result<ImageFsInfoResponse, Error> {
        self.image_fs_info(ImageFsInfoRequest {}).await
    }

    async fn changes(
        &self,
        tasks: &TaskTracker,
        stop: CancellationToken,
    ) -> Result<mpsc::Receiver<RuntimeEvent>, Error> {
        let (sender, receiver) = mpsc::channel(EVENT_BUFFER);

        // containerd's own stream is preferred. It reports only exits, and 1.7 gives each CRI event to just one
        // subscriber, which may be the stream of an earlier kubelet.
        let filters = vec!["topic==\"/tasks/exit\",namespace==k8s.io".to_owned()];
        let client = self.clone();
        let request = SubscribeRequest { filters };
        match fail_if_rejected(async move { client.subscribe_containerd(request).await }.boxed()).await {
            // The exit of an exec process, such as a probe's, changes nothing.
            Ok(stream) => forward_events(tasks, stop, stream, sender, |event| {
                event.exited_container_id().map(RuntimeEvent::Exited)
            }),
            Err(error) if error.is_unimplemented() => {
                let client = self.clone();
                let stream =
                    fail_if_rejected(async move { client.get_container_events().await }.boxed()).await?;
                forward_events(tasks, stop, stream, sender, |event| match event.container_event_type() {
                    ContainerEventType::ContainerCreatedEvent | ContainerEventType::ContainerStartedEvent => {
                        Some(RuntimeEvent::Started)
                    }
                    ContainerEventType::ContainerStoppedEvent | ContainerEventType::ContainerDeletedEvent => {
                        Some(RuntimeEvent::Other)
                    }
                });
            }
            Err(error) => return Err(error),
        }
        Ok(receiver)
    }
}

fn ignore_not_found(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.is_not_found() => Ok(()),
        other => other,
    }
}

type Opening<T> = BoxFuture<'static, Result<cri::Streaming<T>, Error>>;

/// The stream, unless it is rejected promptly. Runtimes send the response headers with the first event, which may be
/// hours away.
async fn fail_if_rejected<T: Send + 'static>(mut stream: Opening<T>) -> Result<Opening<T>, Error> {
    match tokio::time::timeout(UNIMPLEMENTED_TIMEOUT, &mut stream).await {
        Ok(response) => response.map(|stream| std::future::ready(Ok(stream)).boxed()),
        Err(_) => Ok(stream),
    }
}

fn forward_events<T: prost::Message + Default + 'static>(
    tasks: &TaskTracker,
    stop: CancellationToken,
    stream: Opening<T>,
    sender: mpsc::Sender<RuntimeEvent>,
    read: fn(T) -> Option<RuntimeEvent>,
) {
    tasks.spawn_boxed(async move {
        let follow = async {
            let Ok(mut stream) = stream.await else { return };
            while let Ok(Some(message)) = stream.next().await {
                let Some(changed) = read(message) else { continue };
                if sender.send(changed).await.is_err() {
                    return;
                }
            }
        };
        // The receiver learns of the end by the sender's drop.
        stop.run_until_cancelled(follow).await;
    });
}

/// Reads a pod's sandboxes and containers. Those that are removed meanwhile are omitted.
/// Errors: the runtime does not respond.
pub async fn observe_pod(runtime: &dyn Runtime, uid: &str) -> Result<RuntimePod, Error> {
    let mut pod = RuntimePod::default();
    for listed in runtime.sandboxes(Some(uid)).await? {
        match runtime.sandbox(&listed.id).await {
            Ok(status) => pod.sandboxes.push(to_sandbox(&status)),
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error),
        }
    }

    for listed in runtime.containers(Some(uid)).await? {
        match runtime.container(&listed.id, false).await {
            Ok(response) => {
                let status = response.status.unwrap_or_default();
                let message = termination_message::read(&status);
                pod.containers.push(to_container(&status, &listed.pod_sandbox_id, message));
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error),
        }
    }

    pod.sort();
    Ok(pod)
}

fn to_sandbox(status: &PodSandboxStatus) -> Sandbox {
    let network = status.network.clone().unwrap_or_default();
    let additional_ips = network.additional_ips.into_iter().map(|ip| ip.ip);

    Sandbox {
        id: status.id.clone(),
        ready: status.state() == PodSandboxState::SandboxReady,
        attempt: status.metadata.as_ref().map_or(0, |metadata| metadata.attempt),
        created_at: timestamp_from_nanos(status.created_at).unwrap_or(Timestamp::UNIX_EPOCH),
        ips: std::iter::once(network.ip).chain(additional_ips).filter(|ip| !ip.is_empty()).collect(),
    }
}

fn to_container(status: &ContainerStatus, sandbox: &str, message: String) -> RuntimeContainer {
    let image = status.image.as_ref().map(|image| image.image.clone()).unwrap_or_default();
    let annotation = |key: &str| status.annotations.get(key).cloned().unwrap_or_default();
    let attempt = status.metadata.as_ref().map_or(0, |metadata| metadata.attempt);
    let resources = |key: &str| serde_json::from_str(status.annotations.get(key)?).ok();
    let recursive = status.mounts.iter().filter(|mount| mount.recursive_read_only);

    RuntimeContainer {
        id: status.id.clone(),
        name: status.labels.get(CONTAINER_NAME).cloned().unwrap_or_default(),
        sandbox: sandbox.to_owned(),
        state: match status.state() {
            ContainerState::ContainerCreated => State::Created,
            ContainerState::ContainerRunning => State::Running,
            ContainerState::ContainerExited => State::Exited,
            ContainerState::ContainerUnknown => State::Unknown,
        },
        restart_count: annotation(RESTART_COUNT).parse().unwrap_or(attempt),
        round: annotation(crate::rules::podspec::ROUND_ANNOTATION).parse().unwrap_or(0),
        created_at: timestamp_from_nanos(status.created_at).unwrap_or(Timestamp::UNIX_EPOCH),
        started_at: timestamp_from_nanos(status.started_at),
        finished_at: timestamp_from_nanos(status.finished_at),
        exit_code: status.exit_code,
        reason: status.reason.clone(),
        message,
        image,
        image_id: status.image_ref.clone(),
        hash: annotation(HASH),
        resources: resources(RESOURCES_ANNOTATION),
        pod_resources: resources(POD_RESOURCES_ANNOTATION),
        log_path: status.log_path.clone(),
        recursive_read_only: recursive.map(|mount| mount.container_path.clone()).collect(),
        user: status.user.clone().and_then(|user| user.linux),
    }
}

fn timestamp_from_nanos(value: i64) -> Option<Timestamp> {
    // The CRI has zero for what has not happened yet.
    if value <= 0 {
        return None;
    }
    Timestamp::from_nanosecond(i128::from(value)).ok()
}
