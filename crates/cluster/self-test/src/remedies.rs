//! What to do about an error in one of the node's own files. The remedy follows from the error's number.

use std::io::{self, ErrorKind};

pub const EIO: i32 = 5;
const ENFILE: i32 = 23;
const EMFILE: i32 = 24;
const ELOOP: i32 = 40;
/// What ext4 and XFS return for damaged metadata.
const EUCLEAN: i32 = 117;

pub const FAILED_DISK: &str = "The disk or its file system has failed. The kernel's log says how (dmesg).";
pub const UNKNOWN: &str = "Read the agent's log, and the kernel's (dmesg).";
const BROKEN_PATH: &str = "A part of the path is a broken link, or is no directory (namei -l PATH).";

pub fn for_error(error: &io::Error) -> &'static str {
    match (error.kind(), error.raw_os_error()) {
        (ErrorKind::StorageFull | ErrorKind::QuotaExceeded, _) => {
            "Free space or inodes there (df -h; df -i)."
        }
        (ErrorKind::ReadOnlyFilesystem, _) => {
            "Mount it writable again. If an error has made it read-only, the kernel's log says so (dmesg)."
        }
        (ErrorKind::PermissionDenied, _) => {
            "Check the owner and the attributes, such as immutable (ls -ld PATH; lsattr -d PATH), and look for denials of \
             SELinux or AppArmor (dmesg)."
        }
        (ErrorKind::NotFound | ErrorKind::AlreadyExists | ErrorKind::NotADirectory, _) | (_, Some(ELOOP)) => {
            BROKEN_PATH
        }
        (ErrorKind::StaleNetworkFileHandle | ErrorKind::TimedOut, _) | (_, Some(EIO | EUCLEAN)) => {
            FAILED_DISK
        }
        (ErrorKind::WouldBlock, _) => {
            "Raise cgroup.max.descendants or cgroup.max.depth of its parent cgroups."
        }
        (ErrorKind::OutOfMemory, _) => "Free memory on the node.",
        (_, Some(EMFILE)) => {
            "The agent has used up its file descriptors. Restart it, and raise its limit (LimitNOFILE) if that happens again."
        }
        (_, Some(ENFILE)) => "The machine has used up its file descriptors. Raise the sysctl fs.file-max.",
        _ => UNKNOWN,
    }
}

/// For an error that may have one of the system as its cause.
pub fn for_cause_of(error: &anyhow::Error) -> Option<&'static str> {
    error.chain().find_map(|cause| cause.downcast_ref::<io::Error>()).map(for_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_disk_is_told_to_free_space() {
        const EPERM: i32 = 1;
        const EEXIST: i32 = 17;
        const ENOSPC: i32 = 28;

        for (errno, expected) in
            [(ENOSPC, "Free space"), (EMFILE, "descriptors"), (EPERM, "immutable"), (EEXIST, "broken link")]
        {
            let error = anyhow::Error::from(io::Error::from_raw_os_error(errno)).context("failed to create");
            let remedy = for_cause_of(&error).expect("a remedy");
            assert!(remedy.contains(expected) && remedy.contains("space") == (errno == ENOSPC), "{remedy}");
        }
    }
}
