//! Container log rotation: renames a log that exceeds its size limit, compresses the earlier ones and keeps only the newest.
//! Docker's logs are links to files that only Docker can rotate.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use flate2::Compression;
use flate2::write::GzEncoder;
use node_files::files;
use offload::PathExt;
use offload::fs::File;

use crate::shared::runtime::Runtime;
use crate::shared::worker_registry::WorkerRegistry;

#[derive(Debug, Clone, Copy)]
pub(crate) struct RotationPolicy {
    /// The size in bytes above which it is rotated.
    pub max_size: u64,
    /// The number of files, including the current one.
    pub files: usize,
}

pub(crate) async fn run(
    clock: Clock,
    runtime: Arc<dyn Runtime>,
    workers: WorkerRegistry,
    policy: RotationPolicy,
    interval: Duration,
) {
    // The containers whose linked log was reported as too large.
    let mut reported = BTreeSet::<String>::new();
    loop {
        tokio::time::sleep(interval).await;
        let logs = workers.running_container_logs();
        let timestamp = clock.now().strftime("%Y%m%d-%H%M%S").to_string();
        reported.retain(|known| logs.iter().any(|(id, _)| id == known));

        for (id, path) in logs {
            let Err(error) = rotate(runtime.as_ref(), &id, &path, &timestamp, policy).await else {
                continue;
            };
            let is_repeat = matches!(error, RotateError::Linked) && !reported.insert(id);
            if !is_repeat {
                tracing::warn!(%error, log = %path.display(), "failed to rotate a container log");
            }
        }
    }
}

#[derive(Debug, thiserror::Error)]
enum RotateError {
    #[error(transparent)]
    File(#[from] io::Error),
    #[error(transparent)]
    Runtime(#[from] cri::Error),
    #[error("it exceeds containerLogMaxSize, but belongs to the runtime; set max-size in Docker's log-opts")]
    Linked,
}

async fn rotate(
    runtime: &dyn Runtime,
    id: &str,
    path: &Path,
    timestamp: &str,
    policy: RotationPolicy,
) -> Result<(), RotateError> {
    match offload::fs::metadata(path) {
        Ok(found) if found.len() > policy.max_size => {}
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            // Someone deleted the log, or a kubelet stopped in the middle of a rotation. The runtime would write to the old file for
            // ever. It refuses if the container has exited meanwhile.
            if !path.is_link()
                && let Err(error) = runtime.reopen_log(id).await
            {
                tracing::debug!(%error, log = %path.display(), "failed to reopen a missing container log");
            }
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    }
    if path.is_link() {
        return Err(RotateError::Linked);
    }

    let rotated_path = with_suffix(path, &format!(".{timestamp}"));
    offload::fs::rename(path, &rotated_path)?;
    if let Err(error) = runtime.reopen_log(id).await {
        // The runtime still writes to the old file, which must get its name back.
        offload::fs::rename(&rotated_path, path)?;
        return Err(error.into());
    }

    let path = path.to_owned();
    let pruned = small_code::spawn_blocking(move || remove_and_compress(&path, policy.files)).await;
    Ok(pruned.map_err(io::Error::other)??)
}

/// Removes the oldest rotated files, and compresses the others, since they count as the pod's ephemeral storage. The newest
/// stays as it is for log collectors that are still reading it.
fn remove_and_compress(path: &Path, max_files: usize) -> io::Result<()> {
    let all = rotated_files(path)?;
    // What an interrupted compression leaves behind.
    let is_leftover = |file: &PathBuf| has_extension(file, "tmp") || all.contains(&with_suffix(file, ".gz"));
    let (leftovers, rotated): (Vec<_>, Vec<_>) = all.iter().partition(|file| is_leftover(file));
    let (surplus, kept) = rotated.split_at(rotated.len().saturating_sub(max_files.saturating_sub(1)));

    for file in leftovers.iter().chain(surplus) {
        files::remove_file(file)?;
    }
    for file in kept.iter().rev().skip(1) {
        if !has_extension(file, "gz") {
            compress(file)?;
        }
    }
    Ok(())
}

fn compress(path: &Path) -> io::Result<()> {
    let mut plain = File::open(path)?;
    let temporary = with_suffix(path, ".tmp");
    let mode = plain.metadata()?.permissions().mode();
    let file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;

    let mut compressed = GzEncoder::new(file, Compression::fast());
    io::copy(&mut plain, &mut compressed)?;
    compressed.finish()?;

    offload::fs::rename(&temporary, with_suffix(path, ".gz"))?;
    offload::fs::remove_file(path)
}

fn has_extension(path: &Path, wanted: &str) -> bool {
    path.extension().is_some_and(|extension| extension == wanted)
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// The rotated files of a log, oldest first.
fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let Some((directory, name)) = path.parent().zip(path.file_name()) else { return Ok(Vec::new()) };
    let prefix = format!("{}.", name.to_string_lossy());
    let mut old = files::list(directory)?;
    old.retain(|file| file.file_name().unwrap_or_default().to_string_lossy().starts_with(&prefix));
    Ok(old)
}

/// The file that a log had before its last rotation, which is not compressed yet.
pub(crate) fn open_newest_rotated(path: &Path) -> io::Result<Option<File>> {
    match rotated_files(path)?.pop() {
        Some(newest) if !has_extension(&newest, "gz") && !has_extension(&newest, "tmp") => {
            File::open(newest).map(Some)
        }
        _ => Ok(None),
    }
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    for file in rotated_files(path)? {
        files::remove_file(&file)?;
    }
    files::remove_file(path)
}

#[cfg(test)]
mod tests {

    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::shared::runtime::fake::FakeRuntime;

    #[tokio::test(start_paused = true)]
    async fn long_logs_are_rotated_and_the_oldest_dropped() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("0.log");
        let runtime = FakeRuntime::new(Clock::simulated(jiff::Timestamp::UNIX_EPOCH), TaskTracker::new());
        let names = || {
            let entries = std::fs::read_dir(dir.path()).expect("it is there");
            let mut names: Vec<_> = entries
                .map(|entry| entry.expect("an entry").file_name().to_string_lossy().into_owned())
                .collect();
            names.sort();
            names
        };
        let policy = RotationPolicy { max_size: 5, files: 5 };
        std::fs::write(&path, "short").expect("written");
        rotate(&runtime, "c", &path, "1", policy).await.expect("nothing to do");
        assert_eq!(names(), ["0.log"]);
        for timestamp in ["1", "2", "3", "4", "5", "6"] {
            std::fs::write(&path, "longer").expect("written");
            rotate(&runtime, "c", &path, timestamp, policy).await.expect("moved");
        }
        assert_eq!(
            names(),
            ["0.log.3.gz", "0.log.4.gz", "0.log.5.gz", "0.log.6"],
            "the runtime makes the new one"
        );
        assert_eq!(runtime.calls("reopen").len(), 6);
        let compressed = File::open(dir.path().join("0.log.5.gz")).expect("it is there");
        assert_eq!(io::read_to_string(flate2::read::GzDecoder::new(compressed)).expect("gzip"), "longer");
        rotate(&runtime, "c", &path, "7", policy).await.expect("a missing log is no error");
        assert_eq!(runtime.calls("reopen").len(), 7, "the runtime is told to create it again");

        std::fs::write(&path, "longer").expect("written");
        runtime.set_away(true);
        rotate(&runtime, "c", &path, "7", policy).await.expect_err("the runtime is away");
        assert!(names().contains(&"0.log".to_owned()), "the log has its name again");

        std::fs::write(dir.path().join("1.log"), "its successor's").expect("written");
        remove(&path).expect("removed");
        assert_eq!(names(), ["1.log"]);
        remove(&path).expect("it is gone already");

        runtime.set_away(false);
        std::os::unix::fs::symlink("1.log", &path).expect("a link, as cri-dockerd creates it");
        assert!(matches!(rotate(&runtime, "c", &path, "8", policy).await, Err(RotateError::Linked)));
        assert_eq!(names(), ["0.log", "1.log"]);
    }
}
