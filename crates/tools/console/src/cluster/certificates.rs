//! When the certificates expire that a client can see, in Unix seconds.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use api_client::kubeconfig::{Endpoint, Verification};
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::Cluster;
use super::lookups::{Freshness, Loaded};
use crate::api::Unavailable;

pub struct Certificate {
    pub role: &'static str,
    pub not_after: Result<i64>,
}

pub fn read(cluster: &Arc<Cluster>) -> Loaded<Vec<Certificate>> {
    let source = cluster.clone();
    cluster.lookups.get("certificates", Freshness::seconds(30), async move {
        let config = &source.session.config;
        let mut found =
            vec![Certificate { role: "API server", not_after: serving_expiry(&config.endpoint).await }];
        // A user with a token or a plugin has none.
        if let Ok((certificate, _)) = config.certificate() {
            found.push(Certificate { role: "Your client", not_after: earliest_expiry(&certificate) });
        }
        let authority = &config.endpoint.authority;
        if !authority.is_empty() {
            found.push(Certificate { role: "Cluster CA", not_after: earliest_expiry(authority) });
        }
        Ok::<_, Unavailable>(found)
    })
}

fn expiry(certificate: &[u8]) -> Result<i64> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).context("invalid certificate")?;
    Ok(parsed.validity().not_after.timestamp())
}

fn earliest_expiry(bundle: &[u8]) -> Result<i64> {
    let mut times = Vec::new();
    for certificate in trust::pem::certificates(bundle) {
        times.push(expiry(&certificate)?);
    }
    times.into_iter().min().context("not in the kubeconfig")
}

/// The handshake accepts any certificate, so that an expired one is seen too. Nothing is sent over it.
async fn serving_expiry(endpoint: &Endpoint) -> Result<i64> {
    ensure!(endpoint.verification != Verification::PlainHttp, "the connection has no TLS");
    ensure!(endpoint.proxy_url.is_none() && endpoint.environment_proxy.is_none(), "not read through a proxy");

    let url: http::Uri = endpoint.server.parse()?;
    let host = url.host().context("the URL has no host")?.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(endpoint.tls_server_name.clone().unwrap_or_else(|| host.clone()))?;

    let stream = TcpStream::connect((host, url.port_u16().unwrap_or(443))).await?;
    let connector = TlsConnector::from(Arc::new(api_client::connect::any_certificate()?));
    let stream = connector.connect(name, stream).await?;

    let (_, connection) = stream.get_ref();
    expiry(connection.peer_certificates().and_then(<[_]>::first).context("the server sent none")?)
}
