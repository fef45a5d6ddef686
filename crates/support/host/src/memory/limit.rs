//! The memory limit of the process.

use std::path::Path;

/// The memory that this process may use, in bytes: the smallest limit of its cgroup and those above, or else all RAM.
pub fn limit() -> u64 {
    let system = rustix::system::sysinfo();
    #[allow(clippy::unnecessary_cast, reason = "it has 32 bits on some platforms")]
    let ram = (system.totalram as u64).saturating_mul(system.mem_unit.into());
    // In a system container such as LXC, the limit is on a cgroup that is not visible, and only this file shows it.
    let ram = crate::system::read_meminfo("MemTotal").map_or(ram, |total| total.min(ram));

    // A kernel without cgroups has no such file.
    let membership = crate::files::read_lossy("/proc/self/cgroup").unwrap_or_default();
    cgroup_limit(Path::new("/sys/fs/cgroup"), &membership).map_or(ram, |limit| limit.min(ram))
}

/// `membership` is the content of `/proc/PID/cgroup`. A container may see its own cgroup as the root, and not its path.
fn cgroup_limit(root: &Path, membership: &str) -> Option<u64> {
    let mut limits = Vec::new();
    for line in membership.lines() {
        let (mount, files, path): (_, &[&str], _) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", path] => (root.to_owned(), &["memory.max", "memory.high"], path),
            [_, controllers, path] if controllers.split(',').any(|name| name == "memory") => {
                (root.join("memory"), &["memory.limit_in_bytes"], path)
            }
            _ => continue,
        };

        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            for file in files {
                if let Ok(text) = offload::fs::read_to_string(mount.join(group).join(file))
                    && let Ok(limit) = text.trim().parse::<u64>()
                {
                    limits.push(limit);
                }
            }
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_limit_above_the_process_applies() {
        let root = tempfile::tempdir().expect("a directory");
        for (file, text) in [
            ("a/memory.max", "700\n"),
            ("a/b/memory.max", "max\n"),
            ("c/memory.max", "1\n"),
            ("memory/memory.limit_in_bytes", "900\n"),
            ("memory/a/memory.limit_in_bytes", "500\n"),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().expect("a parent")).expect("created");
            std::fs::write(path, text).expect("written");
        }
        for (membership, limit) in [
            ("0::/a/b\n", Some(700)),
            ("0::/\n", None),
            ("5:cpu:/c\n4:memory:/a\n0::/\n", Some(500)),
            ("4:memory:/docker/not-visible\n", Some(900)),
        ] {
            assert_eq!(cgroup_limit(root.path(), membership), limit, "{membership}");
        }
        assert!(limit() > 1 << 20);
    }
}
