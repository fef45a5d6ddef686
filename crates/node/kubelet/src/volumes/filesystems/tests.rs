//! When a disk is formatted. A file stands for the device, and a fake for the programs.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Mutex;

use host::process::{Command, Output, ProcessError, Runner};

use super::{Blank, MountSpec, mount};

const SIZE: u64 = 1 << 20;

#[derive(Default)]
struct Programs {
    /// What `blkid` prints; nothing if it finds no signature.
    signature: &'static str,
    mkfs_fails: bool,
    run: Mutex<Vec<String>>,
}

#[async_trait::async_trait]
impl Runner for Programs {
    async fn output(&self, command: &Command) -> Result<Output, ProcessError> {
        let program = command.program.display().to_string();
        let status = match program.as_str() {
            "blkid" if self.signature.is_empty() => 2,
            other => i32::from(self.mkfs_fails && other.starts_with("mkfs")),
        };
        self.run.lock().expect("a lock").push(program);
        Ok(Output { status, stdout: self.signature.into(), stderr: Vec::new() })
    }
}

/// The programs that ran, and the error.
async fn stage(directory: &Path, programs: Programs, attachment: &str, options: &[String]) -> String {
    let device = directory.join("disk");
    let desired = MountSpec { fs_type: "xfs", options, blank: Blank::Zeroes, attachment };
    let result = mount(&programs, &device, SIZE, &desired, &directory.join("globalmount")).await;
    let run = programs.run.lock().expect("a lock").join(" ");
    format!("{run}: {}", result.map_or_else(|error| error.to_string(), |()| "mounted".to_owned()))
}

#[tokio::test]
async fn only_a_blank_disk_or_an_interrupted_format_of_this_attachment_is_formatted() {
    let directory = tempfile::tempdir().expect("a directory");
    let directory = directory.path();
    let disk = std::fs::File::create(directory.join("disk")).expect("a file");
    disk.set_len(SIZE).expect("a size");
    let finding = |signature| Programs { signature, ..Programs::default() };
    let assert_refused = |outcome: String, cause: &str| {
        assert!(outcome.starts_with("blkid: ") && outcome.contains(cause), "{outcome}");
    };
    for (signature, cause) in [
        ("TYPE=ext4", "contains ext4"),
        ("TYPE=crypto_LUKS", "contains crypto_LUKS"),
        ("PTTYPE=gpt", "partition table"),
    ] {
        assert_refused(stage(directory, finding(signature), "one", &[]).await, cause);
    }
    assert_refused(stage(directory, finding(""), "one", &["noatime,ro".to_owned()]).await, "read-only");

    let failed = stage(directory, Programs { mkfs_fails: true, ..finding("") }, "one", &[]).await;
    assert!(failed.starts_with("blkid mkfs.xfs: "), "{failed}");
    disk.write_all_at(b"half", 4096).expect("written");
    assert_refused(stage(directory, finding(""), "two", &[]).await, "other data at byte 4096");
    assert_eq!(stage(directory, finding("TYPE=xfs"), "one", &[]).await, "mkfs.xfs mount: mounted");
    assert_eq!(stage(directory, finding("TYPE=xfs"), "one", &[]).await, "blkid mount: mounted");
}
