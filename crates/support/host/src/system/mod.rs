//! Machine information, read from the kernel on every call.
//!
//! This part also owns kernel parameters, D-Bus and what differs between distributions. It knows no network and no container.

pub mod access;
pub mod dbus;
pub mod disk_reserve;
pub mod distribution;
pub mod kernel_features;
pub mod logind;
pub mod tunables;

use std::io;
use std::path::Path;

/// `CAP_SYS_RESOURCE`: without it no process may lower its own OOM score.
pub const CAP_SYS_RESOURCE: u32 = 24;

/// The machine information in a Node's status.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Machine {
    /// The host name.
    pub hostname: String,
    /// The kernel's release.
    pub kernel: String,
    /// Architecture, as `GOARCH` names it.
    pub architecture: String,
    /// The distribution's name.
    pub os_image: String,
    /// `/etc/machine-id`.
    pub machine_id: String,
    /// Changes with each boot.
    pub boot_id: String,
    /// The firmware's product UUID.
    pub system_uuid: String,
    /// Processors that this process may use.
    pub cpus: usize,
    /// Bytes of memory.
    pub memory: u64,
    /// Bytes of `memory` that are reserved as huge pages, by page size in bytes.
    pub huge_pages: std::collections::BTreeMap<u64, u64>,
}

/// Capacity of a file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Disk {
    /// Total bytes.
    pub total: u64,
    /// Bytes available to unprivileged users.
    pub available: u64,
    /// Free bytes reserved for root, which on some disks is most of them.
    pub reserved: u64,
    /// Total inodes; 0 if the file system does not count them.
    pub inodes: u64,
    /// Inodes left.
    pub inodes_free: u64,
}

/// Reads the machine information. Unreadable fields stay empty, but the memory size is required.
pub fn machine() -> io::Result<Machine> {
    let names = rustix::system::uname();
    let text = |bytes: &std::ffi::CStr| bytes.to_string_lossy().into_owned();
    let machine_id = read_trimmed("/etc/machine-id");
    let system_uuid = read_trimmed("/sys/class/dmi/id/product_uuid");

    Ok(Machine {
        hostname: text(names.nodename()),
        kernel: text(names.release()),
        architecture: architecture(&text(names.machine())).to_owned(),
        os_image: os_image(&crate::files::read_lossy("/etc/os-release").unwrap_or_default()),
        system_uuid: if system_uuid.is_empty() { machine_id.clone() } else { system_uuid },
        machine_id,
        boot_id: read_trimmed("/proc/sys/kernel/random/boot_id"),
        cpus: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        memory: read_meminfo("MemTotal")?,
        huge_pages: crate::system::kernel_features::huge_pages()?,
    })
}

/// Bytes of memory available without swapping.
pub fn memory_available() -> io::Result<u64> {
    read_meminfo("MemAvailable")
}

/// The machine's memory usage, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MemoryUse {
    /// Total memory.
    pub total: u64,
    /// Unused memory.
    pub free: u64,
    /// Inactive page cache.
    pub inactive_file: u64,
    /// Anonymous memory.
    pub anonymous: u64,
    /// Page faults since boot.
    pub faults: u64,
    /// Major page faults since boot.
    pub major_faults: u64,
    /// Total and free swap.
    pub swap: (u64, u64),
}

impl MemoryUse {
    /// Memory that cannot be reclaimed at once.
    #[must_use]
    pub fn working_set(&self) -> u64 {
        self.total.saturating_sub(self.free).saturating_sub(self.inactive_file)
    }
}

/// Reads the machine's memory usage.
pub fn memory_use() -> io::Result<MemoryUse> {
    let text = offload::fs::read_to_string("/proc/meminfo")?;
    let events = offload::fs::read_to_string("/proc/vmstat")?;
    let total = meminfo(&text, "MemTotal").ok_or_else(|| io::Error::other("no MemTotal in /proc/meminfo"))?;

    let bytes = |field: &str| meminfo(&text, field).unwrap_or(0);
    Ok(MemoryUse {
        total,
        free: bytes("MemFree"),
        inactive_file: bytes("Inactive(file)"),
        anonymous: bytes("AnonPages"),
        faults: vmstat_counter(&events, "pgfault").unwrap_or(0),
        major_faults: vmstat_counter(&events, "pgmajfault").unwrap_or(0),
        swap: (bytes("SwapTotal"), bytes("SwapFree")),
    })
}

fn vmstat_counter(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?.parse().ok()
}

/// Boot time, in seconds since the Unix epoch.
pub fn boot_time() -> io::Result<i64> {
    let text = offload::fs::read_to_string("/proc/stat")?;
    let line = text.lines().find_map(|line| line.strip_prefix("btime "));
    line.and_then(|seconds| seconds.trim().parse().ok())
        .ok_or_else(|| io::Error::other("no btime in /proc/stat"))
}

pub(crate) fn read_meminfo(field: &str) -> io::Result<u64> {
    let text = offload::fs::read_to_string("/proc/meminfo")?;
    meminfo(&text, field).ok_or_else(|| io::Error::other(format!("no {field} in /proc/meminfo")))
}

pub(crate) fn meminfo(text: &str, field: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))?;
    let kibibytes: u64 = rest.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kibibytes * 1024)
}

/// What tells the file system that contains `path` from others. One in memory is new after each boot, and has none.
pub fn file_system_id(path: &Path) -> io::Result<Option<u64>> {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    offload::in_place(|| {
        let is_in_memory = rustix::fs::statfs(path)?.f_type == TMPFS_MAGIC;
        Ok(if is_in_memory { None } else { Some(rustix::fs::statvfs(path)?.f_fsid) })
    })
}

/// Capacity of the file system that contains `path`.
pub fn disk(path: &Path) -> io::Result<Disk> {
    let found = offload::in_place(|| rustix::fs::statvfs(path))?;
    let block = found.f_frsize;
    Ok(Disk {
        total: found.f_blocks * block,
        available: found.f_bavail * block,
        reserved: found.f_bfree.saturating_sub(found.f_bavail) * block,
        inodes: found.f_files,
        inodes_free: found.f_favail,
    })
}

/// The number of PIDs in use, and their limit.
pub fn pid_usage() -> io::Result<(u64, u64)> {
    let load = offload::fs::read_to_string("/proc/loadavg")?;
    // The fourth field is `RUNNABLE/TOTAL`, and counts threads.
    let in_use = load.split(' ').nth(3).and_then(|field| field.split_once('/')?.1.parse().ok());

    let pid_max = read_number("/proc/sys/kernel/pid_max")?;
    let threads_max = read_number("/proc/sys/kernel/threads-max")?;
    Ok((in_use.unwrap_or(0), pid_max.min(threads_max)))
}

fn read_number(path: &str) -> io::Result<u64> {
    offload::fs::read_to_string(path)?.trim().parse().map_err(io::Error::other)
}

/// Whether this process has the capability with this number in effect.
#[must_use]
pub fn has_capability(number: u32) -> bool {
    let status = offload::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let mask = mask.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0);
    mask >> number & 1 == 1
}

/// Whether this process can run and supervise another user's. A user namespace may not map that user.
#[must_use]
pub fn can_switch_user() -> bool {
    // CHOWN and DAC_OVERRIDE for the user's files, SETGID and SETUID to start its process, and KILL and SYS_PTRACE to supervise that.
    const NEEDED_CAPABILITIES: [u32; 6] = [0, 1, 6, 7, 5, 19];

    let map = offload::fs::read_to_string("/proc/self/uid_map");
    // A kernel without user namespaces has no such file.
    let maps_all_users = map.map_or(true, |map| map.split_whitespace().eq(["0", "0", "4294967295"]));
    maps_all_users && NEEDED_CAPABILITIES.into_iter().all(has_capability)
}

/// Kubernetes' name for an architecture that the kernel calls `machine`.
pub fn architecture(machine: &str) -> &str {
    match machine {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "i686" | "i586" => "386",
        other => other,
    }
}

fn os_image(release: &str) -> String {
    let name = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or_else(|| "Linux".to_owned(), |name| name.trim_matches('"').to_owned())
}

fn read_trimmed(path: &str) -> String {
    offload::fs::read_to_string(path).map(|text| text.trim().to_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_machine_is_plausible() {
        let machine = machine().expect("a Linux machine");
        assert!(machine.cpus >= 1 && machine.memory > 64 << 20, "{machine:?}");
        assert!(!machine.kernel.is_empty() && !machine.hostname.is_empty());
        let disk = disk(Path::new("/")).expect("a root");
        assert!(disk.total > 0 && disk.available + disk.reserved <= disk.total, "{disk:?}");
        let memory = memory_use().expect("readable");
        assert!(memory.working_set() > 0 && memory.working_set() < memory.total, "{memory:?}");
        assert!(boot_time().expect("readable") > 0);
    }

    #[test]
    fn memory_is_in_kibibytes() {
        let text = "MemTotal:       24684912 kB\nMemFree:        1 kB\nMemAvailable:   2048 kB\n";
        assert_eq!(meminfo(text, "MemAvailable"), Some(2048 * 1024));
        assert_eq!(meminfo(text, "SwapTotal"), None);
    }
}
