//! Collects the warnings that a piece of work logs, for a report.

use std::fmt;
use std::sync::mpsc::{self, Sender};

use tracing::field::Field;
use tracing::instrument::WithSubscriber as _;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

/// Runs `work`, none of whose records reaches the log. Returns the messages of its warnings too.
pub async fn during<T>(work: impl Future<Output = T>) -> (T, Vec<String>) {
    let (sender, warnings) = mpsc::channel();
    let output = work.with_subscriber(Collector(sender)).await;
    (output, warnings.try_iter().collect())
}

struct Collector(Sender<String>);

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        let mut parts = Vec::new();
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            parts.push(if field.name() == "message" {
                format!("{value:?}")
            } else {
                format!("{field}={value:?}")
            });
        });
        // It fails only for a task that has outlived the work.
        self.0.send(parts.join(" ")).ok();
    }

    // No span is enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}
