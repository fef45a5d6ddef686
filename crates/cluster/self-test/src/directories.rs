//! Notices that a directory which every pod needs has become read-only or full. An idle node writes nothing for that.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use offload::fs::File;
use pod_rules::node_problems::PODS_CANNOT_START;
use tokio::time::timeout;

use crate::findings::Finding;
use crate::remedies::{self, EIO};

/// How long one poll waits for a probe, and after how many such polls the disk has failed.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_SILENT_POLLS: u32 = 8;

/// A probe that hangs holds its thread, so it is awaited again and not repeated.
#[derive(Default)]
pub struct DirectoryProber {
    running: Option<BoxFuture<'static, Option<Finding>>>,
    silent_polls: u32,
    failure: Option<Finding>,
}

impl DirectoryProber {
    /// `witness` is a file on the agent's disk.
    pub async fn poll(&mut self, directories: &[PathBuf], witness: &Path) -> Option<Finding> {
        let running = self.running.get_or_insert_with(|| {
            let directories = directories.to_vec();
            let witness = witness.to_owned();
            let probe = small_code::spawn_blocking(move || find_failure(&directories, &witness));
            probe
                .map(|done| done.unwrap_or_else(|error| Some(finding(&error.to_string(), remedies::UNKNOWN))))
                .boxed()
        });

        match timeout(POLL_TIMEOUT, running).await {
            Ok(failure) => *self = Self { failure, ..Self::default() },
            Err(_) => self.silent_polls = self.silent_polls.saturating_add(1),
        }
        if self.silent_polls == MAX_SILENT_POLLS {
            let names: Vec<_> = directories.iter().map(|path| path.display().to_string()).collect();
            let message = format!("the file system of one of {} does not respond", names.join(", "));
            self.failure = Some(finding(&message, remedies::FAILED_DISK));
        }
        self.failure.clone()
    }
}

fn finding(message: &str, remedy: &str) -> Finding {
    Finding::new(PODS_CANNOT_START, "DirectoryNotWritable", message, remedy)
}

fn find_failure(directories: &[PathBuf], witness: &Path) -> Option<Finding> {
    let describe = |path: &Path, error: io::Error| {
        finding(&format!("cannot write to {}: {error}", path.display()), remedies::for_error(&error))
    };
    for directory in directories {
        if let Err(error) = check_nearest_existing(directory) {
            return Some(describe(directory, error));
        }
    }

    // After an error, XFS and newer versions of ext4 refuse writes without marking the mount as read-only.
    match File::options().write(true).open(witness) {
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem || error.raw_os_error() == Some(EIO) => {
            Some(describe(witness.parent()?, error))
        }
        _ => None,
    }
}

/// A directory that is missing is created with the next pod, unless a broken link is in its place.
fn check_nearest_existing(directory: &Path) -> io::Result<()> {
    for ancestor in directory.ancestors() {
        match host::system::access::check_accepts_files(ancestor) {
            Err(error)
                if error.kind() == ErrorKind::NotFound
                    && offload::fs::symlink_metadata(ancestor).is_err() => {}
            outcome => return outcome,
        }
    }
    Ok(())
}
