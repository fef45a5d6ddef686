//! Accounts for response bytes from when they are encoded until their connection has sent them.
//!
//! Above the limit, a stream encodes more only once its connection has sent everything; above twice the limit, only
//! for users who hold little. Bytes inside the HTTP library cannot be taken back, so connections that have stopped
//! reading are closed. Below the limit, a client may be as slow as it likes.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::task::ready;
use std::time::Duration;

use api_machinery::status::ApiError;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::Body as _;
use http_body_util::BodyExt;
use offload::Mutex;
use small_code::StableSort;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::tenant::{STRIPES, Tenant};
use crate::types::Body;
use crate::types::body::intercepted_after;

/// Complete responses up to this size are bounded by their number alone.
const MAX_UNCHARGED_BYTES: u64 = 4 << 10;
/// Frames from this size on may be shared between responses, and then count once.
const MIN_LARGE_BYTES: usize = 64 << 10;
/// Above the limit, a connection has this long to send as much as it holds.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a paused response checks whether other connections have caught up.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest wait of a large response before it is encoded.
const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

/// The unsent bytes of all connections.
pub struct Outbox {
    limit: usize,
    total: AtomicUsize,
    by_user: [AtomicUsize; STRIPES],
    /// How many responses hold each large frame, by its address and length.
    large_frames: Mutex<BTreeMap<(usize, usize), usize>>,
    connections: Mutex<Vec<Weak<ConnectionAccount>>>,
    over_limit: Notify,
    overflowing: Notify,
}

/// The unsent bytes of one connection. The listener passes it to requests as an extension.
pub struct ConnectionAccount {
    outbox: Arc<Outbox>,
    queued: AtomicU64,
    sent: AtomicU64,
    drained: Notify,
    /// Cancelled when the connection must be closed.
    pub evicted: CancellationToken,
}

impl Outbox {
    pub fn new(limit: usize) -> Arc<Outbox> {
        Arc::new(Outbox {
            limit,
            total: AtomicUsize::new(0),
            by_user: std::array::from_fn(|_| AtomicUsize::new(0)),
            large_frames: Mutex::default(),
            connections: Mutex::default(),
            over_limit: Notify::new(),
            overflowing: Notify::new(),
        })
    }

    /// Opens the account of a new connection.
    pub fn connect(self: &Arc<Self>) -> Arc<ConnectionAccount> {
        let account = Arc::new(ConnectionAccount {
            outbox: self.clone(),
            queued: AtomicU64::new(0),
            sent: AtomicU64::new(0),
            drained: Notify::new(),
            evicted: CancellationToken::new(),
        });

        let mut connections = self.connections.lock();
        if connections.len() == connections.capacity() {
            connections.retain(|known| known.strong_count() > 0);
        }
        connections.push(Arc::downgrade(&account));
        account
    }

    fn total(&self) -> usize {
        self.total.load(Relaxed)
    }

    fn has_capacity(&self, tenant: Tenant) -> bool {
        let holds_little = || self.by_user[tenant.stripe()].load(Relaxed) <= self.limit / 16;
        let total = self.total();
        tenant.is_system || total <= 2 * self.limit || (total <= 3 * self.limit && holds_little())
    }

    /// Waits for a limited time until a large response may be encoded.
    pub async fn wait_for_capacity(&self, tenant: Tenant) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !self.has_capacity(tenant) && Instant::now() < deadline {
            sleep(RECHECK_INTERVAL).await;
        }
    }

    /// Closes stalled connections whenever too much is unsent. It never returns.
    pub async fn evict_stalled(self: Arc<Self>) {
        loop {
            while self.total() <= self.limit {
                self.over_limit.notified().await;
            }

            // A connection is stalled if it does not send what it has queued by now.
            let mut open: Vec<_> = self
                .open_connections()
                .into_iter()
                .map(|account| (account.queued.load(Relaxed), account))
                .collect();

            let overflow = async {
                while self.total() <= 4 * self.limit {
                    self.overflowing.notified().await;
                }
            };
            if tokio::time::timeout(STALL_TIMEOUT, overflow).await.is_ok() {
                self.evict_largest();
            } else if self.total() > self.limit {
                open.retain(|(queued, account)| account.sent.load(Relaxed) < *queued);
                evict(open.iter().map(|(_, account)| &**account));
            }

            // Closing takes a moment.
            sleep(RECHECK_INTERVAL).await;
        }
    }

    fn open_connections(&self) -> Vec<Arc<ConnectionAccount>> {
        self.connections.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns how many responses now hold this large frame.
    fn add_holder(&self, frame: &Bytes) -> usize {
        let mut frames = self.large_frames.lock();
        let holders = frames.entry((frame.as_ptr().addr(), frame.len())).or_default();
        *holders += 1;
        *holders
    }

    /// Returns how many responses still hold this large frame.
    fn remove_holder(&self, frame: &Bytes) -> usize {
        let mut frames = self.large_frames.lock();
        let key = (frame.as_ptr().addr(), frame.len());
        let others = frames.remove(&key).map_or(0, |holders| holders - 1);
        if others > 0 {
            frames.insert(key, others);
        }
        others
    }

    /// There is no time to find out which connections are stalled.
    fn evict_largest(&self) {
        let mut open = self.open_connections();
        open.stable_sort_by_cached_key(|account| std::cmp::Reverse(account.unsent()));

        let mut excess = self.total().saturating_sub(2 * self.limit) as u64;
        evict(open.iter().map(|account| &**account).take_while(|account| {
            let needed = excess > 0 && account.unsent() > 0;
            excess = excess.saturating_sub(account.unsent());
            needed
        }));
    }
}

fn evict<'a>(accounts: impl Iterator<Item = &'a ConnectionAccount>) {
    let mut connections = 0;
    for account in accounts {
        account.evicted.cancel();
        connections += 1;
    }
    if connections > 0 {
        tracing::warn!(connections, "closing connections that do not read their responses, to free memory");
    }
}

impl ConnectionAccount {
    fn unsent(&self) -> u64 {
        self.queued.load(Relaxed).saturating_sub(self.sent.load(Relaxed))
    }

    /// Refuses a large, complete response while far too much is unsent. Only for requests that change nothing.
    pub fn admit(&self, tenant: Tenant, body: &Body) -> Result<(), ApiError> {
        let is_large = || body.size_hint().exact().is_some_and(|size| size >= MIN_LARGE_BYTES as u64);
        if self.outbox.total() > 3 * self.outbox.limit && !tenant.is_system && is_large() {
            return Err(super::budget_exhausted("unsent responses"));
        }
        Ok(())
    }

    /// Charges a response body to this connection.
    pub fn meter(self: Arc<Self>, tenant: Tenant, mut body: Body) -> Body {
        let first = match body.size_hint().exact() {
            Some(size) if size <= MAX_UNCHARGED_BYTES => return body,
            // It may be complete, and then takes memory even if it is never polled.
            Some(_) => body.frame().now_or_never().flatten(),
            None => None,
        };
        let first = first.map(|frame| Ok(frame?.map_data(|data| self.charge(tenant, data))));

        let mut paused: Option<BoxFuture<'static, ()>> = None;
        intercepted_after(first, body, move |body, context| {
            if paused.is_none() && !self.may_encode(tenant) && !body.is_end_stream() {
                paused = Some(Box::pin(self.clone().resume(tenant)));
            }
            if let Some(resuming) = &mut paused {
                ready!(resuming.poll_unpin(context));
                paused = None;
            }

            body.poll_frame(context).map_ok(|frame| frame.map_data(|data| self.charge(tenant, data)))
        })
    }

    fn may_encode(&self, tenant: Tenant) -> bool {
        let outbox = &self.outbox;
        outbox.total() <= outbox.limit
            || tenant.is_system
            || (self.unsent() == 0 && outbox.has_capacity(tenant))
    }

    async fn resume(self: Arc<Self>, tenant: Tenant) {
        loop {
            let drained = self.drained.notified();
            if self.may_encode(tenant) {
                return;
            }
            tokio::select! {
                () = drained => {}
                () = sleep(RECHECK_INTERVAL) => {}
            }
        }
    }

    fn charge(self: &Arc<Self>, tenant: Tenant, data: Bytes) -> Bytes {
        let outbox = &self.outbox;
        let size = data.len();
        self.queued.fetch_add(size as u64, Relaxed);
        outbox.by_user[tenant.stripe()].fetch_add(size, Relaxed);

        let is_new = size < MIN_LARGE_BYTES || outbox.add_holder(&data) == 1;
        if is_new {
            let total = outbox.total.fetch_add(size, Relaxed) + size;
            if total > outbox.limit {
                outbox.over_limit.notify_one();
            }
            if total > 4 * outbox.limit {
                outbox.overflowing.notify_one();
            }
        }

        Bytes::from_owner(UnsentFrame { data, account: self.clone(), tenant })
    }
}

/// A frame that is charged until the transport drops it.
struct UnsentFrame {
    data: Bytes,
    account: Arc<ConnectionAccount>,
    tenant: Tenant,
}

impl AsRef<[u8]> for UnsentFrame {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Drop for UnsentFrame {
    fn drop(&mut self) {
        let account = &self.account;
        let size = self.data.len();
        let outbox = &account.outbox;

        let was_last = size < MIN_LARGE_BYTES || outbox.remove_holder(&self.data) == 0;
        if was_last {
            outbox.total.fetch_sub(size, Relaxed);
        }
        outbox.by_user[self.tenant.stripe()].fetch_sub(size, Relaxed);
        account.sent.fetch_add(size as u64, Relaxed);

        if outbox.total() + size > outbox.limit && account.unsent() == 0 {
            account.drained.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use http_body::Frame;

    use super::*;
    use crate::types::BoxError;
    use crate::types::body::full;

    const MIB: usize = 1 << 20;
    const USER: Tenant = Tenant { id: 1, is_system: false };

    fn endless() -> Body {
        let frames =
            futures::stream::repeat_with(|| Ok::<_, BoxError>(Frame::data(Bytes::from(vec![0; MIB]))));
        http_body_util::StreamBody::new(frames).boxed_unsync()
    }

    #[test]
    fn a_shared_frame_counts_once_and_before_it_is_polled() {
        let outbox = Outbox::new(4 * MIB);
        let shared = Bytes::from(vec![0; MIB]);
        let respond = |_| outbox.connect().meter(USER, full(shared.clone()));
        let bodies: Vec<Body> = (0..100).map(respond).collect();
        assert_eq!((outbox.total(), bodies[0].size_hint().exact()), (MIB, Some(MIB as u64)));
        drop(bodies);
        assert_eq!((outbox.total(), outbox.large_frames.lock().len()), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_connection_pauses_and_is_closed_while_another_goes_on() {
        let outbox = Outbox::new(4 * MIB);
        let stalled = outbox.connect();
        let reading = outbox.connect();
        let mut body = stalled.clone().meter(USER, endless());
        let unsent: Vec<_> = std::iter::from_fn(|| body.frame().now_or_never()).take(100).collect();
        assert_eq!(unsent.len(), 5);
        let mut other = reading.clone().meter(USER, endless());
        let read = async {
            while !stalled.evicted.is_cancelled() {
                let frame = other.frame().now_or_never().expect("it is not paused");
                sleep(Duration::from_secs(1)).await;
                drop(frame);
            }
        };
        tokio::select! {
            () = outbox.clone().evict_stalled() => panic!("it never returns"),
            () = read => assert!(!reading.evicted.is_cancelled()),
        }
    }
}
