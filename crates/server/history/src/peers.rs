//! Repeats a user's request on the other servers of a shared store, since each records only the writes that it served.
//!
//! A peer gets the request in the user's name, and decides by itself what the user may see.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::failover::API_SERVER_NAME;
use api_client::kubeconfig::Kubeconfig;
use api_machinery::clock::{Clock, rfc3339};
use api_machinery::status::ApiError;
use apiserver::types::history::{HistoryPeers, PeerRequest};
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use jiff::Timestamp;
use offload::Mutex;
use serde_json::Value;
use store::Store;
use tokio::time::{Instant, sleep, timeout};

use crate::pages::{self, MissingServer, Page};
use crate::servers::{self, Peer, PeerState, RENEW_INTERVAL, ServerRecord};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A server that has not responded is left out for so long. A command makes dozens of queries, one after another.
const SILENCE: Duration = Duration::from_secs(30);
/// A connection that takes so long to fail, as one through a firewall does, counts as silence too.
const SLOW_FAILURE: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// This server, as the others see it.
#[derive(Debug)]
pub struct OwnServer {
    /// Its node name.
    pub name: String,
    /// The address in its Lease.
    pub address: SocketAddr,
    /// The kubeconfig with which it acts as an administrator.
    pub kubeconfig: PathBuf,
}

pub struct Peers {
    own: OwnServer,
    store: Arc<dyn Store>,
    max_age_seconds: i64,
    clock: Clock,
    silent_until: Mutex<BTreeMap<SocketAddr, Instant>>,
}

/// The bodies of the responses, each with its server's name, and the servers without one.
#[derive(Default)]
struct Responses {
    bodies: Vec<(String, String)>,
    missing: Vec<MissingServer>,
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Peers({})", self.own.name)
    }
}

impl Peers {
    pub fn new(own: OwnServer, store: Arc<dyn Store>, max_age_seconds: i64, clock: Clock) -> Self {
        Self { own, store, max_age_seconds, clock, silent_until: Mutex::default() }
    }

    fn own_record(&self) -> ServerRecord {
        ServerRecord::new(&self.own.name, self.own.address, self.max_age_seconds, self.clock.now())
    }

    async fn send_to_all(&self, request: &PeerRequest) -> Result<Responses> {
        let reading = timeout(RESPONSE_TIMEOUT, servers::read_records(&*self.store));
        let records = reading.await.context("timed out").flatten().context("cannot list the servers")?;
        let peers = servers::find_peers(&self.own_record(), records, &request.leased);

        let outcomes = join_all(peers.iter().map(|peer| self.send(peer, request))).await;
        let mut responses = Responses::default();
        for (Peer { name: server, state }, outcome) in peers.into_iter().zip(outcomes) {
            let until = match state {
                PeerState::Stopped(second) => Timestamp::from_second(second).ok().map(rfc3339),
                PeerState::Running(_) | PeerState::Unlisted => None,
            };
            match outcome {
                Ok(body) => responses.bodies.push((server, body)),
                Err(error) => {
                    responses.missing.push(MissingServer { server, reason: format!("{error:#}"), until })
                }
            }
        }
        Ok(responses)
    }

    async fn send(&self, peer: &Peer, request: &PeerRequest) -> Result<String> {
        let address = match peer.state {
            PeerState::Running(address) => address,
            PeerState::Stopped(_) => bail!("it is not running"),
            PeerState::Unlisted => bail!("it keeps no history, or runs a release before 0.6"),
        };
        let is_silent = self.silent_until.lock().get(&address).is_some_and(|end| Instant::now() < *end);
        ensure!(!is_silent, "it does not respond");

        let mut config = Kubeconfig::read(&self.own.kubeconfig)?;
        config.endpoint.server = format!("https://{address}");
        // Nodes have serving certificates of the same CA, but not for this name.
        config.endpoint.tls_server_name = Some(API_SERVER_NAME.to_owned());
        let client = api_client::connect::from_parsed(&config)?;

        let start = Instant::now();
        let failure = match timeout(RESPONSE_TIMEOUT, client.request_text(request.request.clone())).await {
            Ok(Ok(body)) => return Ok(body),
            Ok(Err(kube::Error::Api(status))) => bail!("{}", status.message),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "it does not respond".to_owned(),
        };
        if start.elapsed() >= SLOW_FAILURE {
            self.silent_until.lock().insert(address, Instant::now() + SILENCE);
        }
        bail!(failure)
    }

    async fn add_changes(&self, request: &PeerRequest, own: &[u8]) -> Result<Bytes> {
        // Without a quorum, an administrator can still read this server's changes.
        let Responses { bodies, mut missing } = self.send_to_all(request).await.unwrap_or_else(|error| {
            let all = MissingServer { server: "*".to_owned(), reason: format!("{error:#}"), until: None };
            Responses { bodies: Vec::new(), missing: vec![all] }
        });

        let mut pages: Vec<Page<'_>> = vec![serde_json::from_slice(own)?];
        for (server, body) in &bodies {
            match serde_json::from_slice(body.as_bytes()) {
                Ok(page) => pages.push(page),
                // The error could quote a change that this user may not see.
                Err(_) => missing.push(MissingServer {
                    server: server.clone(),
                    reason: "its response is not that of this release".to_owned(),
                    until: None,
                }),
            }
        }
        Ok(serde_json::to_vec(&pages::merge(pages, missing)?)?.into())
    }

    async fn erase(&self, request: &PeerRequest, mut erased: u64) -> Result<u64> {
        let Responses { bodies, missing } = self.send_to_all(request).await?;
        for (server, body) in bodies {
            let count = serde_json::from_str::<Value>(&body)?["erased"].as_u64();
            erased += count.with_context(|| format!("{server} has not confirmed the erasure"))?;
        }

        let left: Vec<String> =
            missing.iter().map(|one| format!("{} ({})", one.server, one.reason)).collect();
        ensure!(
            left.is_empty(),
            "{erased} are erased, but not those on {}. Repeat this when that has changed; on a server that was removed, \
             delete server/history in its data directory",
            left.join(", ")
        );
        Ok(erased)
    }
}

impl HistoryPeers for Peers {
    fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut has_warned = false;
            loop {
                let outcome = self.own_record().write(&*self.store).await;
                if let Err(error) = &outcome
                    && !has_warned
                {
                    tracing::warn!(%error, "failed to tell the other servers of this one's history; retrying");
                }
                has_warned = outcome.is_err();
                sleep(if outcome.is_ok() { RENEW_INTERVAL } else { RETRY_INTERVAL }).await;
            }
        })
    }

    fn read(&self, request: PeerRequest, own: Bytes) -> BoxFuture<'_, Result<Bytes, ApiError>> {
        let failed = |error| ApiError::internal(format_args!("failed to merge the histories: {error:#}"));
        Box::pin(async move { self.add_changes(&request, &own).await.map_err(failed) })
    }

    fn forget(&self, request: PeerRequest, own: u64) -> BoxFuture<'_, Result<u64, ApiError>> {
        let failed = |error| {
            ApiError::service_unavailable(format!("some of the object's changes may remain: {error:#}"))
        };
        Box::pin(async move { self.erase(&request, own).await.map_err(failed) })
    }
}
