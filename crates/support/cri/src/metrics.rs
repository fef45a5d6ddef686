//! The kubelet's metrics of CRI calls.

use instrumentation::{Counter, Histogram, KUBELET, exponential_buckets};
use tokio::time::Instant;

const LABELS: &[&str; 1] = &["operation_type"];
static OPERATIONS: Counter<1> = Counter::new(
    &KUBELET,
    "kubelet_runtime_operations_total",
    "[ALPHA] Calls to the container runtime.",
    LABELS,
);
static ERRORS: Counter<1> = Counter::new(
    &KUBELET,
    "kubelet_runtime_operations_errors_total",
    "[ALPHA] Calls to the container runtime that failed.",
    LABELS,
);
static DURATION: Histogram<1> = Histogram::new(
    &KUBELET,
    "kubelet_runtime_operations_duration_seconds",
    "[ALPHA] Duration of calls to the container runtime.",
    LABELS,
    &exponential_buckets::<14>(0.005, 2.5),
);

/// The `operation_type` of each CRI method, as upstream's kubelet names them in `instrumented_services.go`.
const OPERATION_TYPES: [(&str, &str); 27] = [
    ("Attach", "attach"),
    ("ContainerStats", "container_stats"),
    ("ContainerStatus", "container_status"),
    ("CreateContainer", "create_container"),
    ("Exec", "exec"),
    ("ExecSync", "exec_sync"),
    ("ImageFsInfo", "image_fs_info"),
    ("ImageStatus", "image_status"),
    ("ListContainerStats", "list_container_stats"),
    ("ListContainers", "list_containers"),
    ("ListImages", "list_images"),
    ("ListPodSandbox", "list_podsandbox"),
    ("PodSandboxStatus", "podsandbox_status"),
    ("PortForward", "port_forward"),
    ("PullImage", "pull_image"),
    ("RemoveContainer", "remove_container"),
    ("RemoveImage", "remove_image"),
    ("RemovePodSandbox", "remove_podsandbox"),
    ("ReopenContainerLog", "reopen_container_log"),
    ("RunPodSandbox", "run_podsandbox"),
    ("RuntimeConfig", "runtime_config"),
    ("StartContainer", "start_container"),
    ("Status", "status"),
    ("StopContainer", "stop_container"),
    ("StopPodSandbox", "stop_podsandbox"),
    ("UpdateContainerResources", "update_container"),
    ("Version", "version"),
];

/// Records a finished call of the gRPC method `path`. Calls of containerd's own services are not recorded.
pub(crate) fn record(path: &str, started: Instant, failed: bool) {
    let method = path.strip_prefix("/runtime.v1.").and_then(|path| path.rsplit('/').next());
    let Some((_, operation)) = OPERATION_TYPES.into_iter().find(|(name, _)| Some(*name) == method) else {
        return;
    };

    OPERATIONS.with([operation]).inc();
    ERRORS.with([operation]).add(failed.into());
    DURATION.with([operation]).observe_duration(started.elapsed());
}
