//! The CRI client. Each call has its own timeout.

use std::path::Path;
use std::time::Duration;

use grpc::{Connection, Error, Streaming};

use crate::messages::*;

/// Timeout of calls that only read the runtime's state.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Lists include finished pods, of which a cluster keeps 12,500. With upstream's 16 MiB, those alone can make a node NotReady.
pub const MAX_RESPONSE_BYTES: usize = 256 << 20;
/// Timeout of calls that start or stop processes.
const LIFECYCLE_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout of an image pull.
pub const IMAGE_PULL_LIMIT: Duration = Duration::from_secs(3600);

/// A connection to one container runtime. Clones share it.
#[derive(Clone, Debug)]
pub struct Client {
    connection: Connection,
    request_timeout: Option<Duration>,
}

impl Client {
    /// A client of the runtime at `socket`, which need not exist yet.
    #[must_use]
    pub fn new(socket: &Path) -> Self {
        // containerd's native services are namespaced; CRI objects are in this namespace.
        Self {
            connection: Connection::new(socket)
                .with_metadata("containerd-namespace", "k8s.io")
                .with_max_response_bytes(MAX_RESPONSE_BYTES),
            request_timeout: None,
        }
    }

    /// Replaces the timeouts of unary calls, except image pulls and commands.
    #[must_use]
    pub fn with_request_timeout(self, request_timeout: Option<Duration>) -> Self {
        Self { request_timeout, ..self }
    }

    /// The timeout of a call whose default is `default`.
    fn timeout(&self, default: Duration) -> Duration {
        match self.request_timeout {
            None => default,
            Some(_) if default == IMAGE_PULL_LIMIT => default,
            Some(timeout) => timeout,
        }
    }

    /// A unary call, recorded in the metrics and in the current trace.
    async fn call<Q, A>(&self, path: &'static str, request: Q, timeout: Duration) -> Result<A, Error>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let started = tokio::time::Instant::now();
        let span = traces::child_of_current(path.trim_start_matches('/'), traces::SpanKind::Client);
        let traced = span.as_ref().map(|span| self.connection.in_trace(&span.context().to_string()));
        let result = traced.as_ref().unwrap_or(&self.connection).unary(path, request, timeout).await;

        if let (Some(span), Err(error)) = (&span, &result) {
            span.set_error(&error.to_string());
        }
        crate::metrics::record(path, started, result.is_err());
        result.map_err(with_standard_code)
    }

    /// The socket that this client talks to.
    #[must_use]
    pub fn socket(&self) -> &Path {
        self.connection.socket()
    }

    /// Stops a container: its stop signal, then SIGKILL after `request.timeout` seconds.
    pub async fn stop_container(
        &self,
        request: StopContainerRequest,
    ) -> Result<StopContainerResponse, Error> {
        let grace = Duration::from_secs(u64::try_from(request.timeout).unwrap_or(0));
        let timeout = self.timeout(LIFECYCLE_TIMEOUT) + grace;
        self.call("/runtime.v1.RuntimeService/StopContainer", request, timeout).await
    }

    /// containerd only: waits for a container's process to exit. The call's deadline is well after `grace`.
    pub async fn wait_task(
        &self,
        request: ProcessRequest,
        grace: Duration,
    ) -> Result<WaitTaskResponse, Error> {
        self.connection
            .unary("/containerd.services.tasks.v1.Tasks/Wait", request, LIFECYCLE_TIMEOUT + grace)
            .await
    }

    /// Runs a command in a container and waits for it. Exceeding `request.timeout`, unless that is 0, is [`Error::Deadline`].
    pub async fn exec_sync(&self, request: ExecSyncRequest) -> Result<ExecSyncResponse, Error> {
        let limit = match u64::try_from(request.timeout) {
            Ok(0) | Err(_) => Duration::MAX,
            // The runtime kills the command at its own deadline; this one is a fallback.
            Ok(seconds) => Duration::from_secs(seconds) + Duration::from_secs(10),
        };
        self.call("/runtime.v1.RuntimeService/ExecSync", request, limit).await
    }

    /// Streams CRI container events. Before containerd 1.7 it is [`Error::Unimplemented`].
    pub async fn get_container_events(&self) -> Result<Streaming<ContainerEventResponse>, Error> {
        self.connection.stream("/runtime.v1.RuntimeService/GetContainerEvents", GetEventsRequest {}).await
    }

    /// Built-in runtime only: imports a Docker or OCI archive from the absolute path of a file or FIFO. Returns the
    /// images' names.
    pub async fn import_archive(&self, path: &Path) -> Result<Vec<String>, Error> {
        let request = ImportArchiveRequest { path: path.as_os_str().as_encoded_bytes().to_vec() };
        let response: ImportArchiveResponse =
            self.connection.unary(IMPORT_ARCHIVE_METHOD, request, IMAGE_PULL_LIMIT).await?;
        Ok(response.names)
    }

    /// Built-in runtime only: which layers of the image with this configuration it has.
    pub async fn find_layers(&self, config: Vec<u8>) -> Result<Vec<bool>, Error> {
        let response: FindLayersResponse =
            self.connection.unary(FIND_LAYERS_METHOD, FindLayersRequest { config }, READ_TIMEOUT).await?;
        Ok(response.present)
    }

    /// Built-in runtime only: creates an image from the layers that it has and the files of the others.
    pub async fn import_layers(&self, request: ImportLayersRequest) -> Result<ImportLayersResponse, Error> {
        self.connection.unary(IMPORT_LAYERS_METHOD, request, IMAGE_PULL_LIMIT).await
    }

    /// Built-in runtime only: how far the pull of an image is. All zero if none has begun to download layers.
    pub async fn pull_progress(&self, image: &str) -> Result<PullProgressResponse, Error> {
        let request = PullProgressRequest { image: image.to_owned() };
        self.connection.unary(PULL_PROGRESS_METHOD, request, READ_TIMEOUT).await
    }

    /// containerd only: its native event stream.
    pub async fn subscribe_containerd(
        &self,
        request: SubscribeRequest,
    ) -> Result<Streaming<Envelope>, Error> {
        self.connection.stream("/containerd.services.events.v1.Events/Subscribe", request).await
    }

    /// containerd only: lists the content store entries that match a filter.
    pub async fn list_content(&self, filters: Vec<String>) -> Result<Vec<ContentInfo>, Error> {
        let path = "/containerd.services.content.v1.Content/List";
        let request = ListContentRequest { filters };

        let mut found = Vec::new();
        let take = |part: ListContentResponse| found.extend(part.info);
        self.connection.collect_stream(path, request, READ_TIMEOUT, take).await?;
        Ok(found)
    }

    /// containerd only: reads a blob of the content store, such as a manifest.
    pub async fn read_content(&self, digest: String) -> Result<Vec<u8>, Error> {
        let path = "/containerd.services.content.v1.Content/Read";
        let request = ReadContentRequest { digest };

        let mut bytes = Vec::new();
        let take = |part: ReadContentResponse| bytes.extend(part.data);
        self.connection.collect_stream(path, request, READ_TIMEOUT, take).await?;
        Ok(bytes)
    }
}

/// cri-dockerd reports a container or sandbox that does not exist with the code `Unknown`.
fn with_standard_code(error: Error) -> Error {
    match error {
        Error::Failed { code: "Unknown", message } if message.contains("No such container") => {
            Error::NotFound(message)
        }
        other => other,
    }
}

/// Defines unary calls from a name, request, response, path and timeout.
macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $response:ty, $path:literal, $deadline:expr;)*) => {
        impl Client {
            $(
                $(#[$doc])*
                pub async fn $name(&self, request: $request) -> Result<$response, Error> {
                    self.call($path, request, self.timeout($deadline)).await
                }
            )*
        }
    };
}

calls! {
    /// The runtime's name and version.
    version(VersionRequest) -> VersionResponse, "/runtime.v1.RuntimeService/Version", READ_TIMEOUT;
    /// The runtime's own conditions.
    status(StatusRequest) -> StatusResponse, "/runtime.v1.RuntimeService/Status", READ_TIMEOUT;
    /// Runtime settings that the kubelet must match, such as the cgroup driver.
    runtime_config(RuntimeConfigRequest) -> RuntimeConfigResponse, "/runtime.v1.RuntimeService/RuntimeConfig", READ_TIMEOUT;
    /// Creates and starts a sandbox, network included.
    run_pod_sandbox(RunPodSandboxRequest) -> RunPodSandboxResponse, "/runtime.v1.RuntimeService/RunPodSandbox", LIFECYCLE_TIMEOUT;
    /// Stops a sandbox and releases its IP address. Idempotent.
    stop_pod_sandbox(StopPodSandboxRequest) -> StopPodSandboxResponse, "/runtime.v1.RuntimeService/StopPodSandbox", LIFECYCLE_TIMEOUT;
    /// Removes a sandbox and its containers. Idempotent.
    remove_pod_sandbox(RemovePodSandboxRequest) -> RemovePodSandboxResponse, "/runtime.v1.RuntimeService/RemovePodSandbox", LIFECYCLE_TIMEOUT;
    /// One sandbox with its addresses.
    pod_sandbox_status(PodSandboxStatusRequest) -> PodSandboxStatusResponse, "/runtime.v1.RuntimeService/PodSandboxStatus", READ_TIMEOUT;
    /// Lists sandboxes.
    list_pod_sandbox(ListPodSandboxRequest) -> ListPodSandboxResponse, "/runtime.v1.RuntimeService/ListPodSandbox", READ_TIMEOUT;
    /// Creates a container, not yet started.
    create_container(CreateContainerRequest) -> CreateContainerResponse, "/runtime.v1.RuntimeService/CreateContainer", LIFECYCLE_TIMEOUT;
    /// Starts a created container.
    start_container(StartContainerRequest) -> StartContainerResponse, "/runtime.v1.RuntimeService/StartContainer", LIFECYCLE_TIMEOUT;
    /// Removes a container. Idempotent.
    remove_container(RemoveContainerRequest) -> RemoveContainerResponse, "/runtime.v1.RuntimeService/RemoveContainer", LIFECYCLE_TIMEOUT;
    /// Lists containers.
    list_containers(ListContainersRequest) -> ListContainersResponse, "/runtime.v1.RuntimeService/ListContainers", READ_TIMEOUT;
    /// One container with its times and exit code.
    container_status(ContainerStatusRequest) -> ContainerStatusResponse, "/runtime.v1.RuntimeService/ContainerStatus", READ_TIMEOUT;
    /// Changes the limits of a running container.
    update_container_resources(UpdateContainerResourcesRequest) -> UpdateContainerResourcesResponse, "/runtime.v1.RuntimeService/UpdateContainerResources", LIFECYCLE_TIMEOUT;
    /// Returns the streaming URL for exec.
    open_exec(ExecRequest) -> StreamResponse, "/runtime.v1.RuntimeService/Exec", READ_TIMEOUT;
    /// Returns the streaming URL for attach.
    open_attach(AttachRequest) -> StreamResponse, "/runtime.v1.RuntimeService/Attach", READ_TIMEOUT;
    /// Returns the streaming URL for port forwarding.
    open_port_forward(PortForwardRequest) -> StreamResponse, "/runtime.v1.RuntimeService/PortForward", READ_TIMEOUT;
    /// Makes the runtime reopen a container's log file.
    reopen_container_log(ReopenContainerLogRequest) -> ReopenContainerLogResponse, "/runtime.v1.RuntimeService/ReopenContainerLog", READ_TIMEOUT;
    /// Resource usage of one container.
    container_stats(ContainerStatsRequest) -> ContainerStatsResponse, "/runtime.v1.RuntimeService/ContainerStats", READ_TIMEOUT;
    /// Resource usage of the running containers.
    list_container_stats(ListContainerStatsRequest) -> ListContainerStatsResponse, "/runtime.v1.RuntimeService/ListContainerStats", READ_TIMEOUT;
    /// Images on this node.
    list_images(ListImagesRequest) -> ListImagesResponse, "/runtime.v1.ImageService/ListImages", READ_TIMEOUT;
    /// One image; its `image` is empty when it is not there.
    image_status(ImageStatusRequest) -> ImageStatusResponse, "/runtime.v1.ImageService/ImageStatus", READ_TIMEOUT;
    /// Pulls an image.
    pull_image(PullImageRequest) -> PullImageResponse, "/runtime.v1.ImageService/PullImage", IMAGE_PULL_LIMIT;
    /// Removes an image. Idempotent.
    remove_image(RemoveImageRequest) -> RemoveImageResponse, "/runtime.v1.ImageService/RemoveImage", LIFECYCLE_TIMEOUT;
    /// Usage of the image file system.
    image_fs_info(ImageFsInfoRequest) -> ImageFsInfoResponse, "/runtime.v1.ImageService/ImageFsInfo", READ_TIMEOUT;
    /// containerd only: a container or sandbox, from before its start until after its exit.
    get_container(GetContainerRequest) -> GetContainerResponse, "/containerd.services.containers.v1.Containers/Get", READ_TIMEOUT;
    /// containerd only: downloads in progress.
    list_ingests(ListIngestsRequest) -> ListIngestsResponse, "/containerd.services.content.v1.Content/ListStatuses", READ_TIMEOUT;
    /// containerd only: creates a read-only view of a snapshot.
    view_snapshot(ViewSnapshotRequest) -> SnapshotMountsResponse, "/containerd.services.snapshots.v1.Snapshots/View", LIFECYCLE_TIMEOUT;
    /// containerd only: the mounts of a snapshot.
    snapshot_mounts(SnapshotMountsRequest) -> SnapshotMountsResponse, "/containerd.services.snapshots.v1.Snapshots/Mounts", READ_TIMEOUT;
    /// containerd only: removes a snapshot.
    remove_snapshot(RemoveSnapshotRequest) -> RemoveSnapshotResponse, "/containerd.services.snapshots.v1.Snapshots/Remove", LIFECYCLE_TIMEOUT;
    /// containerd only: creates a lease.
    create_lease(CreateLeaseRequest) -> LeaseResponse, "/containerd.services.leases.v1.Leases/Create", LIFECYCLE_TIMEOUT;
    /// containerd only: deletes a lease.
    delete_lease(DeleteLeaseRequest) -> LeaseResponse, "/containerd.services.leases.v1.Leases/Delete", LIFECYCLE_TIMEOUT;
    /// containerd only: an exec process.
    process(ProcessRequest) -> ProcessResponse, "/containerd.services.tasks.v1.Tasks/Get", READ_TIMEOUT;
    /// containerd only: signals a container's process.
    kill_task(KillTaskRequest) -> KillTaskResponse, "/containerd.services.tasks.v1.Tasks/Kill", READ_TIMEOUT;
    /// containerd only: deletes an exited exec process and its streams.
    remove_process(ProcessRequest) -> RemoveProcessResponse, "/containerd.services.tasks.v1.Tasks/DeleteProcess", READ_TIMEOUT;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_missing_socket_differs_from_a_failed_call() {
        let client = Client::new(Path::new("/nonexistent/skiff-test.sock"));
        let error = client.version(VersionRequest::default()).await.expect_err("the socket has no listener");
        assert!(error.is_unavailable(), "{error:?}");
        assert!(error.to_string().contains("/nonexistent/skiff-test.sock"), "{error}");
        let metrics = instrumentation::KUBELET.page().text();
        assert!(metrics.contains("kubelet_runtime_operations_errors_total{operation_type=\"version\"} 1\n"));
    }

    #[test]
    fn credentials_do_not_reach_debug_output() {
        let auth =
            AuthConfig { username: "user".into(), password: "hunter2".into(), ..AuthConfig::default() };
        assert!(!format!("{auth:?}").contains("hunter2"));
    }

    #[test]
    fn a_container_that_docker_does_not_know_is_not_found() {
        let code =
            |message: &str| with_standard_code(Error::Failed { code: "Unknown", message: message.into() });
        assert!(
            code("failed to inspect container: Error response from daemon: No such container: 1f")
                .is_not_found()
        );
        assert!(!code("Cannot connect to the Docker daemon").is_not_found());
    }
}
