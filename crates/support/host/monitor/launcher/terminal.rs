//! The pseudoterminal of a container or an exec.

use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::Path;

use super::error::{Context, ensure};
use super::mount_points::ContainerRoot;
use crate::system::files::{self, FileSystem, O_NOCTTY, O_RDWR};
use crate::system::{self, mounts};

/// Makes a new terminal the standard streams of this process, and sends its master side to the monitor. Returns the terminal
/// if it has a name in the container's /dev/pts.
pub fn set_up(root: &ContainerRoot, monitor: &UnixStream) -> io::Result<Option<File>> {
    let in_container = root.open(Path::new("/dev/pts")).and_then(|devpts| Terminal::open(&devpts));
    let has_name = in_container.is_ok();
    // A volume at /dev may have no usable `pts`.
    let terminal = in_container
        .or_else(|_| Terminal::open(&mounts::create_detached(c"devpts")?))
        .context("failed to create a terminal")?;

    system::send_descriptor(monitor, &terminal.master)?;
    files::set_controlling_terminal(&terminal.peer)?;
    for stream in 0..=2 {
        files::replace_stream(stream, &terminal.peer)?;
    }
    Ok(has_name.then_some(terminal.peer))
}

struct Terminal {
    master: File,
    peer: File,
}

impl Terminal {
    /// Nobody can create a file in a devpts, so its `ptmx` is the real one (CVE-2025-52565).
    fn open(devpts: &File) -> io::Result<Self> {
        ensure(FileSystem::of(devpts)?.magic == files::DEVPTS_MAGIC, "/dev/pts is not a devpts")?;
        let master = files::open(Some(devpts), Path::new("ptmx"), O_RDWR | O_NOCTTY, files::RESOLVE_NO_XDEV)?;
        Ok(Self { peer: files::open_terminal_peer(&master)?, master })
    }
}
