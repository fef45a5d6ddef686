//! What a monitor and the runtime exchange. The monitor program compiles this file too, so it uses only `std`.
//!
//! Stored data: a monitor outlives upgrades, so a runtime must understand the monitors of all earlier releases. Never
//! change the meaning of a frame or of a status field.

/// The monitor's socket, in the directory of its process.
pub const SOCKET_FILE: &str = "monitor.sock";
/// The last [`Status`], in the same directory.
pub const STATUS_FILE: &str = "status";
/// Where the OCI runtime is to write the process's PID, in the same directory.
pub const PID_FILE: &str = "pid";
/// The limit on a frame's payload.
pub const MAX_PAYLOAD: usize = 32 << 10;

const STATUS_FORMAT: &str = "1";
/// A frame's kind, and the length of its payload.
const HEADER_BYTES: usize = 3;

/// The kinds of frames.
pub mod kind {
    /// From the monitor: a `Status`. It is the first frame of a connection, and the last one.
    pub const STATUS: u8 = 1;
    /// From the monitor: standard output, or the terminal's output.
    pub const STDOUT: u8 = 2;
    /// From the monitor: standard error.
    pub const STDERR: u8 = 3;
    /// From the monitor: the response to `SIGNAL` or `REOPEN_LOG`. It is empty, or an error message.
    pub const RESPONSE: u8 = 4;
    /// Subscribes to output. If the payload is `[1]`, standard input is closed when this client disconnects.
    pub const ATTACH: u8 = 5;
    /// Standard input.
    pub const STDIN: u8 = 6;
    /// Closes standard input.
    pub const CLOSE_STDIN: u8 = 7;
    /// The terminal's width and height, as big-endian 16-bit numbers.
    pub const RESIZE: u8 = 8;
    /// Sends the signal whose number is the payload.
    pub const SIGNAL: u8 = 9;
    /// Opens the log file again, after rotation.
    pub const REOPEN_LOG: u8 = 10;
    /// From the monitor of an exec: a `Status`, as soon as the command has exited. Its children may still write.
    pub const COMMAND_EXITED: u8 = 11;
    /// Discards an exec's further output, and keeps it open even if this client disconnects.
    pub const DISCARD_OUTPUT: u8 = 12;
}

/// One message.
#[derive(Debug, PartialEq, Eq)]
pub struct Frame {
    /// One of [`kind`].
    pub kind: u8,
    /// Its content.
    pub payload: Vec<u8>,
}

/// Appends a frame to `buffer`. The payload must not exceed [`MAX_PAYLOAD`].
pub fn put_frame(buffer: &mut Vec<u8>, kind: u8, payload: &[u8]) {
    assert!(payload.len() <= MAX_PAYLOAD);
    buffer.push(kind);
    buffer.extend((payload.len() as u16).to_be_bytes());
    buffer.extend(payload);
}

/// Removes the first frame from `buffer`, if it is complete.
pub fn take_frame(buffer: &mut Vec<u8>) -> Option<Frame> {
    let [kind, high, low] = *buffer.first_chunk::<HEADER_BYTES>()?;
    let end = HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
    let payload = buffer.get(HEADER_BYTES..end)?.to_vec();
    buffer.drain(..end);
    Some(Frame { kind, payload })
}

/// The state of a monitored process. Times are nanoseconds since the epoch, and zero until the event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// Its PID.
    pub pid: i32,
    /// When it started.
    pub started_at: i64,
    /// When it exited or failed to start.
    pub finished_at: i64,
    /// Its exit code, or 128 plus the number of the signal that killed it.
    pub exit_code: i32,
    /// The kernel killed a process of its cgroup for lack of memory.
    pub oom_killed: bool,
    /// Why it failed to start, or why its real exit code is unknown.
    pub error: String,
}

impl Status {
    /// The exit code of a process that failed to start, as in containerd.
    pub const START_ERROR_CODE: i32 = 128;

    /// Whether it has exited or failed to start.
    #[must_use]
    pub fn has_finished(&self) -> bool {
        self.finished_at != 0
    }

    /// A line of numbers, followed by the error.
    #[must_use]
    pub fn encode(&self) -> String {
        let Self { pid, started_at, finished_at, exit_code, oom_killed, error } = self;
        format!("{STATUS_FORMAT} {pid} {started_at} {finished_at} {exit_code} {oom_killed}\n{error}")
    }

    /// The inverse of [`Status::encode`].
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (line, error) = str::from_utf8(bytes).ok()?.split_once('\n')?;
        let mut fields = line.split(' ');
        if fields.next()? != STATUS_FORMAT {
            return None;
        }

        Some(Self {
            pid: fields.next()?.parse().ok()?,
            started_at: fields.next()?.parse().ok()?,
            finished_at: fields.next()?.parse().ok()?,
            exit_code: fields.next()?.parse().ok()?,
            oom_killed: fields.next()?.parse().ok()?,
            error: error.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_frame_of_format_1_is_read_once_it_is_complete() {
        let mut buffer = b"\x01\x00\x151 42 10 20 137 true\n".to_vec();
        assert_eq!(take_frame(&mut buffer), None);
        buffer.extend(b"x\x02");
        let frame = take_frame(&mut buffer).unwrap();
        assert_eq!(buffer, [2]);
        assert_eq!(frame.kind, kind::STATUS);
        let error = "x".to_owned();
        let expected =
            Status { pid: 42, started_at: 10, finished_at: 20, exit_code: 137, oom_killed: true, error };
        assert_eq!(expected.encode().as_bytes(), frame.payload);
        assert_eq!(Status::decode(&frame.payload), Some(expected));
    }
}
