//! A hollow node's kube-proxy: watches all Services and EndpointSlices, and discards them.
//!
//! Thousands of these share a machine with the server, so they cache and decode nothing. They only look in the last event
//! for the resourceVersion to resume from.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api_client::Context;
use futures::AsyncBufReadExt;
use small_code::SpawnBoxed;

/// The collections, with kube-proxy's label selectors.
const WATCHED: [(&str, &str); 2] = [
    ("/api/v1/services", "!service.kubernetes.io/service-proxy-name"),
    ("/apis/discovery.k8s.io/v1/endpointslices", "!service.kubernetes.io/headless"),
];
/// A watch from this resourceVersion begins with all existing objects.
const FROM_THE_START: &str = "0";
/// client-go's watches last five to ten minutes.
const MIN_WATCH_SECONDS: u64 = 300;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// What the hollow proxies of a process have received.
#[derive(Debug, Default)]
pub struct ProxyTraffic {
    /// The size of all events.
    pub bytes: AtomicU64,
    /// Watches that had to start over, because they fell behind or the server restarted.
    pub relists: AtomicU64,
    /// Watches that were refused or broke.
    pub failures: AtomicU64,
}

/// Starts a node's watches, which run until `context.shutdown`.
pub fn start_hollow_proxy(context: &Context, traffic: &Arc<ProxyTraffic>) {
    for (path, labels) in WATCHED {
        let watcher = Watcher { context: context.clone(), traffic: traffic.clone(), path, labels };
        context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(watcher.run()));
    }
}

struct Watcher {
    context: Context,
    traffic: Arc<ProxyTraffic>,
    path: &'static str,
    labels: &'static str,
}

impl Watcher {
    async fn run(self) {
        let mut version = FROM_THE_START.to_owned();
        loop {
            let mut events = LastLine::default();
            let outcome = self.watch(&version, &mut events).await;
            if !events.complete.is_empty() {
                version = resource_version(&events.complete).unwrap_or_else(|| {
                    self.traffic.relists.fetch_add(1, Ordering::Relaxed);
                    FROM_THE_START.to_owned()
                });
            }

            if let Err(error) = outcome {
                tracing::debug!(path = self.path, %error, "failed to watch; retrying");
                self.traffic.failures.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    async fn watch(&self, version: &str, events: &mut LastLine) -> kube::Result<()> {
        let seconds = MIN_WATCH_SECONDS + self.context.entropy.below(MIN_WATCH_SECONDS);
        let Self { path, labels, .. } = self;
        let query = format!("labelSelector={labels}&resourceVersion={version}&timeoutSeconds={seconds}");
        let request = http::Request::get(format!("{path}?watch=true&allowWatchBookmarks=true&{query}"));
        let request = request.body(Vec::new()).map_err(kube::Error::HttpError)?;

        let mut body = Box::pin(self.context.client.request_stream(request).await?);
        loop {
            let chunk = body.fill_buf().await.map_err(kube::Error::ReadEvents)?;
            let length = chunk.len();
            if length == 0 {
                return Ok(());
            }

            events.push(chunk);
            self.traffic.bytes.fetch_add(length as u64, Ordering::Relaxed);
            body.consume_unpin(length);
        }
    }
}

/// The last complete line of a stream.
#[derive(Default)]
struct LastLine {
    complete: Vec<u8>,
    partial: Vec<u8>,
}

impl LastLine {
    /// How much of a line is kept: enough for an object's metadata up to its resourceVersion.
    const MAX_BYTES: usize = 1024;

    fn push(&mut self, chunk: &[u8]) {
        let mut start = 0;
        for end in memchr::memchr_iter(b'\n', chunk) {
            self.extend_partial(&chunk[start..end]);
            std::mem::swap(&mut self.complete, &mut self.partial);
            self.partial.clear();
            start = end + 1;
        }
        self.extend_partial(&chunk[start..]);
    }

    fn extend_partial(&mut self, bytes: &[u8]) {
        let fitting = bytes.len().min(Self::MAX_BYTES - self.partial.len());
        self.partial.extend_from_slice(&bytes[..fitting]);
    }
}

/// The resourceVersion in the beginning of an event. An ERROR event has none.
fn resource_version(event: &[u8]) -> Option<String> {
    let event = String::from_utf8_lossy(event);
    let (_, rest) = event.split_once("\"resourceVersion\":\"")?;
    let (version, _) = rest.split_once('"')?;
    Some(version.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_resumes_after_its_last_complete_event() {
        let event = |version: u32| {
            let padding = "x".repeat(2000);
            format!(
                r#"{{"type":"ADDED","object":{{"metadata":{{"resourceVersion":"{version}"}},"a":"{padding}"}}}}"#
            )
        };
        let stream = [event(7), event(8), event(9)].join("\n");
        for chunk_size in [1, 100, 10_000] {
            let mut events = LastLine::default();
            for chunk in stream.as_bytes().chunks(chunk_size) {
                events.push(chunk);
            }
            assert_eq!(resource_version(&events.complete).as_deref(), Some("8"));
        }
        assert_eq!(resource_version(br#"{"type":"ERROR","object":{"metadata":{},"code":410}}"#), None);
    }
}
