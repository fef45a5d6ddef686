//! The transport to kubelets: HTTP/1.1 over TLS with the API server's client certificate, one connection per request.
//!
//! `proxy` has checked the address and `egress` dials it. The kubelet must present a certificate for the requested
//! node: nodes write their own addresses, so one could otherwise name another's and obtain its logs. Verification is
//! off only where no kubelet CA is configured, as with kubeadm's self-signed certificates. Redirects are not followed.

use std::sync::Arc;
use std::time::Duration;

use api_client::subject::Subject;
use async_trait::async_trait;
use http::Request;
use offload::RwLock;
use rustls::ClientConfig;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};

use crate::auth::tls::TlsError;
use crate::egress::{Destination, Egress};
use crate::exchange::{Exchanged, exchange, handshake};
use crate::proxy::{KubeletAddress, KubeletError, Kubelets};
use crate::types::RequestBody;

/// Applies to the response headers; the body has no deadline.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Reaches kubelets over TLS.
pub struct TlsKubelets {
    tls: RwLock<Arc<ClientConfig>>,
    pods: Arc<ClientConfig>,
    verifies: bool,
}

impl TlsKubelets {
    /// Verifies kubelets against `authorities` and authenticates with `chain` and `key`. `pods` is the TLS
    /// configuration for pods and must have no client certificate. Without `authorities`, kubelets are trusted as pods
    /// are.
    pub fn new(
        authorities: Option<&[CertificateDer<'static>]>,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        pods: ClientConfig,
    ) -> Result<TlsKubelets, TlsError> {
        let mut kubelets = TlsKubelets::anonymous(authorities, pods)?;
        let config = Arc::make_mut(kubelets.tls.get_mut());
        config.client_auth_cert_resolver = trust::single_certificate(chain, key)?;
        Ok(kubelets)
    }

    /// Like [`TlsKubelets::new`], without a client certificate.
    pub fn anonymous(
        authorities: Option<&[CertificateDer<'static>]>,
        pods: ClientConfig,
    ) -> Result<TlsKubelets, TlsError> {
        let mut config = match authorities {
            Some(authorities) => trust::client_config(trust::Roots::new(authorities)?)?,
            None => pods.clone(),
        };
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(TlsKubelets {
            tls: RwLock::new(Arc::new(config)),
            pods: Arc::new(pods),
            verifies: authorities.is_some(),
        })
    }

    /// Like [`TlsKubelets::new`], with the CA and the kubelet client certificate of `pki`.
    pub fn from_pki(pki: &pki::Pki, pods: ClientConfig) -> Result<TlsKubelets, TlsError> {
        let client = pki.kubelet_client();
        TlsKubelets::new(Some(&pki.authorities()), pki.chain(client), client.key(), pods)
    }

    /// Verifies kubelets against other CAs from now on.
    pub fn trust(&self, authorities: &[CertificateDer<'static>]) -> Result<(), TlsError> {
        let verifier = Arc::new(trust::Roots::new(authorities)?);
        let mut tls = self.tls.write();
        Arc::make_mut(&mut tls).dangerous().set_certificate_verifier(verifier);
        Ok(())
    }

    /// Takes the client certificate from `resolver` for every connection.
    #[must_use]
    pub fn with_certificate_resolver(mut self, resolver: Arc<dyn ResolvesClientCert>) -> TlsKubelets {
        let config = Arc::make_mut(self.tls.get_mut());
        config.client_auth_cert_resolver = resolver;
        // A resumed session keeps the certificates of its first handshake.
        config.resumption = Resumption::disabled();
        self
    }
}

/// The node that a certificate was issued to, if its subject names one.
fn subject_node(certificate: &CertificateDer<'_>) -> Option<String> {
    let name = Subject::of_certificate(certificate)?.common_name;
    name.strip_prefix("system:node:").map(str::to_owned)
}

#[async_trait]
impl Kubelets for TlsKubelets {
    async fn send(
        &self,
        egress: &dyn Egress,
        kubelet: &KubeletAddress,
        request: Request<RequestBody>,
    ) -> Result<Exchanged, KubeletError> {
        let failed = |why: &dyn std::fmt::Display| KubeletError(why.to_string());
        let name = ServerName::try_from(kubelet.node.clone()).map_err(|error| failed(&error))?;

        let to = Destination::Kubelet { node: kubelet.node.clone(), address: kubelet.socket() };
        let stream = egress.dial(&to).await.map_err(|error| failed(&error))?;
        let tls = self.tls.read().clone();
        let stream = handshake(stream, tls, name).await.map_err(|error| failed(&error))?;

        // A node may have obtained this DNS name before the node of that name joined.
        let (_, session) = stream.get_ref();
        if self.verifies
            && let Some([certificate, ..]) = session.peer_certificates()
            && let Some(other) = subject_node(certificate)
            && other != kubelet.node
        {
            return Err(KubeletError(format!("the serving certificate was issued to node {other:?}")));
        }

        exchange(Box::new(stream), request, RESPONSE_TIMEOUT).await.map_err(|error| failed(&error))
    }

    fn tls_with_pods(&self) -> Option<Arc<ClientConfig>> {
        Some(self.pods.clone())
    }
}
