//! Rotates the logs of a cluster that neither a journal nor a node's own processes look after.

use std::convert::Infallible;
use std::path::PathBuf;

use anyhow::Result;
use host::files::daemon_log::{CHECK_INTERVAL, rotate_if_large};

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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_logs_of_the_switch_and_the_nodes_are_rotated() {
        let root = tempfile::tempdir().expect("a directory");
        let fixture = Layout::new(concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures").as_ref(), "format-2")
            .expect("a name");
        let layout = Layout::new(root.path(), "dev").expect("a name");
        std::fs::create_dir_all(layout.data_dir("node-3")).expect("created");
        layout.save(&fixture.description().expect("readable")).expect("saved");

        let logs = [layout.directory.join("switch.log"), layout.data_dir("node-3").join("skiff.log")];
        for log in &logs {
            std::fs::File::create(log)
                .expect("created")
                .set_len(host::files::daemon_log::MAX_BYTES + 1)
                .expect("grown");
        }

        let are_empty = async || logs.iter().all(|log| std::fs::metadata(log).expect("a log").len() == 0);
        tokio::select! {
            never = keep_rotating(&layout) => match never {},
            () = test_support::wait_until("the logs are rotated", are_empty) => {}
        }
    }
}
