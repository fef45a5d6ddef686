//! One HTTP connection to an API server, with a count of its free streams.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use http::header::HOST;
use http::{HeaderValue, Request, Response, Uri};
use http_body_util::{BodyExt as _, Limited};
use http_client::Opened;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::rt::Executor;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kube::client::Body;
use offload::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tower::BoxError;
use transport::cork::Corked;

/// Interval of HTTP/2 pings, and the timeout of each.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// The flow control windows of client-go. A long list does not wait for window updates, and responses that are read slowly
/// do not use up the window of the others.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 1 << 30;
const MAX_SMALL_RESPONSE_BYTES: usize = 4 << 20;

/// Must be polled for requests to make progress.
pub(super) type Driver = BoxFuture<'static, hyper::Result<()>>;

enum Sender {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

/// An open connection. It closes when it is dropped.
pub(super) struct Connection {
    /// The requests that the server accepts at once.
    max_streams: usize,
    state: Mutex<State>,
}

struct State {
    sender: Sender,
    open_streams: usize,
    /// When a request last started or ended. `None` before the first.
    last_used: Option<Instant>,
}

impl Connection {
    pub(super) async fn start(stream: Opened) -> Result<(Arc<Self>, Driver), BoxError> {
        if stream.is_http2() {
            return tokio::time::timeout(2 * PING_INTERVAL, Self::start_http2(stream)).await?;
        }

        let (sender, driver) = http1::handshake(TokioIo::new(stream.into_stream())).await?;
        Ok((Self::new(Sender::Http1(sender), 1), driver.with_upgrades().boxed()))
    }

    async fn start_http2(stream: Opened) -> Result<(Arc<Self>, Driver), BoxError> {
        let progress = Arc::new(Notify::new());
        let (sender, mut driver) = http2::Builder::new(ObservedExecutor(progress.clone()))
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_INTERVAL)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .initial_max_send_streams(0)
            .handshake(TokioIo::new(Corked::new(stream.into_stream())))
            .await?;

        // The limit is in the server's first frame. If we guessed too high, hyper would queue requests behind watches.
        while driver.current_max_send_streams() == 0 {
            tokio::select! {
                () = progress.notified() => {}
                closed = &mut driver => {
                    closed?;
                    return Err("the server closed the connection".into());
                }
            }
        }
        Ok((Self::new(Sender::Http2(sender), driver.current_max_send_streams()), driver.boxed()))
    }

    fn new(sender: Sender, max_streams: usize) -> Arc<Self> {
        Arc::new(Self { max_streams, state: Mutex::new(State { sender, open_streams: 0, last_used: None }) })
    }

    pub(super) fn is_http1(&self) -> bool {
        matches!(self.state.lock().sender, Sender::Http1(_))
    }

    /// Whether it is closed, or has been idle for this long.
    ///
    /// Every connection gets one request, even if it is closed. So a server that closes all connections at once causes errors,
    /// not endless dialling.
    pub(super) fn has_expired(&self, idle_timeout: Duration) -> bool {
        let state = self.state.lock();
        let Some(last_used) = state.last_used else { return false };

        let is_closed = match &state.sender {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(sender) => sender.is_closed(),
        };
        is_closed || (state.open_streams == 0 && last_used.elapsed() >= idle_timeout)
    }

    /// Gets a small response on a connection that is not shared yet. It does not count as the first request.
    pub(super) async fn get(&self, server: &Uri, path: &str) -> Result<Response<Bytes>, BoxError> {
        let mut request = Request::get(path).body(Body::empty())?;
        self.address(&mut request, server)?;

        let (parts, body) = self.send(request).await.map_err(TrySendError::into_error)?.into_parts();
        let body = Limited::new(body, MAX_SMALL_RESPONSE_BYTES).collect().await?;
        Ok(Response::from_parts(parts, body.to_bytes()))
    }

    /// Names the server where the protocol expects it: in the URL for HTTP/2, and in a header for HTTP/1.1.
    pub(super) fn address(&self, request: &mut Request<Body>, server: &Uri) -> Result<(), BoxError> {
        let mut parts = server.clone().into_parts();
        parts.path_and_query = request.uri().path_and_query().cloned();

        if self.is_http1()
            && let Some(authority) = parts.authority.take()
        {
            parts.scheme = None;
            let host = authority.as_str().rsplit('@').next().unwrap_or_default();
            request
                .headers_mut()
                .insert(HOST, HeaderValue::from_bytes(host.trim_end_matches(":443").as_bytes())?);
        }
        *request.uri_mut() = Uri::from_parts(parts)?;
        Ok(())
    }

    pub(super) fn send(
        &self,
        request: Request<Body>,
    ) -> BoxFuture<'static, Result<Response<Incoming>, TrySendError<Request<Body>>>> {
        match &mut self.state.lock().sender {
            Sender::Http1(sender) => sender.try_send_request(request).boxed(),
            Sender::Http2(sender) => sender.try_send_request(request).boxed(),
        }
    }

    /// Reserves a stream, if one is free.
    pub(super) fn reserve(self: &Arc<Self>, is_long_running: bool) -> Option<StreamSlot> {
        let mut state = self.state.lock();

        // Watches leave a tenth free, so that heartbeats go on while the server accepts no further connection.
        let kept_free = if is_long_running { self.max_streams / 10 } else { 0 };
        if state.open_streams + kept_free >= self.max_streams {
            return None;
        }

        // An HTTP/1.1 connection may still be reading a response that was dropped.
        let is_first = state.last_used.is_none();
        if !is_first && matches!(&state.sender, Sender::Http1(sender) if !sender.is_ready()) {
            return None;
        }

        state.open_streams += 1;
        state.last_used = Some(Instant::now());
        Some(StreamSlot { connection: self.clone(), is_first })
    }
}

/// Runs hyper's tasks and signals whenever one has run, since hyper has no way to wait for the server's settings.
#[derive(Clone)]
struct ObservedExecutor(Arc<Notify>);

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ObservedExecutor {
    fn execute(&self, task: F) {
        let progress = self.0.clone();
        let mut task = Box::pin(task);
        TokioExecutor::new().execute(std::future::poll_fn(move |context| {
            let polled = task.as_mut().poll(context);
            progress.notify_one();
            polled
        }));
    }
}

/// A reserved stream. Dropping it frees the stream.
pub(super) struct StreamSlot {
    pub(super) connection: Arc<Connection>,
    is_first: bool,
}

impl StreamSlot {
    /// Whether this is the first request of its connection.
    pub(super) fn is_first(&self) -> bool {
        self.is_first
    }

    /// Keeps the stream reserved until the body is dropped.
    pub(super) fn hold_during(self, body: Incoming) -> ResponseBody {
        ResponseBody { body, _slot: self }
    }
}

impl Drop for StreamSlot {
    fn drop(&mut self) {
        let mut state = self.connection.state.lock();
        state.open_streams -= 1;
        state.last_used = Some(Instant::now());
    }
}

/// The body of a response, which occupies a stream.
pub(super) struct ResponseBody {
    body: Incoming,
    _slot: StreamSlot,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
