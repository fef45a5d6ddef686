//! Kernel parameters and process limits that a component's configuration sets or checks.

use std::io;
use std::path::Path;

use rustix::process::{Resource, Rlimit};

/// Reads a numeric sysctl, given by its path below `/proc/sys`.
pub fn sysctl(name: &str) -> io::Result<i64> {
    let text = offload::fs::read_to_string(Path::new("/proc/sys").join(name));
    let value = text.and_then(|text| text.trim().parse().map_err(io::Error::other));
    value.map_err(|error| io::Error::new(error.kind(), format!("cannot read sysctl {name}: {error}")))
}

/// Sets a numeric sysctl, unless it has that value: `/proc/sys` is read-only in many containers.
pub fn ensure_sysctl(name: &str, value: i64) -> io::Result<()> {
    if sysctl(name)? == value {
        return Ok(());
    }
    offload::fs::write(Path::new("/proc/sys").join(name), value.to_string()).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot set sysctl {name} to {value}: {error}"))
    })
}

/// Sets this process's OOM score adjustment. Lowering it needs `CAP_SYS_RESOURCE`.
pub fn set_oom_score_adj(score: i32) -> io::Result<()> {
    offload::fs::write("/proc/self/oom_score_adj", score.to_string())
}

/// Sets this process's limit on open files. Raising the hard limit needs `CAP_SYS_RESOURCE`.
pub fn set_max_open_files(count: u64) -> io::Result<()> {
    let maximum = rustix::process::getrlimit(Resource::Nofile).maximum.map(|maximum| maximum.max(count));
    Ok(rustix::process::setrlimit(Resource::Nofile, Rlimit { current: Some(count), maximum })?)
}

/// The active swap devices and files, and their total size in bytes.
pub fn swap() -> io::Result<(Vec<String>, u64)> {
    match crate::files::read_lossy("/proc/swaps") {
        Ok(table) => Ok(parse_swaps(&table)),
        // The kernel is built without swap.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok((Vec::new(), 0)),
        Err(error) => Err(error),
    }
}

/// Lines of `NAME TYPE KIBIBYTES ...` below a header.
fn parse_swaps(table: &str) -> (Vec<String>, u64) {
    let rows = || table.lines().skip(1).map(str::split_ascii_whitespace);
    let names = rows().filter_map(|mut row| row.next()).map(str::to_owned).collect();
    let kibibytes: u64 = rows().filter_map(|mut row| row.nth(2)?.parse::<u64>().ok()).sum();
    (names, kibibytes << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swap_devices_are_listed_and_summed() {
        let header = "Filename\tType\tSize\tUsed\tPriority\n";
        assert_eq!(parse_swaps(header), (Vec::new(), 0));
        let table = format!("{header}/swapfile file 1024 0 -2\n/dev/zram0  partition\t2048\t5\t100\n");
        assert_eq!(parse_swaps(&table), (vec!["/swapfile".to_owned(), "/dev/zram0".to_owned()], 3 << 20));
    }

    #[test]
    fn a_missing_sysctl_is_named() {
        let error = ensure_sysctl("kernel/no-such-parameter", 1).expect_err("missing");
        assert!(error.to_string().contains("kernel/no-such-parameter"), "{error}");
    }
}
