//! Sends the messages of incidents, one at a time, and stores what the receiver has accepted.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::clock::Clock;
use tokio::time::{Instant, timeout};
use transport::retry::Backoff;

use crate::Config;
use crate::incidents::{Incident, Incidents, Status};
use crate::journal::Journal;
use crate::message::Message;
use crate::receiver::{Receiver, SendError};

/// Slack takes one message a second.
const PAUSE: Duration = Duration::from_secs(1);
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);
/// A store that does not respond must not hold up the message which says so.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(5);
/// So many attempts in a row are more than a hiccup.
const REPORTED_FAILURES: u32 = 3;

pub struct Outbox {
    pub incidents: Incidents,
    receiver: Arc<Receiver>,
    clock: Clock,
    journal: Journal,
    saved: Vec<Incident>,
    is_save_failing: bool,
    backoff: Backoff,
    not_before: Instant,
    /// The number of attempts that have failed in a row, and the last error.
    failure: Option<(u32, SendError)>,
    repetition_interval: Duration,
    next_repetition: Instant,
}

impl Outbox {
    pub async fn open(
        config: &Config,
        receiver: Arc<Receiver>,
        journal: Journal,
        clock: Clock,
    ) -> Result<Outbox> {
        let saved = timeout(JOURNAL_TIMEOUT, journal.load()).await.context("timed out").flatten()?;
        Ok(Outbox {
            incidents: Incidents::new(config.delay, saved.clone()),
            receiver,
            clock,
            journal,
            saved,
            is_save_failing: false,
            backoff: Backoff::new(config.interval() / 6, config.interval() * 4),
            not_before: Instant::now(),
            failure: None,
            repetition_interval: config.interval() * 2,
            next_repetition: Instant::now(),
        })
    }

    /// Why messages keep failing.
    pub fn lasting_failure(&self) -> Option<String> {
        let (count, error) = self.failure.as_ref()?;
        (*count >= REPORTED_FAILURES).then(|| error.to_string())
    }

    /// When [`Self::advance`] has a message to send.
    pub fn next_attempt(&self) -> Option<Instant> {
        self.incidents.next_message(0).map(|_| self.not_before)
    }

    /// Stores what has changed, and sends a message if one is due. A crash between its acceptance and the next write repeats it.
    pub async fn advance(&mut self) {
        self.incidents.prune(self.clock.now());
        self.save().await;
        if Instant::now() < self.not_before {
            return;
        }

        let rejections = match &self.failure {
            Some((count, error)) if error.may_be_due_to_message() => *count as usize,
            _ => 0,
        };
        let outcome = match self.incidents.next_message(rejections) {
            Some((incident, status)) => self.deliver(incident.clone(), status).await,
            None if self.receiver.format.needs_repetition() && Instant::now() >= self.next_repetition => {
                self.repeat_open().await
            }
            None => return,
        };

        let Err(error) = outcome else {
            self.failure = None;
            self.backoff.reset();
            return;
        };
        let requested = if let SendError::Refused { retry_after, .. } = &error { *retry_after } else { None };
        self.not_before = Instant::now()
            + self.backoff.next_delay().max(requested.unwrap_or_default().min(MAX_RETRY_AFTER));

        let count = self.failure.as_ref().map_or(0, |(count, _)| *count) + 1;
        if count.is_power_of_two() {
            tracing::warn!(%error, attempts = count, "failed to send a notification; it waits for the next attempt");
        }
        self.failure = Some((count, error));
    }

    async fn deliver(&mut self, incident: Incident, status: Status) -> Result<(), SendError> {
        let message = Message { incident: &incident, status, dropped: self.incidents.dropped };
        self.receiver.send(&message, self.clock.now()).await?;
        tracing::info!(cause = %incident.cause.object, topic = incident.cause.topic, ?status, "sent a notification");

        self.not_before = Instant::now() + PAUSE;
        self.incidents.mark_delivered(&incident.id, status);
        self.save().await;
        Ok(())
    }

    async fn repeat_open(&mut self) -> Result<(), SendError> {
        for incident in self.incidents.all().iter().filter(|incident| incident.until.is_none()) {
            let message = Message { incident, status: Status::Firing(incident.severity), dropped: 0 };
            self.receiver.send(&message, self.clock.now()).await?;
        }
        self.next_repetition = Instant::now() + self.repetition_interval;
        Ok(())
    }

    /// Messages are sent even if this fails, since a full disk is something to tell of.
    async fn save(&mut self) {
        if self.saved == self.incidents.all() {
            return;
        }

        let saving = timeout(JOURNAL_TIMEOUT, self.journal.save(&self.saved, self.incidents.all()));
        let outcome = saving.await.context("timed out").flatten();
        match &outcome {
            Ok(()) => self.saved = self.incidents.all().to_vec(),
            Err(_) if self.is_save_failing => {}
            Err(error) => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    "failed to record notifications; a restart may repeat some"
                );
            }
        }
        self.is_save_failing = outcome.is_err();
    }
}
