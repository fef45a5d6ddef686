//! Change notifications for files and directories (inotify). They report that something changed, not what.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use offload::PathExt;
use rustix::fs::inotify::{CreateFlags, WatchFlags, add_watch, init};
use rustix::io::Errno;
use tokio::io::unix::AsyncFd;

const DIRECTORY_ENTRIES: WatchFlags =
    WatchFlags::MOVED_TO.union(WatchFlags::MOVED_FROM).union(WatchFlags::DELETE).union(WatchFlags::ONLYDIR);

/// Reports changes from its creation on. Creating one fails if the path does not exist or the inotify limit is reached.
#[derive(Debug)]
pub struct Watch {
    handle: AsyncFd<OwnedFd>,
}

impl Watch {
    /// Watches a file for writes, or a directory for files written or moved into it.
    pub fn new(path: &Path) -> io::Result<Self> {
        let flags = if path.is_directory() {
            WatchFlags::CLOSE_WRITE | WatchFlags::MOVED_TO
        } else {
            WatchFlags::MODIFY | WatchFlags::MOVE_SELF | WatchFlags::DELETE_SELF
        };
        Self::inotify(path, flags)
    }

    /// Watches a directory, without its subdirectories, for files that are completely written, renamed or removed.
    pub fn of_directory(path: &Path) -> io::Result<Self> {
        Self::inotify(path, WatchFlags::CLOSE_WRITE | DIRECTORY_ENTRIES)
    }

    /// Like [`Self::of_directory`], for sockets, which are created but never written.
    pub fn of_sockets(path: &Path) -> io::Result<Self> {
        Self::inotify(path, WatchFlags::CREATE | DIRECTORY_ENTRIES)
    }

    /// Watches a log file for writes, and its directory for rotation.
    pub fn of_log(path: &Path) -> io::Result<Self> {
        let watch = Self::new(path)?;
        if let Some(directory) = path.parent() {
            add_watch(watch.handle.get_ref(), directory, WatchFlags::CREATE)?;
        }
        Ok(watch)
    }

    fn inotify(path: &Path, flags: WatchFlags) -> io::Result<Self> {
        let handle = init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        add_watch(&handle, path, flags)?;
        Self::from_descriptor(handle)
    }

    /// Treats whatever arrives on a non-blocking descriptor as a change.
    pub(crate) fn from_descriptor(handle: OwnedFd) -> io::Result<Self> {
        Ok(Self { handle: crate::process::register_readable(handle)? })
    }

    /// Waits for a change since the last call. Changes are coalesced; none is lost.
    pub async fn changed(&mut self) -> io::Result<()> {
        loop {
            let mut ready = self.handle.readable().await?;
            if drain(ready.get_inner())? {
                return Ok(());
            }
            ready.clear_ready();
        }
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
