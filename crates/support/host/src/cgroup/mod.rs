//! cgroups v1 and v2: create, limit and remove them, through cgroupfs or systemd. The kubelet chooses names and limits;
//! container cgroups belong to the runtime.
//!
//! It knows no pod.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use offload::PathExt;

use crate::mount;
use crate::process::Identity;

mod ceilings;
mod details;
mod freezer;
mod groups;
mod pressure;
pub mod process_usage;
mod scopes;
mod usage;

pub use ceilings::PidCeiling;
pub use details::Details;
pub use freezer::{Freezer, frozen_cgroup_of};
pub use groups::{Driver, Groups};
pub use pressure::{Pressure, Stall};
pub use scopes::{record_scope_limits, start_scope, stop_scope};
pub use usage::{Cpu, Io, Memory, Usage};

/// Controllers that limit or measure the kubelet's cgroups. The runtime creates cgroups under the others.
const CONTROLLERS: [&str; 5] = ["blkio", "cpu", "cpuacct", "memory", "pids"];
/// The kernel's default CFS period, in microseconds.
const DEFAULT_CPU_PERIOD: u64 = 100_000;

/// Resource limits of a cgroup. `None` leaves a limit unchanged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// Relative weight, in version 1's unit (1024 is one CPU).
    pub cpu_shares: Option<u64>,
    /// Microseconds of CPU time a period; -1 is unlimited.
    pub cpu_quota: Option<i64>,
    /// The period, in microseconds; 0 is the kernel's default.
    pub cpu_period: u64,
    /// Bytes of memory; -1 is unlimited.
    pub memory: Option<i64>,
    /// Number of processes and threads; -1 is unlimited.
    pub pids: Option<i64>,
}

impl Limits {
    fn cpu_period_or_default(&self) -> u64 {
        if self.cpu_period == 0 { DEFAULT_CPU_PERIOD } else { self.cpu_period }
    }
}

/// The host's cgroup hierarchy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hierarchy {
    /// One mount per controller. Includes hybrid mode, where v2 is mounted without controllers.
    V1(BTreeMap<String, PathBuf>),
    /// The unified hierarchy.
    V2(PathBuf),
}

impl Hierarchy {
    /// Detects the hierarchy from the mount table.
    pub fn detect() -> io::Result<Self> {
        Self::from_table(&mount::table()?).ok_or_else(|| io::Error::other("no cgroup hierarchy is mounted"))
    }

    fn from_table(table: &[mount::Mount]) -> Option<Self> {
        let mut controllers = BTreeMap::new();
        for mount in table.iter().filter(|mount| mount.kind == "cgroup") {
            for controller in CONTROLLERS {
                if mount.options.iter().any(|option| option == controller) {
                    controllers.entry(controller.to_owned()).or_insert_with(|| mount.at.clone());
                }
            }
        }
        if controllers.contains_key("memory") || controllers.contains_key("cpu") {
            return Some(Self::V1(controllers));
        }

        let unified = table.iter().find(|mount| mount.kind == "cgroup2")?;
        Some(Self::V2(unified.at.clone()))
    }

    /// Creates the cgroup and its parents if needed, and sets its limits. `group` is absolute: `/kubepods/...`.
    pub fn apply(&self, group: &str, limits: &Limits) -> io::Result<()> {
        offload::in_place(|| {
            match self {
                Self::V1(controllers) => {
                    for root in controllers.values() {
                        offload::fs::create_dir_all(cgroup_directory(root, group)?)?;
                    }
                }
                Self::V2(root) => create_v2(root, &cgroup_directory(root, group)?)?,
            }
            self.set_limits(group, limits)
        })
    }

    /// Moves this process to a cgroup, which is created if needed.
    pub fn join(&self, group: &str) -> io::Result<()> {
        self.apply(group, &Limits::default())?;

        let roots = match self {
            Self::V1(controllers) => controllers.values().collect(),
            Self::V2(root) => vec![root],
        };
        for root in roots {
            let members = cgroup_directory(root, group)?.join("cgroup.procs");
            offload::fs::write(members, std::process::id().to_string())?;
        }
        Ok(())
    }

    /// Whether the kernel can limit the swap of a cgroup.
    pub fn limits_swap(&self) -> bool {
        match self {
            Self::V1(controllers) => controllers
                .get("memory")
                .is_some_and(|root| root.join("memory.memsw.limit_in_bytes").is_present()),
            // The root cgroup has no limits.
            Self::V2(root) => child_cgroups(root)
                .is_ok_and(|groups| groups.iter().any(|group| group.join("memory.swap.max").is_present())),
        }
    }

    /// Sets the limits of a cgroup that exists.
    pub fn set_limits(&self, group: &str, limits: &Limits) -> io::Result<()> {
        match self {
            Self::V1(controllers) => {
                for (controller, root) in controllers {
                    set_v1(controller, &cgroup_directory(root, group)?, limits)?;
                }
                Ok(())
            }
            Self::V2(root) => set_v2(&cgroup_directory(root, group)?, limits),
        }
    }

    /// Whether the cgroup or one of its descendants has a process.
    pub fn has_processes(&self, group: &str) -> io::Result<bool> {
        for root in self.roots()? {
            if !list_processes(&cgroup_directory(&root, group)?)?.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes the cgroup and its descendants. One that still has processes stays, and is an error.
    pub fn remove(&self, group: &str) -> io::Result<()> {
        for root in self.roots()? {
            remove_tree(&cgroup_directory(&root, group)?)?;
        }
        Ok(())
    }

    /// Kills the processes of the cgroup and its descendants, without waiting for them to exit.
    pub fn kill(&self, group: &str) -> io::Result<()> {
        for root in self.roots()? {
            kill_tree(&cgroup_directory(&root, group)?)?;
        }
        Ok(())
    }

    /// All hierarchy roots. The runtime also creates cgroups under controllers that Skiff does not use.
    fn roots(&self) -> io::Result<Vec<PathBuf>> {
        Ok(match self {
            Self::V1(_) => {
                let mounts = mount::table()?.into_iter().filter(|mount| mount.kind.starts_with("cgroup"));
                mounts.map(|mount| mount.at).collect()
            }
            Self::V2(root) => vec![root.clone()],
        })
    }
}

/// A path under `root`; a group name cannot lead out of the hierarchy.
fn cgroup_directory(root: &Path, group: &str) -> io::Result<PathBuf> {
    let relative = group.trim_start_matches('/');
    if relative.is_empty() || relative.split('/').any(|part| part.is_empty() || part == "." || part == "..") {
        return Err(io::Error::other(format!("invalid cgroup name: {group}")));
    }
    Ok(root.join(relative))
}

fn set_v1(controller: &str, directory: &Path, limits: &Limits) -> io::Result<()> {
    match (controller, limits) {
        ("cpu", _) => set_v1_cpu(directory, limits),
        ("memory", Limits { memory: Some(bytes), .. }) => {
            offload::fs::write(directory.join("memory.limit_in_bytes"), bytes.to_string())
        }
        ("pids", Limits { pids: Some(count), .. }) => {
            offload::fs::write(directory.join("pids.max"), format_limit(*count))
        }
        _ => Ok(()),
    }
}

fn set_v1_cpu(directory: &Path, limits: &Limits) -> io::Result<()> {
    let set = |file: &str, value: String| offload::fs::write(directory.join(file), value);
    if let Some(shares) = limits.cpu_shares {
        set("cpu.shares", shares.max(2).to_string())?;
    }

    let Some(quota) = limits.cpu_quota else { return Ok(()) };
    // The kernel refuses a longer period if the old quota then allows less than a child cgroup has.
    if limits.cpu_period != 0 && set("cpu.cfs_period_us", limits.cpu_period.to_string()).is_err() {
        set("cpu.cfs_quota_us", "-1".to_owned())?;
        set("cpu.cfs_period_us", limits.cpu_period.to_string())?;
    }
    set("cpu.cfs_quota_us", quota.to_string())
}

/// A limit as the kernel writes it; a negative one is unlimited.
fn format_limit(limit: i64) -> String {
    if limit < 0 { "max".to_owned() } else { limit.to_string() }
}

/// Moves the processes of a container's root cgroup into `init`, as systemd would. Unlike the machine's root, it cannot have both
/// processes and controllers for its children.
fn evacuate_root(root: &Path) -> io::Result<()> {
    /// Processes may fork meanwhile.
    const PASSES: usize = 5;

    let init = root.join("init");
    offload::fs::create_dir_all(&init)?;
    for _ in 0..PASSES {
        for pid in offload::fs::read_to_string(root.join("cgroup.procs"))?.lines() {
            match offload::fs::write(init.join("cgroup.procs"), pid) {
                Err(error) if error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => {}
                moved => moved?,
            }
        }
    }
    Ok(())
}

/// Creates each level of the path and enables the controllers in its parent.
fn create_v2(root: &Path, directory: &Path) -> io::Result<()> {
    let relative = directory.strip_prefix(root).map_err(io::Error::other)?;
    let available = offload::fs::read_to_string(root.join("cgroup.controllers"))?;
    let wanted = ["cpu", "cpuset", "io", "memory", "pids"];
    let present = available.split_ascii_whitespace().filter(|controller| wanted.contains(controller));
    let enable = present.map(|controller| format!("+{controller}")).collect::<Vec<_>>().join(" ");

    let mut level = root.to_owned();
    for part in relative.components() {
        let control = level.join("cgroup.subtree_control");
        match offload::fs::write(&control, &enable) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && level == root => {
                evacuate_root(root)?;
                offload::fs::write(&control, &enable)?;
            }
            written => written?,
        }

        level.push(part);
        match offload::fs::create_dir(&level) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn set_v2(directory: &Path, limits: &Limits) -> io::Result<()> {
    let set = |file: &str, value: String| offload::fs::write(directory.join(file), value);
    if let Some(shares) = limits.cpu_shares {
        set("cpu.weight", shares_to_weight(shares).to_string())?;
    }
    if let Some(quota) = limits.cpu_quota {
        set("cpu.max", format!("{} {}", format_limit(quota), limits.cpu_period_or_default()))?;
    }
    if let Some(bytes) = limits.memory {
        set("memory.max", format_limit(bytes))?;
    }
    if let Some(count) = limits.pids {
        set("pids.max", format_limit(count))?;
    }
    Ok(())
}

/// Shares (2 to 262144) on version 2's scale (1 to 10000).
fn shares_to_weight(shares: u64) -> u64 {
    1 + ((shares.clamp(2, 262_144) - 2) * 9999) / 262_142
}

/// Removes cgroups, leaves first; the kernel removes their files.
fn remove_tree(directory: &Path) -> io::Result<()> {
    for child in child_cgroups(directory)? {
        remove_tree(&child)?;
    }

    match offload::fs::remove_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

fn kill_tree(directory: &Path) -> io::Result<()> {
    for process in list_processes(directory)?.into_iter().filter_map(Identity::of) {
        process.kill()?;
    }
    Ok(())
}

/// The processes of a cgroup and its descendants; empty if it does not exist.
fn list_processes(directory: &Path) -> io::Result<Vec<i32>> {
    let listed = match offload::fs::read_to_string(directory.join("cgroup.procs")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed?,
    };

    let mut found: Vec<i32> = listed.lines().filter_map(|line| line.parse().ok()).collect();
    for group in child_cgroups(directory)? {
        found.extend(list_processes(&group)?);
    }
    Ok(found)
}

/// The children of a cgroup; empty if it does not exist.
fn child_cgroups(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match offload::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut groups = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            groups.push(entry.path());
        }
    }
    Ok(groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mounted(at: &str, kind: &str, options: &[&str]) -> mount::Mount {
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let device = String::new();
        mount::Mount { at: at.into(), device, kind: kind.into(), options, is_shared: false, is_slave: false }
    }

    #[test]
    fn a_hybrid_machine_counts_as_version_1() {
        let table = [
            mounted("/sys/fs/cgroup/unified", "cgroup2", &["rw"]),
            mounted("/sys/fs/cgroup/cpu,cpuacct", "cgroup", &["rw", "cpu", "cpuacct"]),
            mounted("/sys/fs/cgroup/memory", "cgroup", &["rw", "memory"]),
        ];
        let Some(Hierarchy::V1(found)) = Hierarchy::from_table(&table) else { panic!("version 1") };
        assert_eq!(found["cpu"], Path::new("/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(found["memory"], Path::new("/sys/fs/cgroup/memory"));
        assert_eq!(Hierarchy::from_table(&table[..1]), Some(Hierarchy::V2("/sys/fs/cgroup/unified".into())));
        assert_eq!(Hierarchy::from_table(&[]), None);
    }

    #[test]
    fn names_stay_inside_the_hierarchy() {
        let root = Path::new("/sys/fs/cgroup");
        assert_eq!(cgroup_directory(root, "/kubepods/pod1").expect("fine"), root.join("kubepods/pod1"));
        for bad in ["/", "", "/kubepods/../..", "/a//b"] {
            assert!(cgroup_directory(root, bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn weights_span_the_scale() {
        assert_eq!(
            (shares_to_weight(0), shares_to_weight(2), shares_to_weight(1024), shares_to_weight(262_144)),
            (1, 1, 39, 10000)
        );
    }

    #[test]
    fn version_1_files_are_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let roots = ["cpu", "memory", "pids"].map(|name| (name.to_owned(), dir.path().join(name)));
        let hierarchy = Hierarchy::V1(roots.into());
        let limits = Limits {
            cpu_shares: Some(512),
            cpu_quota: Some(50_000),
            cpu_period: 100_000,
            memory: Some(1 << 20),
            pids: Some(64),
        };
        hierarchy.apply("/kubepods/pod1", &limits).expect("ordinary files here");
        let read = |file: &str| std::fs::read_to_string(dir.path().join(file)).expect("written");
        assert_eq!(read("cpu/kubepods/pod1/cpu.shares"), "512");
        assert_eq!(read("cpu/kubepods/pod1/cpu.cfs_quota_us"), "50000");
        assert_eq!(read("memory/kubepods/pod1/memory.limit_in_bytes"), "1048576");
        assert_eq!(read("pids/kubepods/pod1/pids.max"), "64");
    }

    /// A cgroup in the host's hierarchy, of either version.
    struct Real {
        hierarchy: Hierarchy,
        top: String,
        group: String,
    }

    impl Real {
        fn new(name: &str, limits: &Limits) -> Self {
            let top = format!("/skiff-test-{name}-{}", std::process::id());
            let group = format!("{top}/inner");
            let hierarchy = Hierarchy::detect().expect("a hierarchy");
            hierarchy.apply(&group, limits).expect("this test needs root, to create a cgroup");
            Self { hierarchy, top, group }
        }

        fn file(&self, controller: &str, file: &str) -> PathBuf {
            let root = match &self.hierarchy {
                Hierarchy::V1(controllers) => &controllers[controller],
                Hierarchy::V2(root) => root,
            };
            cgroup_directory(root, &self.group).expect("a name").join(file)
        }

        /// Reads a file by its v1 or v2 name.
        fn read(&self, controller: &str, [v1, v2]: [&str; 2]) -> String {
            let file = if matches!(self.hierarchy, Hierarchy::V1(_)) { v1 } else { v2 };
            std::fs::read_to_string(self.file(controller, file)).expect("the kernel's file").trim().to_owned()
        }

        /// Runs a line of shell in the group.
        #[expect(clippy::disallowed_methods, reason = "the test looks at the process itself")]
        fn start(&self, line: &str) -> std::process::Child {
            let join = ["cpu", "memory"].map(|name| self.file(name, "cgroup.procs").display().to_string());
            let line = format!("echo $$ >{} && echo $$ >{} && {line}", join[0], join[1]);
            std::process::Command::new("sh")
                .args(["-c", &line])
                .stdin(std::process::Stdio::piped())
                .stdout(std::process::Stdio::piped())
                .spawn()
                .expect("a shell")
        }
    }

    impl Drop for Real {
        fn drop(&mut self) {
            if let Err(error) = self.hierarchy.remove(&self.top) {
                eprintln!("{}: {error}", self.top);
            }
        }
    }

    #[test]
    fn limits_are_set_and_lifted_in_the_kernel() {
        let limits = Limits {
            cpu_shares: Some(512),
            cpu_quota: Some(20_000),
            cpu_period: 100_000,
            memory: Some(32 << 20),
            pids: None,
        };
        let real = Real::new("limits", &limits);
        let weight = ["cpu.shares", "cpu.weight"];
        let quota = ["cpu.cfs_quota_us", "cpu.max"];
        let memory = ["memory.limit_in_bytes", "memory.max"];
        let v1 = matches!(real.hierarchy, Hierarchy::V1(_));
        let all = 32 << 20;
        assert_eq!(real.read("cpu", weight), if v1 { "512" } else { "20" });
        assert_eq!(real.read("cpu", quota), if v1 { "20000" } else { "20000 100000" });
        assert_eq!(real.read("memory", memory), all.to_string());
        let unlimited = Limits { cpu_quota: Some(-1), memory: Some(-1), ..Limits::default() };
        real.hierarchy.apply(&real.group, &unlimited).expect("limits end");
        assert_eq!(real.read("cpu", weight), if v1 { "512" } else { "20" }, "what is not said stays");
        assert_eq!(real.read("cpu", quota), if v1 { "-1" } else { "max 100000" });
        let unlimited = real.read("memory", memory);
        assert!(unlimited == "max" || unlimited.parse::<u64>().expect("bytes") > 1 << 60, "{unlimited}");
    }

    #[test]
    fn processes_are_limited_and_keep_their_cgroup_busy() {
        use std::io::{BufRead, BufReader};
        use std::os::unix::process::ExitStatusExt;

        let limits = Limits { cpu_quota: Some(5_000), memory: Some(32 << 20), ..Limits::default() };
        let real = Real::new("processes", &limits);
        // The process runs until it is throttled, or has used a hundred times its quota.
        let statistics = real.file("cpu", "cpu.stat");
        let work = format!(
            "n=0; until grep -q '^nr_throttled [1-9]' {}; do n=$((n+1)); [ $n -lt 500 ]; done",
            statistics.display()
        );
        let status = real.start(&format!("set -e; {work}")).wait().expect("it ends");
        let statistics = std::fs::read_to_string(&statistics).expect("the kernel's file");
        assert!(status.success(), "never held up: {statistics}");

        let unlimited = Limits { cpu_quota: Some(-1), ..Limits::default() };
        real.hierarchy.apply(&real.group, &unlimited).expect("its CPU is its own again");
        // One endless line, which `tail` keeps in memory.
        let status = real.start("exec tail /dev/zero").wait().expect("it ends");
        assert_eq!(status.signal(), Some(9), "more memory than its limit: {status}");

        let mut quiet = real.start("echo here; exec cat");
        // Its output stays open: busybox's cat notices one that is closed before it has anything to write.
        let mut output = BufReader::new(quiet.stdout.take().expect("piped"));
        let mut line = String::new();
        output.read_line(&mut line).expect("it says so");
        assert_eq!(line, "here\n");
        assert!(real.hierarchy.remove(&real.top).is_err(), "a group with a process stays");
        assert!(real.file("memory", "cgroup.procs").exists());
        real.hierarchy.kill(&real.top).expect("it may be killed");
        assert_eq!(quiet.wait().expect("it ends").signal(), Some(9));
        real.hierarchy.remove(&real.top).expect("an empty group goes");
        assert!(!real.file("memory", "").exists());
        real.hierarchy.remove(&real.top).expect("what is gone may be removed again");
    }
}
