//! Container log rotation: renames a log that exceeds its size limit, and keeps only the newest files. Contents are
//! never read or changed. Docker's logs are links to files that only Docker can rotate.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;

use crate::files;
use crate::runtime::Runtime;
use crate::worker_registry::WorkerRegistry;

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
        let (logs, mark) = (workers.logs(), clock.now().strftime("%Y%m%d-%H%M%S").to_string());
        reported.retain(|known| logs.iter().any(|(id, _)| id == known));
        for (id, path) in logs {
            if let Err(error) = rotate(runtime.as_ref(), &id, &path, &mark, policy).await
                && (!matches!(error, RotateError::Linked) || reported.insert(id))
            {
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
    mark: &str,
    policy: RotationPolicy,
) -> Result<(), RotateError> {
    match std::fs::metadata(path) {
        Ok(found) if found.len() > policy.max_size => {}
        Ok(_) => return Ok(()),
        // The pod was deleted meanwhile.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error.into()),
    }
    if path.is_symlink() {
        return Err(RotateError::Linked);
    }
    let mut aside = path.as_os_str().to_owned();
    aside.push(format!(".{mark}"));
    let aside = PathBuf::from(aside);
    std::fs::rename(path, &aside)?;
    if let Err(error) = runtime.reopen_log(id).await {
        // The runtime still writes to the old file, which must get its name back.
        std::fs::rename(&aside, path)?;
        return Err(error.into());
    }
    let old = rotated_files(path)?;
    let surplus = old.len().saturating_sub(policy.files.saturating_sub(1));
    Ok(old.iter().take(surplus).try_for_each(std::fs::remove_file)?)
}

/// The rotated files of a log, oldest first.
fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let Some((directory, name)) = path.parent().zip(path.file_name()) else { return Ok(Vec::new()) };
    let prefix = format!("{}.", name.to_string_lossy());
    let mut old = files::list(directory)?;
    old.retain(|file| file.file_name().unwrap_or_default().to_string_lossy().starts_with(&prefix));
    Ok(old)
}

pub(crate) fn remove(path: &Path) -> io::Result<()> {
    rotated_files(path)?.iter().try_for_each(|part| files::remove_file(part))?;
    files::remove_file(path)
}

#[cfg(test)]
mod tests {

    use tokio_util::task::TaskTracker;

    use super::*;
    use crate::runtime::fake::FakeRuntime;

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
        for mark in ["1", "2", "3", "4", "5", "6"] {
            std::fs::write(&path, "longer").expect("written");
            rotate(&runtime, "c", &path, mark, policy).await.expect("moved");
        }
        assert_eq!(names(), ["0.log.3", "0.log.4", "0.log.5", "0.log.6"], "the runtime makes the new one");
        assert_eq!(runtime.calls("reopen").len(), 6);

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
