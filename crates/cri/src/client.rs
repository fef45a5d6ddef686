//! The CRI's calls, each with its own deadline.

use std::path::Path;
use std::time::Duration;

use grpc::{Connection, Error, Streaming};

use crate::messages::*;

/// Calls that only look at the runtime's memory.
const QUICK: Duration = Duration::from_secs(20);
/// Calls that start or stop processes.
const SLOW: Duration = Duration::from_secs(240);
/// The most time that one image pull may take.
pub const IMAGE_PULL_LIMIT: Duration = Duration::from_secs(3600);

/// A connection to one container runtime. Clones share it.
#[derive(Clone, Debug)]
pub struct Client {
    connection: Connection,
}

impl Client {
    /// A client of the runtime at `socket`, which need not exist yet.
    #[must_use]
    pub fn new(socket: &Path) -> Self {
        // containerd's own services serve several clients; the CRI's things are in this namespace.
        Self { connection: Connection::new(socket).with_metadata("containerd-namespace", "k8s.io") }
    }

    /// The socket that this client talks to.
    #[must_use]
    pub fn socket(&self) -> &Path {
        self.connection.socket()
    }

    /// Stops a container: its stop signal, then SIGKILL after `request.timeout` seconds.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn stop_container(
        &self,
        request: StopContainerRequest,
    ) -> Result<StopContainerResponse, Error> {
        let grace = Duration::from_secs(u64::try_from(request.timeout).unwrap_or(0));
        self.connection.unary("/runtime.v1.RuntimeService/StopContainer", request, SLOW + grace).await
    }

    /// containerd's own: waits for a container's process to exit.
    ///
    /// # Errors
    /// See [`Error`]; the call's own deadline is well after `grace`.
    pub async fn wait_task(
        &self,
        request: ProcessRequest,
        grace: Duration,
    ) -> Result<WaitTaskResponse, Error> {
        self.connection.unary("/containerd.services.tasks.v1.Tasks/Wait", request, SLOW + grace).await
    }

    /// Runs a command in a container and waits for it.
    ///
    /// # Errors
    /// See [`Error`]; [`Error::Deadline`] also when the command outlived `request.timeout`.
    pub async fn exec_sync(&self, request: ExecSyncRequest) -> Result<ExecSyncResponse, Error> {
        let limit = match u64::try_from(request.timeout) {
            Ok(0) | Err(_) => SLOW,
            // The runtime kills the command at its own deadline; ours is the net under it.
            Ok(seconds) => Duration::from_secs(seconds) + Duration::from_secs(10),
        };
        self.connection.unary("/runtime.v1.RuntimeService/ExecSync", request, limit).await
    }

    /// Container events as the CRI streams them (containerd from 1.7 on).
    ///
    /// # Errors
    /// [`Error::Unimplemented`] by older runtimes.
    pub async fn get_container_events(&self) -> Result<Streaming<ContainerEventResponse>, Error> {
        self.connection.stream("/runtime.v1.RuntimeService/GetContainerEvents", GetEventsRequest {}).await
    }

    /// containerd's own event stream, on the same socket.
    ///
    /// # Errors
    /// [`Error::Unimplemented`] by runtimes that are not containerd.
    pub async fn subscribe_containerd(
        &self,
        request: SubscribeRequest,
    ) -> Result<Streaming<Envelope>, Error> {
        self.connection.stream("/containerd.services.events.v1.Events/Subscribe", request).await
    }

    /// containerd's own: what it keeps of images, as far as a filter fits.
    ///
    /// # Errors
    /// [`Error::Unimplemented`] by runtimes that are not containerd.
    pub async fn list_content(&self, filters: Vec<String>) -> Result<Vec<ContentInfo>, Error> {
        let path = "/containerd.services.content.v1.Content/List";
        let request = ListContentRequest { filters };
        let mut found = Vec::new();
        let take = |part: ListContentResponse| found.extend(part.info);
        self.connection.gather(path, request, QUICK, take).await?;
        Ok(found)
    }

    /// containerd's own: one thing that it keeps of images, such as a manifest.
    ///
    /// # Errors
    /// [`Error::Unimplemented`] by runtimes that are not containerd.
    pub async fn read_content(&self, digest: String) -> Result<Vec<u8>, Error> {
        let path = "/containerd.services.content.v1.Content/Read";
        let mut bytes = Vec::new();
        let request = ReadContentRequest { digest };
        let take = |part: ReadContentResponse| bytes.extend(part.data);
        self.connection.gather(path, request, QUICK, take).await?;
        Ok(bytes)
    }
}

/// Calls that are a name, a question, an answer and a deadline, and nothing more.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($question:ty) -> $answer:ty, $path:literal, $deadline:expr;)*) => {
        impl Client {
            $(
                $(#[$doc])*
                ///
                /// # Errors
                /// See [`Error`].
                pub async fn $name(&self, request: $question) -> Result<$answer, Error> {
                    self.connection.unary($path, request, $deadline).await
                }
            )*
        }
    };
}

calls! {
    /// The runtime's name and version.
    version(VersionRequest) -> VersionResponse, "/runtime.v1.RuntimeService/Version", QUICK;
    /// The runtime's own conditions.
    status(StatusRequest) -> StatusResponse, "/runtime.v1.RuntimeService/Status", QUICK;
    /// What the runtime wants the kubelet to do alike.
    runtime_config(RuntimeConfigRequest) -> RuntimeConfigResponse, "/runtime.v1.RuntimeService/RuntimeConfig", QUICK;
    /// Creates and starts a sandbox, network included.
    run_pod_sandbox(RunPodSandboxRequest) -> RunPodSandboxResponse, "/runtime.v1.RuntimeService/RunPodSandbox", SLOW;
    /// Stops what runs in a sandbox and gives back its address; repeatable.
    stop_pod_sandbox(StopPodSandboxRequest) -> StopPodSandboxResponse, "/runtime.v1.RuntimeService/StopPodSandbox", SLOW;
    /// Removes a sandbox and its containers; repeatable.
    remove_pod_sandbox(RemovePodSandboxRequest) -> RemovePodSandboxResponse, "/runtime.v1.RuntimeService/RemovePodSandbox", SLOW;
    /// One sandbox with its addresses.
    pod_sandbox_status(PodSandboxStatusRequest) -> PodSandboxStatusResponse, "/runtime.v1.RuntimeService/PodSandboxStatus", QUICK;
    /// Sandboxes in short.
    list_pod_sandbox(ListPodSandboxRequest) -> ListPodSandboxResponse, "/runtime.v1.RuntimeService/ListPodSandbox", QUICK;
    /// Creates a container, not yet started.
    create_container(CreateContainerRequest) -> CreateContainerResponse, "/runtime.v1.RuntimeService/CreateContainer", SLOW;
    /// Starts a created container.
    start_container(StartContainerRequest) -> StartContainerResponse, "/runtime.v1.RuntimeService/StartContainer", SLOW;
    /// Removes a container; repeatable.
    remove_container(RemoveContainerRequest) -> RemoveContainerResponse, "/runtime.v1.RuntimeService/RemoveContainer", SLOW;
    /// Containers in short.
    list_containers(ListContainersRequest) -> ListContainersResponse, "/runtime.v1.RuntimeService/ListContainers", QUICK;
    /// One container with its times and exit code.
    container_status(ContainerStatusRequest) -> ContainerStatusResponse, "/runtime.v1.RuntimeService/ContainerStatus", QUICK;
    /// Changes the limits of a running container.
    update_container_resources(UpdateContainerResourcesRequest) -> UpdateContainerResourcesResponse, "/runtime.v1.RuntimeService/UpdateContainerResources", SLOW;
    /// Where a command can be run with its streams.
    open_exec(ExecRequest) -> StreamResponse, "/runtime.v1.RuntimeService/Exec", QUICK;
    /// Where the streams of a container's own process are.
    open_attach(AttachRequest) -> StreamResponse, "/runtime.v1.RuntimeService/Attach", QUICK;
    /// Where the ports of a sandbox can be reached.
    open_port_forward(PortForwardRequest) -> StreamResponse, "/runtime.v1.RuntimeService/PortForward", QUICK;
    /// Makes the runtime open a container's log file anew.
    reopen_container_log(ReopenContainerLogRequest) -> ReopenContainerLogResponse, "/runtime.v1.RuntimeService/ReopenContainerLog", QUICK;
    /// What one container uses.
    container_stats(ContainerStatsRequest) -> ContainerStatsResponse, "/runtime.v1.RuntimeService/ContainerStats", QUICK;
    /// What the running containers use.
    list_container_stats(ListContainerStatsRequest) -> ListContainerStatsResponse, "/runtime.v1.RuntimeService/ListContainerStats", QUICK;
    /// Images on this node.
    list_images(ListImagesRequest) -> ListImagesResponse, "/runtime.v1.ImageService/ListImages", QUICK;
    /// One image; its `image` is empty when it is not there.
    image_status(ImageStatusRequest) -> ImageStatusResponse, "/runtime.v1.ImageService/ImageStatus", QUICK;
    /// Fetches an image from its registry.
    pull_image(PullImageRequest) -> PullImageResponse, "/runtime.v1.ImageService/PullImage", IMAGE_PULL_LIMIT;
    /// Forgets an image; repeatable.
    remove_image(RemoveImageRequest) -> RemoveImageResponse, "/runtime.v1.ImageService/RemoveImage", SLOW;
    /// The disk that images fill.
    image_fs_info(ImageFsInfoRequest) -> ImageFsInfoResponse, "/runtime.v1.ImageService/ImageFsInfo", QUICK;
    /// containerd's own: one container or sandbox, from before it starts to after it ended.
    get_container(GetContainerRequest) -> GetContainerResponse, "/containerd.services.containers.v1.Containers/Get", QUICK;
    /// containerd's own: what is being fetched.
    list_ingests(ListIngestsRequest) -> ListIngestsResponse, "/containerd.services.content.v1.Content/ListStatuses", QUICK;
    /// containerd's own: makes a view of a snapshot that stays as it is.
    view_snapshot(ViewSnapshotRequest) -> SnapshotMountsResponse, "/containerd.services.snapshots.v1.Snapshots/View", SLOW;
    /// containerd's own: what is to be mounted to see a snapshot.
    snapshot_mounts(SnapshotMountsRequest) -> SnapshotMountsResponse, "/containerd.services.snapshots.v1.Snapshots/Mounts", QUICK;
    /// containerd's own: removes a snapshot.
    remove_snapshot(RemoveSnapshotRequest) -> RemoveSnapshotResponse, "/containerd.services.snapshots.v1.Snapshots/Remove", SLOW;
    /// containerd's own: a process that was run beside a container's own.
    process(ProcessRequest) -> ProcessResponse, "/containerd.services.tasks.v1.Tasks/Get", QUICK;
    /// containerd's own: sends a signal to a container's process.
    kill_task(KillTaskRequest) -> KillTaskResponse, "/containerd.services.tasks.v1.Tasks/Kill", QUICK;
    /// containerd's own: removes such a process after its end, and its streams.
    remove_process(ProcessRequest) -> RemoveProcessResponse, "/containerd.services.tasks.v1.Tasks/DeleteProcess", QUICK;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_socket_is_told_apart_from_a_failed_call() {
        let client = Client::new(Path::new("/nonexistent/skiff-test.sock"));
        let error = client.version(VersionRequest::default()).await.expect_err("nobody listens there");
        assert!(error.is_unavailable(), "{error:?}");
    }

    #[test]
    fn credentials_do_not_reach_debug_output() {
        let auth =
            AuthConfig { username: "user".into(), password: "hunter2".into(), ..AuthConfig::default() };
        assert!(!format!("{auth:?}").contains("hunter2"));
    }
}
