//! A gRPC server on a unix socket, which routes by method path.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use small_code::SpawnBoxedInSet;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tonic::Status;
use tonic::body::Body;
use tonic::server::Grpc;
use transport::accept::ConnectionLimit;
use transport::cork::Corked;

use crate::authority::with_valid_authority;
use crate::codec::{self, BytesCodec};

/// Limit on a request, the same as in grpc-go.
const MAX_REQUEST_BYTES: usize = 4 << 20;
/// Limit on concurrent connections; further clients wait. critest alone keeps over 200 open.
const MAX_CONNECTIONS: usize = 512;
/// Limit on concurrent calls of one connection. A kubelet has only one, and may be probing or stopping every container.
const MAX_CALLS: u32 = 16_384;

/// A method that takes and returns encoded messages.
enum Method {
    Unary(Box<dyn Fn(Bytes) -> Result<EncodedResponse, Status> + Send + Sync>),
    ServerStreaming(Box<dyn Fn(Bytes) -> Result<EncodedResponses, Status> + Send + Sync>),
}

type EncodedResponse = BoxFuture<'static, Result<Bytes, Status>>;
type EncodedResponses = BoxStream<'static, Result<Bytes, Status>>;

/// The methods that a server implements.
#[derive(Default)]
pub struct Service {
    methods: BTreeMap<&'static str, Method>,
}

impl Service {
    /// Adds a unary method. `path` is `/package.Service/Method`.
    #[must_use]
    pub fn unary<Q, A, F>(
        mut self,
        path: &'static str,
        method: impl Fn(Q) -> F + Send + Sync + 'static,
    ) -> Self
    where
        Q: prost::Message + Default + 'static,
        A: prost::Message + 'static,
        F: Future<Output = Result<A, Status>> + Send + 'static,
    {
        let encoded = move |request| {
            let response = method(codec::decode(request)?);
            Ok(response.map(|response| Ok(codec::encode(&response?))).boxed())
        };
        self.methods.insert(path, Method::Unary(Box::new(encoded)));
        self
    }

    /// Adds a server-streaming method.
    #[must_use]
    pub fn stream<Q, A, S>(
        mut self,
        path: &'static str,
        method: impl Fn(Q) -> S + Send + Sync + 'static,
    ) -> Self
    where
        Q: prost::Message + Default + 'static,
        A: prost::Message + 'static,
        S: Stream<Item = Result<A, Status>> + Send + 'static,
    {
        let encoded = move |request| {
            let responses = method(codec::decode(request)?);
            Ok(responses.map(|response| Ok(codec::encode(&response?))).boxed())
        };
        self.methods.insert(path, Method::ServerStreaming(Box::new(encoded)));
        self
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Body> {
        let mut grpc = Grpc::new(BytesCodec).max_decoding_message_size(MAX_REQUEST_BYTES);
        match self.methods.get(request.uri().path()) {
            Some(Method::Unary(method)) => {
                let service = tower::service_fn(|request: tonic::Request<Bytes>| {
                    let response = method(request.into_inner());
                    async move { response?.await.map(tonic::Response::new) }
                });
                grpc.unary(service, request).await
            }
            Some(Method::ServerStreaming(method)) => {
                let service = tower::service_fn(|request: tonic::Request<Bytes>| {
                    std::future::ready(method(request.into_inner()).map(tonic::Response::new))
                });
                grpc.server_streaming(service, request).await
            }
            None => Status::unimplemented(format!("unknown method {}", request.uri().path())).into_http(),
        }
    }
}

/// Serves until the future is dropped.
pub async fn serve(listener: UnixListener, service: Service) {
    let service = Arc::new(service);
    let mut connections = JoinSet::new();
    let limit = ConnectionLimit::new(MAX_CONNECTIONS);

    loop {
        tokio::select! {
            (stream, _, permit) = limit.accept(&listener) => {
                connections.spawn_isolated(serve_connection(stream, service.clone()).map(|()| drop(permit)));
            }
            Some(ended) = connections.join_next() => if let Err(error) = ended {
                tracing::error!(%error, "gRPC connection task failed");
            },
        }
    }
}

async fn serve_connection(stream: UnixStream, service: Arc<Service>) {
    let handler = http_connection::handler(move |request| {
        let service = service.clone();
        async move { service.respond(request).await }
    });

    let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
    builder.timer(TokioTimer::new()).max_concurrent_streams(MAX_CALLS);
    // Many calls time out together on a busy node. By default, hyper takes that for an attack and fails all the others.
    builder.max_pending_accept_reset_streams(MAX_CALLS as usize);

    let stream = Box::new(Corked::new(with_valid_authority(stream)));
    if let Err(error) = http_connection::serve_http2(stream, &builder, handler).await {
        tracing::debug!(%error, "gRPC connection failed");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::stream;

    use super::*;
    use crate::Connection;

    #[derive(Clone, PartialEq, Eq, prost::Message)]
    struct Number {
        #[prost(int64, tag = "1")]
        value: i64,
    }

    const LIMIT: Duration = Duration::from_secs(20);

    fn half(number: Number) -> std::future::Ready<Result<Number, Status>> {
        std::future::ready(match number.value % 2 {
            0 => Ok(Number { value: number.value / 2 }),
            _ => Err(Status::invalid_argument("odd")),
        })
    }

    fn count(number: Number) -> impl Stream<Item = Result<Number, Status>> + Send + 'static {
        stream::iter((0..number.value).map(|value| Ok(Number { value })))
    }

    #[tokio::test]
    async fn unary_and_streaming_calls_are_served() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("s");
        let service = Service::default().unary("/t.T/Half", half).stream("/t.T/Count", count);
        let listener = UnixListener::bind(&path).expect("a socket");
        let requesting = async {
            let connection = Connection::new(&path);
            let send_request = |path, value| connection.unary::<_, Number>(path, Number { value }, LIMIT);
            assert_eq!(send_request("/t.T/Half", 8).await.expect("a response").value, 4);
            let refused = send_request("/t.T/Half", 7).await.expect_err("it is odd").to_string();
            assert_eq!(refused, "rpc error: code = InvalidArgument desc = odd");
            assert!(send_request("/t.T/None", 7).await.expect_err("there is none").is_unimplemented());
            let malformed = connection.unary::<_, Number>("/t.T/Half", "text".to_owned(), LIMIT).await;
            assert!(matches!(malformed, Err(crate::Error::Failed { code: "Internal", .. })), "{malformed:?}");
            let mut numbers =
                connection.stream::<_, Number>("/t.T/Count", Number { value: 3 }).await.expect("a stream");
            let mut seen = Vec::new();
            while let Some(number) = numbers.next().await.expect("it holds") {
                seen.push(number.value);
            }
            assert_eq!(seen, [0, 1, 2]);
        };
        tokio::select! {
            () = serve(listener, service) => unreachable!("it serves for ever"),
            () = requesting => {}
        }
    }
}
