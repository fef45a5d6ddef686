//! Snapshot files on this machine: their names, atomic creation, listing and retention.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use offload::PathExt;
use offload::fs::{self, File};
use small_code::StableSort;

use crate::archive::{self, Header};
use crate::support::{create_directory, list_file_names, sync_directory};

/// Ends the name of a file that is being written.
const PARTIAL: &str = ".skiff-partial";

/// The snapshots that share a name and a node, called `NAME-NODE-UNIXTIME` as in k3s.
#[derive(Clone, Debug)]
pub(crate) struct Series(String);

impl Series {
    pub(crate) fn new(name: &str, node: &str) -> Series {
        Series(format!("{name}-{node}-"))
    }

    /// The time in the name of a snapshot of this series.
    pub(crate) fn time(&self, name: &str) -> Option<i64> {
        let digits =
            name.strip_prefix(&self.0).filter(|rest| rest.bytes().all(|byte| byte.is_ascii_digit()))?;
        digits.parse().ok()
    }

    /// An unused path for a snapshot at about this time.
    pub(crate) fn next_path(&self, directory: &Path, mut time: i64) -> PathBuf {
        loop {
            let path = directory.join(format!("{}{time}", self.0));
            if !path.is_present() && !partial_path(&path).is_present() {
                return path;
            }
            time += 1;
        }
    }

    /// The names beyond the newest `retention`; none if that is 0. `latest` counts as the newest, whatever the clock said.
    pub(crate) fn expired(&self, mut names: Vec<String>, retention: usize, latest: &str) -> Vec<String> {
        if retention == 0 {
            return Vec::new();
        }

        names.retain(|name| self.time(name).is_some());
        names.stable_sort_by_key(|name| std::cmp::Reverse((name == latest, self.time(name))));
        names.split_off(retention.min(names.len()))
    }
}

fn partial_path(path: &Path) -> PathBuf {
    path.with_file_name(format!(".{}{PARTIAL}", path.file_name().unwrap_or_default().display()))
}

pub(crate) fn ensure_unused(path: &Path) -> Result<()> {
    ensure!(path.lstat().is_err(), "{} exists already", path.display());
    Ok(())
}

/// Creates a file with mode 0600 that has its name only once it is complete and durable. Returns its size.
pub(crate) fn create(path: &Path, write: &mut dyn FnMut(&mut File) -> Result<()>) -> Result<u64> {
    ensure_unused(path)?;
    let directory = path.parent().context("the path has no file name")?;
    let partial = partial_path(path);
    create_directory(directory)?;
    remove_abandoned(directory)?;

    let failed = || format!("cannot write {}", path.display());
    let mut file =
        File::options().write(true).create_new(true).mode(0o600).open(&partial).with_context(failed)?;
    // The lock tells `remove_abandoned` in another process that this file is still being written.
    if let Err(error) = file.try_lock() {
        tracing::debug!(%error, "failed to lock a partial snapshot");
    }

    let written = write(&mut file).and_then(|()| {
        file.sync_all().with_context(failed)?;
        ensure_unused(path)?;
        fs::rename(&partial, path).with_context(failed)
    });
    if written.is_err()
        && let Err(error) = fs::remove_file(&partial)
    {
        tracing::warn!(%error, "failed to remove {}", partial.display());
    }
    written?;

    sync_directory(directory)?;
    Ok(file.metadata().with_context(failed)?.len())
}

/// Removes the partial files of processes that were killed.
fn remove_abandoned(directory: &Path) -> Result<()> {
    for name in list_file_names(directory)? {
        if !name.starts_with('.') || !name.ends_with(PARTIAL) {
            continue;
        }

        let path = directory.join(name);
        if path.is_regular_file()
            && File::open(&path).is_ok_and(|file| file.try_lock().is_ok())
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!(%error, "failed to remove {}", path.display());
        }
    }
    Ok(())
}

/// `None` unless the file is a snapshot of Skiff's that can be read. Its directory may have other programs' files.
pub(crate) fn read_header(path: &Path) -> Option<Header> {
    let file =
        File::open(path).inspect_err(|error| tracing::warn!(%error, "failed to read {}", path.display()));
    archive::read_header(file.ok()?).ok()
}

/// The names of the complete files in a directory.
pub(crate) fn list(directory: &Path) -> Result<Vec<String>> {
    let mut names = list_file_names(directory)?;
    names.retain(|name| !name.starts_with('.') && directory.join(name).is_regular_file());
    Ok(names)
}

/// A file without a name, on the file system of the nearest directory above `near` that exists.
pub(crate) fn scratch_file(near: &Path) -> Result<File> {
    let directory = near.ancestors().find(|path| path.is_directory()).unwrap_or(Path::new("/"));
    let path = partial_path(&directory.join(format!("download-{}", std::process::id())));

    let failed = || format!("cannot create a temporary file in {}", directory.display());
    // An interrupted process may have had the same PID, as before a reboot.
    if path.is_present() {
        fs::remove_file(&path).with_context(failed)?;
    }

    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)
        .with_context(failed)?;
    fs::remove_file(&path).with_context(failed)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn retention_removes_only_the_oldest_of_its_own_series() {
        let names = ["s-n-30", "s-n-4", "s-n-200", "s-n-2-1", "s-m-1", "other-n-1", "s-n-1.copy", "s-n-"];
        let expired = |retention, latest| {
            Series::new("s", "n").expired(names.map(str::to_owned).into(), retention, latest)
        };
        assert_eq!(expired(1, ""), ["s-n-30", "s-n-4"]);
        assert_eq!(expired(2, "s-n-4"), ["s-n-30"], "the clock was set back");
        assert_eq!((expired(0, "").len(), expired(9, "").len()), (0, 0));
    }

    #[test]
    fn a_file_is_complete_or_absent_and_never_overwritten() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("file");
        create(&path, &mut |_| anyhow::bail!("the source failed")).expect_err("failed");
        assert_eq!(list_file_names(directory.path()).expect("listed"), [""; 0]);
        fs::write(partial_path(&path), "left by a kill").expect("written");
        assert_eq!(create(&path, &mut |file| Ok(file.write_all(b"new")?)).expect("created"), 3);
        create(&path, &mut |_| Ok(())).expect_err("it exists");
        assert_eq!(list_file_names(directory.path()).expect("listed"), ["file"]);
        assert_eq!(fs::read(&path).expect("read"), b"new");
    }
}
