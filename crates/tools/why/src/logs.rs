//! Reads the end of a container's log, and finds the line that matters.

use api_machinery::untrusted_json;

use crate::evidence::Request;
use crate::explanation::Cause;
use crate::subject::ContainerSubject;
use crate::text::{Quoted, Text};

/// Enough to reach the message above a long stack trace.
const TAIL_LINES: usize = 400;
const MAX_LOG_BYTES: &str = "131072";
/// Of a container that seems healthy, only what it keeps saying matters.
const RECENT_LINES: &str = "4";
const RECENT_SECONDS: &str = "90";
const MAX_QUOTED_CHARACTERS: usize = 400;
/// Only so much of a line or a message is searched.
const MAX_SEARCHED_BYTES: usize = 4 << 10;

/// Words of a failed connection, in lower case.
pub const CONNECTION_ERRORS: [&str; 24] = [
    "refused",
    "timed out",
    "timeout",
    "timedout",
    "bad address",
    "no such host",
    "resolve",
    "nxdomain",
    "enotfound",
    "eai_again",
    "unknownhost",
    "unknown host",
    "service not known",
    "name resolution",
    "host not found",
    "translate host",
    "unreachable",
    "no route",
    "t connect",
    "t reach",
    "to connect",
    "not reachable",
    "can't find",
    "no servers could",
];
/// Words that say what is wrong, and not only that something is.
const SPECIFIC: [&str; 24] = [
    "denied",
    "not permitted",
    "no such file",
    "not found",
    "read-only",
    "in use",
    "not set",
    "must be",
    "required",
    "missing",
    "invalid",
    "unknown",
    "unrecognized",
    "unexpected",
    "forbidden",
    "unauthorized",
    "authentication",
    "no space",
    "out of memory",
    "outofmemory",
    "a directory",
    "does not exist",
    "no module",
    "x509",
];
const FATAL: [&str; 6] = ["fatal", "panic:", "emerg", "critical", "caused by", "uncaught"];
const ERROR: [&str; 8] =
    ["error", "exception", "fail", "cannot ", "can't ", "could not", "couldn't", "unable to"];
/// Words of lines that only announce the end.
const EPILOGUE: [&str; 7] =
    ["shutting down", "exiting", "exit code", "exit status", "npm err", "see above", "--help"];
const HARMLESS_LEVELS: [&str; 6] = ["info", "debug", "trace", "notice", "warn", "warning"];

/// Which part of a log to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The end of the last run that has exited.
    LastExit,
    /// The end of the current run.
    Current,
    /// The last few lines of the current run, if they are recent.
    Recent,
}

/// The lines of a log, without empty ones and colours.
#[derive(Default)]
pub struct Log {
    lines: Vec<String>,
}

impl Log {
    pub fn read(container: &ContainerSubject<'_>, part: Part) -> Log {
        let pod = container.pod;
        let Some(request) = Request::log(pod.namespace(), pod.name(), container.name()) else {
            return Log::default();
        };

        let request = request.with("limitBytes", MAX_LOG_BYTES);
        let read = |request| Some(Log::parse(pod.snapshot.evidence.get(request)?.as_str()?));
        if part == Part::Recent {
            return read(request.with("tailLines", RECENT_LINES).with("sinceSeconds", RECENT_SECONDS))
                .unwrap_or_default();
        }

        let current = request.with("tailLines", &TAIL_LINES.to_string()).needed_as("logs");
        if part == Part::Current {
            return read(current).unwrap_or_default();
        }

        // A crashing container may have been restarted since its status was read, and have printed nothing yet.
        let previous = current.clone().with("previous", "true");
        let [first, second] =
            if container.running_seconds().is_some() { [previous, current] } else { [current, previous] };
        match read(first) {
            Some(log) if log.lines.is_empty() && container.restarts() > 0 => read(second).unwrap_or_default(),
            log => log.unwrap_or_default(),
        }
    }

    fn parse(text: &str) -> Log {
        let last = text.lines().rev().take(TAIL_LINES).map(|line| without_colours(start_of(line)));
        let mut lines: Vec<String> = last.filter(|line| !line.trim().is_empty()).collect();
        lines.reverse();
        Log { lines }
    }

    /// The line that best says what went wrong, if any reports an error. Of equal ones it is the last.
    pub fn error(&self) -> Option<&str> {
        let best = self.lines.iter().max_by_key(|line| score(line))?;
        (score(best) > 0).then(|| best.trim())
    }

    /// The error, or else the last line.
    pub fn key_line(&self) -> Option<&str> {
        self.error().or_else(|| self.lines.last().map(|line| line.trim()))
    }

    /// Whether one of its last two lines is an error. If more follows, the application has recovered.
    pub fn ends_with_error(&self) -> bool {
        match self.lines.as_slice() {
            [.., last] if reports_error(last) => true,
            [.., before, last] => {
                reports_error(before)
                    && !mentions(last, &["connected", "ready", "success", "listening", "started"])
            }
            _ => false,
        }
    }

    /// Whether more than one line reports an error.
    pub fn repeats_errors(&self) -> bool {
        self.lines.iter().filter(|line| reports_error(line)).nth(1).is_some()
    }

    /// The last lines that report a failed connection.
    pub fn connection_errors(&self) -> Vec<&str> {
        let last = self.lines.iter().rev().take(4).map(String::as_str);
        self.error().into_iter().chain(last).filter(|line| mentions(line, &CONNECTION_ERRORS)).collect()
    }

    /// The key line as a cause.
    pub fn quote(&self) -> Option<Cause> {
        let line = self.key_line()?;
        // Of a Status of the API server, only the message matters.
        let status = untrusted_json::from_str::<serde_json::Value>(line)
            .ok()
            .filter(|parsed| parsed["kind"] == "Status");
        let line = status.as_ref().and_then(|status| status["message"].as_str()).unwrap_or(line);

        let start: String = line.chars().take(MAX_QUOTED_CHARACTERS).collect();
        let rest = if start.len() < line.len() { "..." } else { "" };
        let verb = Text::from(if self.error().is_some() { "says" } else { "ends with" });
        Some(Cause::new(text!("its log {}: {}", verb, Quoted::new(&(start + rest)))))
    }
}

/// The part of a line or a message that rules search.
pub fn start_of(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_SEARCHED_BYTES)]
}

/// Whether a text has one of these words, which are in lower case.
pub fn mentions(text: &str, words: &[&str]) -> bool {
    let text = start_of(text).to_lowercase();
    words.iter().any(|word| has_word(&text, word))
}

/// Settings and counts of zero, such as `timeout=30s` and `0 failed`, report no error.
fn has_word(text: &str, word: &str) -> bool {
    text.match_indices(word).any(|(start, _)| {
        let rest = text[start + word.len()..].trim_start_matches(char::is_alphabetic);
        let value = rest.strip_prefix(['=', ':']).map(str::trim_start).unwrap_or_default();
        let is_setting = word == "timeout" && value.starts_with(|letter: char| letter.is_ascii_digit());
        let is_zero = text[..start].ends_with(" 0 ")
            || text[..start].ends_with(" no ")
            || value.split([' ', ',']).next() == Some("0");
        let is_count = is_zero && ["error", "fail"].contains(&word);
        !is_setting && !is_count
    })
}

fn reports_error(line: &str) -> bool {
    score(line) > 0 || mentions(line, &CONNECTION_ERRORS)
}

/// How well a line says what went wrong, from 0 for not at all.
fn score(line: &str) -> u8 {
    let lower = line.to_lowercase();
    let has = |words: &[&str]| words.iter().any(|word| has_word(&lower, word));

    // Stack frames and the options in a usage text are indented.
    let is_indented = line.starts_with(char::is_whitespace);
    let frames = ["at ", "file ", "from ", "raise ", "throw ", "/", "-"];
    if is_indented && frames.iter().any(|start| lower.trim_start().starts_with(start)) {
        return 0;
    }

    let is_fatal = has(&FATAL);
    let is_error = is_fatal || has(&ERROR);
    let is_specific = has(&SPECIFIC) || has(&CONNECTION_ERRORS);
    let words = lower.split(|letter: char| !letter.is_ascii_alphabetic()).filter(|word| word.len() > 1);
    if words.take(4).any(|word| HARMLESS_LEVELS.contains(&word)) {
        return u8::from(is_error && is_specific);
    }

    let names_something = line.contains(['\'', '"', '/', '(']);
    match (is_error, is_specific) {
        (false, false) => 0,
        (true, false) if is_indented || has(&EPILOGUE) => 1,
        (true, false) if is_fatal && !has(&["failed to start", "startup failed", "abort"]) => 4,
        (true, true) if is_fatal => 5,
        (_, true) if names_something && (is_error || has(&CONNECTION_ERRORS)) => 4,
        (true, true) => 3,
        _ => 2,
    }
}

fn without_colours(line: &str) -> String {
    let mut parts = line.split("\u{1b}[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest = part.trim_start_matches(|letter: char| letter.is_ascii_digit() || letter == ';');
        plain.push_str(rest.strip_prefix('m').unwrap_or(part));
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_line_is_the_most_specific_error() {
        for (log, expected) in [
            ("Traceback:\n  File \"a.py\"\n    raise KeyError(key)\nKeyError: 'URL'", "KeyError: 'URL'"),
            (
                "Exception: no bean\n\tat a.ErrorHandler\nCaused by: bad driver\n\tat b\nINFO stopped",
                "Caused by: bad driver",
            ),
            (
                "WARN cache not found\n\u{1b}[31mERROR\u{1b}[0m bad key\nexiting with an error",
                "ERROR bad key",
            ),
            ("error: plugin not found\nFATAL: licence expired", "FATAL: licence expired"),
            ("12 passed, 0 failed, errors=0, timeout=30s\nbye", "bye"),
            ("starting\ndone\n\n", "done"),
        ] {
            assert_eq!(Log::parse(log).key_line(), Some(expected));
        }
    }
}
