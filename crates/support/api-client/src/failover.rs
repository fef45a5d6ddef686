//! Failover between the API servers of a cluster, for clients without a load balancer.
//!
//! All clients that share a [`Failover`] use one server at a time. A new connection tries that server first, and the others
//! at short intervals; the first to complete its handshake becomes the current one.

use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Weak};

use offload::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;
use tower::BoxError;

/// The name that a server must have when it is reached by address. Every API server has it, and no node can get it, so a
/// node that inherits the address of a former server is not trusted.
pub const API_SERVER_NAME: &str = "kubernetes.default.svc";

/// A server: an address, or `None` for the client's own URL.
pub(crate) type Target = Option<SocketAddr>;

/// The servers that clients may use besides the one of their URL.
#[derive(Debug, Default)]
pub struct Failover(Mutex<State>);

impl PartialEq for Failover {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

/// Decides whether a server may be used, from its response to a request that precedes all others on a connection.
pub trait ServerCheck: std::fmt::Debug + Send + Sync {
    /// The path and query to get.
    fn path(&self) -> &'static str;

    /// Fails if the server must not be used.
    fn check(&self, response: http::Response<bytes::Bytes>) -> Result<(), BoxError>;
}

#[derive(Debug, Default)]
struct State {
    check: Option<Arc<dyn ServerCheck>>,
    others: Vec<SocketAddr>,
    current: Target,
    /// The open connections to the current server.
    sockets: Vec<Weak<TcpStream>>,
    /// Cancelled when another server becomes the current one.
    on_switch: CancellationToken,
}

impl State {
    /// All servers, starting with the current one.
    fn targets(&self) -> Vec<Target> {
        let mut all: Vec<Target> =
            std::iter::once(None).chain(self.others.iter().copied().map(Some)).collect();
        let current = all.iter().position(|target| *target == self.current).unwrap_or(0);
        all.rotate_left(current);
        all
    }

    /// Closes the connections to the previous server, which ends their watches.
    fn switch(&mut self, target: Target) {
        if std::mem::replace(&mut self.current, target) == target {
            return;
        }

        let server = target.map_or_else(|| "the configured URL".to_owned(), |address| address.to_string());
        tracing::info!(server, "switching to another API server");
        std::mem::take(&mut self.on_switch).cancel();
        for socket in self.sockets.drain(..).filter_map(|socket| socket.upgrade()) {
            if let Err(error) = socket.shutdown(Shutdown::Both) {
                tracing::debug!(%error, "a connection to the previous API server was closed already");
            }
        }
    }
}

impl Failover {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Replaces the other servers, which are tried in this order.
    pub fn set_servers(&self, others: Vec<SocketAddr>) {
        self.state().others = others;
    }

    /// Applies a check to new connections while there are several servers.
    pub fn set_check(&self, check: Arc<dyn ServerCheck>) {
        self.state().check = Some(check);
    }

    pub(crate) fn check(&self) -> Option<Arc<dyn ServerCheck>> {
        let state = self.state();
        if state.others.is_empty() { None } else { state.check.clone() }
    }

    /// Leaves the current server, which accepts connections but does not work, for the next one.
    pub fn switch_to_next(&self) {
        let mut state = self.state();
        if let Some(next) = state.targets().into_iter().find(|target| *target != state.current) {
            state.switch(next);
        }
    }

    /// The current server, or `None` for that of the clients' URL, and a token that is cancelled when the clients leave it.
    pub fn current(&self) -> (Option<SocketAddr>, CancellationToken) {
        let state = self.state();
        (state.current, state.on_switch.clone())
    }

    pub(crate) fn targets(&self) -> Vec<Target> {
        self.state().targets()
    }

    /// Records a new connection, and its server as the current one.
    pub(crate) fn record_connection(&self, target: Target, socket: &Arc<TcpStream>) {
        let mut state = self.state();
        state.switch(target);
        state.sockets.retain(|socket| socket.strong_count() > 0);
        state.sockets.push(Arc::downgrade(socket));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_tried_in_turn_from_the_current_one() {
        let [a, b] = [1, 2].map(|last| SocketAddr::from(([192, 0, 2, last], 6443)));
        let failover = Failover::default();
        failover.switch_to_next();
        assert_eq!(failover.targets(), [None]);
        failover.set_servers(vec![a, b]);
        failover.switch_to_next();
        assert_eq!(failover.targets(), [Some(a), Some(b), None]);
        failover.set_servers(vec![b]);
        assert_eq!(failover.targets(), [None, Some(b)]);
    }
}
