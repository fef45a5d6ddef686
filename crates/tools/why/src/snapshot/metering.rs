//! Limits what one command reads. The users whose objects it reads decide how many there are, and how large.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use kube::Client;
use tokio::time::Instant;
use tower::BoxError;

use crate::text::Text;

/// What all responses to one command may take once they are decoded.
pub const MAX_COMMAND_BYTES: u64 = 4 << 30;
/// Events are the easiest to write in bulk, and an explanation can do without them.
const MAX_EVENT_LIST_BYTES: u64 = 256 << 20;

/// The error of a response that goes over a limit.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("{}", self.to_text().line())]
pub struct TooLarge(u64);

impl TooLarge {
    pub(crate) fn to_text(self) -> Text {
        text!("the responses take more than {} MiB of memory; ask for less at once", self.0 >> 20)
    }
}

/// A client whose responses fail once they would together decode to more than `max_bytes`.
pub fn metered(client: &Client, max_bytes: u64) -> Client {
    let client = client.clone();
    let total = Arc::new(AtomicU64::new(0));
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let max_own =
            if request.uri().path().ends_with("/events") { MAX_EVENT_LIST_BYTES } else { max_bytes };
        let mut meter = Meter { own: 0, max_own, total: total.clone(), max_total: max_bytes };
        let client = client.clone();

        async move {
            let (parts, body) = client.send(request).await?.into_parts();
            let frames = BodyStream::new(body).map(move |frame| {
                let frame = frame?;
                meter.count(frame.data_ref().map_or(&[], |data| data))?;
                Ok::<_, BoxError>(frame)
            });
            Ok::<_, kube::Error>(http::Response::from_parts(parts, StreamBody::new(frames)))
        }
    });
    Client::new(service, "default")
}

/// Counts one response.
struct Meter {
    own: u64,
    max_own: u64,
    total: Arc<AtomicU64>,
    max_total: u64,
}

impl Meter {
    fn count(&mut self, json: &[u8]) -> Result<(), TooLarge> {
        let size = decoded_size(json);
        self.own += size;
        if self.total.fetch_add(size, Ordering::Relaxed) + size > self.max_total {
            return Err(TooLarge(self.max_total));
        }
        if self.own > self.max_own {
            return Err(TooLarge(self.max_own));
        }
        Ok(())
    }
}

/// Estimates the memory that JSON takes once it is decoded.
///
/// Its length says little: each object allocates a node of a B-tree, so `[{"":0},…]` grows a hundredfold.
pub fn decoded_size(json: &[u8]) -> u64 {
    let size = |byte: &u8| match byte {
        b'{' => 640,
        b'[' => 128,
        b',' => 64,
        _ => 1,
    };
    json.iter().map(size).sum()
}

/// Also returns for how long `work` ran, without the time that it waited.
pub async fn with_busy_time<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let mut work = pin!(work);
    let mut busy_time = Duration::ZERO;
    let output = poll_fn(|context| {
        let started = Instant::now();
        let poll = work.as_mut().poll(context);
        busy_time += started.elapsed();
        poll
    })
    .await;
    (output, busy_time)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::requests::{Error, read};

    fn serving(items: usize) -> Client {
        let service = tower::service_fn(move |_: http::Request<kube::client::Body>| async move {
            let body = format!("[{}0]", r#"{"":0},"#.repeat(items));
            Ok::<_, BoxError>(http::Response::new(kube::client::Body::from(body.into_bytes())))
        });
        Client::new(service, "default")
    }

    #[tokio::test]
    async fn responses_count_together_and_by_their_decoded_size() {
        let client = metered(&serving(1000), 1 << 20);
        read(&client, "/api/v1/pods").await.expect("within the limit");

        let error = read(&client, "/api/v1/pods").await.expect_err("over it");
        assert!(matches!(error, Error::TooLarge(_)) && error.to_string().contains("1 MiB"), "{error}");
    }

    #[tokio::test]
    async fn too_many_events_fail_only_their_list() {
        let client = metered(&serving(400_000), MAX_COMMAND_BYTES);
        assert!(matches!(read(&client, "/api/v1/events").await, Err(Error::TooLarge(_))));
        client.request_text(http::Request::new(Vec::new())).await.expect("other requests go on");
    }
}
