//! The last lines of a container's log.

use std::io::{self, Read, Seek, SeekFrom};

use offload::fs::File;

/// How much of the file is read. A record holds up to 16 KiB, which Docker's JSON escapes can make six times as long.
const WINDOW_BYTES: u64 = 128 << 10;
const MAX_LINES: usize = 50;
const MAX_LINE_BYTES: usize = 1000;
const MAX_BYTES: usize = 8 << 10;

pub(super) fn read(mut file: &File) -> io::Result<String> {
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(WINDOW_BYTES)))?;
    let mut window = Vec::new();
    file.take(WINDOW_BYTES).read_to_end(&mut window)?;
    Ok(last_lines(&crate::log_reader::strip_prefixes(&String::from_utf8_lossy(&window))))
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
