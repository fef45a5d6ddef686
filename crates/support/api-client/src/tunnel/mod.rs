//! Reverse tunnels from a node to the API servers, so that a server can reach the kubelet and pods of a node that is
//! behind NAT or in another network.
//!
//! The node keeps one connection to each server, and reconnects with jittered exponential backoff. [`targets`]
//! restricts what a server may reach. The caller supplies the list of servers.

mod connection;
pub mod targets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_machinery::status::ApiError;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::StatusCode;
use serde_json::Value;
use small_code::{CollectBTree, SpawnBoxed};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};
use transport::retry::Backoff;

use self::connection::OpenError;
use self::targets::Targets;
use crate::Context;
use crate::identity::Identity;

/// The reconnect backoff.
const RECONNECT_BACKOFF: Backoff = Backoff::from_millis(250, 15_000);
/// The most servers that a node connects to.
const MAX_SERVERS: usize = 16;
/// A tunnel that has lasted this long resets the backoff.
const STABLE_TIME: Duration = Duration::from_secs(2);
/// A new agent asks for its tunnel before its kubelet has registered the Node. For this long, that is no failure.
const REGISTRATION_TIME: Duration = Duration::from_secs(60);
/// The largest body of a request to the agent itself.
pub const MAX_REQUEST_BYTES: usize = 1 << 20;

/// Serves the requests that an API server addresses to the agent itself, given their path and body.
///
/// Everything that the server proxies for users is inside a CONNECT, so no proxied request can arrive here.
pub type RequestHandler =
    Arc<dyn Fn(String, Bytes) -> BoxFuture<'static, Result<Value, ApiError>> + Send + Sync>;

/// The node's credentials and allowed targets.
#[derive(Clone)]
pub struct Config {
    /// The node's name.
    pub node: String,
    /// The PEM CA bundle for the servers' certificates.
    pub authority: Arc<[u8]>,
    /// The node's certificate.
    pub identity: Arc<Identity>,
    /// The allowed targets.
    pub targets: Arc<Targets>,
    /// Without one, the tunnels serve only CONNECT requests.
    pub handler: Option<RequestHandler>,
}

/// Keeps a tunnel to every server, such as `https://192.0.2.1:6443`, until shutdown.
pub async fn maintain_tunnels(
    context: Context,
    config: Config,
    mut servers: watch::Receiver<BTreeSet<String>>,
) {
    let mut open: BTreeMap<String, DropGuard> = BTreeMap::new();
    loop {
        let wanted: BTreeSet<String> =
            servers.borrow_and_update().iter().take(MAX_SERVERS).cloned().collect_btree();
        open.retain(|server, _| wanted.contains(server));
        for server in wanted {
            open.entry(server.clone()).or_insert_with(|| {
                let shutdown = context.shutdown.child_token();
                let tunnel = maintain_tunnel(context.clone(), config.clone(), server, shutdown.clone());
                context.tasks.spawn_boxed(shutdown.clone().run_until_cancelled_owned(tunnel));
                shutdown.drop_guard()
            });
        }

        let changed = context.shutdown.run_until_cancelled(servers.changed()).await;
        match changed {
            Some(Ok(())) => {}
            // The sender was dropped: keep the current servers.
            Some(Err(_)) => context.shutdown.cancelled().await,
            None => return,
        }
    }
}

/// Keeps a tunnel to one server, until `shutdown` is cancelled.
async fn maintain_tunnel(context: Context, config: Config, server: String, shutdown: CancellationToken) {
    let mut backoff = RECONNECT_BACKOFF;
    let mut reported = String::new();
    let started = tokio::time::Instant::now();
    loop {
        let version = config.identity.version();
        let why = match connection::open(&config, &server).await {
            Ok(tunnel) => {
                tracing::info!(server, "opened a tunnel to the API server");
                reported.clear();

                let opened = tokio::time::Instant::now();
                let targets = config.targets.clone();
                let tasks = context.tasks.clone();
                let stop = shutdown.clone();
                let mut serving =
                    Box::pin(async move { connection::serve(tunnel, &targets, &tasks, &stop).await });
                tokio::select! {
                    why = &mut serving => {
                        if opened.elapsed() >= STABLE_TIME {
                            backoff.reset();
                        }
                        why
                    }
                    // The successor opens before the old certificate expires; the server drains this one then.
                    () = config.identity.replaced(version) => {
                        let draining = async move {
                            let why = serving.await;
                            tracing::debug!(why, "the tunnel with the old certificate closed");
                        };
                        context.tasks.spawn_boxed(shutdown.clone().run_until_cancelled_owned(draining));
                        continue;
                    }
                }
            }
            Err(OpenError::Refused { code: StatusCode::NOT_FOUND, message })
                if started.elapsed() < REGISTRATION_TIME =>
            {
                tracing::debug!(server, why = message, "the tunnel waits for the Node");
                backoff.wait().await;
                continue;
            }
            Err(error) => error.to_string(),
        };

        if why != reported {
            tracing::warn!(server, why, "the tunnel to the API server failed; retrying");
            reported = why;
        }
        tokio::time::sleep(context.entropy.jitter(backoff.next_delay())).await;
    }
}
