//! Makes Skiff's processes the OOM killer's last choice. The agent, etcd and the container runtime inherit the score. Containers do
//! not, because the kubelet gives each its own.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use host::process::Identity;
use offload::PathExt;

use crate::processes::{is_runtime_process, shares_namespace};

/// Upstream's `KubeletOOMScoreAdj`, below the -997 of critical and Guaranteed pods.
pub(crate) const SCORE: i32 = -999;

/// Lowers the score of this process, unless it was started with one, and of the daemons that an earlier version left running.
pub fn protect(data_dir: &Path) {
    match lower_scores(data_dir) {
        Ok(()) => {}
        // Usual in containers and in rootless clusters.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            tracing::debug!("keeping the OOM score: lowering it needs CAP_SYS_RESOURCE");
        }
        Err(error) => tracing::warn!(%error, "failed to lower the OOM score"),
    }
}

fn lower_scores(data_dir: &Path) -> io::Result<()> {
    let own_file = "/proc/self/oom_score_adj";
    if read_score(own_file)? == 0 {
        host::tunables::set_oom_score_adj(SCORE)?;
    }
    let own_score = read_score(own_file)?;
    if own_score >= 0 {
        return Ok(());
    }

    for process in host::process::all()?.iter().filter(|process| is_own_daemon(process, data_dir)) {
        let file = format!("/proc/{}/oom_score_adj", process.pid);
        // containerd gives its shims one more than it has. Any other score was configured.
        if let Ok(score @ (0 | 1)) = read_score(&file)
            && let Err(error) = offload::fs::write(&file, (own_score + score).to_string())
            && process.is_alive()
        {
            return Err(error);
        }
    }
    Ok(())
}

fn read_score(file: &str) -> io::Result<i32> {
    offload::fs::read_to_string(file)?.trim().parse().map_err(io::Error::other)
}

fn is_own_daemon(process: &Identity, data_dir: &Path) -> bool {
    // Any user and any container can choose its arguments. In /proc, root also owns the files of a process that may not be
    // dumped, but not its directory.
    let Ok(user) = offload::fs::metadata(format!("/proc/{}", process.pid)).map(|found| found.uid()) else {
        return false;
    };
    if ![0, managed_etcd::USER_ID].contains(&user) || !shares_namespace(process, "mnt") {
        return false;
    }

    let input = offload::fs::read_link(format!("/proc/{}/fd/0", process.pid)).unwrap_or_default();
    let is_etcd = data_dir.join("server/etcd").real_path().is_ok_and(|member| input.starts_with(member));
    is_etcd || (user == 0 && is_runtime_process(process, data_dir))
}
