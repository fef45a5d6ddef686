//! The kubelet: runs the pods of one node, with the API server above and a CRI runtime below.
//!
//! What to do about a pod, and its status, are pure functions of its spec, the runtime's state, probe results and the time
//! (`rules::lifecycle`). State is rebuilt from the runtime at start, so a kubelet restart touches no container.
//!
//! Errors of pod operations reach events and statuses through `{error}`, which omits an `anyhow` context chain. So an error that
//! wraps another puts the cause into its own message.
//!
//! Each part says what it owns and what it must not know. It imports only from those before it: `rules`, `config`, `shared`, `images`,
//! `resources`, `volumes`, `containers`, `node`, `server`, `pods`. Then `kubelet` constructs and starts them all, `options` turns flags into a
//! [`Config`], and `commands` is for other processes.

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

pub use commands::{images as images_command, node_runtime};
pub use config::Config;
pub use containers::host_shutdown;
pub use images::{credentials, push as image_push};
pub use kubelet::{Error, check_host, run, run_with_volume_sessions};
pub use pods::inputs as pod_inputs;
pub use resources::{devices, dra};
pub use rules::{pod_evidence, podspec};
pub use server::ServerError;
pub use volumes::pod_pauses::thaw_paused_pods;
pub use volumes::{csi, host_volumes_of_pods, sessions as volume_sessions};
