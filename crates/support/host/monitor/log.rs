//! A container's log in the CRI's format: `TIME STREAM TAG TEXT`. The tag is `F` at the end of a line, and `P` otherwise.

use std::fs::{File, OpenOptions};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::system;

/// Longer lines are split into several records, as by containerd.
const MAX_RECORD_BYTES: usize = 16 << 10;

#[derive(Clone, Copy)]
pub enum Stream {
    Stdout,
    Stderr,
}

pub struct Log {
    path: PathBuf,
    file: File,
    /// Each stream's text since its last record.
    unfinished: [Vec<u8>; 2],
    times: RecordTimes,
    is_failing: bool,
}

/// Gives each record of a file a later time than the one before, since collectors drop a line that is not newer than the last.
#[derive(Default)]
struct RecordTimes {
    /// In nanoseconds since the epoch.
    last: i64,
    /// The last whole second that was formatted.
    second: (i64, String),
}

impl RecordTimes {
    /// RFC 3339 in UTC.
    fn next(&mut self, now: i64) -> String {
        self.last = now.max(self.last + 1);
        let second = self.last / 1_000_000_000;
        if self.second.0 != second || self.second.1.is_empty() {
            self.second = (second, format_second(second));
        }
        format!("{}.{:09}Z", self.second.1, self.last % 1_000_000_000)
    }
}

impl Log {
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            file: open_file(path)?,
            unfinished: Default::default(),
            times: RecordTimes::default(),
            is_failing: false,
        })
    }

    pub fn reopen(&mut self) -> io::Result<()> {
        self.file = open_file(&self.path)?;
        // A clock that was set back counts again from the next file on.
        if self.file.metadata()?.len() == 0 {
            self.times = RecordTimes::default();
        }
        Ok(())
    }

    /// Logs output; no bytes mean that the stream is closed. A full disk loses output but does not stop the container.
    pub fn write(&mut self, stream: Stream, bytes: &[u8]) {
        let written = self.try_write(stream, bytes);
        if let Err(error) = &written {
            self.unfinished[stream as usize].clear();
            if !self.is_failing {
                system::report("failed to write the container's log", error);
            }
        }
        self.is_failing = written.is_err();
    }

    fn try_write(&mut self, stream: Stream, bytes: &[u8]) -> io::Result<()> {
        let mut file = BufWriter::new(&self.file);
        if self.is_failing {
            // The last record may have been cut short.
            file.write_all(b"\n")?;
        }

        let now = system::now();
        let mut prefix = || self.times.next(now) + [" stdout", " stderr"][stream as usize];
        write_records(&mut file, &mut prefix, &mut self.unfinished[stream as usize], bytes)?;
        file.flush()
    }
}

fn open_file(path: &Path) -> io::Result<File> {
    let opened = OpenOptions::new().create(true).append(true).mode(0o640).open(path);
    opened.map_err(|error| io::Error::other(format!("failed to open the log {path:?}: {error}")))
}

fn write_records(
    file: &mut impl Write,
    prefix: &mut dyn FnMut() -> String,
    line: &mut Vec<u8>,
    bytes: &[u8],
) -> io::Result<()> {
    // One write for each record, so that the buffer is never flushed in the middle of one.
    let mut write =
        |tag: &[u8], text: &[u8]| file.write_all(&[prefix().as_bytes(), tag, text, b"\n"].concat());
    if bytes.is_empty() && !line.is_empty() {
        return write(b" P ", &std::mem::take(line));
    }

    for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
        line.extend(piece);
        let is_complete = line.pop_if(|byte| *byte == b'\n').is_some();
        if is_complete {
            line.pop_if(|byte| *byte == b'\r');
        }

        while line.len() > MAX_RECORD_BYTES {
            write(b" P ", line.drain(..MAX_RECORD_BYTES).as_slice())?;
        }
        if is_complete {
            write(b" F ", line)?;
            line.clear();
        }
    }
    Ok(())
}

/// The date and the time in UTC, from seconds since the epoch.
fn format_second(seconds: i64) -> String {
    let leap_days = |year: i64| i64::from(year % 4 == 0 && (year % 100 != 0 || year % 400 == 0));

    let mut days = seconds / 86_400;
    let mut year = 1970;
    while days >= 365 + leap_days(year) {
        days -= 365 + leap_days(year);
        year += 1;
    }

    let mut month = 1;
    for length in [31, 28 + leap_days(year), 31, 30, 31, 30, 31, 31, 30, 31, 30] {
        if days < length {
            break;
        }
        days -= length;
        month += 1;
    }

    let time = format!("{:02}:{:02}:{:02}", seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    format!("{year}-{month:02}-{:02}T{time}", days + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_right_at_leap_days_and_the_turn_of_a_year() {
        let format_time = |now| RecordTimes::default().next(now);
        assert_eq!(format_time(1_709_251_199_000_000_007), "2024-02-29T23:59:59.000000007Z");
        assert_eq!(format_time(1_735_689_599_000_000_000), "2024-12-31T23:59:59.000000000Z");
        assert_eq!(format_time(1_735_689_600_000_000_000), "2025-01-01T00:00:00.000000000Z");
    }

    #[test]
    fn times_increase_when_the_clock_stands_still_or_is_set_back() {
        let mut times = RecordTimes::default();
        let written = [1_999_999_998, 1_999_999_998, 5, 3_000_000_000].map(|now| times.next(now));
        let expected = ["01.999999998", "01.999999999", "02.000000000", "03.000000000"];
        assert_eq!(written, expected.map(|seconds| format!("1970-01-01T00:00:{seconds}Z")));
    }

    #[test]
    fn lines_are_joined_across_reads_and_split_at_the_limit() {
        let longest = "x".repeat(MAX_RECORD_BYTES);
        let mut file = Vec::new();
        let mut line = Vec::new();
        for read in ["a", "b\r", "\n\n", &longest, "y\nlast", ""] {
            write_records(&mut file, &mut || "T".to_owned(), &mut line, read.as_bytes()).unwrap();
        }
        assert_eq!(
            String::from_utf8(file).unwrap(),
            format!("T F ab\nT F \nT P {longest}\nT F y\nT P last\n")
        );
    }
}
