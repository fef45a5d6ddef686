//! Small helpers: blocking work beside the async runtime, durable directories, and the revision after a recovery.

use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use api_machinery::clock::{Clock, rfc3339};
use offload::PathExt;
use offload::fs::File;
use small_code::StableSort;
use store::{Revision, StoreError};

/// Runs blocking work on a thread of the runtime.
pub(crate) async fn run_on_blocking_thread(work: Box<dyn FnOnce() -> Result<()> + Send>) -> Result<()> {
    small_code::spawn_blocking(work).await.context("the operation panicked")?
}

/// Runs a command that is safe to abandon at any point, until it finishes or the process gets a termination signal.
pub(crate) async fn run_interruptibly(
    shutdown: tokio_util::sync::CancellationToken,
    work: Box<dyn FnOnce() -> Result<()> + Send>,
) -> Result<()> {
    let done = shutdown.run_until_cancelled(run_on_blocking_thread(work)).await;
    done.unwrap_or_else(|| Err(anyhow!("interrupted; run the command again")))
}

/// Waits for a future. Only for work under [`run_on_blocking_thread`].
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    let future: std::pin::Pin<Box<dyn Future<Output = T> + '_>> = Box::pin(future);
    tokio::runtime::Handle::current().block_on(future)
}

/// Carries an error through a callback of the store.
pub(crate) fn as_store_error(error: anyhow::Error) -> StoreError {
    StoreError::Unsuitable(format!("{error:#}"))
}

/// The first revision after a restore or a repair. It must exceed every revision that a client has seen, including those
/// after an earlier restore. The time in microseconds does, since no store commits that fast.
pub fn revision_after_recovery(known: Revision, clock: &Clock) -> Revision {
    let now = Revision::try_from(clock.now().as_microsecond()).unwrap_or(0);
    now.max(known + store::offset::MIN_REVISION_JUMP)
}

/// Reads a file of at most `limit` bytes.
pub(crate) fn read_limited(path: &Path, limit: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(limit + 1).read_to_end(&mut bytes))
        .with_context(|| format!("cannot read {}", path.display()))?;
    ensure!(bytes.len() as u64 <= limit, "{} is larger than {limit} bytes", path.display());
    Ok(bytes)
}

/// The names in a directory, sorted; none if it does not exist.
pub(crate) fn list_file_names(directory: &Path) -> Result<Vec<String>> {
    let entries = match offload::fs::read_dir(directory).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("cannot read {}", directory.display()))?,
    };

    let mut names: Vec<String> =
        entries.iter().filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.stable_sort();
    Ok(names)
}

/// Makes the entries of a directory durable.
pub fn sync_directory(directory: &Path) -> Result<()> {
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    synced.with_context(|| format!("cannot sync {}", directory.display()))
}

/// Durably creates a directory and its parents, with mode 0700.
pub fn create_directory(directory: &Path) -> Result<()> {
    let Some(parent) = directory.parent() else { return Ok(()) };
    if directory.is_directory() {
        return Ok(());
    }

    create_directory(parent)?;
    let created = offload::fs::create_dir_all_with_mode(directory, 0o700);
    created.with_context(|| format!("cannot create {}", directory.display()))?;
    sync_directory(parent)
}

/// An unused path such as `PARENT/KIND-20260301T120000Z`.
pub(crate) fn dated_path(parent: &Path, kind: &str, clock: &Clock) -> PathBuf {
    let name = format!("{kind}-{}", rfc3339(clock.now()).replace(['-', ':'], ""));
    let mut path = parent.join(&name);
    for number in 2.. {
        if path.lstat().is_err() {
            break;
        }
        path = parent.join(format!("{name}-{number}"));
    }
    path
}

pub(crate) fn format_unix_time(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).map_or_else(|_| "<invalid>".to_owned(), rfc3339)
}

/// Prints a line that may contain names from a file or a server.
pub(crate) fn print_line(line: &str) {
    println!("{}", api_machinery::terminal::escape(line));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn restoring_a_snapshot_twice_reuses_no_revision() {
        let at = |time: &str| Clock::simulated(time.parse().expect("a time"));
        let first = revision_after_recovery(5000, &at("2026-03-01T12:00:00Z"));
        assert!(revision_after_recovery(5000, &at("2026-03-01T12:01:00Z")) > first + 10_000_000);
        assert!(
            revision_after_recovery(first, &at("1970-01-01T00:00:00Z")) > first,
            "a clock that was never set"
        );
    }
}
