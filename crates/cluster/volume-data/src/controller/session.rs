//! The controller's end of a session with a node. The node reaches only what the current order needs.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use apiserver::proxy::InProcessUpgrade;
use bytes::Bytes;
use futures::FutureExt as _;
use http::header::{CONNECTION, UPGRADE};
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use http_connection::Body;
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use jiff::Timestamp;
use kubelet::volume_sessions::{SESSION_PATH, SESSION_PROTOCOL};
use offload::Mutex;
use small_code::SpawnBoxedInSet as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use transport::stream::Stream;

use crate::progress::Progress;
use crate::protocol::{
    self, HOLES, MAX_MESSAGE_BYTES, NEXT, Order, PASS, Reply, Step, TOTAL, describe_error, read_body,
    respond, streamed,
};
use crate::repository::Gateway;

const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_STREAMS: u32 = 16;
const QUEUED_PIECES: usize = 8;

/// What an order gives the node access to.
#[derive(Default)]
enum Grant {
    #[default]
    Nothing,
    Repository(Arc<Gateway>),
    PassSink(mpsc::Sender<Bytes>),
    PassSource(mpsc::Receiver<Bytes>),
}

/// A session has ended before its order was carried out, as it does when the node or its agent restarts.
#[derive(Debug, thiserror::Error)]
#[error("lost the connection to node {0}")]
pub struct ConnectionLost(String);

struct Shared {
    progress: Arc<Progress>,
    grant: Mutex<Grant>,
    replies: mpsc::Sender<Reply>,
    orders: tokio::sync::Mutex<mpsc::Receiver<Vec<u8>>>,
}

/// Dropping it closes the connection, which stops the node's work.
pub struct Session {
    node: String,
    volume: String,
    operation: String,
    /// See [`Order::born`].
    pub born: Option<Timestamp>,
    shared: Arc<Shared>,
    orders: mpsc::Sender<Vec<u8>>,
    replies: mpsc::Receiver<Reply>,
    closed: CancellationToken,
    _connection: JoinSet<()>,
}

impl Session {
    pub async fn open(
        client: &kube::Client,
        node: &str,
        volume: &str,
        operation: &str,
        progress: Arc<Progress>,
    ) -> Result<Session> {
        let stream = tokio::time::timeout(OPEN_TIMEOUT, connect(client, node)).await;
        let stream = stream
            .map_err(|_| anyhow!("timed out"))
            .flatten()
            .with_context(|| format!("cannot reach node {node}"))?;

        let (orders, queued_orders) = mpsc::channel(1);
        let (queued_replies, replies) = mpsc::channel(1);
        let shared = Arc::new(Shared {
            progress,
            grant: Mutex::default(),
            replies: queued_replies,
            orders: queued_orders.into(),
        });

        let mut options = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        options
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_STREAMS)
            .initial_stream_window_size(protocol::STREAM_BYTES)
            .initial_connection_window_size(protocol::CONNECTION_BYTES)
            .max_frame_size(protocol::FRAME_BYTES)
            .keep_alive_interval(protocol::PING_INTERVAL)
            .keep_alive_timeout(protocol::PING_TIMEOUT);
        let handler = shared.clone();
        let serving = http_connection::serve_http2(
            stream,
            &options,
            Box::new(move |request| handler.clone().handle(request).boxed()),
        );

        let closed = CancellationToken::new();
        let closing = closed.clone().drop_guard();
        let mut connection = JoinSet::new();
        connection.spawn_boxed(async move {
            let _closing = closing;
            if let Err(error) = serving.await {
                tracing::debug!(%error, "a volume session has ended");
            }
        });

        let [node, volume, operation] = [node, volume, operation].map(str::to_owned);
        Ok(Session {
            node,
            volume,
            operation,
            born: None,
            shared,
            orders,
            replies,
            closed,
            _connection: connection,
        })
    }

    pub async fn call(&mut self, step: Step) -> Result<Reply> {
        self.call_with(step, Grant::Nothing).await
    }

    pub async fn call_with_repository(&mut self, step: Step, gateway: &Arc<Gateway>) -> Result<Reply> {
        gateway.guard(self.call_with(step, Grant::Repository(gateway.clone()))).await
    }

    /// Has this node send a pass to `target`. Returns the replies of both.
    pub async fn send_pass(&mut self, target: &mut Session) -> Result<(Reply, Reply)> {
        let (sink, source) = mpsc::channel(QUEUED_PIECES);
        let sending = self.call_with(Step::Send, Grant::PassSink(sink));
        let receiving = target.call_with(Step::Receive, Grant::PassSource(source));

        // The failure of one makes the other fail too, and either may be the cause.
        match tokio::join!(sending, receiving) {
            (Err(first), Err(second)) => bail!("{second:#}; {first:#}"),
            (sent, received) => Ok((sent?, received?)),
        }
    }

    async fn call_with(&mut self, step: Step, grant: Grant) -> Result<Reply> {
        let order = serde_json::to_vec(&Order {
            volume: self.volume.clone(),
            operation: self.operation.clone(),
            step,
            born: self.born,
        })?;
        *self.shared.grant.lock() = grant;

        let exchange = async {
            self.orders.send(order).await.ok()?;
            self.replies.recv().await
        };
        let reply = self.closed.run_until_cancelled(exchange).await.flatten();
        *self.shared.grant.lock() = Grant::Nothing;

        let mut reply = reply.ok_or_else(|| ConnectionLost(self.node.clone()))?;
        match reply.error.take() {
            Some(error) => bail!("on node {}: {error}", self.node),
            None => Ok(reply),
        }
    }
}

async fn connect(client: &kube::Client, node: &str) -> Result<Stream> {
    let (upgrade, mut upgraded) = mpsc::channel(1);
    let request =
        Request::post(format!("/api/v1/nodes/{}/proxy/{SESSION_PATH}", api_client::path::segment(node)?))
            .header(CONNECTION, "Upgrade")
            .header(UPGRADE, SESSION_PROTOCOL)
            .extension(InProcessUpgrade(upgrade))
            .body(kube::client::Body::empty())?;

    let response = client.send(request).await?;
    if let Ok(stream) = upgraded.try_recv() {
        return Ok(stream);
    }

    let status = response.status();
    let body = http_body_util::Limited::new(response.into_body(), MAX_MESSAGE_BYTES).collect().await;
    let body = body.map(|body| body.to_bytes()).unwrap_or_default();
    match serde_json::from_slice::<serde_json::Value>(&body) {
        Ok(refusal) => bail!("{}", refusal["message"].as_str().unwrap_or(status.as_str())),
        Err(_) if status == StatusCode::NOT_FOUND => {
            bail!("its kubelet cannot copy volumes; only that of `skiff agent` can")
        }
        Err(_) => bail!("{status}: {}", String::from_utf8_lossy(&body).trim()),
    }
}

impl Shared {
    async fn handle(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        let response = if request.uri().path() == NEXT {
            self.exchange(request.into_body()).await
        } else if request.uri().path() == TOTAL {
            self.note(Progress::set_total, request.into_body()).await
        } else if request.uri().path() == HOLES {
            self.note(Progress::set_holes, request.into_body()).await
        } else {
            match self.take_grant(request.uri().path() == PASS) {
                Grant::Repository(gateway) => Ok(gateway.handle(request).await),
                Grant::PassSink(sink) => relay_pass(request.into_body(), sink, &self.progress).await,
                Grant::PassSource(source) => Ok(Response::new(streamed(source))),
                Grant::Nothing => Ok(respond(StatusCode::FORBIDDEN, "")),
            }
        };
        response.unwrap_or_else(|error| respond(StatusCode::BAD_REQUEST, describe_error(&error)))
    }

    /// A pass is granted for one request, and the repository for all.
    fn take_grant(&self, is_for_pass: bool) -> Grant {
        let mut grant = self.grant.lock();
        match &*grant {
            Grant::Repository(gateway) => Grant::Repository(gateway.clone()),
            _ if is_for_pass => std::mem::take(&mut *grant),
            _ => Grant::Nothing,
        }
    }

    async fn note(&self, set: fn(&Progress, u64), body: Incoming) -> Result<Response<Body>> {
        set(&self.progress, serde_json::from_slice(&read_body(body, MAX_MESSAGE_BYTES).await?)?);
        Ok(respond(StatusCode::OK, ""))
    }

    async fn exchange(&self, body: Incoming) -> Result<Response<Body>> {
        if let Some(reply) = serde_json::from_slice(&read_body(body, MAX_MESSAGE_BYTES).await?)? {
            self.replies.send(reply).await?;
        }
        let order = self.orders.lock().await.recv().await.context("the session has ended")?;
        Ok(respond(StatusCode::OK, order))
    }
}

async fn relay_pass(
    mut body: Incoming,
    sink: mpsc::Sender<Bytes>,
    progress: &Progress,
) -> Result<Response<Body>> {
    while let Some(frame) = body.frame().await {
        let piece = frame?.into_data().unwrap_or_default();
        progress.add(piece.len() as u64);
        // The target stops reading at the end of the pass, which may come before the empty frame that ends this body.
        if !piece.is_empty() {
            sink.send(piece).await?;
        }
    }
    Ok(respond(StatusCode::OK, ""))
}
