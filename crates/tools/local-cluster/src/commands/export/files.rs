//! Finds and reads the logs in a cluster's directory.
//!
//! Pods can write to a node's files, so no link is followed, and only regular files are opened.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};

use crate::layout::Layout;

/// Of a larger log, only the end is exported.
const MAX_LOG_BYTES: u64 = 64 << 20;
/// For each directory of pods, of a pod's containers, and of a container's logs.
const MAX_ENTRIES: [usize; 3] = [2_000, 64, 16];

/// The logs of Skiff's own processes below a node's directory, and their names in the export.
const NODE_LOGS: [(&str, &str); 7] = [
    ("machine.log", "machine.log"),
    ("var-lib/skiff/skiff.log", "skiff.log"),
    ("var-lib/skiff/etcd.log", "etcd.log"),
    ("var-lib/skiff/agent/agent.log", "agent.log"),
    ("var-lib/skiff/agent/dns/daemon.log", "dns.log"),
    ("var-lib/skiff/agent/runtime/runtime.log", "runtime.log"),
    ("var-lib/skiff/agent/containerd/containerd.log", "containerd.log"),
];

/// A log that may not exist.
pub struct Log {
    /// Below the cluster's directory.
    pub source: PathBuf,
    /// Below the export's directory.
    pub target: PathBuf,
}

/// The logs of the switch and of Skiff's processes on the nodes, also the rotated ones.
pub fn own_logs(nodes: &[String]) -> Vec<Log> {
    let mut names = vec![
        ("switch.log".to_owned(), "switch.log".to_owned()),
        ("pasta.log".to_owned(), "pasta.log".to_owned()),
    ];
    for node in nodes {
        names.extend(
            NODE_LOGS.map(|(source, target)| (format!("nodes/{node}/{source}"), format!("{node}/{target}"))),
        );
    }

    let mut logs = Vec::new();
    for (source, target) in names {
        for suffix in ["", ".1"] {
            logs.push(Log {
                source: format!("{source}{suffix}").into(),
                target: format!("{target}{suffix}").into(),
            });
        }
    }
    logs
}

/// The logs of a node's containers, as `POD/CONTAINER/FILE`. Compressed ones are left out, since they cannot be redacted.
pub fn container_logs(layout: &Layout, node: &str) -> io::Result<Vec<Log>> {
    let root = PathBuf::from(format!("nodes/{node}/var-log/pods"));
    let mut paths = vec![PathBuf::new()];
    for limit in MAX_ENTRIES {
        let mut children = Vec::new();
        for path in &paths {
            let Some(directory) = open(layout, &root.join(path), FileType::Directory)? else { continue };
            for (index, entry) in std::fs::read_dir(proc_path(&directory))?.enumerate() {
                if index == limit {
                    return Err(io::Error::other(format!(
                        "{:?} has more than {limit} entries",
                        root.join(path)
                    )));
                }
                children.push(path.join(entry?.file_name()));
            }
        }
        paths = children;
    }

    paths.retain(|path| path.extension().is_none_or(|extension| extension != "gz" && extension != "tmp"));
    let log =
        |path: PathBuf| Log { source: root.join(&path), target: Path::new(node).join("pods").join(path) };
    Ok(paths.into_iter().map(log).collect())
}

/// The end of a file below the cluster's directory; `None` if there is no regular file.
pub fn read(layout: &Layout, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let Some(mut file) = open(layout, path, FileType::RegularFile)? else { return Ok(None) };
    let skipped = file.seek(SeekFrom::End(0))?.saturating_sub(MAX_LOG_BYTES);
    file.seek(SeekFrom::Start(skipped))?;

    let mut bytes = Vec::new();
    file.take(MAX_LOG_BYTES).read_to_end(&mut bytes)?;
    if skipped > 0 {
        // The rest of a secret would not be recognised.
        let partial_line = bytes.iter().position(|byte| *byte == b'\n').unwrap_or(bytes.len());
        bytes.drain(..partial_line);
    }
    Ok(Some(bytes))
}

fn open(layout: &Layout, path: &Path, kind: FileType) -> io::Result<Option<File>> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let handle =
        match rustix::fs::openat2(File::open(&layout.directory)?, path, flags, Mode::empty(), resolve) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => File::from(opened?),
        };

    if FileType::from_raw_mode(rustix::fs::fstat(&handle)?.st_mode) != kind {
        return Ok(None);
    }
    File::open(proc_path(&handle)).map(Some)
}

fn proc_path(file: &File) -> String {
    format!("/proc/self/fd/{}", file.as_raw_fd())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_link_of_a_pod_leads_out_of_the_cluster() {
        let root = tempfile::tempdir().expect("a directory");
        let layout = Layout::new(root.path(), "dev").expect("a name");
        let outside = root.path().join("outside/main");
        let pods = layout.node("node-1").join("var-log/pods");
        for directory in [&outside, &pods.join("web/main")] {
            std::fs::create_dir_all(directory).expect("created");
            std::fs::write(directory.join("0.log"), directory.to_string_lossy().as_bytes()).expect("written");
        }
        symlink(outside.join("0.log"), pods.join("web/main/1.log")).expect("linked");
        symlink(root.path().join("outside"), pods.join("linked")).expect("linked");

        let logs = container_logs(&layout, "node-1").expect("listed");
        let readable = logs.iter().filter(|log| read(&layout, &log.source).expect("no error").is_some());
        assert_eq!(
            Vec::from_iter(readable.map(|log| &log.target)),
            [Path::new("node-1/pods/web/main/0.log")]
        );
    }
}
