//! Recognises the process of an earlier start, and reads the settings that it got.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use host::mount::bind_mounts::is_same_file;
use host::process::Identity;
use offload::PathExt;

/// Whether a process is in this one's network namespace. The nodes of a local cluster have the same paths, and differ in this.
#[must_use]
pub fn shares_network(process: Identity) -> bool {
    is_same_file(Path::new(&format!("/proc/{}/ns/net", process.pid)), Path::new("/proc/self/ns/net"))
}

/// The process that has `file` as its standard input, and `argument` among its arguments. The file may have been deleted or
/// replaced since.
pub fn find_by_stdin(file: &Path, argument: &str) -> io::Result<Option<Identity>> {
    let (Some(directory), Some(name)) = (file.parent(), file.file_name()) else { return Ok(None) };
    // The kernel shows a deleted file by its real path, with this suffix.
    let mut deleted =
        directory.real_path().unwrap_or_else(|_| directory.to_owned()).join(name).into_os_string();
    deleted.push(" (deleted)");

    let has_file = |process: Identity| {
        let stdin = PathBuf::from(format!("/proc/{}/fd/0", process.pid));
        // The name comes first, because another process's file may be on a share that hangs.
        match offload::fs::read_link(&stdin) {
            Ok(target) if target.file_name() == Some(name) => is_same_file(&stdin, file),
            Ok(target) => target == deleted && shares_network(process),
            Err(_) => false,
        }
    };

    offload::in_place(|| {
        let mut processes = host::process::all()?.into_iter();
        Ok(processes
            .find(|process| has_file(*process) && process.arguments().iter().any(|word| word == argument)))
    })
}

/// What keeps a process from running, if the kernel does. Its own log would show nothing of that.
pub(crate) fn describe_standstill(process: Identity) -> Option<String> {
    let pid = process.pid;
    // This comes first: under cgroup v1, a frozen process looks as if it waited for a disk.
    if let Ok(Some(cgroup)) = host::cgroup::frozen_cgroup_of(pid) {
        return Some(format!("process {pid} is frozen with the cgroup {}; thaw that", cgroup.display()));
    }

    let is_blocked = process.has_blocked_thread();
    is_blocked.then(|| format!("process {pid} waits in the kernel; look for a disk or share that hangs"))
}

/// The variables with which a process was started.
#[derive(Debug)]
pub struct Environment(Vec<u8>);

impl Environment {
    /// Reads those of a running process.
    pub fn of(process: Identity) -> io::Result<Self> {
        offload::fs::read(format!("/proc/{}/environ", process.pid)).map(Self)
    }

    /// The value of one variable.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&OsStr> {
        let mut entries = self.0.split(|byte| *byte == 0);
        entries
            .find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
            .map(OsStr::from_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_is_found_by_its_whole_name() {
        let environment = Environment(b"HTTP_PROXY_X=a\0HTTP_PROXY=http://p:1/?a=b\0no_proxy=\0".to_vec());
        let found = ["HTTP_PROXY", "no_proxy", "PATH"].map(|name| environment.get(name)?.to_str());
        assert_eq!(found, [Some("http://p:1/?a=b"), Some(""), None]);
    }
}
