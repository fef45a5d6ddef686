//! A sign of life that needs no socket and no disk: a daemon moves the offset of its standard input, which is a file, and others
//! see that in `/proc`.

use std::io;

use crate::process::Identity;

/// Sets the offset of this process's standard input.
pub fn beat(count: u64) -> io::Result<()> {
    rustix::fs::seek(io::stdin(), rustix::fs::SeekFrom::Start(count))?;
    Ok(())
}

/// The count of a process's last beat; zero before its first.
pub fn last_beat(process: Identity) -> io::Result<u64> {
    let info = offload::fs::read_to_string(format!("/proc/{}/fdinfo/0", process.pid))?;
    let offset = info.lines().find_map(|line| line.strip_prefix("pos:")?.trim().parse().ok());
    offset.ok_or_else(|| io::Error::other("its standard input has no offset"))
}
