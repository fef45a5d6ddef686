//! Flow control: limits on requests in flight. Excess requests queue in FIFO order, with only their headers read, for a
//! limited time; the rest get 429.
//!
//! Nodes and control plane components have limits of their own, so user load cannot keep a Lease from being renewed.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::status::ApiError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::authz::node::{LEASES, NODES};
use crate::types::{Permit, RequestInfo, UserInfo};

/// The `Retry-After` of a 429.
const RETRY_AFTER_SECONDS: u32 = 1;
/// The longest wait in the queue: a quarter of the request timeout, as upstream.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);
/// Queued requests per request in flight: a thousand nodes may connect at once after a server starts.
const QUEUE_LENGTH_PER_SLOT: usize = 8;

/// The maximum number of requests in flight, by class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Reads by users.
    pub readonly: usize,
    /// Writes by users.
    pub mutating: usize,
    /// Requests of nodes and of the cluster's own components.
    pub system: usize,
    /// Node leases, and nothing else.
    pub leases: usize,
    /// Logs and connections to pods, Services and nodes.
    pub streams: usize,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits { readonly: 400, mutating: 200, system: 400, leases: 200, streams: 1000 }
    }
}

/// The limit and the queue of one class of requests.
struct InflightLimiter {
    free: Arc<Semaphore>,
    /// The queue.
    waiting: Semaphore,
}

impl InflightLimiter {
    fn new(limiter: usize, waiting: usize) -> InflightLimiter {
        let new = |count: usize| Semaphore::new(count.min(Semaphore::MAX_PERMITS));
        InflightLimiter { free: Arc::new(new(limiter)), waiting: new(waiting) }
    }

    async fn enter(&self) -> Option<OwnedSemaphorePermit> {
        if let Ok(place) = self.free.clone().try_acquire_owned() {
            return Some(place);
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
    streams: InflightLimiter,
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
            streams: InflightLimiter::new(limits.streams, 0),
        }
    }

    /// Waits for a permit, or fails with 429.
    pub async fn enter(&self, user: &UserInfo, info: &RequestInfo) -> Result<Permit, ApiError> {
        self.limiter(user, info).enter().await.map(Permit::holding).ok_or_else(too_many_requests)
    }

    fn limiter(&self, user: &UserInfo, info: &RequestInfo) -> &InflightLimiter {
        if is_stream(info) {
            return &self.streams;
        }
        let node = user.in_group(NODES);
        if node && info.resource == "leases" && info.namespace == LEASES {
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
    ApiError::too_many_requests("Too many requests, please try again later.", RETRY_AFTER_SECONDS)
}

/// Nodes and the cluster's own components.
pub fn is_system(user: &UserInfo) -> bool {
    user.in_group(NODES) || is_component(user)
}

/// The server itself, the scheduler, controllers and the proxy.
fn is_component(user: &UserInfo) -> bool {
    user.name == "system:apiserver"
        || user.name.starts_with("system:kube-")
        || user.name.starts_with("system:serviceaccount:kube-system:")
}

/// Whether a request lasts as long as the client likes. A watch counts as an ordinary read until it streams.
fn is_stream(info: &RequestInfo) -> bool {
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
        let flow = FlowControl::new(Limits { readonly: 2, mutating: 1, system: 1, leases: 1, streams: 1 });
        let user = UserInfo::new("ann", &["system:masters"]);
        let node = UserInfo::new("system:node:a", &[NODES]);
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
        enter(&node, "update", LEASES, "leases", "").await.expect("leases have places of their own");
        assert!(enter(&user, "update", LEASES, "leases", "").await.is_err(), "but for nodes only");
        drop((held, write, own, stream));
        enter(&user, "list", "", "pods", "").await.expect("places are given back");
        enter(&scheduler, "list", "", "pods", "").await.expect("places are given back");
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
        assert!(third.is_none(), "somebody waited already");
        let streams = InflightLimiter::new(0, 0);
        let asked = tokio::time::Instant::now();
        assert!(streams.enter().await.is_none());
        assert_eq!(asked.elapsed(), Duration::ZERO);
    }
}
