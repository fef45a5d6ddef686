//! Rotates the log of a daemon, which keeps the file open and appends to it.

use std::convert::Infallible;
use std::io::{self, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use offload::fs::File;

/// The size at which a log is rotated.
pub const MAX_BYTES: u64 = 8 << 20;
/// How often a log's size is checked.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// If the log is larger than `limit`, moves its contents to the file with the added extension `1`. Only the end of a log that has
/// grown far beyond [`MAX_BYTES`] is kept, since the disk may be full.
pub fn rotate(path: &Path, limit: u64) -> io::Result<()> {
    let mut log = match File::options().read(true).write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    let size = log.metadata()?.len();
    if size <= limit {
        return Ok(());
    }

    log.seek(SeekFrom::Start(size.saturating_sub(2 * MAX_BYTES)))?;
    let rotated = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path.with_added_extension("1"));
    let copied = rotated.and_then(|mut rotated| io::copy(&mut log, &mut rotated));

    let may_truncate = match &copied {
        Ok(_) => true,
        Err(error) => error.kind() == io::ErrorKind::StorageFull,
    };
    if may_truncate {
        log.set_len(0)?;
    }
    copied.map(drop)
}

/// Rotates the log if it has more than [`MAX_BYTES`]. The caller's other work goes on meanwhile.
pub async fn rotate_if_large(path: PathBuf) {
    rotate_if_above(path, MAX_BYTES).await;
}

async fn rotate_if_above(path: PathBuf, limit: u64) {
    let log = path.clone();
    let rotated = small_code::spawn_blocking(move || rotate(&log, limit)).await;
    if let Err(error) = rotated.unwrap_or_else(|error| Err(error.into())) {
        tracing::warn!(%error, path = %path.display(), "failed to rotate a log");
    }
}

/// Rotates the log at [`MAX_BYTES`], until the future is dropped.
pub async fn keep_rotating(path: PathBuf) {
    match keep_rotating_above(path, MAX_BYTES).await {}
}

/// Rotates the log at `limit` bytes.
pub async fn keep_rotating_above(path: PathBuf, limit: u64) -> Infallible {
    loop {
        rotate_if_above(path.clone(), limit).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn the_daemon_continues_in_an_empty_file_and_only_the_end_is_kept() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("daemon.log");
        rotate(&path, 0).expect("there is no log yet");
        let mut daemon = File::options().create(true).append(true).open(&path).expect("opened");
        daemon.set_len(1 << 30).expect("grown");
        daemon.write_all(b"before").expect("written");
        rotate(&path, MAX_BYTES).expect("rotated");
        daemon.write_all(b"after").expect("written");
        rotate(&path, MAX_BYTES).expect("small enough");
        let rotated = std::fs::read(directory.path().join("daemon.log.1")).expect("kept");
        assert!(rotated.ends_with(b"before") && rotated.len() as u64 == 2 * MAX_BYTES);
        assert_eq!(std::fs::read(&path).expect("there"), b"after");
    }
}
