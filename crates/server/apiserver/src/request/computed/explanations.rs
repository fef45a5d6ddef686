//! `why.skiff.dev`: the hook through which the embedding program explains objects. It reads as the requesting user, so
//! it reveals nothing that the user may not read.
//!
//! An explanation decodes whole lists. So users take turns at computing one, and it may read only so much.

use std::fmt::Debug;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use api_machinery::status::ApiError;
use futures::future::{BoxFuture, FutureExt as _};
use http_body_util::BodyExt;
use tokio_util::sync::CancellationToken;

use super::Computed;
use crate::limits::memory::estimate;
use crate::limits::turns::FairTurns;
use crate::types::{Body, BoxError, UserInfo};

/// The requests that may be computed or wait before each user is held to a share.
const QUEUE_CAPACITY: usize = 8;

/// Explains objects.
pub trait Explain: Debug + Send + Sync {
    /// The explanation with this name, or those of all unhealthy objects. An empty namespace means all namespaces.
    fn explain<'a>(
        &'a self,
        client: kube::Client,
        namespace: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Computed, ApiError>>;
}

/// The hook with its limits.
pub(crate) struct Explanations {
    hook: Arc<dyn Explain>,
    /// The limit on what one explanation reads, as decoded values.
    max_bytes: usize,
    turns: FairTurns,
}

impl Explanations {
    pub fn new(hook: Arc<dyn Explain>, max_bytes: usize) -> Explanations {
        Explanations { hook, max_bytes, turns: FairTurns::new("explanations", QUEUE_CAPACITY) }
    }

    pub async fn explain(
        &self,
        user: &UserInfo,
        client: kube::Client,
        namespace: &str,
        name: &str,
    ) -> Result<Computed, ApiError> {
        self.turns.run(user, Box::pin(self.compute(client, namespace, name))).await
    }

    async fn compute(&self, client: kube::Client, namespace: &str, name: &str) -> Result<Computed, ApiError> {
        let exceeded = CancellationToken::new();
        let explaining =
            self.hook.explain(metered_client(client, self.max_bytes, exceeded.clone()), namespace, name);
        // A panic outside the rules for one object fails only this request.
        let explaining = AssertUnwindSafe(explaining).catch_unwind();
        let mut explained = exceeded.run_until_cancelled(explaining).await;
        // It may have finished with a truncated response.
        if exceeded.is_cancelled() {
            explained = None;
        }

        match explained {
            Some(Ok(outcome)) => outcome,
            Some(Err(_)) => Err(ApiError::internal("the explanation has panicked")),
            None => Err(ApiError::too_large(format_args!(
                "this explanation needs more than the {} MiB that the server has for one; run `skiff why`, which uses the client's memory",
                self.max_bytes >> 20
            ))),
        }
    }
}

/// A client that cancels `exceeded`, and passes on nothing more, once its responses would decode to `max_bytes`.
fn metered_client(client: kube::Client, max_bytes: usize, exceeded: CancellationToken) -> kube::Client {
    let total = Arc::new(AtomicUsize::new(0));
    let service = tower::service_fn(move |request: http::Request<kube::client::Body>| {
        let client = client.clone();
        let total = total.clone();
        let exceeded = exceeded.clone();
        let count = move |data: bytes::Bytes| {
            let size = estimate::json_fragment(&data);
            if total.fetch_add(size, Ordering::Relaxed) + size > max_bytes {
                exceeded.cancel();
                return bytes::Bytes::new();
            }
            data
        };

        async move {
            let (parts, body) = client.send(request).await?.into_parts();
            let body: Body =
                body.map_frame(move |frame| frame.map_data(&count)).map_err(BoxError::from).boxed_unsync();
            Ok::<_, kube::Error>(http::Response::from_parts(parts, body))
        }
    });
    kube::Client::new(service, "default")
}
