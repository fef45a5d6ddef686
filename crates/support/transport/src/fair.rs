//! A connection limit that no client can exhaust for the others.
//!
//! A connection belongs to its source address, and also to a user once it has authenticated. At a limit, the oldest
//! connection of the owner with the most connections is closed in favour of the new one.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::Notify;

use crate::accept::Listener;

/// Evicted connections that may still be open before accepting pauses.
const MAX_CLOSING: usize = 16;
/// An authenticated client is evicted only while it holds more than this fraction of all connections.
const FAIR_SHARE_DIVISOR: usize = 16;

/// Raises the soft limit on open files towards `wanted`, and returns how many of them the process may open.
pub fn raise_open_file_limit(wanted: u64) -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let current = current.unwrap_or(u64::MAX);
    let target = maximum.map_or(wanted, |maximum| maximum.min(wanted));

    if current < target
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: Some(target), maximum })
    {
        tracing::warn!(%error, "failed to raise the limit on open files");
        return current;
    }
    target
}

/// The source of a connection, and its user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Owner {
    source: IpAddr,
    user: Option<Arc<str>>,
}

/// The source that an address counts as. An IPv6 host usually controls a whole /64.
pub fn source_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    }
}

/// Connections by owner and by order of arrival, each with the signal that closes it.
#[derive(Debug, Default)]
struct Pool {
    owners: BTreeMap<Owner, BTreeMap<u64, Arc<Notify>>>,
    len: usize,
}

impl Pool {
    fn insert(&mut self, owner: Owner, id: u64, evicted: Arc<Notify>) {
        self.owners.entry(owner).or_default().insert(id, evicted);
        self.len += 1;
    }

    fn remove(&mut self, owner: &Owner, id: u64) -> Option<Arc<Notify>> {
        let connections = self.owners.get_mut(owner)?;
        let evicted = connections.remove(&id)?;
        if connections.is_empty() {
            self.owners.remove(owner);
        }
        self.len -= 1;
        Some(evicted)
    }

    /// The oldest connection of the owner with the most connections.
    fn oldest_of_largest_owner(&self) -> Option<Victim> {
        let oldest =
            self.owners.iter().filter_map(|(owner, all)| Some((owner, all.len(), *all.keys().next()?)));
        let (owner, count, id) = oldest.max_by_key(|(_, count, id)| (*count, Reverse(*id)))?;
        Some(Victim { owner: owner.clone(), count, id })
    }
}

/// A connection that may be evicted.
struct Victim {
    owner: Owner,
    /// The connections of its owner.
    count: usize,
    id: u64,
}

#[derive(Debug, Default)]
struct State {
    unauthenticated: Pool,
    authenticated: Pool,
    /// Connections that were evicted and are still open.
    closing: usize,
    next_id: u64,
}

impl State {
    fn pool(&mut self, owner: &Owner) -> &mut Pool {
        if owner.user.is_some() { &mut self.authenticated } else { &mut self.unauthenticated }
    }

    fn len(&self) -> usize {
        self.unauthenticated.len + self.authenticated.len
    }

    /// The connection to evict when all `total` are in use.
    fn victim(&self, total: usize) -> Option<Victim> {
        let fair_share = (total / FAIR_SHARE_DIVISOR).max(1);
        let user = self.authenticated.oldest_of_largest_owner().filter(|victim| victim.count > fair_share);
        // A lone unauthenticated connection may be in the middle of its handshake.
        if self.unauthenticated.len <= 1 {
            return user;
        }

        let anonymous = self.unauthenticated.oldest_of_largest_owner();
        user.into_iter().chain(anonymous).max_by_key(|victim| victim.count)
    }
}

#[derive(Debug)]
struct Shared {
    total: usize,
    unauthenticated: usize,
    state: Mutex<State>,
    changed: Notify,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// Limits the open connections of one listener.
#[derive(Debug)]
pub struct FairConnectionLimit(Arc<Shared>);

impl FairConnectionLimit {
    /// Allows `total` open connections, authenticated or not.
    pub fn new(total: usize) -> Self {
        Self::with_unauthenticated(total, usize::MAX)
    }

    /// Allows `total` open connections, of which at most `unauthenticated` have not authenticated.
    pub fn with_unauthenticated(total: usize, unauthenticated: usize) -> Self {
        Self(Arc::new(Shared { total, unauthenticated, state: Mutex::default(), changed: Notify::new() }))
    }

    /// Accepts a connection. Clients wait in the kernel's backlog only while no connection can be evicted. Errors such
    /// as `EMFILE` are logged and retried with backoff. Cancel safe.
    pub async fn accept<L: Listener<Address = SocketAddr>>(
        &self,
        listener: &L,
    ) -> (L::Stream, SocketAddr, ConnectionSlot) {
        while !self.has_capacity() {
            self.0.changed.notified().await;
        }
        let (stream, address) = crate::accept::accept_with_retries(listener).await;
        (stream, address, self.admit(address.ip()))
    }

    fn has_capacity(&self) -> bool {
        let state = self.0.lock();
        state.closing < MAX_CLOSING && (state.len() < self.0.total || state.victim(self.0.total).is_some())
    }

    fn admit(&self, address: IpAddr) -> ConnectionSlot {
        let mut state = self.0.lock();
        let victim = if state.unauthenticated.len >= self.0.unauthenticated {
            state.unauthenticated.oldest_of_largest_owner()
        } else if state.len() >= self.0.total {
            state.victim(self.0.total)
        } else {
            None
        };
        if let Some(Victim { owner, count, id }) = victim
            && let Some(evicted) = state.pool(&owner).remove(&owner, id)
        {
            tracing::debug!(source = %owner.source, user = owner.user.as_deref(), count, "closing a connection at the connection limit");
            state.closing += 1;
            evicted.notify_one();
        }

        let id = state.next_id;
        state.next_id += 1;
        let source = source_network(address);
        let evicted = Arc::new(Notify::new());
        state.unauthenticated.insert(Owner { source, user: None }, id, evicted.clone());

        let limit = self.0.clone();
        let owner = Mutex::new(Owner { source, user: None });
        let entry = Entry { limit, id, owner, authenticated: AtomicBool::new(false) };
        ConnectionSlot { handle: ConnectionHandle(Arc::new(entry)), evicted }
    }
}

#[derive(Debug)]
struct Entry {
    limit: Arc<Shared>,
    id: u64,
    /// Locked after the limit's state.
    owner: Mutex<Owner>,
    authenticated: AtomicBool,
}

/// Lets a request handler report who uses a connection.
#[derive(Clone, Debug)]
pub struct ConnectionHandle(Arc<Entry>);

impl ConnectionHandle {
    /// Whether a user has been reported.
    pub fn is_authenticated(&self) -> bool {
        self.0.authenticated.load(Ordering::Relaxed)
    }

    /// Counts the connection as one of `user`. Only the first call has an effect.
    pub fn authenticate(&self, user: &str) {
        if self.0.authenticated.swap(true, Ordering::Relaxed) {
            return;
        }

        let mut state = self.0.limit.lock();
        let mut owner = self.0.owner.lock();
        if let Some(evicted) = state.unauthenticated.remove(&owner, self.0.id) {
            owner.user = Some(user.into());
            state.authenticated.insert(owner.clone(), self.0.id, evicted);
            self.0.limit.changed.notify_one();
        }
    }
}

/// Counts one connection against its [`FairConnectionLimit`] until dropped.
#[derive(Debug)]
#[must_use = "the connection must be closed when it is evicted"]
pub struct ConnectionSlot {
    handle: ConnectionHandle,
    evicted: Arc<Notify>,
}

impl ConnectionSlot {
    /// The handle for the connection's request handler.
    pub fn handle(&self) -> ConnectionHandle {
        self.handle.clone()
    }

    /// Runs the future that owns the connection until it finishes, or until the connection is evicted.
    pub fn run<T>(self, connection: impl Future<Output = T>) -> impl Future<Output = Option<T>> {
        // Boxed, or the returned future would be twice the size of this one.
        let connection = Box::pin(connection);
        async move {
            let slot = self;
            tokio::select! {
                biased;
                output = connection => Some(output),
                () = slot.evicted.notified() => None,
            }
        }
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let entry = &*self.handle.0;
        let mut state = entry.limit.lock();
        let owner = entry.owner.lock();
        if state.pool(&owner).remove(&owner, entry.id).is_none() {
            state.closing -= 1;
        }
        entry.limit.changed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    fn admit(limit: &FairConnectionLimit, address: &str, user: Option<&str>) -> ConnectionSlot {
        assert!(limit.has_capacity());
        let slot = limit.admit(address.parse().expect("an address"));
        user.inspect(|user| slot.handle().authenticate(user));
        slot
    }

    /// Runs each connection for a while, and returns the positions of those that were evicted.
    async fn evicted(slots: Vec<ConnectionSlot>) -> Vec<usize> {
        let mut positions = Vec::new();
        for (position, slot) in slots.into_iter().enumerate() {
            if timeout(Duration::from_secs(1), slot.run(pending::<()>())).await.is_ok() {
                positions.push(position);
            }
        }
        positions
    }

    #[tokio::test(start_paused = true)]
    async fn the_address_with_most_unauthenticated_connections_loses_its_oldest() {
        let limit = FairConnectionLimit::with_unauthenticated(100, 3);
        let slots = vec![
            admit(&limit, "2001:db8::1", Some("node")),
            admit(&limit, "10.0.0.1", None),
            admit(&limit, "2001:db8::2", None),
            admit(&limit, "2001:db8::3", None),
            admit(&limit, "2001:db8::4", None),
            admit(&limit, "10.0.0.2", None),
        ];
        assert_eq!(evicted(slots).await, [2, 3]);
        let state = limit.0.lock();
        assert_eq!((state.len(), state.closing), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_that_fills_the_limit_is_evicted() {
        let limit = FairConnectionLimit::new(4);
        let users = ["node", "hog", "hog", "hog", "admin"];
        assert_eq!(evicted(users.map(|user| admit(&limit, "10.0.0.1", Some(user))).into()).await, [1]);
    }

    #[test]
    fn clients_within_their_share_are_never_evicted() {
        let limit = FairConnectionLimit::with_unauthenticated(5000, 2);
        let node = |number| admit(&limit, "10.0.0.1", Some(&format!("node-{number}")));
        let mut slots: Vec<_> = (0..5000).map(node).collect();
        assert!(!limit.has_capacity());
        assert_eq!(limit.0.lock().closing, 0);
        slots.pop();
        assert!(limit.has_capacity());
    }
}
