//! Change notifications for files and directories (inotify). They report that something changed, not what.
//!
//! Pods that run as root share root's inotify instances and watches with Skiff. While those are used up, a watch polls.
//!
//! It reads no file.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use offload::PathExt;
use rustix::fs::inotify::{CreateFlags, WatchFlags, add_watch, init};
use rustix::io::Errno;
use tokio::io::unix::AsyncFd;

const DIRECTORY_ENTRIES: WatchFlags =
    WatchFlags::MOVED_TO.union(WatchFlags::MOVED_FROM).union(WatchFlags::DELETE).union(WatchFlags::ONLYDIR);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Reports changes from its creation on. Creating one fails if the path does not exist.
#[derive(Debug)]
pub struct Watch(Source);

#[derive(Debug)]
enum Source {
    Descriptor(AsyncFd<OwnedFd>),
    Polling { path: PathBuf, reported: Version },
}

impl Watch {
    /// Watches a file for writes, or a directory for files written or moved into it.
    pub fn new(path: &Path) -> io::Result<Self> {
        let flags = if path.is_directory() {
            WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO
        } else {
            WatchFlags::MODIFY | WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF
        };
        Self::inotify(path, flags).or_else(|error| Self::poll_if_exhausted(path, error))
    }

    /// Watches a directory, without its subdirectories, for files that are completely written, renamed or removed.
    pub fn of_directory(path: &Path) -> io::Result<Self> {
        Self::inotify(path, WatchFlags::CLOSE_WRITE | DIRECTORY_ENTRIES)
            .or_else(|error| Self::poll_if_exhausted(path, error))
    }

    /// Like [`Self::of_directory`], for sockets, which are created but never written.
    pub fn of_sockets(path: &Path) -> io::Result<Self> {
        Self::inotify(path, WatchFlags::CREATE | DIRECTORY_ENTRIES)
            .or_else(|error| Self::poll_if_exhausted(path, error))
    }

    /// Watches a log file for writes, and its directory for rotation.
    pub fn of_log(path: &Path) -> io::Result<Self> {
        let watch = Self::new(path)?;
        if let (Source::Descriptor(handle), Some(directory)) = (&watch.0, path.parent())
            && let Err(error) = add_watch(handle.get_ref(), directory, WatchFlags::CREATE)
        {
            return Self::poll_if_exhausted(path, error.into());
        }
        Ok(watch)
    }

    fn inotify(path: &Path, flags: WatchFlags) -> io::Result<Self> {
        let handle = init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        add_watch(&handle, path, flags)?;
        Self::from_descriptor(handle)
    }

    fn poll_if_exhausted(path: &Path, error: io::Error) -> io::Result<Self> {
        static WARNING: Once = Once::new();

        if !matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE | Errno::NOSPC)) {
            return Err(error);
        }
        WARNING.call_once(|| {
            tracing::warn!(
                ?path,
                %error,
                "inotify is used up, so files are polled; raise fs.inotify.max_user_instances and max_user_watches"
            );
        });
        Ok(Self(Source::Polling { path: path.to_owned(), reported: Version::read(path)? }))
    }

    /// Treats whatever arrives on a non-blocking descriptor as a change.
    pub(crate) fn from_descriptor(handle: OwnedFd) -> io::Result<Self> {
        Ok(Self(Source::Descriptor(crate::process::register_readable(handle)?)))
    }

    /// Waits for a change since the last call. Changes are coalesced; none is lost. Cancel safe.
    pub async fn changed(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Source::Descriptor(handle) => loop {
                let mut ready = handle.readable().await?;
                if drain(ready.get_inner())? {
                    return Ok(());
                }
                ready.clear_ready();
            },
            Source::Polling { path, reported } => {
                *reported = next_version(path, reported).await;
                Ok(())
            }
        }
    }
}

/// What polling compares.
#[derive(Debug, PartialEq, Eq)]
enum Version {
    File(Stamp),
    Directory(Vec<Stamp>),
    Unreadable,
}

/// Renaming a file changes it too, by its `ctime`.
#[derive(Debug, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    size: u64,
    changed_at: (i64, i64),
}

impl Stamp {
    fn of(file: &offload::fs::Metadata) -> Self {
        Self { inode: file.ino(), size: file.len(), changed_at: (file.ctime(), file.ctime_nsec()) }
    }
}

impl Version {
    fn read(path: &Path) -> io::Result<Self> {
        offload::in_place(|| {
            let metadata = path.stat()?;
            if !metadata.is_dir() {
                return Ok(Self::File(Stamp::of(&metadata)));
            }

            let mut entries = Vec::new();
            for entry in path.entries()? {
                // An entry may be gone by now.
                entries.extend(entry?.path().lstat().ok().as_ref().map(Stamp::of));
            }
            Ok(Self::Directory(entries))
        })
    }
}

async fn next_version(path: &Path, reported: &Version) -> Version {
    let mut previous = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The watcher finds the reason when it reads the path itself.
        let current = Version::read(path).unwrap_or(Version::Unreadable);

        // A file in a directory counts as completely written once it has not changed for an interval.
        let is_settled = !matches!(current, Version::Directory(_)) || previous.as_ref() == Some(&current);
        if is_settled && current != *reported {
            return current;
        }
        previous = Some(current);
    }
}

/// Discards all queued events and returns whether there were any.
fn drain(handle: &OwnedFd) -> io::Result<bool> {
    let mut buffer = [0_u8; 4096];
    let mut any = false;
    loop {
        match rustix::io::read(handle, &mut buffer) {
            // `ENOBUFS`: a netlink socket's receive buffer overflowed.
            Ok(_) | Err(Errno::NOBUFS) => any = true,
            Err(Errno::AGAIN) => return Ok(any),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn growth_and_new_files_are_noticed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join("log");
        std::fs::write(&file, "a").expect("written");
        let mut watch = Watch::new(&file).expect("it is there");
        let mut directory = Watch::new(dir.path()).expect("it is there");
        std::fs::write(&file, "ab").expect("written");
        watch.changed().await.expect("growth");
        std::fs::write(dir.path().join("new"), "x").expect("written");
        directory.changed().await.expect("a new file");
    }

    #[tokio::test(start_paused = true)]
    async fn without_inotify_changes_are_found_by_polling() {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join("log");
        std::fs::write(&file, "a").expect("written");

        // The kernel reports this process's limit on descriptors like the user's on instances.
        let usual = getrlimit(Resource::Nofile);
        setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..usual }).expect("lowered");
        let log = Watch::of_log(&file);
        setrlimit(Resource::Nofile, usual).expect("restored");
        let directory = Watch::poll_if_exhausted(dir.path(), Errno::NOSPC.into());

        for (number, watch) in [log, directory].into_iter().enumerate() {
            let mut watch = watch.expect("it polls");
            std::fs::write(&file, "ab".repeat(number + 1)).expect("written");
            watch.changed().await.expect("growth");
            assert!(tokio::time::timeout(Duration::from_secs(60), watch.changed()).await.is_err());
        }
    }

    #[tokio::test]
    async fn directory_entries_that_come_move_and_go_are_noticed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join("a");
        let other = dir.path().join("b");
        let mut watch = Watch::of_directory(dir.path()).expect("it is there");
        std::fs::write(&file, "1").expect("written");
        watch.changed().await.expect("a new file");
        std::fs::rename(&file, &other).expect("renamed");
        watch.changed().await.expect("another name");
        std::fs::remove_file(&other).expect("removed");
        watch.changed().await.expect("one less");
        assert!(Watch::of_directory(&file).is_err(), "there is nothing to watch");
        let mut watch = Watch::of_sockets(dir.path()).expect("it is there");
        let _socket = std::os::unix::net::UnixListener::bind(&file).expect("a socket");
        watch.changed().await.expect("a new socket");
    }
}
