//! Errors and limits.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// Why an operation failed. Paths are relative to the root, and are escaped when displayed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum Error {
    /// A system call failed.
    #[error("failed to {action} {path:?}: {source}")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    /// The tree or the stream exceeds a limit.
    #[error("at {path:?}: {limit}")]
    Limit { path: PathBuf, limit: Limit },
    /// A process did not release its lease (`F_SETLEASE`) in time.
    #[error("failed to open {path:?}: a process holds a lease on it")]
    Leased { path: PathBuf },
    /// The target of a copy already has entries.
    #[error("the target directory is not empty")]
    NotEmpty,
    /// The stream could not be read or written.
    #[error("the stream of files failed: {0}")]
    Stream(#[source] io::Error),
    /// The stream ended within a pass.
    #[error("the stream of files ended early")]
    Truncated,
    /// The stream is from another version.
    #[error("the stream of files has the unknown format {0}; run the same version on both nodes")]
    UnknownFormat(u32),
    /// No sender writes such a stream.
    #[error("the stream of files is invalid at {path:?}: {reason}")]
    Invalid { path: PathBuf, reason: &'static str },
    /// The changed files exceed the limit of [`Method::Copy`](crate::Method).
    #[error("the changed files take more than {0} bytes")]
    TooMuchToCopy(u64),
    /// The caller asked for it.
    #[error("the copy was stopped")]
    Stopped,
}

impl Error {
    pub(crate) fn invalid(reason: &'static str) -> Error {
        Error::Invalid { path: PathBuf::new(), reason }
    }

    /// Names the entry, unless the error already does. Most code knows only descriptors, and leaves this to its caller.
    pub(crate) fn at(mut self, entry: &[u8]) -> Error {
        if let Error::Io { path, .. }
        | Error::Limit { path, .. }
        | Error::Leased { path }
        | Error::Invalid { path, .. } = &mut self
            && path.as_os_str().is_empty()
        {
            *path = OsStr::from_bytes(if entry.is_empty() { b"." } else { entry }).into();
        }
        self
    }
}

/// A limit on a tree or a stream. Together they bound memory, descriptors and the stack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    /// Each level holds a descriptor.
    #[error("directories are nested more than 256 deep")]
    Depth,
    /// The kernel resolves no longer path.
    #[error("the path is longer than 4095 bytes")]
    Path,
    /// A directory's names are sorted in memory.
    #[error("the names in this directory and its parents take more than 32 MiB")]
    Names,
    /// A file's first path is kept until all its links are found.
    #[error("the paths of files with hard links take more than 64 MiB")]
    HardLinks,
    /// They are kept until the files are put back.
    #[error("the paths of changed files with their earlier size and mtime take more than 64 MiB")]
    Hidden,
    /// Each takes 32 bytes in a move and about 200 in a backup.
    #[error("the tree has more than 4,000,000 entries")]
    Entries,
    /// Each block of 128 KiB takes 24 bytes.
    #[error("the tree's large files have more than 2 TiB of data")]
    Blocks,
    /// Names and values of one entry.
    #[error("the extended attributes take more than 1 MiB")]
    Attributes,
    /// A frame can hold a directory's names.
    #[error("a frame of the stream is larger than 33 MiB")]
    Frame,
}

impl Limit {
    pub(crate) fn check(self, amount: usize) -> Result<()> {
        let most = match self {
            Limit::Depth => 256,
            Limit::Path => 4095,
            Limit::Names => 32 << 20,
            Limit::HardLinks | Limit::Hidden => 64 << 20,
            Limit::Entries => 4_000_000,
            Limit::Blocks => 1 << 24,
            Limit::Attributes => 1 << 20,
            Limit::Frame => 33 << 20,
        };
        if amount > most { Err(Error::Limit { path: PathBuf::new(), limit: self }) } else { Ok(()) }
    }
}

/// Says what a failed system call was for.
pub(crate) trait Action<T> {
    fn action(self, action: &'static str) -> Result<T>;
}

impl<T, E: Into<io::Error>> Action<T> for Result<T, E> {
    fn action(self, action: &'static str) -> Result<T> {
        self.map_err(|error| Error::Io { action, path: PathBuf::new(), source: error.into() })
    }
}
