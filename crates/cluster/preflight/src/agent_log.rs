//! Repeats the errors of a server's agent in the server's own log. The agent outlives the server and its terminal, so it
//! logs to a file.

use std::collections::VecDeque;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use host::notify::Watch;
use offload::fs::File;
use serde_json::{Map, Value};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The most that is read at once. Of a larger burst only the end is repeated.
const MAX_READ_BYTES: u64 = 256 << 10;
const MAX_MESSAGE_CHARS: usize = 2000;
/// An agent that fails in a loop has its error repeated this often.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
/// The most messages within `REPEAT_INTERVAL`.
const MAX_MESSAGES: usize = 100;

/// Follows the agent's log from the end that it had when it was opened.
#[derive(Debug)]
struct AgentLog {
    path: PathBuf,
    watch: Watch,
    /// The file that was last read.
    inode: u64,
    /// The end of its last complete line.
    offset: u64,
    recent: VecDeque<(Instant, String)>,
}

/// Repeats what the agent logs from this call on, until shutdown. A log that cannot be followed does not stop the server.
pub fn relay(
    data_dir: &Path,
    shutdown: CancellationToken,
) -> impl Future<Output = anyhow::Result<()>> + use<> {
    let path = data_dir.join("agent/agent.log");
    let log = AgentLog::open(&path);

    async move {
        if let Some(Err(error)) = shutdown.run_until_cancelled(async { log?.follow().await }).await {
            tracing::warn!(%error, path = %path.display(), "failed to follow the agent's log; its errors appear only there");
        }
        shutdown.cancelled().await;
        Ok(())
    }
}

impl AgentLog {
    fn open(path: &Path) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            offload::fs::create_dir_all(directory)?;
        }
        let metadata = File::options().create(true).append(true).mode(0o600).open(path)?.metadata()?;

        let watch = Watch::of_log(path)?;
        Ok(Self {
            path: path.to_owned(),
            watch,
            inode: metadata.ino(),
            offset: metadata.len(),
            recent: VecDeque::new(),
        })
    }

    async fn follow(mut self) -> io::Result<()> {
        loop {
            self.watch.changed().await?;
            // In place, a slow read would move one of the server's workers, which costs memory (ADR 46).
            let (errors, log) = small_code::spawn_blocking(move || (self.new_errors(), self)).await?;
            self = log;
            for message in errors? {
                tracing::error!(target: "skiff", log = %self.path.display(), "agent: {message}");
            }
        }
    }

    fn new_errors(&mut self) -> io::Result<Vec<String>> {
        let mut file = match File::open(&self.path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            file => file?,
        };

        let metadata = file.metadata()?;
        if metadata.ino() != self.inode {
            self.watch = Watch::of_log(&self.path)?;
        }
        // The log was replaced or truncated.
        if metadata.ino() != self.inode || metadata.len() < self.offset {
            self.inode = metadata.ino();
            self.offset = 0;
        }

        let start = self.offset.max(metadata.len().saturating_sub(MAX_READ_BYTES));
        file.seek(SeekFrom::Start(start))?;
        let mut bytes = Vec::new();
        file.take(MAX_READ_BYTES).read_to_end(&mut bytes)?;

        // A line that is still being written is read next time.
        let complete_bytes = bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        bytes.truncate(complete_bytes);
        let partial_lines = usize::from(start > self.offset);
        self.offset = start + bytes.len() as u64;

        let mut errors = Vec::new();
        for line in String::from_utf8_lossy(&bytes).lines().skip(partial_lines) {
            let Some(error) = error_of(line) else { continue };
            let message: String = error.chars().take(MAX_MESSAGE_CHARS).collect();
            if self.record_if_due(&message) {
                errors.push(message);
            }
        }
        Ok(errors)
    }

    /// Whether the message may be logged now. If so, it counts against the limits.
    fn record_if_due(&mut self, message: &str) -> bool {
        self.recent.retain(|(at, _)| at.elapsed() < REPEAT_INTERVAL);

        let due = self.recent.len() < MAX_MESSAGES && self.recent.iter().all(|(_, known)| known != message);
        if due {
            self.recent.push_back((Instant::now(), message.to_owned()));
        }
        due
    }
}

/// The message of an ERROR record, or a line that is no record: a panic, a usage error, or the rest of a fatal error.
fn error_of(line: &str) -> Option<String> {
    match serde_json::from_str::<Value>(line) {
        Ok(Value::Object(record)) if record.contains_key("ts") => error_of_json(&record),
        _ => error_of_text(line).map(str::to_owned),
    }
}

/// The text that the record would have had in the text format.
fn error_of_json(record: &Map<String, Value>) -> Option<String> {
    let text = |key: &str| record.get(key).and_then(Value::as_str).unwrap_or_default();
    let mut message = match (text("level"), text("logger")) {
        ("error", "skiff") => text("msg").to_owned(),
        ("error", logger) if logger != "preflight" => format!("{logger}: {}", text("msg")),
        _ => return None,
    };

    for (key, value) in record {
        if !["ts", "caller", "logger", "level", "msg"].contains(&key.as_str()) {
            message += &format!(" {key}={value}");
        }
    }
    Some(message)
}

fn error_of_text(line: &str) -> Option<&str> {
    match split_level_and_message(line) {
        // The server has run the same checks.
        Some(("ERROR", message)) if message.starts_with("preflight:") => None,
        Some(("ERROR", message)) => Some(message.strip_prefix("skiff: ").unwrap_or(message)),
        Some(("WARN" | "INFO" | "DEBUG" | "TRACE", _)) => None,
        _ if line.trim().is_empty() => None,
        _ => Some(line),
    }
}

/// Splits a record of the form `TIME LEVEL MESSAGE`.
fn split_level_and_message(line: &str) -> Option<(&str, &str)> {
    let (time, rest) = line.split_once(' ')?;
    if !time.ends_with('Z') {
        return None;
    }
    rest.trim_start().split_once(' ')
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[tokio::test]
    async fn new_errors_are_repeated_once_and_only_when_complete() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("agent.log");
        let append = |text: &str| {
            let mut file = File::options().create(true).append(true).open(&path).expect("opened");
            file.write_all(text.as_bytes()).expect("written");
        };
        append("00:00Z ERROR skiff: of an earlier run\n");
        let mut log = AgentLog::open(&path).expect("opened");
        append(
            "00:01Z  INFO kubelet: ERROR in a message\n00:02Z ERROR preflight: known\n00:03Z ERROR skiff: no ",
        );
        assert!(log.new_errors().expect("read").is_empty());
        append("port\n00:04Z ERROR skiff: no port\nthread 'main' panicked\n");
        assert_eq!(log.new_errors().expect("read"), ["no port", "thread 'main' panicked"]);
        std::fs::write(&path, "00:05Z ERROR dns: truncated\n").expect("written");
        assert_eq!(log.new_errors().expect("read"), ["dns: truncated"]);
    }

    #[test]
    fn only_errors_of_a_json_log_are_repeated() {
        let record = |level: &str, logger: &str| {
            error_of(&format!(
                r#"{{"ts":1.5,"logger":"{logger}","level":"{level}","msg":"failed","err":"no port"}}"#
            ))
        };
        assert_eq!(record("error", "dns").as_deref(), Some(r#"dns: failed err="no port""#));
        assert_eq!(record("error", "skiff").as_deref(), Some(r#"failed err="no port""#));
        assert_eq!((record("warn", "dns"), record("error", "preflight")), (None, None));
    }
}
