//! Bounds what failures add to the log. Users decide how many of their objects fail, and how long the text in an error is.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use jiff::{SignedDuration, Timestamp};
use tracing::field::{Field, Visit};
use tracing::{Event, Level};

/// How many failures one place in the code may log at once.
const BURST: i32 = 100;
/// After that, it may log one in each interval.
const INTERVAL: SignedDuration = SignedDuration::from_secs(10);
/// The longest line of a text log, and the longest value in a JSON record.
const MAX_TEXT_BYTES: usize = 4096;
/// What is kept of each end of a longer text. The rest leaves space for the mark.
const KEPT_BYTES: usize = MAX_TEXT_BYTES / 2 - 32;

/// Cuts the middle out of a long text. The cause of an error, and the fields after it, are at the end.
pub(super) fn shorten(text: &str) -> Cow<'_, str> {
    if text.len() <= MAX_TEXT_BYTES {
        return text.into();
    }

    let head = &text[..text.floor_char_boundary(KEPT_BYTES)];
    let tail = &text[text.ceil_char_boundary(text.len() - KEPT_BYTES)..];
    format!("{head}[{} bytes omitted]{tail}", text.len() - head.len() - tail.len()).into()
}

/// The place that logs a failure.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    /// The name of the callsite, which has its file and line.
    callsite: &'static str,
    /// All controllers log from one worker loop, and one must not silence the others.
    controller: String,
}

impl Source {
    /// `None` unless the record is a warning, an error, or information about an error.
    pub(super) fn of_failure(event: &Event<'_>) -> Option<Source> {
        let metadata = event.metadata();
        let is_failure = match *metadata.level() {
            Level::ERROR | Level::WARN => true,
            Level::INFO => metadata.fields().field("error").is_some(),
            _ => false,
        };
        if !is_failure {
            return None;
        }

        let mut source = Source { callsite: metadata.name(), controller: String::new() };
        event.record(&mut source);
        Some(source)
    }
}

impl Visit for Source {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "controller" {
            value.clone_into(&mut self.controller);
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn fmt::Debug) {}
}

/// A token bucket for each source.
#[derive(Default)]
pub(super) struct FailureLimit(BTreeMap<Source, Bucket>);

struct Bucket {
    full_at: Timestamp,
    omitted: u64,
}

impl FailureLimit {
    /// `None` if the record is left out, and otherwise how many of its source were left out since the last one.
    pub(super) fn admit(&mut self, source: Source, now: Timestamp) -> Option<u64> {
        let bucket = self.0.entry(source).or_insert(Bucket { full_at: now, omitted: 0 });
        // The upper bound matters when the clock is set back.
        let empty_until = now + INTERVAL * BURST;
        bucket.full_at = bucket.full_at.clamp(now, empty_until);

        if bucket.full_at + INTERVAL > empty_until {
            bucket.omitted += 1;
            return None;
        }
        bucket.full_at += INTERVAL;
        Some(std::mem::take(&mut bucket.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_burst_a_source_logs_once_in_an_interval_with_a_count() {
        let mut limit = FailureLimit::default();
        let mut admit = |second: i64| {
            let source = Source { callsite: "a.rs:1", controller: String::new() };
            limit.admit(source, Timestamp::from_second(second).expect("a time"))
        };

        assert_eq!((0..1000).filter_map(|_| admit(5000)).count(), 100);
        assert_eq!([admit(5009), admit(5010), admit(5010)], [None, Some(901), None]);
        assert_eq!([admit(0), admit(10)], [None, Some(2)], "the clock was set back");
    }

    #[test]
    fn a_long_text_keeps_both_ends() {
        let text = format!("start {} end", "é".repeat(100_000));

        let short = shorten(&text);

        assert!(short.len() <= MAX_TEXT_BYTES);
        assert!(
            short.starts_with("start é") && short.contains(" bytes omitted]") && short.ends_with("é end")
        );
    }
}
