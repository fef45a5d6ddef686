//! A node finds out whether it can run pods, and says so in its Node's conditions.
//!
//! The self-test tries what pods will need: `containers`, `traffic`, `peers` and `uplink` are its checks. They use `sandboxes`,
//! `pod_files`, `probes` and `shortages`, and give a `report`. `runner` repeats them. Only a real attempt that fails counts as a failure;
//! `preflight` then looks for its cause.
//!
//! `monitor` adds the `findings` that need no test, from `real_pods`, `frozen_pods`, `directories`, `components` and `postponement`,
//! some with `remedies`. It publishes both as `conditions`, and asks for a test after pods' symptoms, `host_changes`, and when
//! `running_pods` lose their network.

mod components;
mod conditions;
mod containers;
mod directories;
mod findings;
mod frozen_pods;
mod host_changes;
mod monitor;
mod node;
mod peers;
mod pod_files;
mod postponement;
mod probes;
mod real_pods;
mod remedies;
pub mod report;
mod runner;
mod running_pods;
mod sandboxes;
mod shortages;
mod traffic;
mod uplink;

use std::sync::Arc;

pub use node::TestedNode;
use small_code::SpawnBoxed;

/// Runs until shutdown.
pub async fn run(node: TestedNode) {
    let node = Arc::new(node);
    let progress = Arc::<runner::Progress>::default();

    // A task of its own, since a test can hang on a disk.
    let monitor = monitor::run(node.clone(), progress.clone());
    node.context.tasks.spawn_boxed(node.context.shutdown.clone().run_until_cancelled_owned(monitor));
    runner::run(&node, &progress).await;
}
