//! Makes Skiff's processes the OOM killer's last choice. The agent, etcd and the container runtime inherit the score. Containers do
//! not, because the kubelet gives each its own.

use std::io::{self, ErrorKind};

/// Upstream's `KubeletOOMScoreAdj`, below the -997 of critical and Guaranteed pods.
pub(crate) const SCORE: i32 = -999;

/// Lowers the score of this process, unless it was started with one.
pub fn protect() {
    match lower_score() {
        Ok(()) => {}
        // Usual in containers and in rootless clusters.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            tracing::debug!("keeping the OOM score: lowering it needs CAP_SYS_RESOURCE");
        }
        Err(error) => tracing::warn!(%error, "failed to lower the OOM score"),
    }
}

fn lower_score() -> io::Result<()> {
    if offload::fs::read_to_string("/proc/self/oom_score_adj")?.trim() == "0" {
        host::system::tunables::set_oom_score_adj(SCORE)?;
    }
    Ok(())
}
