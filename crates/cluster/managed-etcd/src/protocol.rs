//! What a joining server and the server that it joins send each other, and the addresses of etcd members.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use anyhow::Result;
use data_dir::layout::{CA, ENCRYPTION_KEYS, NODE_TOKEN, SERVICE_ACCOUNT_KEY};
use serde::{Deserialize, Serialize};

use crate::settings::Settings;
use crate::version::{Minor, Requirement, V3_5};

pub const CLIENT_PORT: u16 = 2379;
pub const PEER_PORT: u16 = 2380;

/// The operation that returns a [`ClusterDescription`].
pub const DESCRIBE: &str = "describe";
/// The operation that takes a [`Candidate`] and returns an [`Admission`].
pub const ADD_SERVER: &str = "add-server";

/// etcd's CA and its key, below the data directory.
pub const ETCD_CA: &str = "server/tls/etcd/ca.pem";
/// The files that a joining server receives. Only the node token may be missing.
pub const SHARED_FILES: [&str; 6] =
    [CA, SERVICE_ACCOUNT_KEY, ENCRYPTION_KEYS, "server/tls/front-proxy-ca.pem", ETCD_CA, NODE_TOKEN];

/// The server in this process.
#[derive(Clone, Debug)]
pub struct LocalServer {
    /// Its node name, which is also the name of its member.
    pub name: String,
    /// The address of its member.
    pub address: IpAddr,
    /// Whether it runs an agent, and so has a Node.
    pub has_node: bool,
    /// Its settings that the other servers must share.
    pub settings: Settings,
    /// Its passphrase of snapshots.
    pub passphrase: Option<Arc<dyn SharedPassphrase>>,
}

/// Compares two servers' passphrases of snapshots without sending one. A passphrase may change while its server runs, so it is not
/// among the [`Settings`]. Both methods block.
pub trait SharedPassphrase: std::fmt::Debug + Send + Sync {
    /// What a joining server needs for [`Self::check`]. `None` if any may join.
    fn describe(&self) -> Result<Option<String>>;
    /// Refuses to join a server with this description, unless the passphrase is the same.
    fn check(&self, description: &str) -> Result<()>;
}

#[derive(Serialize, Deserialize)]
pub struct ClusterDescription {
    pub version: String,
    /// etcd's cluster version, once the member has stored it.
    pub etcd: Option<Minor>,
    /// Whether a cluster of 3.5 takes a member of 3.6. For 0.5: it does not say.
    #[serde(default)]
    pub is_ready_for_3_6: bool,
    pub settings: Settings,
    /// From [`SharedPassphrase::describe`]. For 0.5: it sends none.
    pub passphrase: Option<String>,
}

impl ClusterDescription {
    /// The versions of etcd with which a server may join.
    pub fn requirement(&self) -> Requirement {
        match self.etcd {
            Some(V3_5) if !self.is_ready_for_3_6 => Requirement::NotReadyFor3_6,
            Some(version) => Requirement::Cluster(version),
            None => Requirement::Any,
        }
    }
}

/// A server that wants to join. It listens on etcd's ports during the request.
#[derive(Serialize, Deserialize)]
pub struct Candidate {
    pub name: String,
    pub address: IpAddr,
    /// Its version of Skiff. For 0.5: it sends none.
    pub version: Option<String>,
    /// The version of its etcd. A server that sends none is too old to join.
    pub etcd: Option<Minor>,
}

/// The learner that was added for a candidate, and the cluster's keys.
#[derive(Serialize, Deserialize)]
pub struct Admission {
    pub id: u64,
    /// etcd's `initial-cluster`.
    pub initial_cluster: String,
    /// The client URLs of the voting members.
    pub voters: Vec<String>,
    /// The contents of [`SHARED_FILES`].
    pub files: BTreeMap<String, String>,
}

pub fn client_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, CLIENT_PORT))
}

pub fn peer_url(address: IpAddr) -> String {
    format!("https://{}", SocketAddr::new(address, PEER_PORT))
}
