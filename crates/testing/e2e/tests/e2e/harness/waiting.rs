//! Waits for other processes at little cost. Starting kubectl takes 50 ms of CPU time, so a few tests that poll it
//! quickly keep a machine busy.

#![expect(clippy::disallowed_methods, reason = "the processes under test run on the real clock")]

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const MIN_INTERVAL: Duration = Duration::from_millis(200);
const MAX_INTERVAL: Duration = Duration::from_millis(1500);

/// Ends each value that a watch prints. A value may have several lines.
pub const SEPARATOR: u8 = 0x1e;

/// Calls `done` less and less often until it returns true. Returns false after the timeout.
pub fn poll(seconds: u64, mut done: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !done() {
        let waited = start.elapsed();
        if waited.as_secs() >= seconds {
            return false;
        }
        std::thread::sleep((waited / 3).clamp(MIN_INTERVAL, MAX_INTERVAL));
    }
    true
}

/// Runs an nsenter command that prints values until `wanted` accepts one. Returns its standard error if it exits first.
pub fn watch(mut command: Command, mut wanted: impl FnMut(&str) -> bool) -> Result<(), String> {
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("the watch starts");

    let mut values = BufReader::new(child.stdout.take().expect("a pipe")).split(SEPARATOR);
    let found = values.any(|value| wanted(String::from_utf8_lossy(&value.expect("output")).trim_end()));
    if found {
        // nsenter has forked, and must live to reap its child. pkill finds none if the watch has just ended.
        let status =
            Command::new("pkill").args(["--signal", "9", "--parent", &child.id().to_string()]).status();
        assert!(matches!(status.expect("pkill starts").code(), Some(0 | 1)), "pkill failed");
    }

    let output = child.wait_with_output().expect("the watch ends");
    if found { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}
