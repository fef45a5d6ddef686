//! The message in a terminated container's status.

use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use cri::messages::{ContainerState, ContainerStatus};
use offload::PathExt;

const PATH_ANNOTATION: &str = "io.kubernetes.container.terminationMessagePath";
const POLICY_ANNOTATION: &str = "io.kubernetes.container.terminationMessagePolicy";
/// Upstream's limits for a message from the file, and for one from the log.
const FILE_BYTES: usize = 4096;
const LOG_BYTES: usize = 2048;
const LOG_LINES: usize = 80;
/// How much of the log file is read. A record holds up to 16 KiB, which Docker's JSON escapes can make six times as long.
const LOG_WINDOW: usize = 128 << 10;

/// The runtime's message, followed by the termination file or, if the policy allows it, by the end of the log.
/// See upstream's `getTerminationMessage`.
pub(crate) fn read(status: &ContainerStatus) -> String {
    if status.state() != ContainerState::ContainerExited {
        return String::new();
    }

    let path = status.annotations.get(PATH_ANNOTATION).map(String::as_str).unwrap_or_default();
    let mount = status.mounts.iter().find(|mount| !path.is_empty() && mount.container_path == path);
    let mut message =
        mount.map(|mount| read_tail(Path::new(&mount.host_path), FILE_BYTES)).unwrap_or_default();

    let policy = status.annotations.get(POLICY_ANNOTATION).map(String::as_str);
    if message.is_empty() && policy == Some("FallbackToLogsOnError") && status.exit_code != 0 {
        let log = crate::shared::log_reader::strip_prefixes(
            &read_tail(Path::new(&status.log_path), LOG_WINDOW),
            None,
        );
        let length: usize = log.split_inclusive('\n').rev().take(LOG_LINES).map(str::len).sum();
        message = log[log.ceil_char_boundary(log.len() - length.min(LOG_BYTES))..].to_owned();
    }

    let separator = if status.message.is_empty() || message.is_empty() { "" } else { ": " };
    format!("{}{separator}{message}", status.message)
}

/// The last `limit` bytes of a file; nothing when it cannot be read.
fn read_tail(path: &Path, limit: usize) -> String {
    String::from_utf8_lossy(&read_tail_bytes(path, limit).unwrap_or_default()).into_owned()
}

fn read_tail_bytes(path: &Path, limit: usize) -> std::io::Result<Vec<u8>> {
    // A pod can mount a `subPath` at its termination message path. A FIFO there would block this thread, and a device
    // would be read with the kubelet's rights. The mount keeps the file from being replaced after the check.
    if !path.is_regular_file() {
        return Ok(Vec::new());
    }

    let mut file = offload::fs::File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(limit as u64)))?;
    let mut bytes = Vec::new();
    file.take(limit as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_from_the_log_keeps_its_bytes() {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let message = |log: &str, runtime: &str| {
            std::fs::write(file.path(), log).expect("written");
            read(&ContainerStatus {
                state: ContainerState::ContainerExited.into(),
                exit_code: 1,
                message: runtime.to_owned(),
                log_path: file.path().to_string_lossy().into_owned(),
                annotations: [(POLICY_ANNOTATION.to_owned(), "FallbackToLogsOnError".to_owned())].into(),
                ..ContainerStatus::default()
            })
        };
        let record = |tag: &str, text: &str| format!("2026-01-01T00:00:00.000000001Z stdout {tag} {text}\n");
        assert_eq!(message(&record("P", "DONE"), ""), "DONE");
        assert_eq!(message(&record("F", "DONE"), "killed"), "killed: DONE\n");
        assert_eq!(message("", "no such file"), "no such file");
        let docker = |text: &str| {
            format!(r#"{{"log":"{text}","stream":"stderr","time":"2026-01-01T00:00:00Z"}}"#) + "\n"
        };
        assert_eq!(message(&docker(r"DONE\n"), ""), "DONE\n");
        assert_eq!(message(&docker(&r"\u003c".repeat(16 << 10)), ""), "<".repeat(LOG_BYTES));
        let line = "x".repeat(20);
        assert_eq!(message(&record("F", &line).repeat(999), ""), format!("{line}\n").repeat(LOG_LINES));
        assert_eq!(message(&record("P", &"y".repeat(9000)), ""), "y".repeat(LOG_BYTES));
    }

    #[test]
    fn a_device_is_not_read() {
        assert_eq!(read_tail(Path::new("/dev/zero"), 8), "");
    }
}
