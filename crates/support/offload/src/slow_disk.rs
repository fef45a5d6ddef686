//! Tells the user when the disk is why everything is slow.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// etcd has the same threshold for its warning.
const SLOW_SYNC: Duration = Duration::from_secs(1);
/// The log is probably on the same disk.
const WARNING_INTERVAL: Duration = Duration::from_mins(5);

static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);

pub(crate) fn timed_sync(file: &File, sync: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let began = Instant::now();
    sync(file)?;

    let took = began.elapsed();
    if took >= SLOW_SYNC && is_warning_due() {
        let file = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap_or_default();
        tracing::warn!(
            ?file,
            "the disk is slow: an fsync took {took:.1?}; see docs/operations/small-machines.md"
        );
    }
    Ok(())
}

fn is_warning_due() -> bool {
    let mut last = LAST_WARNING.lock();
    if last.is_some_and(|at| at.elapsed() < WARNING_INTERVAL) {
        return false;
    }
    *last = Some(Instant::now());
    true
}
