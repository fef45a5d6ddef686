//! The last lines of a container's log.

use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;

use jiff::Timestamp;
use offload::fs::File;

use crate::containers::log_rotation;
use crate::shared::log_reader;

/// How much of the log is read: the second amount only if long lines fill the first.
const WINDOWS: [u64; 2] = [64 << 10, 1 << 20];
const MAX_LINES: usize = 50;
const MAX_LINE_BYTES: usize = 1000;
const MAX_BYTES: usize = 8 << 10;

/// A log that stays readable when its files are removed.
pub(super) struct OpenLog {
    current: File,
    /// It has the last lines if the container has written little since a rotation.
    rotated: Option<File>,
}

impl OpenLog {
    pub fn open(path: &Path) -> io::Result<OpenLog> {
        Ok(OpenLog { current: File::open(path)?, rotated: log_rotation::open_newest_rotated(path)? })
    }

    /// Its last lines, without those from before `since`.
    pub fn tail(&self, since: Option<Timestamp>) -> io::Result<String> {
        let mut kept = String::new();
        for window in WINDOWS {
            let end = self.read_end(window)?;
            let text = log_reader::strip_prefixes(&String::from_utf8_lossy(&end), since);
            kept = last_lines(&text);

            // The first line in a window may lack its start.
            let is_whole_log = (end.len() as u64) < window;
            if is_whole_log || kept.lines().count() < text.lines().count() {
                break;
            }
        }
        Ok(kept)
    }

    fn read_end(&self, bytes: u64) -> io::Result<Vec<u8>> {
        let newer = read_end_of_file(&self.current, bytes)?;
        let Some(rotated) = &self.rotated else { return Ok(newer) };

        let mut end = read_end_of_file(rotated, bytes - newer.len() as u64)?;
        end.extend(newer);
        Ok(end)
    }
}

fn read_end_of_file(mut file: &File, bytes: u64) -> io::Result<Vec<u8>> {
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(bytes)))?;
    let mut end = Vec::new();
    file.take(bytes).read_to_end(&mut end)?;
    Ok(end)
}

/// A long line loses its end, so that it does not take the place of all others.
fn last_lines(log: &str) -> String {
    let mut lines = Vec::new();
    let mut bytes = 0;
    for line in log.lines().rev().take(MAX_LINES) {
        let kept = &line[..line.floor_char_boundary(MAX_LINE_BYTES)];
        let line = if kept.len() < line.len() { format!("{kept}...\n") } else { format!("{kept}\n") };

        bytes += line.len();
        if bytes > MAX_BYTES {
            break;
        }
        lines.push(line);
    }

    lines.reverse();
    lines.concat()
}
