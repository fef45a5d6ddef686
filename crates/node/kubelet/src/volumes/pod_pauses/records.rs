//! Which cgroups may be frozen, for the successor of a kubelet that is killed during a pause.
//!
//! Format 1: `agent/paused-pods` has a symlink for each pod of each pause, whose target is the name of the cgroup. A symlink is
//! created in one step. It is not synced, since a reboot thaws everything.

use std::io;
use std::path::{Path, PathBuf};

use host::cgroup::Freezer;
use node_files::files;
use node_files::io_error::NodeIoError;
use node_files::paths::agent_dir_in;

fn directory(data_dir: &Path) -> PathBuf {
    agent_dir_in(data_dir).join("paused-pods")
}

fn link(data_dir: &Path, pause: u64, index: usize) -> PathBuf {
    directory(data_dir).join(format!("{}-{pause}-{index}", std::process::id()))
}

pub(super) fn add(data_dir: &Path, pause: u64, index: usize, cgroup: &str) -> Result<(), NodeIoError> {
    files::create_dir(&directory(data_dir), 0o700)?;
    let link = link(data_dir, pause, index);
    offload::fs::symlink(cgroup, &link).map_err(NodeIoError::during("create", &link))
}

/// A record that stays does no harm: the next start thaws a cgroup that is not frozen.
pub(super) fn remove(data_dir: &Path, pause: u64, count: usize) {
    for index in 0..count {
        let link = link(data_dir, pause, index);
        if let Err(error) = files::remove_file(&link) {
            tracing::warn!(%error, file = %link.display(), "failed to remove the record of a paused pod");
        }
    }
}

/// Thaws the pods that a kubelet with this data directory has paused. A failure is logged, and holds up nothing else.
pub fn thaw_paused_pods(data_dir: &Path) {
    if let Err(error) = thaw_recorded(data_dir, &Freezer::detect) {
        tracing::warn!(%error, directory = %directory(data_dir).display(), "failed to thaw the pods that were paused for a backup");
    }
}

fn thaw_recorded(data_dir: &Path, freezer: &dyn Fn() -> io::Result<Freezer>) -> io::Result<()> {
    let thaw = |link: &Path| {
        let cgroup = offload::fs::read_link(link)?;
        freezer()?.thaw(&cgroup.to_string_lossy())?;
        tracing::info!(cgroup = %cgroup.display(), "thawed a pod that was paused for a backup");
        files::remove_file(link)
    };

    let mut outcome = Ok(());
    for link in files::list(&directory(data_dir))? {
        outcome = outcome.and(thaw(&link));
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_successor_thaws_what_is_recorded_despite_a_damaged_record() {
        let root = tempfile::tempdir().expect("a directory");
        let cgroups = root.path().join("cgroups");
        for pod in ["a", "b", "other"] {
            std::fs::create_dir_all(cgroups.join(pod)).expect("created");
            std::fs::write(cgroups.join(pod).join("cgroup.freeze"), "1").expect("written");
        }

        let format_1 = root.path().join("agent/paused-pods");
        add(root.path(), 0, 0, "/a").expect("recorded");
        std::os::unix::fs::symlink("/b", format_1.join("7-0-0")).expect("recorded");
        std::os::unix::fs::symlink("/gone", format_1.join("7-0-1")).expect("recorded");
        std::fs::write(format_1.join("0-damaged"), "").expect("written");
        assert!(thaw_recorded(root.path(), &|| Ok(Freezer::unified(&cgroups))).is_err());

        let state =
            |pod: &str| std::fs::read_to_string(cgroups.join(pod).join("cgroup.freeze")).expect("read");
        assert_eq!(["a", "b", "other"].map(state), ["0", "0", "1"]);
        assert_eq!(files::list(&format_1).expect("listed"), [format_1.join("0-damaged")]);
    }
}
