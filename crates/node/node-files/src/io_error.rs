//! Errors that are blamed on the node and not on a pod.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const EIO: i32 = 5;
const ENFILE: i32 = 23;
const EMFILE: i32 = 24;
/// What ext4 and XFS return for damaged metadata.
const EUCLEAN: i32 = 117;

/// A failure in one of the kubelet's own directories or cgroups, as opposed to a path that a pod names.
#[derive(Debug, thiserror::Error)]
#[error("failed to {action} {}: {error}", path.display())]
pub struct NodeIoError {
    action: &'static str,
    path: PathBuf,
    error: io::Error,
}

impl NodeIoError {
    /// For `map_err`. `action` completes "failed to".
    pub fn during(action: &'static str, path: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Self {
        move |error| Self { action, path: path.as_ref().to_owned(), error }
    }

    /// The number of the system's error.
    pub fn errno(&self) -> Option<i32> {
        self.error.raw_os_error()
    }

    /// Other errors, such as a name that is too long or a limit that is out of range, may come from the pod.
    pub fn is_fault_of_node(&self) -> bool {
        // `WouldBlock` is how a cgroup refuses further descendants.
        let is_unusable = matches!(
            self.error.kind(),
            ErrorKind::ReadOnlyFilesystem
                | ErrorKind::StorageFull
                | ErrorKind::QuotaExceeded
                | ErrorKind::StaleNetworkFileHandle
                | ErrorKind::TimedOut
                | ErrorKind::WouldBlock
        );
        is_unusable || matches!(self.error.raw_os_error(), Some(EIO | EUCLEAN | ENFILE | EMFILE))
    }
}
