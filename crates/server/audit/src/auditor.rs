//! The validated audit configuration, and the running policy and backends of a server.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use anyhow::{Context as _, Result};
use api_machinery::clock::Clock;
use http_client::Webhook;

use crate::backend::{Backend, Mode, QueueSettings};
use crate::log_file::LogSettings;
use crate::metrics::{EVENTS, REJECTED};
use crate::policy::Policy;
use crate::sink::{LogSink, WebhookSink};

/// How long a stopping server waits for its backends.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of the `--audit-*` flags: a policy and at least one backend.
#[derive(Clone, Debug)]
pub struct AuditConfig {
    pub(crate) policy: Arc<Policy>,
    pub(crate) log: Option<LogConfig>,
    pub(crate) webhook: Option<WebhookConfig>,
}

#[derive(Clone, Debug)]
pub(crate) struct LogConfig {
    pub(crate) queue: QueueSettings,
    pub(crate) log: LogSettings,
}

#[derive(Clone, Debug)]
pub(crate) struct WebhookConfig {
    pub(crate) queue: QueueSettings,
    pub(crate) webhook: Arc<Webhook>,
    pub(crate) initial_backoff: Duration,
}

/// The policy and the backends.
pub struct Auditor {
    pub(crate) policy: Arc<Policy>,
    pub(crate) backends: Vec<Backend>,
    pub(crate) clock: Clock,
    /// The size of the lists that records hold.
    pub(crate) list_bytes: AtomicUsize,
}

impl Auditor {
    /// Opens the log and starts the backends.
    pub fn start(config: &AuditConfig, clock: Clock) -> Result<Arc<Auditor>> {
        let mut backends = Vec::new();
        if let Some(LogConfig { queue, log }) = &config.log {
            let sink = LogSink::open(log.clone(), clock.clone())
                .with_context(|| format!("--audit-log-path: cannot open {}", log.path.display()))?;
            backends.push(Backend::start("log", *queue, Box::new(sink)));
        }

        if let Some(WebhookConfig { queue, webhook, initial_backoff }) = config.webhook.clone() {
            let sink = WebhookSink {
                webhook,
                initial_backoff,
                blocks: queue.mode != Mode::Batch,
                is_failing: false,
            };
            backends.push(Backend::start("webhook", queue, Box::new(sink)));
        }

        // A series is served only once it has been used.
        EVENTS.with([]).add(0);
        REJECTED.with([]).add(0);
        Ok(Arc::new(Auditor {
            policy: config.policy.clone(),
            backends,
            clock,
            list_bytes: AtomicUsize::new(0),
        }))
    }

    /// Delivers the queued events of a server that stops.
    pub async fn flush(&self) {
        let flushing = futures::future::join_all(self.backends.iter().map(Backend::flush));
        if tokio::time::timeout(FLUSH_TIMEOUT, flushing).await.is_err() {
            tracing::error!(timeout = ?FLUSH_TIMEOUT, "audit events were lost: a backend did not take them at shutdown");
        }
    }
}
