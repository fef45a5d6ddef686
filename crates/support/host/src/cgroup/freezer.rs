//! The cgroup freezer, which stops processes without a signal that they or their parents could notice.

use std::io;
use std::path::{Path, PathBuf};

use super::{Hierarchy, cgroup_directory, list_processes};
use crate::mount;

/// The hierarchy in which cgroups are frozen. systemd leaves it alone, so both drivers write to it directly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Freezer {
    root: PathBuf,
    is_v1: bool,
    /// A hierarchy that every runtime puts its containers in. On version 1, that is not certain of the freezer's.
    members_root: PathBuf,
}

impl Freezer {
    /// Finds it in the mount table.
    pub fn detect() -> io::Result<Self> {
        Self::from_table(&mount::table()?).ok_or_else(|| {
            io::Error::other(
                "pods cannot be paused without a cgroup freezer; use cgroup v2, or stop them first",
            )
        })
    }

    /// That of the cgroup v2 hierarchy at `root`.
    #[must_use]
    pub fn unified(root: &Path) -> Self {
        Self { root: root.to_owned(), is_v1: false, members_root: root.to_owned() }
    }

    fn from_table(table: &[mount::Mount]) -> Option<Self> {
        let members_root = match Hierarchy::from_table(table)? {
            Hierarchy::V2(root) => return Some(Self::unified(&root)),
            Hierarchy::V1(controllers) => controllers.get("memory").or(controllers.get("cpu"))?.clone(),
        };

        let has_freezer = |mount: &mount::Mount| mount.options.iter().any(|option| option == "freezer");
        let v1 = table.iter().find(|mount| mount.kind == "cgroup" && has_freezer(mount));
        let found = v1.or_else(|| table.iter().find(|mount| mount.kind == "cgroup2"))?;
        Some(Self { root: found.at.clone(), is_v1: v1.is_some(), members_root })
    }

    /// Whether the cgroup or a descendant has a process.
    pub fn has_processes(&self, group: &str) -> io::Result<bool> {
        Ok(!list_processes(&cgroup_directory(&self.members_root, group)?)?.is_empty())
    }

    /// Begins to freeze the cgroup and its descendants. Returns whether all their processes are frozen. Repeat it until they are:
    /// version 1 misses a process that is just joining.
    pub fn freeze(&self, group: &str) -> io::Result<bool> {
        let directory = cgroup_directory(&self.root, group)?;
        let is_frozen = if self.is_v1 {
            offload::fs::write(directory.join("freezer.state"), "FROZEN")?;
            offload::fs::read_to_string(directory.join("freezer.state"))?.trim() == "FROZEN"
        } else {
            offload::fs::write(directory.join("cgroup.freeze"), "1")?;
            offload::fs::read_to_string(directory.join("cgroup.events"))?
                .lines()
                .any(|line| line == "frozen 1")
        };
        if !is_frozen {
            return Ok(false);
        }

        let frozen = list_processes(&directory)?;
        let members = list_processes(&cgroup_directory(&self.members_root, group)?)?;
        Ok(members.iter().all(|pid| frozen.contains(pid)))
    }

    /// Whether the cgroup is set to be frozen, that is, nobody has thawed it.
    pub fn is_freezing(&self, group: &str) -> io::Result<bool> {
        let file = if self.is_v1 { "freezer.self_freezing" } else { "cgroup.freeze" };
        Ok(offload::fs::read_to_string(cgroup_directory(&self.root, group)?.join(file))?.trim() == "1")
    }

    /// Lets the processes run again. A cgroup that is gone needs nothing.
    pub fn thaw(&self, group: &str) -> io::Result<()> {
        let (file, value) = if self.is_v1 { ("freezer.state", "THAWED") } else { ("cgroup.freeze", "0") };
        match offload::fs::write(cgroup_directory(&self.root, group)?.join(file), value) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            written => written,
        }
    }
}

/// The directory of the cgroup that keeps a process frozen, in either version: its own or an ancestor.
pub fn frozen_cgroup_of(pid: i32) -> io::Result<Option<PathBuf>> {
    let table = mount::table()?;
    let memberships = crate::files::read_lossy(format!("/proc/{pid}/cgroup"))?;
    for line in memberships.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let (kind, file) = match controllers {
            "" => ("cgroup2", "cgroup.freeze"),
            _ if controllers.split(',').any(|name| name == "freezer") => ("cgroup", "freezer.self_freezing"),
            _ => continue,
        };

        // Of the version 1 hierarchies, only the freezer's has the file.
        for mount in table.iter().filter(|mount| mount.kind == kind) {
            for ancestor in Path::new(group.trim_start_matches('/')).ancestors() {
                let directory = mount.at.join(ancestor);
                if offload::fs::read_to_string(directory.join(file)).is_ok_and(|value| value.trim() == "1") {
                    return Ok(Some(directory));
                }
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// A `cat` in the child of a new cgroup, in these hierarchies.
    struct Echo {
        process: Child,
        group: String,
        freezer: Freezer,
    }

    impl Echo {
        #[expect(clippy::disallowed_methods, reason = "this is the crate that starts processes")]
        fn start(freezer: Freezer, name: &str) -> Self {
            let mut command = Command::new("cat");
            let process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("cat");
            let echo = Self { group: format!("/skiff-test-{name}-{}", process.id()), process, freezer };
            echo.join(&echo.freezer.members_root);
            echo
        }

        fn join(&self, root: &Path) {
            let container = cgroup_directory(root, &self.group).expect("a name").join("container");
            std::fs::create_dir_all(&container).expect("this test needs root");
            std::fs::write(container.join("cgroup.procs"), self.process.id().to_string()).expect("joined");
        }

        fn frozen_cgroup(&self) -> Option<PathBuf> {
            frozen_cgroup_of(self.process.id().try_into().expect("a PID")).expect("its cgroups")
        }
    }

    impl Drop for Echo {
        fn drop(&mut self) {
            self.freezer.thaw(&self.group).expect("thawed");
            self.process.kill().expect("killed");
            self.process.wait().expect("exited");
            for root in [&self.freezer.root, &self.freezer.members_root] {
                super::super::remove_tree(&cgroup_directory(root, &self.group).expect("a name"))
                    .expect("removed");
            }
        }
    }

    #[test]
    fn a_frozen_process_does_nothing_until_it_is_thawed() {
        let table = mount::table().expect("mounts");
        let unified =
            table.iter().find(|mount| mount.kind == "cgroup2").map(|mount| Freezer::unified(&mount.at));
        for freezer in unified.into_iter().chain([Freezer::detect().expect("a freezer")]) {
            let mut echo = Echo::start(freezer.clone(), "freezer");
            echo.join(&freezer.root);
            let group = echo.group.clone();
            assert!(freezer.has_processes(&group).expect("listed"));
            assert_eq!(echo.frozen_cgroup(), None);

            while !freezer.freeze(&group).expect("freezing") {
                std::thread::yield_now();
            }
            assert!(freezer.is_freezing(&group).expect("its state"));
            assert_eq!(echo.frozen_cgroup(), cgroup_directory(&freezer.root, &group).ok());

            let input = echo.process.stdin.as_mut().expect("a pipe");
            input.write_all(b"x").expect("written");
            assert_eq!(rustix::io::ioctl_fionread(&*input), Ok(1), "it has read its input");

            freezer.thaw(&group).expect("thawed");
            echo.process.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("its echo");
            assert!(!freezer.is_freezing(&group).expect("its state"));
        }
    }

    #[test]
    fn a_process_outside_the_freezers_hierarchy_is_not_taken_for_frozen() {
        let root = tempfile::tempdir().expect("a directory");
        let freezer = Freezer {
            root: root.path().join("freezer"),
            is_v1: true,
            members_root: root.path().join("memory"),
        };
        let set_members = |hierarchy: &Path, pids: &str| {
            std::fs::create_dir_all(hierarchy.join("pod")).expect("created");
            std::fs::write(hierarchy.join("pod/cgroup.procs"), pids).expect("written");
        };

        set_members(&freezer.members_root, "7\n8\n");
        set_members(&freezer.root, "7\n");
        assert!(!freezer.freeze("/pod").expect("freezing"));

        set_members(&freezer.root, "7\n8\n");
        assert!(freezer.freeze("/pod").expect("freezing"));
        freezer.thaw("/gone").expect("nothing to do");
    }
}
