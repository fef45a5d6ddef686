//! The client with which this server connects to aggregated API servers, as their front proxy.

use std::sync::Arc;
use std::time::Duration;

use api_machinery::entropy::Entropy;
use rustls::ClientConfig;
use rustls::client::ResolvesClientCert;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use crate::auth::tls::TlsError;
use crate::egress::Routes;
use crate::types::endpoint::{ClientConfigError, Endpoint};
use crate::types::lifecycle::Lifecycle;

/// The client certificate with which this server identifies itself to aggregated API servers.
#[derive(Clone)]
pub struct ProxyClient(pub(super) Arc<dyn ResolvesClientCert>);

impl std::fmt::Debug for ProxyClient {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("ProxyClient")
    }
}

impl ProxyClient {
    /// Takes the client certificate from `resolver` for every connection.
    pub fn from_resolver(resolver: Arc<dyn ResolvesClientCert>) -> ProxyClient {
        ProxyClient(resolver)
    }

    /// From a certificate of the front proxy CA. Fails if the key is invalid or does not match it.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<ProxyClient, TlsError> {
        Ok(ProxyClient(trust::single_certificate(chain, key)?))
    }
}

/// Connects to aggregated API servers.
pub struct BackendClient {
    pub routes: Arc<Routes>,
    /// For APIServices with `insecureSkipTLSVerify`.
    pub insecure_tls: Option<Arc<ClientConfig>>,
    pub proxy_client: Option<ProxyClient>,
    pub entropy: Entropy,
    pub request_timeout: Duration,
    pub lifecycle: Arc<Lifecycle>,
}

impl BackendClient {
    /// The TLS configuration for a backend.
    pub(super) fn tls_config(
        &self,
        endpoint: &Endpoint,
        insecure: bool,
    ) -> Result<Arc<ClientConfig>, ClientConfigError> {
        let mut config = if insecure {
            let config = self.insecure_tls.clone().ok_or(ClientConfigError::NoInsecureTls)?;
            ClientConfig::clone(&config)
        } else {
            endpoint.build_tls_config()?
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}
