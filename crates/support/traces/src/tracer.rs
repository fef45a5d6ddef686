//! Decides which requests are sampled, and records their spans.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use jiff::Timestamp;
use offload::Mutex;
use small_code::SpawnBoxedInSet;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::config::{Endpoint, MILLION, TracingConfig};
use crate::context::TraceContext;
use crate::exporter::{Exporter, Service};
use crate::messages::{KeyValue, Link, Resource, STATUS_ERROR, SpanData, SpanKind, Status};

/// Further spans are dropped while this many wait for the collector.
const MAX_QUEUED_SPANS: usize = 2048;
/// The limit on a span's name and on each of its attributes.
const MAX_TEXT_BYTES: usize = 1024;
/// How long a stopping server waits for the collector.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The sampler and the exporter of a server.
pub struct Tracer {
    service: Service,
    rate_per_million: u64,
    queue: mpsc::Sender<SpanData>,
    clock: Clock,
    entropy: Entropy,
    closing: CancellationToken,
    exporter: Mutex<JoinSet<()>>,
}

impl Tracer {
    /// Starts the exporter, which connects when it has spans. `instance` names the server or node.
    pub fn start(
        config: &TracingConfig,
        service: Service,
        instance: &str,
        clock: Clock,
        entropy: Entropy,
    ) -> Arc<Tracer> {
        let collector = match &config.endpoint {
            Endpoint::Tcp(address) => grpc::Connection::tcp(address),
            Endpoint::Unix(socket) => grpc::Connection::new(socket),
        };
        let attributes = vec![
            KeyValue::text("service.name", service.name()),
            KeyValue::text(service.instance_key(), instance),
        ];

        let (queue, spans) = mpsc::channel(MAX_QUEUED_SPANS);
        let closing = CancellationToken::new();
        let resource = Resource { attributes };
        let exporter = Exporter { service, collector, resource, queue: spans, closing: closing.clone() };
        let mut exporter_task = JoinSet::new();
        exporter_task.spawn_boxed(exporter.run());

        Arc::new(Tracer {
            service,
            rate_per_million: config.rate_per_million,
            queue,
            clock,
            entropy,
            closing,
            exporter: Mutex::new(exporter_task),
        })
    }

    /// The span of a request that arrived at `start`, if it is sampled.
    ///
    /// As upstream, the context of a trusted client is the parent and decides the sampling. That of any other client is
    /// only linked to a new trace, so such a client cannot force traces.
    pub fn sample(
        self: &Arc<Self>,
        client: Option<TraceContext>,
        is_trusted: bool,
        start: Timestamp,
    ) -> Option<Span> {
        if is_trusted && let Some(parent) = client {
            if !parent.is_sampled {
                return None;
            }
            return Some(self.span(parent.trace_id, Some(parent.span_id), SpanKind::Server, start));
        }

        let span = self.sample_new_trace(SpanKind::Server, start)?;
        if let Some(client) = client {
            let link = Link {
                trace_id: client.trace_id.to_be_bytes().into(),
                span_id: client.span_id.to_be_bytes().into(),
            };
            span.update(|data| data.links.push(link));
        }
        Some(span)
    }

    /// The span of work that no request has started, if it is sampled.
    pub fn sample_operation(self: &Arc<Self>, name: &str) -> Option<Span> {
        let span = self.sample_new_trace(SpanKind::Internal, self.clock.now())?;
        span.set_name(name);
        Some(span)
    }

    fn sample_new_trace(self: &Arc<Self>, kind: SpanKind, start: Timestamp) -> Option<Span> {
        if self.entropy.below(MILLION) >= self.rate_per_million {
            return None;
        }
        let trace_id = (u128::from(self.entropy.u64()) << 64) | u128::from(self.entropy.u64().max(1));
        Some(self.span(trace_id, None, kind, start))
    }

    fn span(self: &Arc<Self>, trace_id: u128, parent: Option<u64>, kind: SpanKind, start: Timestamp) -> Span {
        let context = TraceContext { trace_id, span_id: self.entropy.u64().max(1), is_sampled: true };
        let data = SpanData {
            trace_id: trace_id.to_be_bytes().into(),
            span_id: context.span_id.to_be_bytes().into(),
            parent_span_id: parent.map(|parent| parent.to_be_bytes().into()).unwrap_or_default(),
            kind: kind as i32,
            start_time_unix_nano: nanoseconds(start),
            ..SpanData::default()
        };
        Span(Box::new(OpenSpan { tracer: self.clone(), context, data: Mutex::new(data) }))
    }

    /// Exports the queued spans of a server that stops.
    pub async fn flush(&self) {
        self.closing.cancel();
        let mut exporter = std::mem::take(&mut *self.exporter.lock());
        if tokio::time::timeout(FLUSH_TIMEOUT, exporter.join_next()).await.is_err() {
            tracing::warn!("spans were lost: the collector did not take them at shutdown");
        }
    }
}

fn nanoseconds(time: Timestamp) -> u64 {
    u64::try_from(time.as_nanosecond()).unwrap_or_default()
}

fn shorten(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

/// A sampled operation, which lasts until this is dropped. It is boxed, since futures hold one whether or not they are traced.
pub struct Span(Box<OpenSpan>);

struct OpenSpan {
    tracer: Arc<Tracer>,
    context: TraceContext,
    data: Mutex<SpanData>,
}

impl Span {
    fn update(&self, change: impl FnOnce(&mut SpanData)) {
        change(&mut self.0.data.lock());
    }

    /// The context to send to a server that this operation calls.
    pub fn context(&self) -> TraceContext {
        self.0.context
    }

    /// Starts a part of this operation.
    pub fn child(&self, name: &str, kind: SpanKind) -> Span {
        let OpenSpan { tracer, context, .. } = &*self.0;
        let child = tracer.span(context.trace_id, Some(context.span_id), kind, tracer.clock.now());
        child.set_name(name);
        child
    }

    /// Sets the name.
    pub fn set_name(&self, name: &str) {
        self.update(|data| data.name = shorten(name).to_owned());
    }

    /// Adds an attribute, unless it is empty.
    pub fn set_text(&self, key: &str, value: &str) {
        if !value.is_empty() {
            self.update(|data| data.attributes.push(KeyValue::text(key, shorten(value))));
        }
    }

    /// Adds a numeric attribute.
    pub fn set_number(&self, key: &str, value: i64) {
        self.update(|data| data.attributes.push(KeyValue::number(key, value)));
    }

    /// Marks the operation as failed.
    pub fn set_error(&self, message: &str) {
        self.update(|data| {
            data.status = Some(Status { message: shorten(message).to_owned(), code: STATUS_ERROR })
        });
    }
}

impl Drop for OpenSpan {
    fn drop(&mut self) {
        let mut data = std::mem::take(self.data.get_mut());
        data.end_time_unix_nano = nanoseconds(self.tracer.clock.now()).max(data.start_time_unix_nano);
        if self.tracer.queue.try_send(data).is_err() {
            self.tracer.service.span_counts().with(["dropped"]).inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracer(rate_per_million: u64) -> (Arc<Tracer>, mpsc::Receiver<SpanData>) {
        let (queue, spans) = mpsc::channel(MAX_QUEUED_SPANS);
        let service = Service::ApiServer;
        let clock = Clock::system();
        let entropy = Entropy::seeded(1);
        let closing = CancellationToken::new();
        (
            Arc::new(Tracer {
                service,
                rate_per_million,
                queue,
                clock,
                entropy,
                closing,
                exporter: Mutex::default(),
            }),
            spans,
        )
    }

    #[test]
    fn only_a_trusted_client_decides_the_sampling() {
        let client = |is_sampled| Some(TraceContext { trace_id: 7, span_id: 8, is_sampled });
        let never = tracer(0).0;
        let (always, mut spans) = tracer(MILLION);
        let start = Timestamp::UNIX_EPOCH;
        assert_eq!(never.sample(client(true), true, start).map(|span| span.context().trace_id), Some(7));
        assert!(never.sample(client(true), false, start).is_none());
        assert!(always.sample(client(false), true, start).is_none());
        drop(always.sample(client(false), false, start));
        let span = spans.try_recv().expect("a span");
        assert!(span.parent_span_id.is_empty() && span.trace_id != span.links[0].trace_id);
        assert_eq!(span.links[0].span_id, 8_u64.to_be_bytes());
    }

    #[test]
    fn the_rate_is_kept_and_the_queue_is_bounded() {
        let (tracer, spans) = tracer(MILLION / 4);
        let sampled = (0..10_000).filter_map(|_| tracer.sample(None, true, Timestamp::UNIX_EPOCH)).count();
        assert!((2300..2700).contains(&sampled), "{sampled}");
        assert_eq!(spans.len(), MAX_QUEUED_SPANS);
    }
}
