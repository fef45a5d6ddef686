//! The TLS configuration of the listener, and what a client certificate proves.
//!
//! A certificate that chains to the client CA or to the front proxy CA is passed on with each request; `authn` decides who the
//! user is.

use std::sync::Arc;

use http::Extensions;
use pki::Pki;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use transport::tls::TlsOptions;

use crate::authn::front_proxy::{FrontProxy, RequestHeader};
use crate::authn::{ClientCertificate, PeerCertificate};
use crate::types::UntrustedCertificate;

/// Why a TLS configuration is unusable.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The server's certificate or key cannot be used, or the CA's.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    /// The client CA cannot be used.
    #[error("invalid client CA")]
    ClientCa(#[from] rustls::server::VerifierBuilderError),
    /// The front proxies' authorities cannot be read.
    #[error("invalid front proxy CA")]
    FrontProxyCa(#[from] rustls_pki_types::pem::Error),
    /// Every client would be a front proxy, and could impersonate any user.
    #[error(
        "the front proxy CA and the client CA have a certificate in common, so every client could act as a front proxy; set --requestheader-allowed-names"
    )]
    EveryClientAProxy,
}

/// The TLS configuration of the listener.
#[derive(Clone, Debug)]
pub struct Tls {
    pub(crate) config: Arc<ServerConfig>,
    clients: Arc<dyn ClientCertVerifier>,
    authorities: Arc<[CertificateDer<'static>]>,
    proxies: Option<(Arc<dyn ClientCertVerifier>, Arc<RequestHeader>)>,
}

impl Tls {
    /// TLS 1.2 and 1.3 with a server certificate; client certificates are optional and must chain to one of
    /// `client_authorities` to count.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        client_authorities: &[CertificateDer<'static>],
    ) -> Result<Tls, TlsError> {
        let clients = verifier(client_authorities)?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::new(KeyPossessionVerifier(clients.clone())))
            .with_single_cert(chain, key)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Tls { config: Arc::new(config), clients, authorities: client_authorities.into(), proxies: None })
    }

    /// TLS with the serving certificate, the client CA and the front proxy CA of `pki`.
    pub fn from_pki(pki: &Pki) -> Result<Tls, TlsError> {
        let tls = Tls::new(vec![pki.server().certificate().clone()], pki.server().key(), &pki.authorities())?;
        tls.with_front_proxies(RequestHeader::from_pki(pki).into())
    }

    /// Also trusts the front proxies of `rules`. Fails if clients cannot be told from them.
    pub fn with_front_proxies(self, rules: Arc<RequestHeader>) -> Result<Tls, TlsError> {
        let authorities = CertificateDer::pem_slice_iter(rules.authorities.as_bytes());
        let authorities: Vec<CertificateDer<'static>> = authorities.collect::<Result<_, _>>()?;
        if rules.allowed_names.is_empty() && authorities.iter().any(|one| self.authorities.contains(one)) {
            return Err(TlsError::EveryClientAProxy);
        }
        Ok(Tls { proxies: Some((verifier(&authorities)?, rules)), ..self })
    }

    /// The same certificates with other protocol versions and cipher suites.
    pub(crate) fn restricted(&self, options: &TlsOptions, only_http1: bool) -> Result<Tls, TlsError> {
        let mut config = options
            .builder()?
            .with_client_cert_verifier(Arc::new(KeyPossessionVerifier(self.clients.clone())))
            .with_cert_resolver(self.config.cert_resolver.clone());
        config.alpn_protocols.clone_from(&self.config.alpn_protocols);
        config.alpn_protocols.retain(|protocol| !only_http1 || protocol != b"h2");
        Ok(Tls { config: Arc::new(config), ..self.clone() })
    }

    /// Verifies the client's certificates after the handshake, and returns what they prove as request extensions.
    pub(crate) fn peer(&self, stream: &TlsStream<TcpStream>, now: UnixTime) -> Extensions {
        let mut proven = Extensions::new();
        let Some([own, others @ ..]) = stream.get_ref().1.peer_certificates() else { return proven };
        let Some(certificate) = ClientCertificate::read(own).map(Arc::new) else {
            tracing::debug!("client certificate is malformed or not valid for client authentication");
            proven.insert(UntrustedCertificate);
            return proven;
        };
        if let Some((proxies, rules)) = &self.proxies
            && proxies.verify_client_cert(own, others, now).is_ok()
        {
            proven.insert(FrontProxy { certificate: certificate.clone(), rules: rules.clone() });
        }
        if let Err(error) = self.clients.verify_client_cert(own, others, now) {
            tracing::debug!(%error, "client certificate is not signed by the client CA");
            proven.insert(UntrustedCertificate);
        } else {
            proven.insert(PeerCertificate(certificate));
        }
        proven
    }
}

fn verifier(authorities: &[CertificateDer<'static>]) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone())?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
    Ok(builder.allow_unauthenticated().build()?)
}

/// Accepts any certificate whose key the client holds. Trust is checked after the handshake, so that a client with the
/// certificate of an old cluster gets "401 Unauthorized" instead of a TLS error.
#[derive(Debug)]
struct KeyPossessionVerifier(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for KeyPossessionVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
