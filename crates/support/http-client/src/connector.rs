//! Opens the connections of a client's pool: TCP, then a proxy if one applies, then TLS.

use std::io;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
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
use crate::tls::{describe_tls_error, tls_config};

/// For all steps together. The pool completes a connection even if its request has found another, so it needs its own limit.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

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

#[derive(Clone)]
pub(crate) struct Connector {
    options: Arc<ClientOptions>,
    system_tls: Arc<OnceLock<Arc<ClientConfig>>>,
    offers_http2: bool,
}

impl Connector {
    pub(crate) fn new(options: ClientOptions) -> Connector {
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

        let mut config = Arc::unwrap_or_clone(self.tls_config()?);
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        let name = self.options.server_name.as_deref().unwrap_or(host(url));
        let stream = handshake(self.dial(url).await?, Arc::new(config), name).await?;

        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2");
        Ok(PooledStream { stream: TokioIo::new(Box::new(stream)), is_forwarded, is_http2 })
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

    pub(crate) async fn connect(&self, url: &Uri) -> Result<Stream> {
        if !matches!(url.scheme_str(), Some("http" | "https")) {
            bail!("unsupported protocol scheme {:?}", url.scheme_str().unwrap_or_default());
        }
        let proxies = &self.options.proxies;
        let describe_failure = |proxy| format!("proxyconnect tcp: {}", proxies.describe(proxy, url));
        if let Some(proxy) = self.forwarding_proxy(url) {
            let connected = self.clone().connect_to_proxy(proxy.address().clone()).await;
            return connected.with_context(|| describe_failure(proxy));
        }

        let stream = match proxies.proxy_for(url).transpose().context("proxyconnect tcp")? {
            Some(proxy) => self.open_tunnel(proxy, url)?.await.with_context(|| describe_failure(proxy))?,
            None => self.dial(url).await?,
        };

        let name = self.options.server_name.as_deref().unwrap_or(host(url));
        if is_https(url) { self.start_tls(stream, name).await } else { Ok(stream) }
    }

    /// As in Go, an HTTPS proxy is verified with the same CAs as the server.
    fn connect_to_proxy(self, proxy: Uri) -> Attempt<'static> {
        Box::pin(async move {
            let stream = self.dial(&proxy).await?;
            if is_https(&proxy) { self.start_tls(stream, host(&proxy)).await } else { Ok(stream) }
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
            None => dial::dial_tcp(host(url), port(url)).boxed(),
        }
    }

    async fn start_tls(&self, stream: Stream, name: &str) -> Result<Stream> {
        Ok(Box::new(handshake(stream, self.tls_config()?, name).await?))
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
    exchange::handshake(stream, config, name).await.map_err(|error| anyhow!(describe_tls_error(&error)))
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

pub(crate) struct PooledStream {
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
