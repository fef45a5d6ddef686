//! The TLS configuration of the listener, and what a client certificate proves.
//!
//! A certificate that chains to the client CA or to the front proxy CA is passed on with each request; `authn` decides who the
//! user is. Each request is checked against the current CAs and time, so an open connection fares like a new one.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use api_client::clients::unix_time;
use http::Extensions;
use jiff::Timestamp;
use offload::Mutex;
use pki::Pki;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use transport::tls::TlsOptions;
use trust::{ClientChain, Roots};

use crate::auth::authn::front_proxy::{FrontProxy, RequestHeader};
use crate::auth::authn::{ClientCertificate, PeerCertificate, TrustCheck};
use crate::types::UntrustedCertificate;

/// Why a TLS configuration is unusable.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The server's certificate or key cannot be used, or the CA's.
    #[error(transparent)]
    Rustls(#[from] rustls::Error),
    /// The client CA cannot be used.
    #[error("invalid client CA")]
    ClientCa(#[source] rustls::Error),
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
    clients: Arc<Roots>,
    authorities: Arc<[CertificateDer<'static>]>,
    proxies: Option<(Arc<Roots>, Arc<RequestHeader>)>,
    /// Shared with the configurations that this one has replaced.
    connections: Arc<Mutex<Vec<VerifiedConnection>>>,
}

/// Returns the listener's current configuration.
pub(crate) type CurrentTls = Arc<dyn Fn() -> Tls + Send + Sync>;

/// A connection whose client certificate was accepted. A rotation waits for those that need the CA that it will drop.
#[derive(Clone, Debug)]
struct VerifiedConnection {
    certificate: Weak<ClientCertificate>,
    chain: Weak<ClientChain>,
    /// The time of the handshake.
    verified: UnixTime,
}

impl VerifiedConnection {
    fn is_accepted_by(&self, roots: &Arc<Roots>) -> bool {
        self.chain.upgrade().is_some_and(|chain| chain.verify(roots, self.verified).is_ok())
    }
}

/// The certificates that the client of a connection has presented.
pub(crate) struct Peer {
    chain: Arc<ClientChain>,
    /// `None` if the leaf is malformed.
    certificate: Option<Arc<ClientCertificate>>,
    tls: CurrentTls,
}

impl Peer {
    /// `None` if the client has presented no certificate.
    pub(crate) fn of(stream: &TlsStream<TcpStream>, tls: CurrentTls, now: Timestamp) -> Option<Peer> {
        let chain = Arc::new(ClientChain::new(stream.get_ref().1.peer_certificates())?);
        let certificate = ClientCertificate::read(chain.leaf()).map(Arc::new);

        let current = tls();
        let verified = unix_time(now);
        match (&certificate, chain.verify(&current.clients, verified)) {
            (None, _) => tracing::debug!("client certificate is malformed"),
            (_, Err(error)) => tracing::debug!(%error, "client certificate is not signed by the client CA"),
            (Some(certificate), Ok(_)) => current.remember(VerifiedConnection {
                certificate: Arc::downgrade(certificate),
                chain: Arc::downgrade(&chain),
                verified,
            }),
        }
        Some(Peer { chain, certificate, tls })
    }

    /// Adds what the certificates prove now to the extensions of a request.
    pub(crate) fn add_proofs(&self, extensions: &mut Extensions, now: Timestamp) {
        let Some(certificate) = &self.certificate else {
            extensions.insert(UntrustedCertificate);
            return;
        };
        let Tls { clients, proxies, .. } = (self.tls)();
        let now = unix_time(now);

        if let Some((proxies, rules)) = proxies
            && self.chain.verify(&proxies, now).is_ok()
        {
            extensions.insert(FrontProxy { certificate: certificate.clone(), rules });
        }
        if self.chain.verify(&clients, now).is_ok() {
            extensions.insert(PeerCertificate(certificate.clone()));
        } else {
            extensions.insert(UntrustedCertificate);
        }
    }

    /// `None` if the leaf is malformed.
    pub(crate) fn certificate(&self) -> Option<&Arc<ClientCertificate>> {
        self.certificate.as_ref()
    }

    pub(crate) fn trust_check(&self) -> TrustCheck {
        let chain = self.chain.clone();
        let tls = self.tls.clone();
        TrustCheck(Arc::new(move |now| {
            let now = unix_time(now);
            let last_second = chain.verify(&tls().clients, now).ok()?;
            Some(Duration::from_secs(last_second.as_secs() + 1 - now.as_secs()))
        }))
    }
}

impl Tls {
    /// TLS 1.2 and 1.3 with a server certificate; client certificates are optional and must chain to one of
    /// `client_authorities` to count.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        client_authorities: &[CertificateDer<'static>],
    ) -> Result<Tls, TlsError> {
        let clients = match client_authorities {
            [] => Arc::new(Roots::default()),
            authorities => client_verifier(authorities)?,
        };

        let provider = Arc::new(trust::crypto_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::new(KeyPossessionVerifier::new(&clients, None)))
            .with_cert_resolver(trust::single_certificate(chain, key)?);
        config.ignore_client_order = trust::prefers_chacha20();
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];

        let authorities = client_authorities.into();
        let connections = Arc::default();
        Ok(Tls { config: Arc::new(config), clients, authorities, proxies: None, connections })
    }

    /// TLS with the serving certificate, the client CA and the front proxy CA of `pki`.
    pub fn from_pki(pki: &Pki) -> Result<Tls, TlsError> {
        let tls = Tls::new(pki.chain(pki.server()), pki.server().key(), &pki.authorities())?;
        tls.with_front_proxies(RequestHeader::from_pki(pki).into())
    }

    /// Also trusts the front proxies of `rules`. Fails if they cannot be distinguished from other clients.
    pub fn with_front_proxies(self, rules: Arc<RequestHeader>) -> Result<Tls, TlsError> {
        let authorities = trust::pem::certificates(rules.authorities.as_bytes());
        if rules.allowed_names.is_empty()
            && authorities.iter().any(|authority| self.authorities.contains(authority))
        {
            return Err(TlsError::EveryClientAProxy);
        }

        let tls = Tls { proxies: Some((client_verifier(&authorities)?, rules)), ..self };
        tls.restricted(&TlsOptions::default(), false)
    }

    pub(crate) fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        let proxies = self.proxies.as_ref().map(|(roots, _)| &**roots);
        Arc::new(KeyPossessionVerifier::new(&self.clients, proxies))
    }

    /// Takes over the connections that [`Tls::users_of_other_cas`] looks at.
    #[must_use]
    pub fn replacing(self, previous: &Tls) -> Tls {
        Tls { connections: previous.connections.clone(), ..self }
    }

    /// The `relevant` users with an open connection that needs another client CA than the first.
    pub fn users_of_other_cas(&self, relevant: &dyn Fn(&str) -> bool) -> Result<BTreeSet<String>, TlsError> {
        let first = client_verifier(&self.authorities[..1])?;
        let connections = self.connections.lock().clone();

        let mut users = BTreeSet::new();
        for connection in &connections {
            let Some(certificate) = connection.certificate.upgrade() else { continue };
            let name = certificate.name();
            if relevant(name)
                && !connection.is_accepted_by(&first)
                && connection.is_accepted_by(&self.clients)
            {
                users.insert(name.to_owned());
            }
        }
        Ok(users)
    }

    fn remember(&self, connection: VerifiedConnection) {
        let mut connections = self.connections.lock();
        if connections.len() == connections.capacity() {
            connections.retain(|known| known.certificate.strong_count() > 0);
        }
        connections.push(connection);
    }

    /// The same certificates with other protocol versions and cipher suites.
    pub(crate) fn restricted(&self, options: &TlsOptions, only_http1: bool) -> Result<Tls, TlsError> {
        let mut config = options
            .builder()?
            .with_client_cert_verifier(self.verifier())
            .with_cert_resolver(self.config.cert_resolver.clone());
        config.ignore_client_order = trust::prefers_chacha20();
        config.alpn_protocols.clone_from(&self.config.alpn_protocols);
        if only_http1 {
            config.alpn_protocols.retain(|protocol| protocol != b"h2");
        }
        Ok(Tls { config: Arc::new(config), ..self.clone() })
    }
}

fn client_verifier(authorities: &[CertificateDer<'static>]) -> Result<Arc<Roots>, TlsError> {
    Ok(Arc::new(Roots::new(authorities).map_err(TlsError::ClientCa)?))
}

/// Accepts any certificate whose key the client holds. Trust is checked after the handshake, so that a client with the
/// certificate of an old cluster gets "401 Unauthorized" instead of a TLS error.
#[derive(Debug)]
struct KeyPossessionVerifier {
    clients: Arc<Roots>,
    /// The CAs that the handshake names. Go's TLS client withholds a certificate of any other.
    subjects: Vec<DistinguishedName>,
}

impl KeyPossessionVerifier {
    fn new(clients: &Arc<Roots>, proxies: Option<&Roots>) -> Self {
        let mut subjects = clients.root_hint_subjects().to_vec();
        if let Some(proxies) = proxies {
            subjects.extend_from_slice(proxies.root_hint_subjects());
        }
        KeyPossessionVerifier { clients: clients.clone(), subjects }
    }
}

impl ClientCertVerifier for KeyPossessionVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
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
        self.clients.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.clients.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.clients.supported_verify_schemes()
    }
}
