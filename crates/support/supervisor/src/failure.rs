//! How a supervised process fails.

use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use offload::fs::File;

use crate::Supervised;

const LOG_TAIL_BYTES: u64 = 16 << 10;
const MAX_QUOTED_CHARS: usize = 500;

/// A failure of one process.
#[derive(Debug, thiserror::Error)]
#[error("{name} {kind}")]
pub struct Failure {
    /// The name of the process.
    pub name: &'static str,
    /// What has happened.
    pub kind: FailureKind,
}

/// What has happened to a process.
#[derive(Debug, thiserror::Error)]
pub enum FailureKind {
    /// It could not be found or started.
    #[error("cannot be started: {0:#}")]
    Start(anyhow::Error),
    /// It has exited.
    #[error("exited; see {}, which ends with: {explanation}", log.display())]
    Exited {
        /// Its log file.
        log: PathBuf,
        /// Its last message.
        explanation: String,
    },
    /// It hung, and was killed.
    #[error("did not respond for {seconds} s ({probe_error}), and was killed; see {}", log.display())]
    Hung {
        /// How long it was silent.
        seconds: u32,
        /// The error of the last probe.
        probe_error: String,
        /// Its log file.
        log: PathBuf,
    },
    /// One of its files was deleted.
    #[error("has lost its file {}", .0.display())]
    LostFile(PathBuf),
    /// It hangs or is outdated, and is still there.
    #[error("cannot be replaced: {0:#}")]
    Stuck(anyhow::Error),
}

impl FailureKind {
    /// The process is not its supervisor's child, so only its log says why it has exited.
    pub(crate) fn exited(process: &dyn Supervised) -> Self {
        let log = process.log_file();
        let explanation = process.explain_exit().unwrap_or_else(|| match log_tail(&log) {
            Ok(tail) => last_message(&tail),
            Err(error) => format!("({error})"),
        });
        Self::Exited { log, explanation }
    }
}

fn log_tail(path: &Path) -> io::Result<String> {
    let mut log = File::open(path)?;
    log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(LOG_TAIL_BYTES)))?;

    let mut tail = Vec::new();
    log.take(LOG_TAIL_BYTES).read_to_end(&mut tail)?;
    Ok(String::from_utf8_lossy(&tail).into_owned())
}

/// The last line that is not part of a stack trace, which is indented.
fn last_message(log: &str) -> String {
    let line = log.lines().rfind(|line| line.starts_with(|first: char| !first.is_whitespace()));
    let printable = line.unwrap_or("(nothing)").chars().filter(|character| !character.is_control());
    printable.take(MAX_QUOTED_CHARS).collect()
}
