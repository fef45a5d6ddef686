//! A gRPC client for one unix socket or TCP address. Each call has its own deadline and reconnects if needed, so a client
//! survives restarts of the server.

use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tonic::Request;
use tonic::client::Grpc;
use tonic::metadata::{AsciiMetadataValue, MetadataValue};
use tonic::transport::{Channel, Endpoint, Uri};
use transport::cork::Corked;
use transport::stream::Stream;

use crate::codec::{self, BytesCodec};
use crate::error::Error;

/// Limit on a response. A node's full container list fits many times over.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// For errors of streams, which have no deadline.
const NO_DEADLINE: Duration = Duration::ZERO;
/// How long a TCP connection may take to open.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to a gRPC server. Clones share it.
#[derive(Clone, Debug)]
pub struct Connection {
    channel: Channel,
    socket: PathBuf,
    metadata: Option<(&'static str, &'static str)>,
    trace_parent: Option<AsciiMetadataValue>,
    max_response_bytes: usize,
}

/// A stream of responses.
#[derive(Debug)]
pub struct Streaming<T> {
    encoded: tonic::Streaming<Bytes>,
    message: PhantomData<fn() -> T>,
}

impl<T: prost::Message + Default> Streaming<T> {
    /// The next message; `None` when the server closed the stream.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        let encoded = self.encoded.message().await;
        let decoded = encoded.and_then(|bytes| bytes.map(codec::decode).transpose());
        decoded.map_err(|status| Error::from_status(&status, NO_DEADLINE))
    }
}

impl Connection {
    /// A client of `socket`; connects with the first call, so the socket need not exist yet.
    #[must_use]
    pub fn new(socket: &Path) -> Self {
        Self::lazy(socket, None)
    }

    /// A client of `HOST:PORT`, without TLS; connects with the first call.
    #[must_use]
    pub fn tcp(address: &str) -> Self {
        Self::lazy(Path::new(address), Some(address.to_owned()))
    }

    /// One connector serves both transports, so that the client's code is instantiated once.
    fn lazy(socket: &Path, tcp: Option<String>) -> Self {
        let path = socket.to_owned();
        let connector = tower::service_fn(move |_: Uri| connect(path.clone(), tcp.clone()));
        // The address is never dialled: the connector above decides.
        let channel = Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector);

        Self {
            channel,
            socket: socket.to_owned(),
            metadata: None,
            trace_parent: None,
            max_response_bytes: MAX_RESPONSE_BYTES,
        }
    }

    /// Accepts larger responses than usual.
    #[must_use]
    pub fn with_max_response_bytes(self, max_response_bytes: usize) -> Self {
        Self { max_response_bytes, ..self }
    }

    /// Adds metadata to every request.
    #[must_use]
    pub fn with_metadata(self, key: &'static str, value: &'static str) -> Self {
        Self { metadata: Some((key, value)), ..self }
    }

    /// A client on the same connection whose calls belong to the span with this W3C `traceparent`.
    #[must_use]
    pub fn in_trace(&self, trace_parent: &str) -> Self {
        Self { trace_parent: trace_parent.parse().ok(), ..self.clone() }
    }

    /// The socket that this client talks to.
    #[must_use]
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    async fn ready(&self) -> Result<Grpc<Channel>, Error> {
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(self.max_response_bytes);
        grpc.ready().await.map_err(|error| Error::Unavailable(message_with_causes(&error)))?;
        Ok(grpc)
    }

    fn request(&self, message: Bytes) -> Request<Bytes> {
        let mut request = Request::new(message);
        if let Some((key, value)) = self.metadata {
            request.metadata_mut().insert(key, MetadataValue::from_static(value));
        }
        if let Some(parent) = &self.trace_parent {
            request.metadata_mut().insert("traceparent", parent.clone());
        }
        request
    }

    /// A unary call. `path` is `/package.Service/Method`. A deadline of [`Duration::MAX`] is none.
    pub async fn unary<Q, A>(&self, path: &'static str, request: Q, deadline: Duration) -> Result<A, Error>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let response = self.unary_encoded(path, codec::encode(&request), deadline).await?;
        codec::decode(response).map_err(|status| Error::from_status(&status, deadline))
    }

    fn unary_encoded(
        &self,
        path: &'static str,
        message: Bytes,
        deadline: Duration,
    ) -> BoxFuture<'_, Result<Bytes, Error>> {
        let call = async move {
            let mut grpc = self.ready().await?;
            let mut request = self.request(message);
            if deadline != Duration::MAX {
                request.set_timeout(deadline);
            }

            grpc.unary(request, PathAndQuery::from_static(path), BytesCodec)
                .await
                .map(tonic::Response::into_inner)
                .map_err(|status| Error::from_status(&status, deadline))
        };
        Box::pin(async move { timeout(deadline, call).await.map_err(|_| Error::Deadline(deadline))? })
    }

    /// A server-streaming call.
    pub async fn stream<Q, A>(&self, path: &'static str, request: Q) -> Result<Streaming<A>, Error>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let encoded = self.stream_encoded(path, codec::encode(&request)).await?;
        Ok(Streaming { encoded, message: PhantomData })
    }

    fn stream_encoded(
        &self,
        path: &'static str,
        message: Bytes,
    ) -> BoxFuture<'_, Result<tonic::Streaming<Bytes>, Error>> {
        Box::pin(async move {
            let mut grpc = self.ready().await?;
            grpc.server_streaming(self.request(message), PathAndQuery::from_static(path), BytesCodec)
                .await
                .map(tonic::Response::into_inner)
                .map_err(|status| Error::from_status(&status, NO_DEADLINE))
        })
    }

    /// A server-streaming call whose few responses are collected.
    pub async fn collect_stream<Q, A>(
        &self,
        path: &'static str,
        request: Q,
        deadline: Duration,
        mut take: impl FnMut(A),
    ) -> Result<(), Error>
    where
        Q: prost::Message + 'static,
        A: prost::Message + Default + 'static,
    {
        let read = async {
            let mut stream = self.stream(path, request).await?;
            while let Some(part) = stream.next().await? {
                take(part);
            }
            Ok(())
        };
        timeout(deadline, read).await.map_err(|_| Error::Deadline(deadline))?
    }
}

async fn connect(socket: PathBuf, tcp: Option<String>) -> std::io::Result<TokioIo<Stream>> {
    let stream: Stream = match tcp {
        Some(address) => Box::new(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??),
        None => Box::new(connect_unix(&socket).await?),
    };
    Ok(TokioIo::new(Box::new(Corked::new(stream))))
}

async fn connect_unix(socket: &Path) -> std::io::Result<UnixStream> {
    let connected = UnixStream::connect(socket).await;
    connected.map_err(|error| {
        std::io::Error::new(error.kind(), format!("dial unix {}: {error}", socket.display()))
    })
}

/// An error with its causes, since tonic itself only says "transport error".
fn message_with_causes(error: &dyn std::error::Error) -> String {
    let mut message = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        message.push_str(": ");
        message.push_str(&inner.to_string());
        cause = inner.source();
    }
    message
}
