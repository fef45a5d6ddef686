//! Holds back a leader's writes while its Lease is in doubt.
//!
//! When a disk suddenly becomes slow, one renewal can take longer than the Lease lasts. Until its response comes, the leader cannot
//! tell that from having been replaced, so it must not act. But it need not throw away its caches and queues either.

use http::{Method, Request};
use kube::client::Body;
use tokio::sync::watch;
use tokio::time::Instant;

#[derive(Clone, Copy, Debug, Default)]
enum State {
    /// There is no election.
    #[default]
    Open,
    /// Later writes wait for a renewal.
    OpenUntil(Instant),
    /// The Lease is lost.
    Closed,
}

#[derive(Debug, thiserror::Error)]
#[error("the write was not sent, because this server has lost the leader lease")]
struct NotLeading;

/// Decides whether a component may write. Clones share the decision.
#[derive(Clone, Debug, Default)]
pub struct WriteGate(watch::Sender<State>);

impl WriteGate {
    /// A client whose writes pass through this gate.
    pub fn guard(&self, client: kube::Client) -> kube::Client {
        let gate = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let gate = gate.clone();
            let client = client.clone();
            async move {
                if request.method() != Method::GET {
                    gate.wait_until_open().await.map_err(|error| kube::Error::Service(error.into()))?;
                }
                client.send(request).await
            }
        });
        kube::Client::new(service, "default")
    }

    async fn wait_until_open(&self) -> Result<(), NotLeading> {
        let mut changes = self.0.subscribe();
        loop {
            let state = *changes.borrow_and_update();
            match state {
                State::Open => return Ok(()),
                State::OpenUntil(deadline) if Instant::now() < deadline => return Ok(()),
                State::OpenUntil(_) => changes.changed().await.expect("this gate is a sender"),
                State::Closed => return Err(NotLeading),
            }
        }
    }

    pub(super) fn open_until(&self, deadline: Instant) {
        self.0.send_replace(State::OpenUntil(deadline));
    }

    pub(super) fn close(&self) {
        self.0.send_replace(State::Closed);
    }
}
