//! A server's side of a cluster upgrade. The API server has authorized the requests.
//!
//! | Path | Purpose |
//! |---|---|
//! | `servers` | lists the servers |
//! | `snapshot/NAME` | takes a snapshot on this server |
//! | `servers/NAME/OPERATION` | an operation on any server, since the administrator may reach only one |
//! | `relayed/NAME/OPERATION` | the same from another server; never relayed again |

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::Result;
use api_client::failover::API_SERVER_NAME;
use api_client::kubeconfig::Kubeconfig;
use api_machinery::status::ApiError;
use apiserver::cluster_upgrade::UpgradeHandler;
use backup::Installation;
use bytes::Bytes;
use data_dir::layout::ADMIN_KUBECONFIG;
use datastore::Datastore;
use futures::future::BoxFuture;
use kubelet::image_push;
use rotation::ServerIdentity;
use serde_json::{Value, json};

use super::machine::LocalMachine;
use crate::machines::client::{CallError, Client};
use crate::machines::protocol::Operation;

/// Serves `skiff upgrade --cluster` in `skiff server`.
pub struct UpgradeServer {
    /// This server.
    pub own: ServerIdentity,
    /// Its machine.
    pub machine: LocalMachine,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Its store.
    pub datastore: Datastore,
    /// Takes the snapshot, whether or not the machine has opted in.
    pub installation: Installation,
}

impl fmt::Debug for UpgradeServer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("UpgradeServer")
    }
}

impl UpgradeHandler for UpgradeServer {
    fn handle<'a>(&'a self, path: &'a str, body: Bytes) -> BoxFuture<'a, Result<Value, ApiError>> {
        Box::pin(async move {
            match path.splitn(3, '/').collect::<Vec<_>>()[..] {
                ["servers"] => Ok(json!(self.list_servers().await?)),
                ["snapshot", "pre-upgrade"] => self.save_snapshot("pre-upgrade").await,
                ["snapshot", "mid-upgrade"] => self.save_snapshot("mid-upgrade").await,
                ["servers" | "relayed", name, operation] if name == self.own.name => {
                    self.machine.handle(operation, body).await
                }
                ["servers", name, operation] => self.relay(name, operation, &body).await,
                ["relayed", _, _] => Err(ApiError::service_unavailable("another server has its address")),
                _ => Err(ApiError::no_such_path()),
            }
        })
    }
}

impl UpgradeServer {
    /// This server comes last, so that a binary which does not start is found out without losing the API.
    async fn list_servers(&self) -> Result<Vec<ServerIdentity>, ApiError> {
        let mut servers = Vec::new();
        if self.datastore.is_shared() {
            let known = rotation::known_servers(&*self.datastore.store()).await;
            servers = known.map_err(|error| ApiError::service_unavailable(format!("{error:#}")))?;
        }

        servers.retain(|server| server.name != self.own.name);
        servers.push(self.own.clone());
        Ok(servers)
    }

    async fn save_snapshot(&self, name: &'static str) -> Result<Value, ApiError> {
        let saved = self.installation.save_on_request(&self.datastore, name).await;
        let path = saved.map_err(internal_error)?;
        Ok(json!({"server": self.own.name, "path": path.to_string_lossy()}))
    }

    async fn relay(&self, name: &str, operation: &str, body: &[u8]) -> Result<Value, ApiError> {
        if Operation::parse(operation).is_none()
            && image_push::protocol::Operation::parse(operation).is_none()
        {
            return Err(ApiError::bad_request("invalid operation"));
        }
        let mut failure = ApiError::bad_request("the cluster has no such server");

        // A server has a record for each port that it has ever had.
        for server in self.list_servers().await?.iter().filter(|server| server.name == name) {
            let client = self.connect(server.address).map_err(internal_error)?;
            match client.call(&format!("relayed/{name}/{operation}"), body).await {
                Err(CallError::Unavailable(message)) => failure = ApiError::service_unavailable(message),
                response => return response.map_err(|error| ApiError::bad_request(error.to_string())),
            }
        }
        Err(failure)
    }

    fn connect(&self, address: SocketAddr) -> Result<Client> {
        let mut config = Kubeconfig::read(&self.data_dir.join(ADMIN_KUBECONFIG))?;
        config.endpoint.server = format!("https://{address}");
        // Nodes have serving certificates of the same CA, but not for this name.
        config.endpoint.tls_server_name = Some(API_SERVER_NAME.to_owned());
        Ok(Client(api_client::connect::from_parsed(&config)?))
    }
}

fn internal_error(error: anyhow::Error) -> ApiError {
    ApiError::internal(format!("{error:#}"))
}
