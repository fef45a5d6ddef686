//! Accepting connections: a limit on open connections, and backoff when `accept` fails.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream, unix};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A listening socket.
pub trait Listener {
    /// An accepted connection.
    type Stream;
    /// The peer's address.
    type Address;

    /// Accepts one connection. Cancel safe.
    fn accept(&self) -> impl Future<Output = io::Result<(Self::Stream, Self::Address)>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;
    type Address = SocketAddr;

    fn accept(&self) -> impl Future<Output = io::Result<(TcpStream, SocketAddr)>> + Send {
        TcpListener::accept(self)
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;
    type Address = unix::SocketAddr;

    fn accept(&self) -> impl Future<Output = io::Result<(UnixStream, unix::SocketAddr)>> + Send {
        UnixListener::accept(self)
    }
}

/// A limit on open connections of trusted clients. Clones share it, so it can cover several listeners. A listener on the
/// network uses [`crate::fair::FairConnectionLimit`].
#[derive(Clone, Debug)]
pub struct ConnectionLimit(Arc<Semaphore>);

/// Counts one connection against its [`ConnectionLimit`] until dropped.
#[derive(Debug)]
#[must_use = "the connection stops counting when this is dropped"]
pub struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
}

impl ConnectionLimit {
    /// Allows `max` open connections. Further clients wait in the kernel's backlog.
    pub fn new(max: usize) -> Self {
        Self(Arc::new(Semaphore::new(max)))
    }

    /// Waits for capacity, then for a connection. Errors such as `EMFILE` are logged and retried with backoff.
    /// Cancel safe.
    pub async fn accept<L: Listener>(&self, listener: &L) -> (L::Stream, L::Address, ConnectionPermit) {
        let permit = self.0.clone().acquire_owned().await.expect("the semaphore is never closed");
        let (stream, address) = accept_with_retries(listener).await;
        (stream, address, ConnectionPermit { _permit: permit })
    }
}

pub(crate) async fn accept_with_retries<L: Listener>(listener: &L) -> (L::Stream, L::Address) {
    let mut backoff = crate::retry::ACCEPT;
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => tracing::warn!(%error, "failed to accept a connection; retrying"),
        }
        backoff.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    /// Fails its first two calls, then returns the number of each call.
    #[derive(Default)]
    struct Flaky(AtomicUsize);

    impl Listener for Flaky {
        type Stream = usize;
        type Address = ();

        async fn accept(&self) -> io::Result<(usize, ())> {
            match self.0.fetch_add(1, Ordering::Relaxed) {
                0 | 1 => Err(io::Error::other("too many open files")),
                call => Ok((call, ())),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn errors_are_retried_and_the_limit_holds_until_a_permit_is_dropped() {
        let limit = ConnectionLimit::new(1);
        let listener = Flaky::default();
        let (first, (), permit) = limit.accept(&listener).await;
        assert_eq!(first, 2);
        assert!(timeout(Duration::from_secs(60), limit.accept(&listener)).await.is_err());
        drop(permit);
        assert_eq!(limit.accept(&listener).await.0, 3);
    }
}
