//! The metrics that the kubelet records as it works. Those that are read at each scrape are in `server` and `stats`.

use instrumentation::certificates::{CLIENT_RENEW_ERRORS, SERVER_RENEW_ERRORS};
use instrumentation::{Counter, DEFAULT_BUCKETS, Gauge, Histogram, KUBELET};
pub(crate) use instrumentation::{Kind, Page};

const POD_START_BUCKETS: &[f64] = &[
    0.5, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 20.0, 30.0, 45.0, 60.0, 120.0, 180.0, 240.0, 300.0, 360.0,
    480.0, 600.0, 900.0, 1200.0, 1800.0, 2700.0, 3600.0,
];
const STORAGE_BUCKETS: &[f64] = &[0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0];

pub(crate) static PLEG_RELIST_DURATION: Histogram<0> = Histogram::new(
    &KUBELET,
    "kubelet_pleg_relist_duration_seconds",
    "[ALPHA] Duration of listing the runtime's sandboxes and containers.",
    &[],
    DEFAULT_BUCKETS,
);
pub(crate) static PLEG_RELIST_INTERVAL: Histogram<0> = Histogram::new(
    &KUBELET,
    "kubelet_pleg_relist_interval_seconds",
    "[ALPHA] Time between the starts of two relists.",
    &[],
    DEFAULT_BUCKETS,
);
pub(crate) static PLEG_LAST_SEEN: Gauge<0> = Gauge::new(
    &KUBELET,
    "kubelet_pleg_last_seen_seconds",
    "[ALPHA] Unix time of the last successful relist.",
    &[],
);
pub(crate) static POD_START_DURATION: Histogram<0> = Histogram::new(
    &KUBELET,
    "kubelet_pod_start_duration_seconds",
    "[ALPHA] Time from a pod's admission until it runs.",
    &[],
    POD_START_BUCKETS,
);
pub(crate) static POD_START_TOTAL_DURATION: Histogram<0> = Histogram::new(
    &KUBELET,
    "kubelet_pod_start_total_duration_seconds",
    "[ALPHA] Time from a pod's creation until it runs.",
    &[],
    POD_START_BUCKETS,
);
pub(crate) static POD_WORKER_DURATION: Histogram<1> = Histogram::new(
    &KUBELET,
    "kubelet_pod_worker_duration_seconds",
    "[ALPHA] Time from the start of a pod's operations until none is in progress.",
    &["operation_type"],
    DEFAULT_BUCKETS,
);
pub(crate) static STARTED_PODS: Counter<0> =
    Counter::new(&KUBELET, "kubelet_started_pods_total", "[ALPHA] Attempts to create a pod sandbox.", &[]);
pub(crate) static STARTED_PODS_ERRORS: Counter<0> = Counter::new(
    &KUBELET,
    "kubelet_started_pods_errors_total",
    "[ALPHA] Failures to create a pod sandbox.",
    &[],
);
pub(crate) static STARTED_CONTAINERS: Counter<1> = Counter::new(
    &KUBELET,
    "kubelet_started_containers_total",
    "[ALPHA] Attempts to start a container.",
    &["container_type"],
);
pub(crate) static STARTED_CONTAINERS_ERRORS: Counter<2> = Counter::new(
    &KUBELET,
    "kubelet_started_containers_errors_total",
    "[ALPHA] Failures to start a container.",
    &["code", "container_type"],
);
pub(crate) static TERMINATED_CONTAINERS: Counter<3> = Counter::new(
    &KUBELET,
    "kubelet_terminated_containers_total",
    "[ALPHA] Containers that have exited.",
    &["container_type", "exit_code", "reason"],
);
pub(crate) static CGROUP_DURATION: Histogram<1> = Histogram::new(
    &KUBELET,
    "kubelet_cgroup_manager_duration_seconds",
    "[ALPHA] Duration of operations on pod cgroups.",
    &["operation_type"],
    DEFAULT_BUCKETS,
);
pub(crate) static IMAGES_COLLECTED: Counter<1> = Counter::new(
    &KUBELET,
    "kubelet_image_garbage_collected_total",
    "[ALPHA] Unused images that were removed, for their age or for space.",
    &["reason"],
);
pub(crate) static STORAGE_DURATION: Histogram<4> = Histogram::new(
    &KUBELET,
    "storage_operation_duration_seconds",
    "[ALPHA] Duration of mounting and unmounting volumes.",
    &["migrated", "operation_name", "status", "volume_plugin"],
    STORAGE_BUCKETS,
);
pub(crate) static STORAGE_ERRORS: Counter<2> = Counter::new(
    &KUBELET,
    "storage_operation_errors_total",
    "[ALPHA] Failures to mount or unmount a volume.",
    &["operation_name", "volume_plugin"],
);
pub(crate) static CSI_DURATION: Histogram<4> = Histogram::new(
    &KUBELET,
    "csi_operations_seconds",
    "[ALPHA] Duration of calls to CSI drivers.",
    &["driver_name", "grpc_status_code", "method_name", "migrated"],
    STORAGE_BUCKETS,
);
pub(crate) static VOLUMES: Gauge<2> = Gauge::new(
    &KUBELET,
    "volume_manager_total_volumes",
    "[ALPHA] Volumes that pods need, and those that are mounted.",
    &["plugin_name", "state"],
);

/// Creates the series that dashboards expect before the first event, with the value zero.
pub(crate) fn create_series() {
    for counter in [&CLIENT_RENEW_ERRORS, &SERVER_RENEW_ERRORS, &STARTED_PODS, &STARTED_PODS_ERRORS] {
        counter.with([]);
    }
    for histogram in
        [&PLEG_RELIST_DURATION, &PLEG_RELIST_INTERVAL, &POD_START_DURATION, &POD_START_TOTAL_DURATION]
    {
        histogram.with([]);
    }
    POD_WORKER_DURATION.with(["create"]);
    CGROUP_DURATION.with(["create"]);

    // Nearly every pod has a projected volume, for its token.
    let plugin = "kubernetes.io/projected";
    STORAGE_DURATION.with(["false", "volume_mount", "success", plugin]);
    STORAGE_ERRORS.with(["volume_mount", plugin]);
    VOLUMES.with([plugin, "desired_state_of_world"]);
    VOLUMES.with([plugin, "actual_state_of_world"]);
}

pub(crate) fn nanos_to_seconds(nanoseconds: u64) -> f64 {
    std::time::Duration::from_nanos(nanoseconds).as_secs_f64()
}
