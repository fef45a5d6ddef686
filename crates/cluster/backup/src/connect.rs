//! Connections to S3 servers: TLS verified by a PEM bundle, or plain HTTP for `http://` endpoints.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::Uri;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tower::{Service, ServiceExt};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A failure to set up TLS.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrustError {
    /// The CA bundle is unusable.
    #[error("cannot read the CA bundle {path}: {what}")]
    Bundle {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        what: String,
    },
    /// The TLS configuration is invalid.
    #[error("invalid TLS configuration: {0}")]
    Tls(rustls::Error),
}

/// Connects to `http` and `https` addresses.
#[derive(Clone)]
pub(crate) struct Connector {
    tcp: HttpConnector,
    tls: Option<TlsConnector>,
}

impl Connector {
    /// For plain HTTP only.
    pub(crate) fn plain() -> Self {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        Self { tcp, tls: None }
    }

    /// Trusts the authorities in a file.
    pub(crate) fn trusting(bundle: &Path) -> Result<Self, TrustError> {
        let bad = |what: String| TrustError::Bundle { path: bundle.to_owned(), what };
        let pem = std::fs::read(bundle).map_err(|error| bad(error.to_string()))?;
        let mut roots = rustls::RootCertStore::empty();
        for authority in CertificateDer::pem_slice_iter(&pem) {
            let authority = authority.map_err(|error| bad(error.to_string()))?;
            // Bundles hold old certificates that TLS has no use for: one bad one does not spoil the others.
            if let Err(error) = roots.add(authority) {
                tracing::debug!(%error, "skipping an unusable CA certificate");
            }
        }
        if roots.is_empty() {
            return Err(bad("it has no usable certificate".to_owned()));
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(TrustError::Tls)?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self::with_tls(config))
    }

    /// Uses this TLS configuration.
    pub(crate) fn with_tls(config: ClientConfig) -> Self {
        Self { tls: Some(TlsConnector::from(Arc::new(config))), ..Self::plain() }
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Stream>;
    type Error = tower::BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, to: Uri) -> Self::Future {
        let Self { tcp, tls } = self.clone();
        Box::pin(async move {
            let secure = to.scheme() == Some(&http::uri::Scheme::HTTPS);
            let host = to.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            let stream = tcp.oneshot(to).await?.into_inner();
            let stream = match (secure, tls) {
                (false, _) => Stream::Plain(stream),
                (true, None) => return Err("https needs a CA bundle".into()),
                (true, Some(tls)) => {
                    let name = ServerName::try_from(host)?;
                    let secured = tokio::time::timeout(CONNECT_TIMEOUT, tls.connect(name, stream)).await??;
                    Stream::Secured(Box::new(secured))
                }
            };
            Ok(TokioIo::new(stream))
        })
    }
}

/// A TCP connection, with or without TLS.
pub(crate) enum Stream {
    /// Plain TCP.
    Plain(TcpStream),
    /// TLS.
    Secured(Box<TlsStream<TcpStream>>),
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Secured(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Secured(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Secured(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Secured(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
