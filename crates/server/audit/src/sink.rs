//! Delivers a batch of encoded events to the log or to the webhook.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::clock::Clock;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_client::Webhook;
use offload::IoMutex;
use small_code::spawn_blocking;
use tokio_util::sync::CancellationToken;

use crate::log_file::{LogFile, LogSettings};
use crate::policy::API_VERSION;

/// Upstream's limits on the delivery of one batch to the webhook.
const WEBHOOK_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ATTEMPTS: u32 = 5;

/// The destination of a backend's events.
pub(crate) trait Sink: Send {
    /// Delivers all of `events`, or fails. Once `closing` is cancelled, nothing is retried after a delay.
    fn send<'a>(
        &'a mut self,
        events: Vec<String>,
        closing: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<()>>;
}

/// Writes on blocking threads, so that a stalled disk or pipe does not stop the server's other work.
pub(crate) struct LogSink {
    file: Arc<IoMutex<LogFile>>,
    /// Locked during a clean-up.
    backups: Arc<IoMutex<LogSettings>>,
    clock: Clock,
}

impl LogSink {
    pub(crate) fn open(settings: LogSettings, clock: Clock) -> std::io::Result<LogSink> {
        let file = Arc::new(IoMutex::new(LogFile::open(settings.clone())?));
        let sink = LogSink { file, backups: Arc::new(IoMutex::new(settings)), clock };
        sink.start_clean_up();
        Ok(sink)
    }

    /// Compression takes seconds, so events do not wait for it. The next start repeats an interrupted one.
    fn start_clean_up(&self) {
        let backups = self.backups.clone();
        let now = self.clock.now();
        drop(spawn_blocking(move || {
            let backups = backups.lock();
            if let Err(error) = backups.clean_up(now) {
                tracing::error!(%error, path = %backups.path.display(), "failed to prune or compress rotated audit logs");
            }
        }));
    }
}

impl Sink for LogSink {
    fn send<'a>(&'a mut self, events: Vec<String>, _: &'a CancellationToken) -> BoxFuture<'a, Result<()>> {
        let file = self.file.clone();
        let now = self.clock.now();
        let append = move || {
            let lines = events.join("\n") + "\n";
            file.lock().append(lines.as_bytes(), now)
        };

        Box::pin(async move {
            let appended = spawn_blocking(append).await?;
            let was_rotated = appended.context("cannot write to --audit-log-path")?;
            if was_rotated {
                self.start_clean_up();
            }
            Ok(())
        })
    }
}

/// Posts an `EventList`, and retries any failure as upstream does.
pub(crate) struct WebhookSink {
    pub(crate) webhook: Arc<Webhook>,
    pub(crate) initial_backoff: Duration,
    /// Whether requests wait for their events. After a lost batch they then wait for one attempt only, until one succeeds.
    pub(crate) blocks: bool,
    pub(crate) is_failing: bool,
}

impl Sink for WebhookSink {
    fn send<'a>(
        &'a mut self,
        events: Vec<String>,
        closing: &'a CancellationToken,
    ) -> BoxFuture<'a, Result<()>> {
        let items = events.join(",");
        let list = format!(
            r#"{{"kind":"EventList","apiVersion":"{API_VERSION}","metadata":{{}},"items":[{items}]}}"#
        );

        Box::pin(async move {
            let list = Bytes::from(list);
            let mut backoff = self.initial_backoff;
            let mut attempts = if self.blocks && self.is_failing { 1 } else { MAX_ATTEMPTS };
            while let Err(error) = self.webhook.post(list.clone(), WEBHOOK_TIMEOUT).await {
                attempts -= 1;
                if attempts == 0 || closing.is_cancelled() {
                    self.is_failing = true;
                    return Err(error.into());
                }

                tracing::warn!(%error, ?backoff, "failed to send audit events to the webhook; retrying");
                closing.run_until_cancelled(tokio::time::sleep(backoff)).await;
                backoff = backoff.saturating_add(backoff / 2);
            }

            self.is_failing = false;
            Ok(())
        })
    }
}
