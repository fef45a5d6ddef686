//! Both ends of a single HTTP connection. Streams, handlers and bodies are boxed, because hyper is compiled again, at
//! over 100 kB, for each combination of their types.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::server::conn as server;
use hyper::service::Service;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use transport::stream::Stream;

/// The most headers of a request. Proxies send one for each group of a user, and hyper's default is only 100.
pub const MAX_HEADERS: usize = 2200;
/// The limit on the size of a request's headers. An ID token with many groups exceeds hyper's default for HTTP/2.
pub const MAX_HEADER_BYTES: u32 = 64 << 10;

/// The body of a server's response.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;

/// Responds to the requests of a connection.
pub type Handler = Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, Response<Body>> + Send + Sync>;

/// Boxes a function that responds with any kind of body.
pub fn handler<F, B>(respond: impl Fn(Request<Incoming>) -> F + Send + Sync + 'static) -> Handler
where
    F: Future<Output = Response<B>> + Send + 'static,
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: std::error::Error + Send + Sync,
{
    Box::new(move |request| {
        let responding = respond(request);
        responding.map(|response| response.map(|body| body.map_err(io::Error::other).boxed_unsync())).boxed()
    })
}

struct HandlerService(Handler);

impl Service<Request<Incoming>> for HandlerService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        self.0(request).map(Ok).boxed()
    }
}

/// Serves HTTP/1.1 until the connection is closed or upgraded.
pub fn serve_http1(
    stream: Stream,
    options: &server::http1::Builder,
    handler: Handler,
) -> BoxFuture<'static, hyper::Result<()>> {
    options.serve_connection(TokioIo::new(stream), HandlerService(handler)).with_upgrades().boxed()
}

/// Serves HTTP/2 until the connection closes.
pub fn serve_http2(
    stream: Stream,
    options: &server::http2::Builder<TokioExecutor>,
    handler: Handler,
) -> BoxFuture<'static, hyper::Result<()>> {
    options.serve_connection(TokioIo::new(stream), HandlerService(handler)).boxed()
}

/// Serves HTTP/1.1, with upgrades, or HTTP/2 until the connection closes. An error is the client's, and only logged.
pub fn serve(stream: Stream, header_timeout: Duration, handler: Handler) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http1().timer(TokioTimer::new()).header_read_timeout(header_timeout).max_headers(MAX_HEADERS);
        builder.http2().timer(TokioTimer::new()).max_header_list_size(MAX_HEADER_BYTES);

        let serving = builder.serve_connection_with_upgrades(TokioIo::new(stream), HandlerService(handler));
        if let Err(error) = serving.await {
            tracing::debug!(%error, "connection closed with an error");
        }
    })
}

/// The client's end of an HTTP/1.1 connection, for requests without a body.
pub struct ClientConnection {
    /// Sends requests.
    pub sender: http1::SendRequest<Empty<Bytes>>,
    /// Must be polled for requests to make progress. It completes when the connection is closed or upgraded.
    pub driver: BoxFuture<'static, hyper::Result<()>>,
}

/// Starts HTTP/1.1 on a stream.
pub fn handshake(
    stream: Stream,
    options: http1::Builder,
) -> BoxFuture<'static, hyper::Result<ClientConnection>> {
    Box::pin(async move {
        let (sender, connection) = options.handshake(TokioIo::new(stream)).await?;
        Ok(ClientConnection { sender, driver: connection.with_upgrades().boxed() })
    })
}
