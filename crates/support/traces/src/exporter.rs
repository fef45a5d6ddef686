//! Sends finished spans to the collector in batches. A batch that fails is dropped, so memory stays bounded.

use std::time::Duration;

use instrumentation::{API_SERVER, Counter, KUBELET};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::messages::{
    ExportTraceServiceRequest, ExportTraceServiceResponse, InstrumentationScope, Resource, ResourceSpans,
    ScopeSpans, SpanData,
};

const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);
/// With the limit on attributes, a batch stays below the 4 MiB that gRPC servers accept by default.
const MAX_BATCH_SPANS: usize = 512;
/// How long a batch waits for further spans.
const MAX_BATCH_WAIT: Duration = Duration::from_secs(1);

const SPANS_HELP: &str =
    "Sampled spans by result: exported, failed at the collector, or dropped from a full queue.";
static API_SERVER_SPANS: Counter<1> =
    Counter::new(&API_SERVER, "skiff_trace_spans_total", SPANS_HELP, &["result"]);
static KUBELET_SPANS: Counter<1> = Counter::new(&KUBELET, "skiff_trace_spans_total", SPANS_HELP, &["result"]);

/// A component that exports traces.
#[derive(Clone, Copy, Debug)]
pub enum Service {
    /// The API server.
    ApiServer,
    /// The kubelet.
    Kubelet,
}

impl Service {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::ApiServer => "apiserver",
            Self::Kubelet => "kubelet",
        }
    }

    /// The attribute that tells its instances apart.
    pub(crate) fn instance_key(self) -> &'static str {
        match self {
            Self::ApiServer => "service.instance.id",
            Self::Kubelet => "host.name",
        }
    }

    pub(crate) fn span_counts(self) -> &'static Counter<1> {
        match self {
            Self::ApiServer => &API_SERVER_SPANS,
            Self::Kubelet => &KUBELET_SPANS,
        }
    }
}

pub(crate) struct Exporter {
    pub(crate) service: Service,
    pub(crate) collector: grpc::Connection,
    pub(crate) resource: Resource,
    pub(crate) queue: mpsc::Receiver<SpanData>,
    pub(crate) closing: CancellationToken,
}

impl Exporter {
    /// Runs until `closing` is cancelled and the queue is empty.
    pub(crate) async fn run(mut self) {
        let mut is_failing = false;
        while let Some(spans) = self.next_batch().await {
            let count = spans.len() as u64;
            let (failed, error) = match self.export(spans).await.map(|response| response.partial_success) {
                Ok(Some(partial)) => {
                    (partial.rejected_spans.unsigned_abs().min(count), partial.error_message)
                }
                Ok(None) => (0, String::new()),
                Err(error) => (count, error.to_string()),
            };

            self.service.span_counts().with(["exported"]).add(count - failed);
            self.service.span_counts().with(["failed"]).add(failed);
            if failed > 0 && !is_failing {
                let endpoint = self.collector.socket().display();
                tracing::warn!(%endpoint, error, "failed to export spans; skiff_trace_spans_total counts further failures");
            }
            is_failing = failed > 0;
        }
    }

    async fn next_batch(&mut self) -> Option<Vec<SpanData>> {
        let mut spans = Vec::new();
        let mut deadline = std::pin::pin!(tokio::time::sleep(MAX_BATCH_WAIT));
        while spans.len() < MAX_BATCH_SPANS {
            tokio::select! {
                biased;
                Some(span) = self.queue.recv() => {
                    if spans.is_empty() {
                        deadline.set(tokio::time::sleep(MAX_BATCH_WAIT));
                    }
                    spans.push(span);
                }
                () = &mut deadline, if !spans.is_empty() => break,
                () = self.closing.cancelled() => break,
            }
        }

        if spans.is_empty() { None } else { Some(spans) }
    }

    async fn export(&self, spans: Vec<SpanData>) -> Result<ExportTraceServiceResponse, grpc::Error> {
        let scope = Some(InstrumentationScope { name: "skiff".to_owned() });
        let spans = ResourceSpans {
            resource: Some(self.resource.clone()),
            scope_spans: vec![ScopeSpans { scope, spans }],
        };
        let request = ExportTraceServiceRequest { resource_spans: vec![spans] };
        self.collector.unary(EXPORT, request, EXPORT_TIMEOUT).await
    }
}
