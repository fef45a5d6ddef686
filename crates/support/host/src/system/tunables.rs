//! Kernel parameters and process limits that a component's configuration sets or checks.

use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::process::{Resource, Rlimit};

/// How often sysctls are compared with what Skiff has set. The kernel announces no change of most of them.
pub const SYSCTL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A sysctl is missing, read-only or rejects its value.
#[derive(Debug, thiserror::Error)]
#[error("cannot set sysctl /proc/sys/{name} to {value}: {error}")]
pub struct SysctlError {
    name: String,
    value: i64,
    error: io::Error,
}

impl SysctlError {
    /// Whether the sysctl does not exist.
    pub fn is_missing(&self) -> bool {
        self.error.kind() == io::ErrorKind::NotFound
    }
}

impl From<SysctlError> for io::Error {
    fn from(failure: SysctlError) -> Self {
        Self::new(failure.error.kind(), failure)
    }
}

/// Reads a numeric sysctl, given by its path below `/proc/sys`.
pub fn sysctl(name: &str) -> io::Result<i64> {
    read_sysctl(name)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot read sysctl {name}: {error}")))
}

fn read_sysctl(name: &str) -> io::Result<i64> {
    let text = offload::fs::read_to_string(Path::new("/proc/sys").join(name))?;
    text.trim().parse().map_err(io::Error::other)
}

/// Sets a numeric sysctl, unless it has that value: `/proc/sys` is read-only in many containers.
pub fn ensure_sysctl(name: &str, value: i64) -> io::Result<()> {
    replace_sysctl(name, value)?;
    Ok(())
}

/// Like [`ensure_sysctl`], for one that was set before. Logs it if another program has changed it.
pub fn restore_sysctl(name: &str, value: i64) -> Result<(), SysctlError> {
    let found = replace_sysctl(name, value)?;
    if found != value {
        tracing::info!(name, found, value, "restored a sysctl that pods need");
    }
    Ok(())
}

/// Calls `restore` at every [`SYSCTL_CHECK_INTERVAL`]. A failure is logged when it first occurs.
pub async fn keep_sysctls<E: Display, F: Future<Output = Result<(), E>>>(
    restore: impl Fn() -> F,
) -> Infallible {
    let mut reported = None;
    loop {
        tokio::time::sleep(SYSCTL_CHECK_INTERVAL).await;
        let failure = restore().await.err().map(|error| error.to_string());
        if let Some(error) = &failure
            && failure != reported
        {
            tracing::warn!(error, "failed to restore a sysctl; retrying");
        }
        reported = failure;
    }
}

/// Returns the earlier value.
pub(crate) fn replace_sysctl(name: &str, value: i64) -> Result<i64, SysctlError> {
    let failed = |error| SysctlError { name: name.to_owned(), value, error };
    let found = read_sysctl(name).map_err(failed)?;
    if found != value {
        offload::fs::write(Path::new("/proc/sys").join(name), value.to_string()).map_err(failed)?;
    }
    Ok(found)
}

/// Sets an IPv6 option of a link. There are none on a kernel without IPv6, or on a link whose MTU is too small for it.
pub fn set_ipv6_option(link: &str, option: &str, value: i64) -> Result<(), SysctlError> {
    match replace_sysctl(&format!("net/ipv6/conf/{link}/{option}"), value) {
        Err(error) if !error.is_missing() => Err(error),
        _ => Ok(()),
    }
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
