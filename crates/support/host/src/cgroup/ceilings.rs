//! The limits that a cgroup inherits from those above it, as in a container or a systemd slice.

use std::io;
use std::path::Path;

use super::Hierarchy;
use super::usage::{Files, parse_counter};

/// A limit on the number of processes and threads, and how many count against it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PidCeiling {
    /// The limit.
    pub limit: u64,
    /// The PIDs in use.
    pub used: u64,
}

impl PidCeiling {
    /// The PIDs that are left.
    #[must_use]
    pub fn available(&self) -> u64 {
        self.limit.saturating_sub(self.used)
    }
}

impl Hierarchy {
    /// The PID limit of `group` itself, if it has one.
    pub fn pid_ceiling(&self, group: &str) -> io::Result<Option<PidCeiling>> {
        let text = Files { hierarchy: self, group }.read_or_empty("pids", "pids.max")?;
        let Ok(limit) = text.trim().parse() else { return Ok(None) };
        Ok(Some(PidCeiling { limit, used: self.pids_in_use(group)? }))
    }

    /// The PID limits of the cgroups above `group`.
    pub fn pid_ceilings_above(&self, group: &str) -> io::Result<Vec<PidCeiling>> {
        ancestors(group).filter_map(|group| self.pid_ceiling(group).transpose()).collect()
    }

    /// The PIDs that a cgroup and its descendants use; 0 if it does not exist.
    pub fn pids_in_use(&self, group: &str) -> io::Result<u64> {
        Ok(parse_counter(&Files { hierarchy: self, group }.read_or_empty("pids", "pids.current")?))
    }

    /// The lowest memory limit of the cgroups above `group`. With v1, "unlimited" is a very high limit.
    pub fn memory_ceiling_above(&self, group: &str) -> io::Result<Option<u64>> {
        let mut limits = Vec::new();
        for group in ancestors(group) {
            let text =
                Files { hierarchy: self, group }.read("memory", ["memory.limit_in_bytes", "memory.max"])?;
            limits.extend(text.unwrap_or_default().trim().parse::<u64>().ok());
        }
        Ok(limits.into_iter().min())
    }
}

/// Includes the root, which has limits if it is that of a container.
fn ancestors(group: &str) -> impl Iterator<Item = &str> {
    Path::new(group).ancestors().skip(1).filter_map(Path::to_str).filter(|group| !group.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limits_above_a_cgroup_are_found_in_both_versions() {
        let root = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(root.path().join("a/pods")).expect("created");
        for (file, text) in [
            ("pids.max", "500\n"),
            ("pids.current", "70\n"),
            ("a/pids.max", "max\n"),
            ("a/pods/pids.max", "400\n"),
            ("a/pods/pids.current", "30\n"),
            ("memory.max", "max\n"),
            ("a/memory.max", "256\n"),
            ("a/pods/memory.max", "100\n"),
            ("memory.limit_in_bytes", "9223372036854771712\n"),
            ("a/memory.limit_in_bytes", "256\n"),
        ] {
            std::fs::write(root.path().join(file), text).expect("written");
        }

        let controllers = ["memory", "pids"].map(|name| (name.to_owned(), root.path().to_owned()));
        for hierarchy in [Hierarchy::V1(controllers.into()), Hierarchy::V2(root.path().to_owned())] {
            let ceilings = hierarchy.pid_ceilings_above("/a/pods").expect("readable");
            assert_eq!(ceilings, [PidCeiling { limit: 500, used: 70 }]);
            assert_eq!(hierarchy.pids_in_use("/a/pods").expect("readable"), 30);
            assert_eq!(hierarchy.memory_ceiling_above("/a/pods").expect("readable"), Some(256));
        }
    }
}
