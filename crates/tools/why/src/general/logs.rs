//! Reads the end of a container's log, and finds the message that matters.

use api_machinery::untrusted_json;

use crate::explanation::Cause;
use crate::general::log_lines::{self, Level, Role, mentions, start_of};
use crate::general::subject::ContainerSubject;
use crate::snapshot::evidence::Request;
use crate::text::{Quoted, Text};

/// Enough to reach the message above a long stack trace.
const TAIL_LINES: usize = 400;
const MAX_LOG_BYTES: &str = "131072";
/// Of a container that seems healthy, only what it keeps saying matters.
const RECENT_MESSAGES: usize = 4;
const RECENT_LINES: &str = "80";
const RECENT_SECONDS: &str = "90";
const MAX_QUOTED_CHARACTERS: usize = 400;
/// The most lines of one message. An indented dump of settings has any number.
const MAX_MESSAGE_LINES: usize = 12;
/// So many messages on either side of an error may be part of it.
const NEIGHBOURS: usize = 3;

/// Which part of a log to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The end of the last run that has exited.
    LastExit,
    /// The end of the current run.
    Current,
    /// The last few messages of the current run, if they are recent.
    Recent,
}

/// The messages of a log, without empty lines and colours.
#[derive(Default)]
pub struct Log {
    messages: Vec<Message>,
}

/// An error for which rules look for a cause in the container's spec.
#[derive(Clone, Copy, Default)]
pub struct Failure<'a> {
    pub text: &'a str,
    /// See [`Message::frame`].
    pub frame: &'a str,
    /// Whether the container seems healthy. Its errors may then be those of its clients, so a cause counts only if the error
    /// names something of the spec.
    pub needs_match: bool,
    /// Whether it concerns one request to a web server.
    pub is_about_request: bool,
}

/// What a program has written at once: a line, and those that go on with it.
pub struct Message {
    /// Without stack frames.
    lines: Vec<String>,
    /// The line that best says what went wrong.
    key: usize,
    score: u8,
    /// The stack frame just before it, which in Python is the call that has failed.
    pub frame: String,
}

impl Message {
    pub fn key_line(&self) -> &str {
        self.lines[self.key].trim()
    }

    /// What rules search.
    pub fn text(&self) -> String {
        let lines = Vec::from_iter(self.lines.iter().map(|line| log_lines::without_request(line)));
        start_of(&lines.join("\n")).to_owned()
    }

    pub fn level(&self) -> Level {
        log_lines::level(&self.lines[0])
    }

    fn is_failed_connection(&self) -> bool {
        self.lines.iter().any(|line| log_lines::is_failed_connection(line))
    }

    fn reports_error(&self) -> bool {
        self.score > 0 || self.is_failed_connection()
    }

    fn push(&mut self, line: String) {
        let score = log_lines::score(&line);
        if score > self.score {
            self.score = score;
            self.key = self.lines.len();
        }
        self.lines.push(line);
    }

    /// Its key line as a cause.
    pub fn quote(&self) -> Cause {
        let line = self.key_line();
        // Of a Status of the API server, only the message matters.
        let status = untrusted_json::from_str::<serde_json::Value>(line)
            .ok()
            .filter(|parsed| parsed["kind"] == "Status");
        let line = status.as_ref().and_then(|status| status["message"].as_str()).unwrap_or(line);

        let start: String = line.chars().take(MAX_QUOTED_CHARACTERS).collect();
        let rest = if start.len() < line.len() { "..." } else { "" };
        let verb = Text::from(if self.score > 0 { "says" } else { "ends with" });
        Cause::new(text!("its log {}: {}", verb, Quoted::new(&(start + rest))))
    }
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
            let recent = request.with("tailLines", RECENT_LINES).with("sinceSeconds", RECENT_SECONDS);
            let mut log = read(recent).unwrap_or_default();
            log.messages.drain(..log.messages.len().saturating_sub(RECENT_MESSAGES));
            return log;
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
            Some(log) if log.messages.is_empty() && container.restarts() > 0 => {
                read(second).unwrap_or_default()
            }
            log => log.unwrap_or_default(),
        }
    }

    fn parse(text: &str) -> Log {
        let last = text.lines().rev().take(TAIL_LINES).map(|line| log_lines::without_colours(start_of(line)));
        let lines = Vec::from_iter(last.filter(|line| !line.trim().is_empty()));

        let mut messages: Vec<Message> = Vec::new();
        let mut frame = "";
        let mut previous = "";
        for line in lines.iter().rev() {
            match (log_lines::role(line, previous), messages.last_mut()) {
                // Carets only point into the line above.
                (Role::Frame, _) if !line.contains(char::is_alphabetic) => {}
                (Role::Frame, _) => frame = line,
                (Role::Continuation, Some(message)) if message.lines.len() < MAX_MESSAGE_LINES => {
                    message.push(line.clone());
                }
                _ => {
                    let frame = std::mem::take(&mut frame).to_owned();
                    let mut message = Message { lines: Vec::new(), key: 0, score: 0, frame };
                    message.push(line.clone());
                    messages.push(message);
                }
            }
            previous = line;
        }
        Log { messages }
    }

    /// The position of the message that best says what went wrong, or else of the last. Of equal errors it is the last.
    fn key_position(&self) -> Option<usize> {
        let rank = |message: &Message| {
            (message.score, message.score > 0 && log_lines::is_specific(message.key_line()))
        };
        (0..self.messages.len()).max_by_key(|position| rank(&self.messages[*position]))
    }

    pub fn key_message(&self) -> Option<&Message> {
        self.messages.get(self.key_position()?)
    }

    pub fn has_error(&self) -> bool {
        self.messages.iter().any(|message| message.score > 0)
    }

    /// The messages around the key one, the nearest first, if that does not say what is wrong.
    pub fn neighbours(&self) -> Vec<&Message> {
        let Some(key) = self.key_position().filter(|_| self.has_error()) else { return Vec::new() };
        let line = self.messages[key].key_line();
        if log_lines::is_specific(line) {
            return Vec::new();
        }

        // Redis gives its reason as a warning. Before an error of its own, a warning is about something else.
        let least = if log_lines::is_epilogue(line) { Level::Warning } else { Level::Error };
        let positions =
            (1..=NEIGHBOURS).flat_map(|distance| [key.checked_sub(distance), Some(key + distance)]);
        let messages = positions.filter_map(|position| self.messages.get(position?));
        messages.filter(|message| message.level() >= least).collect()
    }

    /// Whether one of its last two messages is an error. If more follows, the application has recovered.
    pub fn ends_with_error(&self) -> bool {
        match self.messages.as_slice() {
            [.., last] if last.reports_error() => true,
            [.., before, last] => {
                before.reports_error()
                    && !mentions(last.key_line(), &["connected", "ready", "success", "listening", "started"])
            }
            _ => false,
        }
    }

    /// Whether more than one message reports an error.
    pub fn repeats_errors(&self) -> bool {
        self.messages.iter().filter(|message| message.reports_error()).nth(1).is_some()
    }

    /// The key message and the last ones, as far as they report a failed connection.
    pub fn connection_errors(&self) -> String {
        let last = self.messages.iter().rev().take(RECENT_MESSAGES);
        let errors =
            self.key_message().into_iter().chain(last).filter(|message| message.is_failed_connection());
        Vec::from_iter(errors.map(Message::text)).join("\n")
    }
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
            (
                "Error: connect ECONNREFUSED\n    at a\n  code: 'ECONNREFUSED',\n}",
                "Error: connect ECONNREFUSED",
            ),
            ("starting\ndone\n\n", "done"),
        ] {
            assert_eq!(Log::parse(log).key_message().map(Message::key_line), Some(expected));
        }
    }
}
