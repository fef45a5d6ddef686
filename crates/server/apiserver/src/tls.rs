//! The TLS configuration of the listener, and what a client certificate proves.
//!
//! A certificate that chains to the client CA or to the front proxy CA is passed on with each request; `authn` decides who the
//! user is.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use http::Extensions;
use parking_lot::Mutex;
use pki::Pki;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use small_code::CollectBTree;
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
    ClientCa(#[source] rustls::Error),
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
    /// Shared with the configurations that this one has replaced.
    connections: Arc<Mutex<Vec<VerifiedConnection>>>,
}

/// A connection whose client certificate was accepted. It is verified again when a CA is dropped.
#[derive(Clone, Debug)]
struct VerifiedConnection {
    certificate: Weak<ClientCertificate>,
    /// Never empty.
    chain: Arc<[CertificateDer<'static>]>,
    /// The time of the handshake.
    verified: UnixTime,
}

impl VerifiedConnection {
    fn is_accepted_by(&self, verifier: &dyn ClientCertVerifier) -> bool {
        verifier.verify_client_cert(&self.chain[0], &self.chain[1..], self.verified).is_ok()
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
            [] => Arc::new(trust::Roots::default()),
            authorities => client_verifier(authorities)?,
        };
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(Arc::new(KeyPossessionVerifier(clients.clone())))
            .with_cert_resolver(trust::single_certificate(chain, key)?);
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
        let authorities = CertificateDer::pem_slice_iter(rules.authorities.as_bytes());
        let authorities: Vec<CertificateDer<'static>> = authorities.collect::<Result<_, _>>()?;
        if rules.allowed_names.is_empty()
            && authorities.iter().any(|authority| self.authorities.contains(authority))
        {
            return Err(TlsError::EveryClientAProxy);
        }
        Ok(Tls { proxies: Some((client_verifier(&authorities)?, rules)), ..self })
    }

    /// Takes over the connections of `previous`. Those whose certificate only a dropped CA vouches for get 401 from now on.
    #[must_use]
    pub fn replacing(self, previous: &Tls) -> Tls {
        let tls = Tls { connections: previous.connections.clone(), ..self };
        let proxy_cas = |tls: &Tls| tls.proxies.as_ref().map(|(_, rules)| rules.authorities.clone());
        if tls.authorities == previous.authorities && proxy_cas(&tls) == proxy_cas(previous) {
            return tls;
        }
        let connections = tls.connections.lock().clone();
        for connection in connections {
            if let Some(certificate) = connection.certificate.upgrade()
                && !connection.is_accepted_by(&*tls.clients)
                && !tls.proxies.as_ref().is_some_and(|(proxies, _)| connection.is_accepted_by(&**proxies))
            {
                certificate.distrust();
            }
        }
        tls
    }

    /// The `relevant` users with an open connection that needs another client CA than the first.
    pub fn users_of_other_cas(&self, relevant: &dyn Fn(&str) -> bool) -> Result<BTreeSet<String>, TlsError> {
        let first = client_verifier(&self.authorities[..1])?;
        let connections = self.connections.lock().clone();
        let user = |connection: &VerifiedConnection| {
            let name = connection.certificate.upgrade()?.name().to_owned();
            (relevant(&name)
                && !connection.is_accepted_by(&*first)
                && connection.is_accepted_by(&*self.clients))
            .then_some(name)
        };
        Ok(connections.iter().filter_map(user).collect_btree())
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
            .with_client_cert_verifier(Arc::new(KeyPossessionVerifier(self.clients.clone())))
            .with_cert_resolver(self.config.cert_resolver.clone());
        config.alpn_protocols.clone_from(&self.config.alpn_protocols);
        config.alpn_protocols.retain(|protocol| !only_http1 || protocol != b"h2");
        Ok(Tls { config: Arc::new(config), ..self.clone() })
    }

    /// Verifies the client's certificates after the handshake, and returns what they prove as request extensions.
    pub(crate) fn verify_peer(&self, stream: &TlsStream<TcpStream>, now: UnixTime) -> Extensions {
        let mut proven = Extensions::new();
        let Some(chain @ [leaf, intermediates @ ..]) = stream.get_ref().1.peer_certificates() else {
            return proven;
        };
        let Some(certificate) = ClientCertificate::read(leaf).map(Arc::new) else {
            tracing::debug!("client certificate is malformed or not valid for client authentication");
            proven.insert(UntrustedCertificate);
            return proven;
        };
        if let Some((proxies, rules)) = &self.proxies
            && proxies.verify_client_cert(leaf, intermediates, now).is_ok()
        {
            proven.insert(FrontProxy { certificate: certificate.clone(), rules: rules.clone() });
        }
        if let Err(error) = self.clients.verify_client_cert(leaf, intermediates, now) {
            tracing::debug!(%error, "client certificate is not signed by the client CA");
            proven.insert(UntrustedCertificate);
        } else {
            proven.insert(PeerCertificate(certificate.clone()));
        }
        if proven.get::<PeerCertificate>().is_some() || proven.get::<FrontProxy>().is_some() {
            let certificate = Arc::downgrade(&certificate);
            self.remember(VerifiedConnection { certificate, chain: chain.into(), verified: now });
        }
        proven
    }
}

fn client_verifier(authorities: &[CertificateDer<'static>]) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    Ok(Arc::new(trust::Roots::new(authorities).map_err(TlsError::ClientCa)?))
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
