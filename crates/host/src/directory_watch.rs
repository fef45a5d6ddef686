//! Notifications when files in a directory are created, changed or removed.

use std::io;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use tokio::io::unix::AsyncFd;

/// An inotify watch on a directory, without its subdirectories.
#[derive(Debug)]
pub struct DirectoryWatch {
    events: AsyncFd<rustix::fd::OwnedFd>,
}

impl DirectoryWatch {
    /// Starts watching. Fails if the directory does not exist or the inotify limit is reached.
    pub fn watch(path: &Path) -> io::Result<Self> {
        // A file is complete when it is closed or renamed into place.
        Self::begin(path, WatchFlags::CLOSE_WRITE)
    }

    /// Like [`DirectoryWatch::watch`], for sockets, which are created but never written.
    pub fn watch_sockets(path: &Path) -> io::Result<Self> {
        Self::begin(path, WatchFlags::CREATE)
    }

    fn begin(path: &Path, new: WatchFlags) -> io::Result<Self> {
        let handle = inotify::init(CreateFlags::NONBLOCK | CreateFlags::CLOEXEC)?;
        let others = WatchFlags::MOVED_TO | WatchFlags::MOVED_FROM | WatchFlags::DELETE | WatchFlags::ONLYDIR;
        inotify::add_watch(&handle, path, new | others)?;
        Ok(Self { events: crate::process::watch(handle)? })
    }

    /// Waits for a change since the last call. Changes are coalesced, so the caller must read the directory.
    pub async fn changed(&mut self) -> io::Result<()> {
        let mut buffer = [0; 4096];
        loop {
            let mut ready = self.events.readable().await?;
            let mut told = false;
            loop {
                match rustix::io::read(ready.get_inner(), &mut buffer) {
                    Ok(_) => told = true,
                    Err(rustix::io::Errno::AGAIN) => break,
                    Err(rustix::io::Errno::INTR) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            ready.clear_ready();
            if told {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_kind_of_change_is_told() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (file, other) = (dir.path().join("a"), dir.path().join("b"));
        let mut folder = DirectoryWatch::watch(dir.path()).expect("it is there");
        std::fs::write(&file, "1").expect("written");
        folder.changed().await.expect("a new file");
        std::fs::rename(&file, &other).expect("renamed");
        folder.changed().await.expect("another name");
        std::fs::remove_file(&other).expect("removed");
        folder.changed().await.expect("one less");
        assert!(DirectoryWatch::watch(&file).is_err(), "there is nothing to watch");
        let mut folder = DirectoryWatch::watch_sockets(dir.path()).expect("it is there");
        let _socket = std::os::unix::net::UnixListener::bind(&file).expect("a socket");
        folder.changed().await.expect("a new socket");
    }
}
