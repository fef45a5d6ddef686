//! The simulated network between the API server and its clients: partitions, lost requests and responses, delayed
//! watches, and crashes at writes. The seed decides every fault.
//!
//! As with TLS, responses are never corrupted or reordered.

use std::collections::{BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context as Wakers, Poll};
use std::time::Duration;

use api_machinery::entropy::Entropy;
use apiserver::ApiServer;
use apiserver::types::{Body as ReplyBody, UserInfo};
use http::{Method, Request, Response};
use http_body::{Body as _, Frame};
use http_body_util::{BodyExt, StreamBody};
use kube::client::Body;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use tokio_util::sync::CancellationToken;

use crate::interception::{self, Call, Interception, Interceptor};
use crate::sabotage::Sabotage;

/// The latency of a request. Virtual time advances only while all tasks are idle, so without it a component that
/// retries in a loop would never see a delayed event.
const REQUEST_LATENCY: Duration = Duration::from_millis(1);

/// Random faults. Probabilities are between 0 and 1.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Faults {
    /// A request never reaches the server.
    pub drop: f64,
    /// A request is executed, and its response is lost.
    pub lose: f64,
    /// A control-plane component dies right before or right after one of its writes.
    pub crash: f64,
    /// Changes reach watchers up to this much later.
    pub delay: Duration,
}

/// The API server is unreachable.
#[derive(Debug, thiserror::Error)]
#[error("connection refused")]
pub struct Unreachable;

/// The sender of a request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caller {
    /// The administrator, who is exempt from faults.
    Administrator,
    /// A component of the control plane, by its name.
    Component(String),
    /// A machine, by its name.
    Node(String),
}

/// The network. Cheaply cloned.
#[derive(Clone)]
pub struct Network {
    state: Arc<Mutex<State>>,
    entropy: Entropy,
    /// Components that died at a write.
    dead: mpsc::UnboundedSender<String>,
}

struct State {
    server: Option<Arc<ApiServer>>,
    faults: Faults,
    sabotage: Option<Sabotage>,
    interceptor: Option<Interceptor>,
    cut: BTreeSet<String>,
    /// Ends the streams of a machine that is cut off.
    streams: std::collections::BTreeMap<String, CancellationToken>,
}

impl Network {
    /// A network without a server. The names of components that die at a write are sent to `dead`.
    pub fn new(entropy: Entropy, dead: mpsc::UnboundedSender<String>) -> Self {
        let state = State {
            server: None,
            faults: Faults::default(),
            sabotage: None,
            interceptor: None,
            cut: BTreeSet::new(),
            streams: Default::default(),
        };
        Self { state: Arc::new(Mutex::new(state)), entropy, dead }
    }

    /// Replaces the server, and returns the previous one.
    pub fn set_server(&self, server: Option<Arc<ApiServer>>) -> Option<Arc<ApiServer>> {
        std::mem::replace(&mut self.state.lock().server, server)
    }

    /// Sets the random faults.
    pub fn set_faults(&self, faults: Faults) {
        self.state.lock().faults = faults;
    }

    /// Injects a bug into the components' requests.
    pub fn sabotage(&self, sabotage: Sabotage) {
        self.state.lock().sabotage = Some(sabotage);
    }

    /// Replaces the interceptor of the components' requests.
    pub fn intercept(&self, interceptor: Option<Interceptor>) {
        self.state.lock().interceptor = interceptor;
    }

    /// Cuts a machine off: nothing reaches it and nothing leaves it, streams included.
    pub fn cut(&self, node: &str) {
        let mut state = self.state.lock();
        state.cut.insert(node.to_owned());
        if let Some(streams) = state.streams.remove(node) {
            streams.cancel();
        }
    }

    /// Undoes [`Network::cut`].
    pub fn heal(&self, node: &str) {
        self.state.lock().cut.remove(node);
    }

    /// A client that acts as `user` until `alive` is cancelled, through whichever server runs at the time.
    pub fn client(&self, caller: Caller, user: UserInfo, alive: CancellationToken) -> kube::Client {
        let network = self.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            let network = network.clone();
            let caller = caller.clone();
            let user = user.clone();
            let alive = alive.clone();
            async move {
                let passed = network.pass(&caller, user, request, &alive);
                alive.run_until_cancelled(passed).await.unwrap_or_else(|| Err(Unreachable))
            }
        });
        kube::Client::new(service, "default")
    }

    async fn pass(
        &self,
        caller: &Caller,
        user: UserInfo,
        request: Request<Body>,
        alive: &CancellationToken,
    ) -> Result<Response<ReplyBody>, Unreachable> {
        let (server, faults, cut) = self.route(caller).ok_or(Unreachable)?;
        if *caller == Caller::Administrator {
            return Ok(server.call(user, request).await);
        }
        tokio::time::sleep(REQUEST_LATENCY).await;
        let happens = |probability: f64| probability > 0.0 && self.entropy.unit_f64() < probability;
        if happens(faults.drop) {
            return Err(Unreachable);
        }
        let write = *request.method() != Method::GET;
        let crash = match caller {
            Caller::Component(name) if write && happens(faults.crash) => Some(name),
            _ => None,
        };
        let before = happens(0.5);
        if let Some(name) = crash.filter(|_| before) {
            return self.die(name, alive);
        }
        let response = match caller {
            Caller::Component(_) => self.call_as_component(&server, user, request).await,
            Caller::Administrator | Caller::Node(_) => server.call(user, request).await,
        };
        if let Some(name) = crash {
            return self.die(name, alive);
        }
        if cut.is_cancelled() || (write && happens(faults.lose)) {
            return Err(Unreachable);
        }
        Ok(DelayedBody::reply(response, self.clone(), cut))
    }

    /// Executes a component's request, unless it is sabotaged or intercepted.
    async fn call_as_component(
        &self,
        server: &Arc<ApiServer>,
        user: UserInfo,
        request: Request<Body>,
    ) -> Response<ReplyBody> {
        let sabotage = self.state.lock().sabotage.clone();
        if let Some(sabotage) = sabotage {
            return sabotage.call(server, user, request).await;
        }
        let interceptor = self.state.lock().interceptor.clone();
        let Some(interceptor) = interceptor else { return server.call(user, request).await };
        let (head, body) = request.into_parts();
        let body = body.collect().await.expect("a body in memory has no errors").to_bytes();
        let interception = interceptor(Call {
            method: &head.method,
            path: head.uri.path(),
            body: &String::from_utf8_lossy(&body),
        });
        let request = Request::from_parts(head, Body::from(body));
        match interception {
            None => server.call(user, request).await,
            Some(Interception::Fail(code)) => interception::failure(code),
            Some(Interception::Edit(edit)) => {
                interception::edited(server.call(user, request).await, edit).await
            }
        }
    }

    /// The server, the faults and the token that signals a partition; `None` if the server is unreachable.
    fn route(&self, caller: &Caller) -> Option<(Arc<ApiServer>, Faults, CancellationToken)> {
        let mut state = self.state.lock();
        let streams = match caller {
            Caller::Node(name) if state.cut.contains(name) => return None,
            Caller::Node(name) => state.streams.entry(name.clone()).or_default().clone(),
            Caller::Administrator | Caller::Component(_) => CancellationToken::new(),
        };
        Some((state.server.clone()?, state.faults, streams))
    }

    fn die(&self, name: &str, alive: &CancellationToken) -> Result<Response<ReplyBody>, Unreachable> {
        alive.cancel();
        // The receiver is gone while the cluster shuts down.
        if self.dead.send(name.to_owned()).is_err() {
            tracing::debug!(name, "a component crashed during shutdown");
        }
        Err(Unreachable)
    }

    fn lag(&self) -> Duration {
        let most = self.state.lock().faults.delay;
        match u64::try_from(most.as_millis()) {
            Ok(0) | Err(_) => Duration::ZERO,
            Ok(most) => Duration::from_millis(self.entropy.below(most)),
        }
    }
}

/// A response body whose frames arrive late but in order. It ends when its node is partitioned.
struct DelayedBody {
    inner: ReplyBody,
    network: Network,
    cut: Pin<Box<dyn Future<Output = ()> + Send>>,
    waiting: VecDeque<(Instant, Frame<bytes::Bytes>)>,
    last: Instant,
    ended: bool,
    sleep: Pin<Box<Sleep>>,
}

impl DelayedBody {
    /// Applies delays and partitions to a response.
    fn reply(response: Response<ReplyBody>, network: Network, cut: CancellationToken) -> Response<ReplyBody> {
        let (head, inner) = response.into_parts();
        if inner.size_hint().exact().is_some() {
            // A response that is not a stream arrives at once or not at all.
            return Response::from_parts(head, inner);
        }
        let now = Instant::now();
        let mut late = Self {
            inner,
            network,
            cut: Box::pin(async move { cut.cancelled().await }),
            waiting: VecDeque::new(),
            last: now,
            ended: false,
            sleep: Box::pin(tokio::time::sleep_until(now)),
        };
        let stream = futures::stream::poll_fn(move |wakers| late.poll(wakers));
        Response::from_parts(head, StreamBody::new(stream).boxed_unsync())
    }

    fn poll(
        &mut self,
        wakers: &mut Wakers<'_>,
    ) -> Poll<Option<Result<Frame<bytes::Bytes>, apiserver::types::BoxError>>> {
        if self.cut.as_mut().poll(wakers).is_ready() {
            return Poll::Ready(Some(Err(Box::new(Unreachable))));
        }
        while !self.ended {
            match Pin::new(&mut self.inner).poll_frame(wakers) {
                Poll::Ready(Some(Ok(frame))) => {
                    self.last = self.last.max(Instant::now() + self.network.lag());
                    self.waiting.push_back((self.last, frame));
                }
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => self.ended = true,
                Poll::Pending => break,
            }
        }
        match self.waiting.front() {
            Some((due, _)) if *due <= Instant::now() => {
                Poll::Ready(self.waiting.pop_front().map(|(_, frame)| Ok(frame)))
            }
            Some((due, _)) => {
                self.sleep.as_mut().reset(*due);
                match self.sleep.as_mut().poll(wakers) {
                    Poll::Ready(()) => Poll::Ready(self.waiting.pop_front().map(|(_, frame)| Ok(frame))),
                    Poll::Pending => Poll::Pending,
                }
            }
            None if self.ended => Poll::Ready(None),
            None => Poll::Pending,
        }
    }
}
