//! The open files of a cgroup's processes, from `/proc`.

use std::io;

/// The most descriptors that are counted in one cgroup, so that no pod can hold up a scrape.
const MAX_DESCRIPTORS: u64 = 100_000;
/// `ESRCH`: the process exited while it was being read.
const NO_PROCESS: i32 = 3;

#[derive(Clone, Copy, Default)]
pub(super) struct OpenFiles {
    pub descriptors: u64,
    pub sockets: u64,
    /// The soft limit of the first process.
    pub limit: Option<u64>,
}

impl OpenFiles {
    pub fn count(pids: &[u32]) -> io::Result<Self> {
        let mut files = Self::default();
        for pid in pids {
            match files.add_process(*pid) {
                Err(error) if is_gone_or_hidden(&error) => {}
                result => result?,
            }
        }
        Ok(files)
    }

    fn add_process(&mut self, pid: u32) -> io::Result<()> {
        if self.limit.is_none() {
            let limits = offload::fs::read_to_string(format!("/proc/{pid}/limits"))?;
            let values = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
            self.limit = values.and_then(|values| values.split_whitespace().next()?.parse().ok());
        }

        for entry in offload::fs::read_dir(format!("/proc/{pid}/fd"))? {
            if self.descriptors == MAX_DESCRIPTORS {
                break;
            }
            // Following the link could hang on a network mount. A link that cannot be read is closed, or too long for a socket.
            let target = offload::fs::read_link(entry?.path()).unwrap_or_default();
            self.descriptors += 1;
            self.sockets += u64::from(target.as_os_str().as_encoded_bytes().starts_with(b"socket:"));
        }
        Ok(())
    }
}

/// A kubelet in a user namespace may not look at all processes.
fn is_gone_or_hidden(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied)
        || error.raw_os_error() == Some(NO_PROCESS)
}
