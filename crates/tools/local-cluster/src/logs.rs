//! Rotates the logs of a cluster that neither a journal nor a node's own processes look after.

use std::convert::Infallible;
use std::path::PathBuf;

use anyhow::Result;
use host::daemon_log::{CHECK_INTERVAL, rotate_if_large};

use crate::layout::Layout;

/// Runs in the switch, which lives as long as the cluster runs.
pub async fn keep_rotating(layout: &Layout) -> Infallible {
    loop {
        match log_files(layout) {
            Ok(logs) => {
                for log in logs {
                    rotate_if_large(log).await;
                }
            }
            Err(error) => tracing::warn!(%error, "failed to list the cluster's logs"),
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn log_files(layout: &Layout) -> Result<Vec<PathBuf>> {
    let mut logs = vec![layout.directory.join("switch.log"), layout.directory.join("pasta.log")];
    for node in layout.nodes()? {
        logs.push(layout.node(&node).join("machine.log"));
        logs.extend([crate::nodes::LOG, "etcd.log"].map(|name| layout.data_dir(&node).join(name)));
    }
    Ok(logs)
}
