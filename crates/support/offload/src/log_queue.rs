//! Writes a daemon's log from a thread of its own. Standard error may be a pipe that nobody reads, or a file on a frozen disk.
//!
//! The queue is bounded. When it is full the oldest records are dropped, because the last ones explain an exit.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The writer may hold as much again. Both take memory only while the output is behind.
const MAX_QUEUED_BYTES: usize = 512 << 10;
/// How long an exit waits for the output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

static STDERR: OnceLock<Arc<Queue>> = OnceLock::new();

/// Formats the record that says how many were dropped.
pub type GapNotice = fn(u64) -> String;

/// From now on, [`write()`] does not wait for standard error.
pub fn start(gap_notice: GapNotice) -> io::Result<()> {
    let queue = Queue::start(io::stderr(), gap_notice)?;
    STDERR.set(queue).map_err(|_| io::Error::other("the log's writer runs already"))
}

/// Writes a record to standard error. Before [`start`], as in a command that a person has typed, it does so at once.
pub fn write(record: &[u8]) -> io::Result<()> {
    let Some(queue) = STDERR.get() else { return io::stderr().write_all(record) };
    queue.push(record);
    Ok(())
}

/// Waits for the queued records, for a few seconds at most. Call it before the process exits or executes another program.
pub fn flush() {
    if let Some(queue) = STDERR.get() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

#[derive(Default)]
struct State {
    records: VecDeque<Box<[u8]>>,
    bytes: usize,
    /// How many were dropped before the first of `records`.
    dropped: u64,
    is_writing: bool,
    /// A flush has timed out, and the writer is still at the same records.
    is_stalled: bool,
}

#[derive(Default)]
struct Queue {
    state: Mutex<State>,
    filled: Condvar,
    written: Condvar,
}

impl Queue {
    fn start(output: impl Write + Send + 'static, gap_notice: GapNotice) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let source = queue.clone();
        std::thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || source.copy_to(output, gap_notice))?;
        Ok(queue)
    }

    fn push(&self, record: &[u8]) {
        if record.is_empty() {
            return;
        }

        let mut state = self.state.lock();
        while state.bytes + record.len() > MAX_QUEUED_BYTES
            && let Some(oldest) = state.records.pop_front()
        {
            state.bytes -= oldest.len();
            state.dropped += 1;
        }
        state.bytes += record.len();
        state.records.push_back(record.into());
        self.filled.notify_one();
    }

    fn flush(&self, timeout: Duration) {
        let mut state = self.state.lock();
        // Each contained panic flushes, and only the first should wait for the same stall.
        let is_worth_waiting =
            |state: &mut State| !state.is_stalled && (state.is_writing || !state.records.is_empty());
        if self.written.wait_while_for(&mut state, is_worth_waiting, timeout).timed_out() {
            state.is_stalled = true;
        }
    }

    fn copy_to(&self, mut output: impl Write, gap_notice: GapNotice) {
        // Records that the output has refused, as a full disk does, count as dropped too.
        let mut lost = 0;
        loop {
            let (dropped, records) = self.take_records();
            lost += dropped;

            // One write for each record, so that those of other processes cannot get into its middle.
            for record in records {
                if lost > 0 && output.write_all(gap_notice(lost).as_bytes()).is_ok() {
                    lost = 0;
                }
                if output.write_all(&record).is_err() {
                    lost += 1;
                }
            }
        }
    }

    /// Waits for records. Returns them, and how many were dropped before them.
    fn take_records(&self) -> (u64, VecDeque<Box<[u8]>>) {
        let mut state = self.state.lock();
        state.is_writing = false;
        state.is_stalled = false;
        self.written.notify_all();

        self.filled.wait_while(&mut state, |state| state.records.is_empty());
        let taken = std::mem::replace(&mut *state, State { is_writing: true, ..State::default() });
        (taken.dropped, taken.records)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    fn gap_notice(count: u64) -> String {
        format!("dropped {count}\n")
    }

    #[test]
    fn a_full_pipe_holds_nobody_up_and_every_record_is_written_or_counted() {
        const RECORDS: u64 = 50_000;
        let (reader, writer) = io::pipe().expect("a pipe");
        let queue = Queue::start(writer, gap_notice).expect("a thread");

        for number in 0..RECORDS {
            queue.push(format!("{number:0100}\n").as_bytes());
        }
        queue.flush(Duration::from_millis(10));
        assert!(queue.state.lock().bytes <= MAX_QUEUED_BYTES);

        let mut next = 0;
        let mut gaps = 0;
        let mut lines = BufReader::new(reader).lines();
        while next < RECORDS {
            let line = lines.next().expect("the last record is kept").expect("text");
            if let Some(count) = line.strip_prefix("dropped ") {
                next += count.parse::<u64>().expect("a count");
                gaps += 1;
            } else {
                assert_eq!(line.parse(), Ok(next));
                next += 1;
            }
        }
        assert!(gaps > 0);
    }

    /// Refuses writes while it has no buffer.
    #[derive(Clone, Default)]
    struct Disk(Arc<Mutex<Option<Vec<u8>>>>);

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().as_mut().ok_or(io::ErrorKind::StorageFull)?.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn records_that_a_full_disk_refused_are_counted() {
        let disk = Disk::default();
        let queue = Queue::start(disk.clone(), gap_notice).expect("a thread");
        queue.push(b"one\n");
        queue.push(b"two\n");
        queue.flush(Duration::from_secs(60));

        *disk.0.lock() = Some(Vec::new());
        queue.push(b"three\n");
        queue.flush(Duration::from_secs(60));

        assert_eq!(disk.0.lock().as_deref(), Some(&b"dropped 2\nthree\n"[..]));
    }
}
