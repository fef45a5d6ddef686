//! An idle process whose command line is that of a kubelet. Longhorn and similar tools search the process list for one, to learn
//! its `--root-dir`. The agent cannot take that name itself: users and their scripts know it as `skiff agent`.

use std::path::{Path, PathBuf};

use node_files::paths::{UPSTREAM_ROOT, agent_dir_in, has_upstream_root};
use transport::retry::Backoff;

const NAME: &str = "kubelet";
const RETRY: Backoff = Backoff::from_millis(1_000, 3_600_000);

/// Keeps the process running, if this node is the one at upstream's root.
pub async fn run(data_dir: PathBuf) {
    let is_named_kubelet =
        std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(NAME));
    if is_named_kubelet || !has_upstream_root(&data_dir) {
        return;
    }

    let file = agent_dir_in(&data_dir).join("kubelet-marker");
    let mut backoff = RETRY;
    loop {
        match host::process::pause::run_as(&file, NAME, &format!("--root-dir={UPSTREAM_ROOT}")).await {
            Ok(status) => tracing::debug!(%status, "the marker process exited; restarting it"),
            Err(error) => {
                tracing::warn!(%error, ?file, "failed to start the process by which add-ons find the kubelet; retrying")
            }
        }
        backoff.wait().await;
    }
}
