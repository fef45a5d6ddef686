//! The kubelet: runs the pods of one node, with the API server above and a CRI runtime below.
//!
//! What to do about a pod, and its status, are pure functions of its spec, the runtime's state, probe results and the time
//! (`lifecycle`). State is rebuilt from the runtime at start, so a kubelet restart touches no container.
//!
//! Errors of pod operations reach events and statuses through `{error}`, which omits an `anyhow` context chain. So an error that
//! wraps another puts the cause into its own message.
//!
//! A module imports only from its own layer and those before it:
//!
//! 1. Pure rules and formats: `pod`, `podspec`, `lifecycle`, `node_info`, `metrics`, `archive`, `containerd_config`, `cpu_set`,
//!    `pod_evidence`.
//! 2. Foundations: `config`, `paths`, `files`, `filesystems`, `keyed_lock`, `hung_paths`, `api`, `events`, `runtime`, `network`,
//!    `network_gate`, `self_test_link`, `log_links`, `log_reader`, `tokens`, `numa`, `credentials`, `volume_inventory`, and
//!    `worker_registry`, through which managers reach pod workers without importing them.
//! 3. Managers of one resource each: `object_cache`, `pod_certificates`, `images`, `volumes`, `volume_ownership`, `csi`,
//!    `local_path`, `devices`, `dra`, `cgroups`, `allocation`, `user_namespaces`, `runtime_class`, `containerd`,
//!    `builtin_runtime`, `runtime_daemon` (the process of either), `managed_runtime` (the one that the node chose),
//!    `external_runtime`, `image_archives`, `log_rotation`, `cpu_manager`, `host_setup`, `host_ports`, `standard_paths`,
//!    `port_guard`, `pod_inputs`.
//! 4. Pod operations: `admission`, `isolation`, `pod_setup`, `runtime_manager`, `probes`, `status_manager`, `static_pods`,
//!    `topology_manager`, `volume_sessions`, `migrations`.
//! 5. Node-wide loops and APIs: `pleg`, `stats`, `eviction`, `node_shutdown`, `node`, `plugin_watcher`, `pod_resources`,
//!    `pod_bridge`, `server`, `cloud_disks`, `host_shutdown`, `node_runtime`, `image_push`, `last_day`.
//! 6. `pod_workers`: the sync loop, and one worker per pod that feeds `lifecycle` and carries out its decisions.
//! 7. `kubelet`, which constructs and starts all of these, `options`, which turns flags into a [`Config`], and
//!    `images_command`.

mod commands;
pub mod config;
mod containers;
mod images;
mod kubelet;
mod node;
pub mod options;
mod pods;
mod resources;
mod rules;
mod server;
mod shared;
mod volumes;

#[cfg(test)]
#[path = "../tests/it/api.rs"]
#[expect(dead_code, reason = "shared with the integration tests, which use the rest")]
mod fake_api;

pub use commands::images as images_command;
pub use commands::node_runtime;
pub use config::Config;
pub use containers::host_shutdown;
pub use images::credentials;
pub use images::push as image_push;
pub use pods::inputs as pod_inputs;
pub use resources::devices;
pub use resources::dra;
pub use rules::pod_evidence;
pub use rules::podspec;
pub use volumes::csi;
pub use volumes::sessions as volume_sessions;

pub use kubelet::{Error, check_host, run, run_with_volume_sessions};
pub use server::ServerError;
pub use volumes::host_volumes_of_pods;
pub use volumes::pod_pauses::thaw_paused_pods;
