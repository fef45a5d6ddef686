//! The plain HTTP server behind kube-proxy's health checks and metrics.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::Full;
use hyper::StatusCode;
use hyper::header::HeaderValue;
use hyper_util::rt::TokioTimer;
use small_code::SpawnBoxed;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use transport::fair::FairConnectionLimit;
use transport::reservation::{self, Listener};
use transport::retry::Backoff;

/// Limit on concurrent connections per port.
const MAX_CONNECTIONS: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(5);
const BIND_BACKOFF: Backoff = Backoff::from_millis(500, 5_000);

pub(crate) type Response = hyper::Response<Full<Bytes>>;

/// Listens on a Service's health check node port, as soon as it is free.
pub(crate) async fn bind_for_service(address: SocketAddr) -> Listener {
    bind_when_free(address, reservation::bind_for_service).await
}

/// Listens on a port of kube-proxy itself, as soon as it is free.
pub(crate) async fn bind_reserved(address: SocketAddr) -> Listener {
    bind_when_free(address, |address| reservation::bind_detached(address)?.attach()).await
}

/// Only the first failure is logged.
async fn bind_when_free(address: SocketAddr, bind: fn(SocketAddr) -> std::io::Result<Listener>) -> Listener {
    let mut backoff = BIND_BACKOFF;
    let mut logged = false;
    loop {
        match bind(address) {
            Ok(listener) => return listener,
            Err(_) if logged => {}
            Err(error) => {
                logged = true;
                tracing::warn!(%error, %address, "failed to listen for health checks or metrics; retrying")
            }
        }
        backoff.wait().await;
    }
}

/// Responds to each request with `handler(path)`, until `stop` is cancelled.
pub(crate) fn serve(
    listener: impl Future<Output = Listener> + Send + 'static,
    tasks: &TaskTracker,
    stop: &CancellationToken,
    handler: impl Fn(&str) -> Response + Send + Sync + 'static,
) {
    serve_boxed(Box::pin(listener), tasks, stop, Arc::new(handler));
}

/// Not generic, so that it is compiled once.
fn serve_boxed(
    listener: BoxFuture<'static, Listener>,
    tasks: &TaskTracker,
    stop: &CancellationToken,
    handler: Arc<dyn Fn(&str) -> Response + Send + Sync>,
) {
    let connections = tasks.clone();
    let stopped = stop.clone();
    let accepting: BoxFuture<'static, ()> = Box::pin(async move {
        let listener = listener.await;
        let limit = FairConnectionLimit::new(MAX_CONNECTIONS);
        loop {
            let (stream, _, slot) = limit.accept(&listener).await;
            let handler = handler.clone();
            let handler =
                http_connection::handler(move |request| std::future::ready(handler(request.uri().path())));
            let mut options = hyper::server::conn::http1::Builder::new();
            options.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).keep_alive(false);

            let connection = http_connection::serve_http1(Box::new(stream), &options, handler);
            connections.spawn_isolated(stopped.clone().run_until_cancelled_owned(async move {
                if let Some(Err(error)) = slot.run(connection).await {
                    tracing::debug!(%error, "health check connection failed");
                }
            }));
        }
    });
    tasks.spawn_boxed(stop.clone().run_until_cancelled_owned(accepting));
}

/// A JSON body with status 200 if `healthy`, otherwise 503.
pub(crate) fn health_response(healthy: bool, body: &serde_json::Value) -> Response {
    let status = if healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    response(status, "application/json", body.to_string())
}

pub(crate) fn text_response(status: StatusCode, body: &'static str) -> Response {
    response(status, "text/plain; charset=utf-8", body)
}

pub(crate) fn metrics_response(page: instrumentation::Page) -> Response {
    response(StatusCode::OK, instrumentation::CONTENT_TYPE, page.text())
}

fn response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert("content-type", HeaderValue::from_static(content_type));
    response.headers_mut().insert("x-content-type-options", HeaderValue::from_static("nosniff"));
    response
}
