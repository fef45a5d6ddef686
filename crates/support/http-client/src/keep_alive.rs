//! Connections that serve one request after another. They have no task: a connection is driven only while a call uses it.

use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::FusedFuture;
use http::{Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use streaming::Stream;
use tokio::time::Instant;

use crate::exchange::{self, Body, Driver};

/// An older connection is not reused, since a firewall may have dropped it silently.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// An HTTP/1.1 connection. `P` identifies its peer.
pub struct Connection<P> {
    peer: P,
    sender: SendRequest<Body>,
    driver: Driver,
    idle_since: Instant,
}

impl<P> Connection<P> {
    /// Starts HTTP on a stream.
    pub async fn open(stream: Stream, peer: P) -> hyper::Result<Self> {
        let (sender, driver) = exchange::open(stream).await?;
        Ok(Self { peer, sender, driver, idle_since: Instant::now() })
    }

    /// Sends a request and passes the response to `read`. Fails if no response headers arrive, as when the server closes an
    /// idle connection at the same moment.
    pub async fn round_trip<F: Future>(
        &mut self,
        request: Request<Body>,
        read: impl FnOnce(Response<Incoming>) -> F,
    ) -> hyper::Result<F::Output> {
        let Self { sender, driver, .. } = self;
        let mut work = pin!(async move {
            sender.ready().await?;
            let response = sender.send_request(request).await?;
            Ok(read(response).await)
        });
        tokio::select! {
            biased;
            result = work.as_mut() => result,
            // The connection closed; the response future has the result or the cause.
            _ = driver => work.await,
        }
    }
}

/// A bounded pool of connections between two requests.
pub struct IdleConnections<P> {
    /// Oldest first.
    connections: Mutex<Vec<Connection<P>>>,
    capacity: usize,
}

impl<P> IdleConnections<P> {
    /// An empty pool.
    pub fn new(capacity: usize) -> Self {
        Self { connections: Mutex::default(), capacity }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Connection<P>>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the most recently used connection to a matching peer, if it is still open.
    pub fn take(&self, matches: impl Fn(&P) -> bool) -> Option<Connection<P>> {
        let mut connections = self.lock();
        connections.retain(|connection| connection.idle_since.elapsed() < IDLE_TIMEOUT);
        let index = connections.iter().rposition(|connection| matches(&connection.peer))?;
        let mut connection = connections.remove(index);
        drop(connections);
        // One poll notices that the server has closed it.
        (&mut connection.driver).now_or_never().is_none().then_some(connection)
    }

    /// Keeps a connection whose last response was read to its end. A full pool closes its oldest.
    pub fn put(&self, connection: Connection<P>) {
        if connection.driver.is_terminated() {
            return;
        }
        let mut connections = self.lock();
        connections.push(Connection { idle_since: Instant::now(), ..connection });
        if connections.len() > self.capacity {
            connections.remove(0);
        }
    }

    /// Closes the connections to matching peers.
    pub fn close(&self, matches: impl Fn(&P) -> bool) {
        self.lock().retain(|connection| !matches(&connection.peer));
    }
}
