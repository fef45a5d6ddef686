//! Opens the connections of the pooled client and of the API client: TCP, then a proxy if one applies, then TLS.

use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::tunnel::TIMEOUT;
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http::{HeaderValue, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use streaming::Stream;
use tokio_rustls::client::TlsStream;
use tower::Service;

use crate::dial::{self, Attempt, Dialer, host, is_https, port};
use crate::exchange;
use crate::proxy::Proxies;
use crate::proxy_url::ProxyUrl;
use crate::tls::{HandshakeError, tls_config};

/// For all steps together. The pool completes a connection even if its request has found another, so it needs its own limit.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// For reaching a proxy, and for its own connection to the server.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(30);

/// How a client connects.
#[derive(Default)]
pub struct ClientOptions {
    /// By default, the system's CAs are loaded on first use.
    pub tls: Option<Arc<ClientConfig>>,
    /// The name that the server's certificate must have, if not the URL's host.
    pub server_name: Option<String>,
    /// By default, none.
    pub proxies: Proxies,
    /// By default, plain TCP.
    pub dialer: Option<Box<dyn Dialer>>,
}

/// A connection that is ready for requests.
pub enum Opened {
    /// Without TLS.
    Plain(Stream),
    /// With TLS, whose handshake has chosen the protocol.
    Tls(Box<TlsStream<Stream>>),
}

impl Opened {
    /// Whether the server has chosen HTTP/2.
    pub fn is_http2(&self) -> bool {
        matches!(self, Self::Tls(stream) if stream.get_ref().1.alpn_protocol() == Some(b"h2"))
    }

    /// Its bytes.
    pub fn into_stream(self) -> Stream {
        match self {
            Self::Plain(stream) => stream,
            Self::Tls(stream) => stream,
        }
    }
}

/// The protocols that a connection offers in its TLS handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocols {
    /// Those of the TLS configuration, usually none.
    AsConfigured,
    /// Only HTTP/1.1, which can be upgraded.
    Http1,
    /// HTTP/2, and HTTP/1.1 for a server that lacks it.
    PreferHttp2,
}

/// Connects to servers. Clones share their options.
#[derive(Clone)]
pub struct Connector {
    options: Arc<ClientOptions>,
    system_tls: Arc<OnceLock<Arc<ClientConfig>>>,
    offers_http2: bool,
}

impl Connector {
    /// Connects to nothing yet.
    pub fn new(options: ClientOptions) -> Connector {
        Connector { options: Arc::new(options), system_tls: Arc::default(), offers_http2: false }
    }

    /// A connector that also offers HTTP/2 to the HTTPS servers that it reaches without a proxy.
    pub(crate) fn with_http2(&self) -> Connector {
        Connector { offers_http2: true, ..self.clone() }
    }

    async fn connect_for_pool(&self, url: &Uri) -> Result<PooledStream> {
        let is_forwarded = self.forwarding_proxy(url).is_some();
        let may_use_http2 =
            self.offers_http2 && is_https(url) && self.options.proxies.proxy_for(url).is_none();
        if !may_use_http2 {
            let stream = TokioIo::new(self.connect(url).await?);
            return Ok(PooledStream { stream, is_forwarded, is_http2: false });
        }

        let opened = self.open(url, Protocols::PreferHttp2).await?;
        let is_http2 = opened.is_http2();
        Ok(PooledStream { stream: TokioIo::new(opened.into_stream()), is_forwarded, is_http2 })
    }

    /// Proxies commonly refuse to tunnel plain HTTP. They take requests with the whole URL instead.
    fn forwarding_proxy(&self, url: &Uri) -> Option<&ProxyUrl> {
        if is_https(url) {
            return None;
        }
        self.options.proxies.proxy_for(url)?.ok().filter(|proxy| !proxy.is_socks())
    }

    /// For errors: the proxy of this URL, if it has one.
    pub(crate) fn describe_proxy(&self, url: &Uri) -> Option<String> {
        let proxies = &self.options.proxies;
        Some(proxies.describe(proxies.proxy_for(url)?.ok()?, url))
    }

    /// The `Proxy-Authorization` header of requests for this URL.
    pub(crate) fn proxy_authorization(&self, url: &Uri) -> Option<HeaderValue> {
        self.forwarding_proxy(url)?.authorization()
    }

    /// A connection to the server, or to a proxy that forwards requests to it.
    pub(crate) async fn connect(&self, url: &Uri) -> Result<Stream> {
        if !matches!(url.scheme_str(), Some("http" | "https")) {
            bail!("unsupported protocol scheme {:?}", url.scheme_str().unwrap_or_default());
        }

        match self.forwarding_proxy(url) {
            Some(proxy) => {
                let connected = self.clone().connect_to_proxy(proxy.address().clone()).await;
                connected.with_context(|| self.describe_proxy_failure(proxy, url))
            }
            None => Ok(self.open(url, Protocols::AsConfigured).await?.into_stream()),
        }
    }

    /// A connection to the server itself, through a tunnel if it has a proxy. It takes a bounded time.
    pub fn open<'a>(&'a self, url: &'a Uri, protocols: Protocols) -> BoxFuture<'a, Result<Opened>> {
        Box::pin(async move {
            let stream = match self.options.proxies.proxy_for(url).transpose().context("proxyconnect tcp")? {
                Some(proxy) => {
                    let tunnel = tokio::time::timeout(TUNNEL_TIMEOUT, self.open_tunnel(proxy, url)?).await;
                    let tunnel = tunnel.unwrap_or_else(|_| Err(anyhow!(TIMEOUT)));
                    tunnel.with_context(|| self.describe_proxy_failure(proxy, url))?
                }
                None => self.dial(url).await?,
            };
            if !is_https(url) {
                return Ok(Opened::Plain(stream));
            }

            let mut config = self.tls_config()?;
            match protocols {
                Protocols::AsConfigured => {}
                Protocols::Http1 => Arc::make_mut(&mut config).alpn_protocols = vec![b"http/1.1".to_vec()],
                Protocols::PreferHttp2 => {
                    Arc::make_mut(&mut config).alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
                }
            }
            let name = self.options.server_name.as_deref().unwrap_or(host(url));
            Ok(Opened::Tls(Box::new(handshake(stream, config, name).await?)))
        })
    }

    fn describe_proxy_failure(&self, proxy: &ProxyUrl, url: &Uri) -> String {
        format!("proxyconnect tcp: {}", self.options.proxies.describe(proxy, url))
    }

    /// As in Go, an HTTPS proxy is verified with the same CAs as the server.
    fn connect_to_proxy(self, proxy: Uri) -> Attempt<'static> {
        Box::pin(async move {
            let stream = self.dial(&proxy).await?;
            if !is_https(&proxy) {
                return Ok(stream);
            }
            Ok(Box::new(handshake(stream, self.tls_config()?, host(&proxy)).await?) as Stream)
        })
    }

    fn open_tunnel(&self, proxy: &ProxyUrl, url: &Uri) -> Result<Attempt<'static>> {
        // hyper-util would assume port 443 for any scheme.
        let target: Uri = format!("{}:{}", url.host().unwrap_or_default(), port(url)).parse()?;
        let connector = self.clone();
        let to_proxy = tower::service_fn(move |proxy: Uri| {
            let connecting = connector.clone().connect_to_proxy(proxy);
            connecting.map_ok(TokioIo::new).map_err(io::Error::other)
        });

        if proxy.is_socks() {
            let mut tunnel = SocksV5::new(proxy.address().clone(), to_proxy);
            if let Some((user, password)) = proxy.socks_credentials() {
                tunnel = tunnel.with_auth(user, password);
            }
            return Ok(tunnel.call(target).map_ok(TokioIo::into_inner).err_into().boxed());
        }

        let mut tunnel = Tunnel::new(proxy.address().clone(), to_proxy);
        if let Some(authorization) = proxy.authorization() {
            tunnel = tunnel.with_auth(authorization);
        }
        Ok(tunnel.call(target).map_ok(TokioIo::into_inner).err_into().boxed())
    }

    fn dial<'a>(&'a self, url: &'a Uri) -> Attempt<'a> {
        match &self.options.dialer {
            Some(dialer) => dialer.dial(host(url), port(url)),
            None => dial::dial_tcp(host(url), port(url)).map_ok(|stream| Box::new(stream) as Stream).boxed(),
        }
    }

    fn tls_config(&self) -> Result<Arc<ClientConfig>> {
        if let Some(config) = self.options.tls.as_ref().or(self.system_tls.get()) {
            return Ok(config.clone());
        }

        // A failure is not remembered, since CAs may be installed later.
        let config = tls_config(&[])?;
        Ok(self.system_tls.get_or_init(|| Arc::new(config)).clone())
    }
}

async fn handshake(stream: Stream, config: Arc<ClientConfig>, name: &str) -> Result<TlsStream<Stream>> {
    let name = ServerName::try_from(name.to_owned()).with_context(|| name.to_owned())?;
    exchange::handshake(stream, config, name).await.map_err(|error| HandshakeError(error).into())
}

impl Service<Uri> for Connector {
    type Response = PooledStream;
    type Error = anyhow::Error;
    type Future = BoxFuture<'static, Result<PooledStream>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            tokio::time::timeout(CONNECT_TIMEOUT, connector.connect_for_pool(&url))
                .await
                .context("dial tcp")?
        })
    }
}

/// Whether a connection has delivered a response. The pool attaches it to each response and error.
#[derive(Clone, Default)]
pub(crate) struct HasResponded(pub(crate) Arc<AtomicBool>);

pub struct PooledStream {
    stream: TokioIo<Stream>,
    is_forwarded: bool,
    is_http2: bool,
}

impl Connection for PooledStream {
    fn connected(&self) -> Connected {
        let connected = Connected::new().proxy(self.is_forwarded).extra(HasResponded::default());
        if self.is_http2 { connected.negotiated_h2() } else { connected }
    }
}

impl Read for PooledStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_read(context, buffer) {
            // Many servers close without TLS's close_notify, which Go accepts. hyper still detects a short body of a known length.
            Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => Poll::Ready(Ok(())),
            other => other,
        }
    }
}

impl Write for PooledStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
