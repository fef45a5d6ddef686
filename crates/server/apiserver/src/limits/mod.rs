//! Limits by count: on streams and slow uploads, and on all requests if API Priority and Fairness is disabled.
//!
//! In that case excess requests queue in FIFO order, with only their headers read, for a limited time; the rest get 429.
//! Nodes and control plane components have limits of their own, so user load cannot keep a Lease from being renewed.
//!
//! This part also limits memory, handshakes and costly work. It knows no resource's contents.

pub(crate) mod handshakes;
pub(crate) mod memory;
pub(crate) mod turns;
pub(crate) mod unread_body;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::status::ApiError;
use offload::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::auth::authz::MASTERS;
use crate::auth::authz::node::{NODE_LEASE_NAMESPACE, NODES_GROUP};
pub use crate::types::Limits;
use crate::types::{Permit, RequestInfo, UserInfo};

/// The `Retry-After` of a 429.
const RETRY_AFTER_SECONDS: u32 = 1;
/// The longest wait in the queue: a quarter of the request timeout, as upstream.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
/// Queued requests per request in flight: a thousand nodes may connect at once after a server starts.
const QUEUE_LENGTH_PER_SLOT: usize = 8;
/// One user's share of the reserve of a [`UserLimit`].
const RESERVE_PER_USER: usize = 10;

#[derive(Default)]
struct UserCounts {
    total: usize,
    by_user: BTreeMap<String, usize>,
}

/// A limit on what clients hold for as long as they like. Beyond it, a reserve of a tenth is kept for users who hold
/// little, so that one user cannot exclude the others. Administrators get their share of it even if it is used up.
pub(crate) struct UserLimit {
    max: usize,
    counts: Arc<Mutex<UserCounts>>,
}

struct UserPermit {
    counts: Arc<Mutex<UserCounts>>,
    user: String,
}

impl UserLimit {
    pub fn new(max: usize) -> UserLimit {
        UserLimit { max, counts: Arc::default() }
    }

    /// Takes a permit, or fails with 429.
    pub fn acquire(&self, user: &UserInfo) -> Result<Permit, ApiError> {
        let mut counts = self.counts.lock();
        let holder = share_holder(user);
        let held = counts.by_user.get(holder).copied().unwrap_or(0);
        let may_use_reserve = held < RESERVE_PER_USER;
        let has_reserve = counts.total < self.max + self.max / 10 || user.in_group(MASTERS);
        if counts.total >= self.max && !(may_use_reserve && has_reserve) {
            return Err(too_many_requests());
        }

        counts.total += 1;
        counts.by_user.insert(holder.to_owned(), held + 1);
        Ok(Permit::holding(UserPermit { counts: self.counts.clone(), user: holder.to_owned() }))
    }
}

impl Drop for UserPermit {
    fn drop(&mut self) {
        let mut counts = self.counts.lock();
        counts.total -= 1;
        if let Some((user, held)) = counts.by_user.remove_entry(&self.user)
            && held > 1
        {
            counts.by_user.insert(user, held - 1);
        }
    }
}

/// The limit and the queue of one class of requests.
struct InflightLimiter {
    free: Arc<Semaphore>,
    /// The queue.
    waiting: Semaphore,
    max_executing: usize,
    max_waiting: usize,
}

impl InflightLimiter {
    fn new(limit: usize, waiting: usize) -> InflightLimiter {
        let max_executing = limit.min(Semaphore::MAX_PERMITS);
        let max_waiting = waiting.min(Semaphore::MAX_PERMITS);
        InflightLimiter {
            free: Arc::new(Semaphore::new(max_executing)),
            waiting: Semaphore::new(max_waiting),
            max_executing,
            max_waiting,
        }
    }

    /// The requests that execute, and those that wait.
    fn requests(&self) -> [u32; 2] {
        let executing = self.max_executing - self.free.available_permits();
        let waiting = self.max_waiting - self.waiting.available_permits();
        [executing, waiting].map(|count| u32::try_from(count).unwrap_or(u32::MAX))
    }

    async fn enter(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.free.clone().try_acquire_owned() {
            return Some(permit);
        }
        let _waiting = self.waiting.try_acquire().ok()?;
        timeout(QUEUE_TIMEOUT, self.free.clone().acquire_owned()).await.ok()?.ok()
    }
}

/// The limiters of all classes.
pub struct FlowControl {
    readonly: InflightLimiter,
    mutating: InflightLimiter,
    system: InflightLimiter,
    leases: InflightLimiter,
    streams: UserLimit,
}

impl FlowControl {
    /// Creates empty limiters.
    pub fn new(limits: Limits) -> FlowControl {
        let limiter = |count| InflightLimiter::new(count, count * QUEUE_LENGTH_PER_SLOT);
        FlowControl {
            readonly: limiter(limits.readonly),
            mutating: limiter(limits.mutating),
            system: limiter(limits.system),
            leases: limiter(limits.leases),
            // Streams last as long as their clients like, so queueing is pointless.
            streams: UserLimit::new(limits.streams),
        }
    }

    /// Waits for a permit, or fails with 429.
    pub async fn enter(&self, user: &UserInfo, info: &RequestInfo) -> Result<Permit, ApiError> {
        if is_stream(info) {
            return self.enter_stream(user);
        }
        self.limiter(user, info).enter().await.map(Permit::holding).ok_or_else(too_many_requests)
    }

    pub(crate) fn enter_stream(&self, user: &UserInfo) -> Result<Permit, ApiError> {
        self.streams.acquire(user)
    }

    /// The read-only and the mutating requests of users that execute, and then those that wait.
    pub(crate) fn requests(&self) -> [[u32; 2]; 2] {
        let [reads_executing, reads_waiting] = self.readonly.requests();
        let [writes_executing, writes_waiting] = self.mutating.requests();
        [[reads_executing, writes_executing], [reads_waiting, writes_waiting]]
    }

    fn limiter(&self, user: &UserInfo, info: &RequestInfo) -> &InflightLimiter {
        if user.in_group(NODES_GROUP) && info.resource == "leases" && info.namespace == NODE_LEASE_NAMESPACE {
            return &self.leases;
        }
        if is_system(user) {
            return &self.system;
        }
        match info.verb.as_str() {
            "get" | "list" | "watch" => &self.readonly,
            _ => &self.mutating,
        }
    }
}

/// The 429 of an exhausted limit.
pub fn too_many_requests() -> ApiError {
    retry_after(RETRY_AFTER_SECONDS)
}

/// A 429 with this `Retry-After`.
pub(crate) fn retry_after(seconds: u32) -> ApiError {
    ApiError::too_many_requests("Too many requests, please try again later.", seconds)
}

/// The name under which a user gets a share of something that all users need.
///
/// The service accounts of a namespace have one share together, since its administrator can create any number of them.
pub fn share_holder(user: &UserInfo) -> &str {
    match user.name.rsplit_once(':') {
        Some((namespace, _)) if namespace.starts_with("system:serviceaccount:") && !is_component(user) => {
            namespace
        }
        _ => &user.name,
    }
}

/// Nodes and the cluster's own components.
pub fn is_system(user: &UserInfo) -> bool {
    user.in_group(NODES_GROUP) || is_component(user)
}

/// The server itself, the scheduler, controllers and the proxy.
fn is_component(user: &UserInfo) -> bool {
    user.name == "system:apiserver"
        || user.name.starts_with("system:kube-")
        || user.name.starts_with("system:serviceaccount:kube-system:")
}

/// Whether a request lasts as long as the client likes. A watch counts as an ordinary read until it streams.
pub(crate) fn is_stream(info: &RequestInfo) -> bool {
    matches!(info.subresource.as_str(), "log" | "exec" | "attach" | "portforward" | "proxy")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(verb: &str, namespace: &str, resource: &str, subresource: &str) -> RequestInfo {
        RequestInfo {
            verb: verb.into(),
            namespace: namespace.into(),
            resource: resource.into(),
            subresource: subresource.into(),
            is_resource: true,
            ..RequestInfo::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn users_do_not_keep_out_nodes() {
        let flow = FlowControl::new(Limits {
            readonly: 2,
            mutating: 1,
            system: 1,
            leases: 1,
            streams: 1,
            priority_and_fairness: false,
        });
        let user = UserInfo::new("ann", &[]);
        let node = UserInfo::new("system:node:a", &[NODES_GROUP]);
        let scheduler = UserInfo::new("system:kube-scheduler", &[]);
        let enter = async |user: &UserInfo, verb, namespace, resource, subresource| {
            let place = flow.enter(user, &info(verb, namespace, resource, subresource)).await;
            place.map_err(|error| (error.code(), error.retry_after()))
        };
        let held = [enter(&user, "list", "", "pods", "").await, enter(&user, "list", "", "pods", "").await];
        assert!(held.iter().all(Result::is_ok));
        assert_eq!(enter(&user, "list", "", "pods", "").await.err(), Some((429, Some(1))));
        let write = enter(&user, "create", "a", "pods", "").await.expect("writes have places of their own");
        assert!(enter(&user, "delete", "a", "pods", "").await.is_err());
        let stream = enter(&user, "get", "a", "pods", "log").await.expect("streams do too");
        assert!(enter(&user, "create", "a", "pods", "proxy").await.is_err(), "and not without end");
        let own = enter(&node, "list", "", "pods", "").await.expect("nodes have places of their own");
        assert!(enter(&scheduler, "list", "", "pods", "").await.is_err(), "which they share with components");
        enter(&node, "update", NODE_LEASE_NAMESPACE, "leases", "")
            .await
            .expect("leases have places of their own");
        assert!(
            enter(&user, "update", NODE_LEASE_NAMESPACE, "leases", "").await.is_err(),
            "but for nodes only"
        );
        drop((held, write, own, stream));
        enter(&user, "list", "", "pods", "").await.expect("places are given back");
        enter(&scheduler, "list", "", "pods", "").await.expect("places are given back");
    }

    #[test]
    fn a_user_that_exhausts_a_limit_leaves_the_reserve_to_others() {
        let limit = UserLimit::new(20);
        let ann = UserInfo::new("ann", &[]);
        let bob = UserInfo::new("bob", &[]);
        let take = |user| (0..100).map_while(|_| limit.acquire(user).ok()).collect::<Vec<_>>();
        let held = [take(&ann), take(&bob)];
        assert_eq!(held.each_ref().map(Vec::len), [20, 2]);
        drop(held);
        assert_eq!(take(&bob).len(), 20);
    }

    #[test]
    fn many_accounts_or_users_do_not_use_up_the_reserve() {
        let limit = UserLimit::new(200);
        let take_one_each = |prefix: &str| {
            let users = (0..300).map(|number| UserInfo::new(&format!("{prefix}{number}"), &[]));
            Vec::from_iter(users.filter_map(|user| limit.acquire(&user).ok()))
        };

        let held = [take_one_each("system:serviceaccount:odd:robot-"), take_one_each("user-")];
        assert_eq!(held.each_ref().map(Vec::len), [200, 20]);
        assert!(limit.acquire(&UserInfo::new("admin", &[MASTERS])).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn as_many_wait_as_are_served() {
        let limiter = InflightLimiter::new(1, 1);
        let first = limiter.enter().await.expect("free");
        let (second, third) = tokio::join!(limiter.enter(), async {
            let refused = limiter.enter().await;
            drop(first);
            refused
        });
        assert!(second.is_some(), "it got the place of the first");
        assert!(third.is_none(), "a request was already waiting");
        let streams = InflightLimiter::new(0, 0);
        let started_at = tokio::time::Instant::now();
        assert!(streams.enter().await.is_none());
        assert_eq!(started_at.elapsed(), Duration::ZERO);
    }
}
