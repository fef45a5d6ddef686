//! Opens connections to an API server: TCP, then the kubeconfig's proxy if it has one, then TLS.

use std::error::Error;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::Uri;
use http_client::{InvalidProxy, ProxyUrl};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tower::{BoxError, Service, ServiceExt as _};
use transport::cork::Corked;

use crate::failover::Failover;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a proxy's handshake, and of TLS's. The same as client-go's `TLSHandshakeTimeout`.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to the API server before TLS: plain TCP, or a tunnel through an HTTPS proxy.
type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// The settings for connecting to one cluster.
#[derive(Clone)]
pub(super) struct Connector {
    pub(super) proxy: Option<Proxy>,
    /// `None` for plain HTTP.
    pub(super) tls: Option<TlsConnector>,
    /// The name that the server's certificate must have.
    pub(super) name: ServerName<'static>,
    pub(super) failover: Option<Arc<Failover>>,
}

impl Connector {
    pub(super) async fn open(self, server: Uri) -> Result<NegotiatedStream, BoxError> {
        let needs_handle = self.failover.is_some();
        let socket = self.connect(server).await?.into_inner();

        let tcp = match &socket {
            Either::Left(tcp) => tcp,
            Either::Right(proxied) => proxied.get_ref().0,
        };
        let handle =
            if needs_handle { Some(Arc::new(tcp.as_fd().try_clone_to_owned()?.into())) } else { None };

        let Some(tls) = self.tls else {
            return Ok(NegotiatedStream(Either::Right(Either::Right(socket)), handle));
        };
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.connect(self.name, socket)).await??;
        let stream = match stream.get_ref().1.alpn_protocol() {
            Some(b"h2") => Either::Left(Corked::new(stream)),
            _ => Either::Right(Either::Left(stream)),
        };
        Ok(NegotiatedStream(stream, handle))
    }

    async fn connect(&self, server: Uri) -> Result<TokioIo<Socket>, BoxError> {
        let Some(proxy) = &self.proxy else { return dial(server, None).await };

        let tunnel = tokio::time::timeout(HANDSHAKE_TIMEOUT, proxy.clone().tunnel(server.clone())).await;
        let tunnel = tunnel.unwrap_or_else(|elapsed| Err(elapsed.into()));
        tunnel.map_err(|error| proxy.describe_failure(&server, &*error).into())
    }
}

/// The host of a URL, as a name to verify a certificate against.
pub(super) fn server_name(url: &Uri) -> Option<ServerName<'static>> {
    ServerName::try_from(url.host()?.trim_matches(['[', ']']).to_owned()).ok()
}

fn dial(url: Uri, tls: Option<TlsConnector>) -> BoxFuture<'static, Result<TokioIo<Socket>, BoxError>> {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));

    Box::pin(async move {
        let stream = tcp.oneshot(url.clone()).await?.into_inner();
        let Some(tls) = tls else { return Ok(TokioIo::new(Either::Left(stream))) };
        let name = server_name(&url).ok_or("invalid host name in proxy-url")?;
        Ok(TokioIo::new(Either::Right(Box::new(tls.connect(name, stream).await?))))
    })
}

/// A kubeconfig's `proxy-url`: an HTTP or HTTPS proxy that supports CONNECT, or a SOCKS5 proxy.
#[derive(Clone)]
pub(super) struct Proxy {
    url: ProxyUrl,
    tls: Option<TlsConnector>,
    is_from_environment: bool,
}

impl Proxy {
    /// Like [`Proxy::new`], for the value of a variable such as `HTTPS_PROXY`.
    pub(super) fn from_environment(value: &str, tls: &ClientConfig) -> Result<Self, InvalidProxy> {
        Ok(Self { is_from_environment: true, ..Self::new(ProxyUrl::from_variable(value)?, tls) })
    }

    /// As in client-go, an HTTPS proxy is verified with the cluster's TLS configuration.
    pub(super) fn new(url: ProxyUrl, tls: &ClientConfig) -> Self {
        let tls = (url.address().scheme_str() == Some("https")).then(|| {
            let mut tls = tls.clone();
            tls.alpn_protocols.clear();
            TlsConnector::from(Arc::new(tls))
        });
        Self { url, tls, is_from_environment: false }
    }

    fn describe_failure(&self, server: &Uri, error: &(dyn Error + 'static)) -> String {
        let mut text = format!("proxy {}", self.url.address());
        if self.is_from_environment {
            let host = server.host().unwrap_or_default().trim_matches(['[', ']']);
            text = format!("{text} (NO_PROXY does not list {host})");
        }

        for cause in std::iter::successors(Some(error), |&error| error.source()) {
            text = format!("{text}: {cause}");
        }
        text
    }

    fn tunnel(self, server: Uri) -> BoxFuture<'static, Result<TokioIo<Socket>, BoxError>> {
        let Self { url, tls, .. } = self;
        let to_proxy = tower::service_fn(move |url| dial(url, tls.clone()));

        if url.is_socks() {
            let mut socks = SocksV5::new(url.address().clone(), to_proxy);
            if let Some((user, password)) = url.socks_credentials() {
                socks = socks.with_auth(user, password);
            }
            return socks.call(server).map(|socket| socket.map_err(BoxError::from)).boxed();
        }

        let mut tunnel = Tunnel::new(url.address().clone(), to_proxy);
        if let Some(authorization) = url.authorization() {
            tunnel = tunnel.with_auth(authorization);
        }
        tunnel.call(server).map(|socket| socket.map_err(BoxError::from)).boxed()
    }
}

type Http1Stream = Either<TlsStream<Socket>, Socket>;

/// A connection to an API server. Writes are corked if ALPN selected HTTP/2.
pub(super) struct NegotiatedStream(
    Either<Corked<TlsStream<Socket>>, Http1Stream>,
    Option<Arc<std::net::TcpStream>>,
);

impl NegotiatedStream {
    /// A second handle to the socket, with which a failover closes it. `None` without a failover.
    pub(super) fn socket(&self) -> Option<Arc<std::net::TcpStream>> {
        self.1.clone()
    }

    pub(super) fn is_http2(&self) -> bool {
        matches!(self.0, Either::Left(_))
    }
}

impl tokio::io::AsyncRead for NegotiatedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut tokio::io::ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl tokio::io::AsyncWrite for NegotiatedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
