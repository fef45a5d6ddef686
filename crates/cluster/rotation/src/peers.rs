//! Carries rotations between the servers that share an etcd.
//!
//! A rotated key file is published in etcd, encrypted as Secrets are, and each server adopts a higher generation than its own.
//! Each server also records which files it has in effect, so that no step begins before all have completed the last one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, ensure};
use data_dir::layout::ENCRYPTION_KEYS;
use join::token::sha256;
use pki::KeyFile;
use serde::{Deserialize, Serialize};
use small_code::CollectBTree;
use store::{Compare, KEYS_PREFIX, ListOptions, Outcome, Revision, Store, Txn};

use crate::steps::{self, KeyFiles, KeyKind};

const SERVERS_PREFIX: &str = "/skiff/rotation/servers/";

/// A server of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerIdentity {
    /// Its node name.
    pub name: String,
    /// The address that it advertises.
    pub address: SocketAddr,
    /// Whether it runs an agent, whose certificates it issues itself.
    pub has_node: bool,
}

/// What a server has in effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerState {
    pub server: ServerIdentity,
    /// The SHA-256 of each key file.
    files: BTreeMap<String, String>,
}

impl ServerState {
    fn new(server: &ServerIdentity, files: &KeyFiles) -> ServerState {
        let files = files.iter().map(|(name, file)| ((*name).to_owned(), digest(file))).collect_btree();
        ServerState { server: server.clone(), files }
    }

    /// Whether the server has these files of a kind in effect.
    pub fn has_applied(&self, kind: KeyKind, files: &KeyFiles) -> bool {
        kind.files().iter().all(|name| self.files.get(*name) == Some(&digest(&files[name])))
    }

    fn key(&self) -> String {
        format!("{SERVERS_PREFIX}{}:{}", self.server.name, self.server.address.port())
    }
}

fn digest(file: &KeyFile) -> String {
    sha256(file.to_text().as_bytes())
}

fn file_key(name: &str) -> String {
    format!("{KEYS_PREFIX}shared/{name}")
}

/// Refuses encryption keys with which this server could not decrypt what it has written.
fn require_active_key(own: &KeyFile, published: &KeyFile) -> Result<()> {
    let active = steps::encryption_keys(own)?.swap_remove(0);
    let keys = steps::encryption_keys(published)?;

    ensure!(
        keys.iter().any(|key| key.id == active.id && key.secret == active.secret),
        "the cluster's encryption keys lack key {}, which this server encrypts with; give all servers the same \
         {ENCRYPTION_KEYS}",
        active.id
    );
    Ok(())
}

/// This server's view of the others.
pub struct Peers {
    store: Arc<dyn Store>,
    own: ServerIdentity,
    /// The revisions of the published files, as of the last [`Peers::exchange`].
    revisions: BTreeMap<&'static str, Revision>,
    reported: Option<ServerState>,
}

impl Peers {
    pub fn new(store: Arc<dyn Store>, own: ServerIdentity) -> Peers {
        Peers { store, own, revisions: BTreeMap::new(), reported: None }
    }

    /// Publishes the files that are newer here, and returns those that are newer in etcd.
    pub async fn exchange(&mut self, own: &KeyFiles) -> Result<KeyFiles> {
        let listed = self.store.list(&file_key(""), ListOptions::default()).await?.items;
        let mut newer_in_etcd = KeyFiles::new();
        let mut newer_here = KeyFiles::new();
        self.revisions.clear();

        for (name, file) in own {
            let mut published = KeyFile::default();
            if let Some(item) = listed.iter().find(|item| *item.key == file_key(name)) {
                published = parse_key_file(&item.value).with_context(|| {
                    format!("cannot read the cluster's {name} from etcd; copy {ENCRYPTION_KEYS} from another server and restart")
                })?;
                self.revisions.insert(name, item.mod_revision);
            }

            if published.generation > file.generation {
                newer_in_etcd.insert(name, published);
            } else if published.generation < file.generation {
                newer_here.insert(name, file.clone());
            }
        }

        if let Some(new) = newer_in_etcd.get(ENCRYPTION_KEYS) {
            require_active_key(&own[ENCRYPTION_KEYS], new)?;
        }
        self.publish(&newer_here).await?;
        Ok(newer_in_etcd)
    }

    /// Publishes files, unless another server has done so since the last exchange.
    pub async fn publish(&mut self, files: &KeyFiles) -> Result<()> {
        if files.is_empty() {
            return Ok(());
        }

        let mut txn = Txn::new();
        for (name, file) in files {
            let compare = self.revisions.get(name).copied().map_or(Compare::Absent, Compare::ModRevision);
            txn = txn.when(file_key(name), compare).put(file_key(name), file.to_text());
        }

        let Outcome::Committed { revision } = self.store.commit(txn).await? else {
            return Err(anyhow!("another server changed the keys at the same time; try again"));
        };
        self.revisions.extend(files.keys().map(|name| (*name, revision)));
        Ok(())
    }

    /// Records that this server has these files in effect.
    pub async fn report(&mut self, files: &KeyFiles) -> Result<()> {
        let state = ServerState::new(&self.own, files);
        if self.reported.as_ref() != Some(&state) {
            self.store.commit(Txn::new().put(state.key(), serde_json::to_vec(&state)?)).await?;
            self.reported = Some(state);
        }
        Ok(())
    }

    /// All servers that have ever reported, running or not.
    pub async fn list_servers(&self) -> Result<Vec<ServerState>> {
        read_server_states(&*self.store).await
    }

    /// Stops waiting for the servers that lack these files, until they report again.
    pub async fn forget_lagging(&self, kind: KeyKind, files: &KeyFiles) -> Result<()> {
        for state in self.list_servers().await?.iter().filter(|state| !state.has_applied(kind, files)) {
            self.store.commit(Txn::new().delete(state.key())).await?;
        }
        Ok(())
    }
}

/// All servers that have ever run on this etcd. Unlike Nodes and Endpoints, these records cannot be written through the API.
pub async fn known_servers(store: &dyn Store) -> Result<Vec<ServerIdentity>> {
    Ok(read_server_states(store).await?.into_iter().map(|state| state.server).collect())
}

async fn read_server_states(store: &dyn Store) -> Result<Vec<ServerState>> {
    let listed = store.list(SERVERS_PREFIX, ListOptions::default()).await?.items;
    let parse = |item: &store::Item| {
        serde_json::from_slice(&item.value).with_context(|| format!("invalid record {:?} in etcd", item.key))
    };
    listed.iter().map(parse).collect()
}

fn parse_key_file(value: &[u8]) -> Result<KeyFile> {
    if let Some(reason) = store::unreadable::reason(value) {
        return Err(anyhow!("{reason}"));
    }
    KeyFile::parse(std::str::from_utf8(value)?).map_err(anyhow::Error::msg)
}
