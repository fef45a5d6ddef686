//! A backend: a bounded queue of encoded events, and the task that passes them to a sink in batches.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use small_code::SpawnBoxedInSet;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::event::{Event, Format};
use crate::metrics::LossReporter;
use crate::sink::Sink;

/// With this much undelivered, requests wait in the blocking modes. Events that cannot wait lose their objects.
const SOFT_LIMIT_BYTES: usize = 16 << 20;
/// With this much undelivered, events are dropped.
const HARD_LIMIT_BYTES: usize = 32 << 20;
/// The limit on a batch of more than one event.
pub(crate) const MAX_BATCH_BYTES: usize = 4 << 20;

/// Whether requests wait for their events, and whether they fail with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Mode {
    Batch,
    Blocking,
    BlockingStrict,
}

/// The settings of a backend's queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueSettings {
    pub(crate) mode: Mode,
    pub(crate) format: Format,
    pub(crate) buffer_size: usize,
    pub(crate) max_batch_events: usize,
    pub(crate) max_batch_bytes: usize,
    pub(crate) max_wait: Duration,
    pub(crate) throttle: Option<Throttle>,
    /// Larger events are truncated.
    pub(crate) max_event_bytes: usize,
}

/// A limit on the rate of batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Throttle {
    pub(crate) qps: f64,
    pub(crate) burst: u32,
}

struct QueuedEvent {
    line: String,
    /// Signalled on delivery, and dropped on failure.
    delivered: oneshot::Sender<()>,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    /// Events that are not in a batch yet.
    events: usize,
    /// Bytes of the events that are not delivered yet.
    bytes: usize,
}

struct Shared {
    name: &'static str,
    settings: QueueSettings,
    usage: watch::Sender<Usage>,
    losses: LossReporter,
    closing: CancellationToken,
}

/// The handle of a backend. Dropping it stops the backend's task.
pub(crate) struct Backend {
    shared: Arc<Shared>,
    queue: mpsc::UnboundedSender<QueuedEvent>,
    _task: JoinSet<()>,
}

impl Backend {
    pub(crate) fn start(name: &'static str, settings: QueueSettings, sink: Box<dyn Sink>) -> Backend {
        let usage = watch::Sender::new(Usage::default());
        let losses = LossReporter::new(name);
        let shared = Arc::new(Shared { name, settings, usage, losses, closing: CancellationToken::new() });

        let (queue, events) = mpsc::unbounded_channel();
        let mut task = JoinSet::new();
        task.spawn_boxed(deliver_batches(shared.clone(), events, sink));
        Backend { shared, queue, _task: task }
    }

    pub(crate) fn mode(&self) -> Mode {
        self.shared.settings.mode
    }

    /// In the blocking modes, waits until the queue takes an event whole.
    pub(crate) async fn wait_for_capacity(&self) {
        if self.mode() != Mode::Batch {
            self.wait_until_below(SOFT_LIMIT_BYTES).await;
        }
    }

    /// Delivers what is queued without further delays.
    pub(crate) async fn flush(&self) {
        self.shared.closing.cancel();
        self.wait_until_below(1).await;
    }

    async fn wait_until_below(&self, bytes: usize) {
        let mut usage = self.shared.usage.subscribe();
        drop(usage.wait_for(|usage| usage.bytes < bytes).await.expect("this backend holds the sender"));
    }

    /// Queues an event. The result resolves when it is delivered, and fails if it is lost.
    pub(crate) fn push(&self, event: &mut Event, has_waited: bool) -> oneshot::Receiver<()> {
        let Shared { settings, usage, losses, .. } = &*self.shared;
        let (delivered, receipt) = oneshot::channel();
        let used = *usage.borrow();
        if used.bytes >= HARD_LIMIT_BYTES || used.events >= settings.buffer_size {
            losses.report("buffered", 1, &"the buffer is full");
            return receipt;
        }

        let has_capacity = used.bytes < SOFT_LIMIT_BYTES || (has_waited && settings.mode != Mode::Batch);
        let Some(mut line) = encode_within_limit(event, settings, has_capacity) else {
            losses.report("truncate", 1, &"event is too large even after truncating");
            return receipt;
        };

        line.shrink_to_fit();
        usage.send_modify(|usage| {
            usage.events += 1;
            usage.bytes += line.len();
        });
        if self.queue.send(QueuedEvent { line, delivered }).is_err() {
            losses.report("buffered", 1, &"the backend has stopped");
        }
        receipt
    }
}

/// Like upstream's `truncate` backend, leaves out the objects of an event that is too large. `None` if it still is.
fn encode_within_limit(
    event: &mut Event,
    settings: &QueueSettings,
    may_keep_objects: bool,
) -> Option<String> {
    if may_keep_objects {
        let whole = event.encode(settings.format);
        if whole.len() <= settings.max_event_bytes {
            return Some(whole);
        }
    }

    let truncated = event.encode_truncated(settings.format);
    if truncated.len() <= settings.max_event_bytes { Some(truncated) } else { None }
}

async fn deliver_batches(
    shared: Arc<Shared>,
    queue: mpsc::UnboundedReceiver<QueuedEvent>,
    mut sink: Box<dyn Sink>,
) {
    let mut batcher = Batcher { shared: &shared, queue, next: None };
    let mut bucket = shared.settings.throttle.map(|Throttle { qps, burst }| TokenBucket::new(qps, burst));
    while let Some(batch) = batcher.next_batch().await {
        if let Some(bucket) = &mut bucket {
            shared.closing.run_until_cancelled(sleep(bucket.take())).await;
        }

        let (lines, receipts): (Vec<String>, Vec<_>) =
            batch.into_iter().map(|event| (event.line, event.delivered)).unzip();
        let bytes: usize = lines.iter().map(String::len).sum();
        match sink.send(lines, &shared.closing).await {
            Ok(()) => {
                for receipt in receipts {
                    // Most events have no waiter.
                    receipt.send(()).unwrap_or_default();
                }
            }
            Err(error) => shared.losses.report(shared.name, receipts.len(), &format_args!("{error:#}")),
        }
        shared.usage.send_modify(|usage| usage.bytes -= bytes);
    }
}

struct Batcher<'a> {
    shared: &'a Shared,
    queue: mpsc::UnboundedReceiver<QueuedEvent>,
    /// The event that did not fit into the previous batch.
    next: Option<QueuedEvent>,
}

impl Batcher<'_> {
    /// Waits for an event, and then until the batch is full or `max_wait` has passed.
    async fn next_batch(&mut self) -> Option<Vec<QueuedEvent>> {
        let Shared { settings, usage, closing, .. } = self.shared;
        let mut event = match self.next.take() {
            Some(event) => event,
            None => self.queue.recv().await?,
        };

        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut deadline = pin!(sleep(settings.max_wait));
        loop {
            bytes += event.line.len();
            if bytes > settings.max_batch_bytes && !batch.is_empty() {
                self.next = Some(event);
                return Some(batch);
            }

            usage.send_modify(|usage| usage.events -= 1);
            batch.push(event);
            if batch.len() >= settings.max_batch_events
                || (settings.max_wait.is_zero() && self.queue.is_empty())
            {
                return Some(batch);
            }

            event = tokio::select! {
                biased;
                Some(event) = self.queue.recv() => event,
                () = &mut deadline => return Some(batch),
                () = closing.cancelled() => return Some(batch),
            };
        }
    }
}

struct TokenBucket {
    rate: f64,
    burst: f64,
    tokens: f64,
    updated: Instant,
}

impl TokenBucket {
    fn new(rate: f64, burst: u32) -> TokenBucket {
        TokenBucket { rate, burst: burst.into(), tokens: burst.into(), updated: Instant::now() }
    }

    /// Takes a token, and returns how long to wait for it.
    fn take(&mut self) -> Duration {
        self.tokens = (self.tokens + self.updated.elapsed().as_secs_f64() * self.rate).min(self.burst) - 1.0;
        self.updated = Instant::now();
        Duration::try_from_secs_f64(self.tokens.min(0.0).abs() / self.rate).unwrap_or(Duration::MAX)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use futures::future::BoxFuture;
    use serde_json::value::to_raw_value;

    use super::*;
    use crate::event::TRUNCATED;

    /// Passes batches to the test, and stalls while the test does not take them.
    impl Sink for mpsc::Sender<Vec<String>> {
        fn send<'a>(
            &'a mut self,
            events: Vec<String>,
            _: &'a CancellationToken,
        ) -> BoxFuture<'a, anyhow::Result<()>> {
            Box::pin(async { mpsc::Sender::send(self, events).await.map_err(anyhow::Error::from) })
        }
    }

    const SETTINGS: QueueSettings = QueueSettings {
        mode: Mode::Batch,
        format: Format::Json,
        buffer_size: 7,
        max_batch_events: 3,
        max_batch_bytes: MAX_BATCH_BYTES,
        max_wait: Duration::from_secs(30),
        throttle: Some(Throttle { qps: 0.5, burst: 1 }),
        max_event_bytes: usize::MAX,
    };

    fn start(settings: QueueSettings) -> (Backend, mpsc::Receiver<Vec<String>>) {
        let (sink, batches) = mpsc::channel(1);
        (Backend::start("log", settings, Box::new(sink)), batches)
    }

    fn event(object_bytes: usize) -> Event {
        Event { request_object: to_raw_value(&"x".repeat(object_bytes)).ok(), ..Event::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn batches_are_limited_in_size_rate_and_age() {
        let (backend, mut batches) = start(SETTINGS);
        let started = Instant::now();
        let mut receipts: Vec<_> = (0..8).map(|_| backend.push(&mut event(0), false)).collect();
        assert!(receipts.remove(7).await.is_err(), "the buffer holds seven");
        for expected in [(3, 0), (3, 2), (1, 32)] {
            let batch = batches.recv().await.expect("a batch");
            assert_eq!((batch.len(), started.elapsed().as_secs()), expected);
        }
        let last = backend.push(&mut event(0), false);
        backend.flush().await;
        assert_eq!((last.await, started.elapsed().as_secs()), (Ok(()), 32));
    }

    #[tokio::test(start_paused = true)]
    async fn large_events_lose_their_objects_and_large_batches_are_split() {
        let (backend, mut batches) =
            start(QueueSettings { max_event_bytes: 1000, max_batch_bytes: 1000, ..SETTINGS });
        let mut large = event(1000);
        let mut hopeless = Event { verb: "x".repeat(1000), ..event(0) };
        assert!(backend.push(&mut hopeless, false).await.is_err());
        drop([backend.push(&mut large, false), backend.push(&mut event(700), false)]);
        assert!(large.request_object.is_some() && large.annotations.is_empty(), "whole for another backend");
        let first = batches.recv().await.expect("a batch");
        let second = batches.recv().await.expect("a batch");
        assert!(matches!(&first[..], [line] if line.contains(TRUNCATED) && !line.contains("requestObject")));
        assert!(matches!(&second[..], [line] if !line.contains(TRUNCATED) && line.contains("requestObject")));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_sink_holds_bounded_memory_and_blocks_requests() {
        let (backend, mut batches) =
            start(QueueSettings { mode: Mode::Blocking, buffer_size: 100, ..SETTINGS });
        let mut large = event(MAX_BATCH_BYTES);
        for _ in 0..50 {
            drop(backend.push(&mut large, false));
        }
        assert!(backend.shared.usage.borrow().bytes < SOFT_LIMIT_BYTES + (1 << 20));
        assert!(backend.wait_for_capacity().now_or_never().is_none());
        batches.recv().await.expect("a batch");
        backend.wait_for_capacity().await;
    }
}
