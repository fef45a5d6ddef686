//! An HTTPS server (HTTP/1.1) for requests from the API server. Its certificate is generated at start, and is registered
//! as the `caBundle`.

use std::convert::Infallible;
use std::sync::Arc;

use anyhow::{Context, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::ServerConfig;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::danger::ClientCertVerifier;
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

/// The port that the pods listen on.
const PORT: u16 = 8443;

/// A complete or streaming response.
pub type Reply = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// The certificate that a client has shown, among a request's extensions.
#[derive(Clone)]
pub struct Peer(pub CertificateDer<'static>);

/// A certificate for a Service.
pub struct Certificate {
    /// As a `caBundle` has it.
    pub bundle: String,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Certificate {
    /// Generates a self-signed certificate.
    pub fn new(service: &str, namespace: &str) -> Result<Certificate> {
        let made = rcgen::generate_simple_self_signed([format!("{service}.{namespace}.svc")])?;
        Ok(Certificate {
            bundle: STANDARD.encode(made.cert.pem()),
            chain: vec![made.cert.der().clone()],
            key: PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into()),
        })
    }

    /// The TLS configuration; `clients` verifies client certificates, if any are accepted.
    pub fn config(self, clients: Option<Arc<dyn ClientCertVerifier>>) -> Result<ServerConfig> {
        let provider = Arc::new(trust::crypto_provider());
        let config = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = match clients {
            Some(clients) => config.with_client_cert_verifier(clients),
            None => config.with_no_client_auth(),
        };
        Ok(config.with_single_cert(self.chain, self.key)?)
    }
}

/// Accepts connections and serves their requests.
pub async fn serve<F, A>(config: ServerConfig, response: F) -> Result<()>
where
    F: Fn(Request<Bytes>) -> A + Clone + Send + Sync + 'static,
    A: Future<Output = Reply> + Send + 'static,
{
    let acceptor = TlsAcceptor::from(Arc::new(config));
    #[expect(clippy::disallowed_methods, reason = "it runs in a pod, and is no part of Skiff")]
    let listener = TcpListener::bind(("0.0.0.0", PORT)).await.context("cannot listen")?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, client) = accepted?;
                let served = connection(acceptor.clone(), stream, response.clone());
                connections.spawn(async move {
                    // A failed connection is only logged.
                    if let Err(error) = served.await {
                        eprintln!("{client}: {error:#}");
                    }
                });
            }
            Some(ended) = connections.join_next() => ended?,
        }
    }
}

async fn connection<F, A>(acceptor: TlsAcceptor, stream: TcpStream, reply: F) -> Result<()>
where
    F: Fn(Request<Bytes>) -> A + Clone + Send + Sync + 'static,
    A: Future<Output = Reply> + Send + 'static,
{
    let stream = acceptor.accept(stream).await?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let peer = chain.first().map(|certificate| Peer(certificate.clone().into_owned()));
    let service = service_fn(move |request: Request<Incoming>| {
        let reply = reply.clone();
        let peer = peer.clone();
        async move {
            let (mut parts, body) = request.into_parts();
            if let Some(peer) = peer {
                parts.extensions.insert(peer);
            }
            Ok::<_, hyper::Error>(reply(Request::from_parts(parts, body.collect().await?.to_bytes())).await)
        }
    });
    Ok(http1::Builder::new().serve_connection(TokioIo::new(stream), service).await?)
}

/// A JSON response.
pub fn respond(code: u16, value: &impl Serialize) -> Result<Reply> {
    let response = Response::builder().status(code).header("content-type", "application/json");
    Ok(response.body(Full::new(serde_json::to_vec(value)?.into()).boxed_unsync())?)
}
