//! Collects the names and addresses of the cluster's API servers, which no node may be certified for.
//!
//! Other processes' serving certificates can hold names that no object mentions, so they are read from a TLS handshake.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::Endpoints;
use small_code::CollectBTree;
use tokio::time::Instant;

use super::names::normalize;
use super::request::ParsedCsr;

/// The minimum time between two handshakes with one server.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The most endpoints that are probed for one CSR.
const MAX_PROBES: usize = 16;

/// The API servers' identities, for the approver.
#[derive(Clone, Debug, Default)]
pub struct ApiServers {
    /// Their names and addresses, as far as they are known at start.
    pub names: BTreeSet<String>,
    /// The node name of the machine that the API server runs on.
    pub node_name: Option<String>,
    /// The URL that this process reaches them at, if it does so over the network.
    pub url: Option<String>,
    /// The CA of their serving certificates, in PEM. Without it no server is probed.
    pub ca: Option<Vec<u8>>,
}

/// Every name seen since the start: a server that is down keeps its names.
pub(super) struct ApiServerNames {
    known: ApiServers,
    probed: BTreeMap<String, Instant>,
}

impl ApiServerNames {
    pub fn new(known: ApiServers) -> Self {
        Self { known, probed: BTreeMap::new() }
    }

    /// All names, normalized. `endpoints` are those of the Service `kubernetes`.
    pub async fn collect(&mut self, endpoints: Option<&Endpoints>) -> BTreeSet<String> {
        let sockets = endpoints.map(socket_addresses).unwrap_or_default();
        self.known.names.extend(sockets.iter().map(|socket| socket.ip().to_string()));
        self.probe_certificates(&sockets).await;
        self.known.names.iter().map(|name| normalize(name)).collect_btree()
    }

    /// Adds the names in the certificates of the servers that have not been probed recently.
    async fn probe_certificates(&mut self, sockets: &[SocketAddr]) {
        let Some(ca) = &self.known.ca else { return };

        self.probed.retain(|_, at| at.elapsed() < PROBE_INTERVAL);
        let mut urls: BTreeSet<String> =
            sockets.iter().take(MAX_PROBES).map(|socket| format!("https://{socket}")).collect_btree();
        urls.extend(self.known.url.clone());
        urls.retain(|url| !self.probed.contains_key(url));

        let probes: Vec<_> = urls.iter().map(|url| certified_names(url, ca)).collect();
        let results = futures::future::join_all(probes).await;
        for (url, result) in urls.into_iter().zip(results) {
            match result {
                Ok(names) => self.known.names.extend(names),
                Err(error) => {
                    tracing::warn!(
                        url,
                        error = error.to_string(),
                        "failed to read an API server's certificate"
                    )
                }
            }
            self.probed.insert(url, Instant::now());
        }
    }
}

fn socket_addresses(endpoints: &Endpoints) -> Vec<SocketAddr> {
    let mut sockets = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        let port = subset.ports.iter().flatten().find_map(|port| u16::try_from(port.port).ok());
        let addresses = subset.addresses.iter().flatten().filter_map(|entry| entry.ip.parse().ok());
        sockets.extend(addresses.map(|address| SocketAddr::new(address, port.unwrap_or(443))));
    }
    sockets
}

/// The subject alternative names of a server's verified certificate.
async fn certified_names(url: &str, ca: &[u8]) -> anyhow::Result<Vec<String>> {
    let (stream, _) = api_client::connect::dedicated(url, ca, &Arc::default()).await?;
    let (_, connection) = stream.get_ref();
    let chain = connection.peer_certificates().unwrap_or_default();
    let leaf = chain.first().context("no certificate")?;

    let (_, parsed) = x509_parser::parse_x509_certificate(leaf)?;
    let extension = parsed.subject_alternative_name()?;
    let mut found = ParsedCsr::default();
    for name in extension.iter().flat_map(|extension| &extension.value.general_names) {
        found.add_alternative_name(name);
    }
    Ok(found.dns_names.into_iter().chain(found.addresses.iter().map(IpAddr::to_string)).collect())
}
