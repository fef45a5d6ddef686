//! The node's requests to the controller, on the connection that the controller has opened.

use std::io;

use anyhow::{Result, ensure};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http::header::{CONTENT_LENGTH, RANGE};
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use http_connection::Body;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use transport::stream::Stream;

use crate::protocol::{
    self, MAX_MESSAGE_BYTES, NEXT, Order, Reply, describe_error, full, read_body, respond,
};

#[derive(Clone)]
pub struct Link(SendRequest<Body>);

impl Link {
    /// The future must be polled, and completes when the connection is lost.
    pub async fn open(stream: Stream) -> Result<(Link, BoxFuture<'static, Result<()>>)> {
        let mut options = Builder::new(TokioExecutor::new());
        options
            .timer(TokioTimer::new())
            .initial_stream_window_size(protocol::STREAM_BYTES)
            .initial_connection_window_size(protocol::CONNECTION_BYTES)
            .max_frame_size(protocol::FRAME_BYTES)
            .keep_alive_interval(protocol::PING_INTERVAL)
            .keep_alive_timeout(protocol::PING_TIMEOUT)
            .keep_alive_while_idle(true);

        let (sender, connection) = options.handshake(TokioIo::new(stream)).await?;
        Ok((Link(sender), connection.err_into().boxed()))
    }

    pub fn request(method: Method, path: &str, body: Body) -> Result<Request<Body>> {
        Ok(Request::builder().method(method).uri(format!("http://controller{path}")).body(body)?)
    }

    /// Returns the body of a successful response.
    pub async fn send(mut self, request: Request<Body>) -> Result<Incoming> {
        let response = self.0.send_request(request).await?;
        ensure!(response.status().is_success(), "the server responded with {}", response.status());
        Ok(response.into_body())
    }

    pub async fn next_order(&self, reply: Option<Reply>) -> Result<Order> {
        let request = Self::request(Method::POST, NEXT, full(serde_json::to_vec(&reply)?))?;
        let order = read_body(self.clone().send(request).await?, MAX_MESSAGE_BYTES).await?;
        Ok(serde_json::from_slice(&order)?)
    }

    /// Tells the controller how much the current step has to read. For 0.5: its servers refuse that, which does no harm.
    pub async fn report(&self, path: &str, bytes: u64) -> Result<()> {
        let request = Self::request(Method::POST, path, full(bytes.to_string()))?;
        self.0.clone().send_request(request).await?;
        Ok(())
    }

    /// Passes a request of restic on.
    pub async fn forward(mut self, request: Request<Incoming>) -> Response<Body> {
        let (parts, body) = request.into_parts();
        let forwarding = async {
            let mut request =
                Self::request(parts.method, parts.uri.path(), body.map_err(io::Error::other).boxed_unsync())?;
            for name in [RANGE, CONTENT_LENGTH] {
                if let Some(value) = parts.headers.get(&name) {
                    request.headers_mut().insert(name, value.clone());
                }
            }

            let mut response = self.0.send_request(request).await?;
            *response.version_mut() = parts.version;
            anyhow::Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
        };
        forwarding.await.unwrap_or_else(|error| respond(StatusCode::BAD_GATEWAY, describe_error(&error)))
    }
}
