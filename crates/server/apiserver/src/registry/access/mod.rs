//! Ends the certificates of removed users and deleted Nodes (docs/adr/0053). `pki::access` has the rules.
//!
//! A certificate is evaluated once for each connection. When its standing changes, its connections are closed, and with them
//! its watches, shells and tunnels. `records` reads and writes the store, `upkeep` follows it, and `registry` has what writes of
//! objects do.

mod records;
mod registry;
mod upkeep;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use api_machinery::clock::Clock;
use offload::Mutex;
use pki::access::{AccessRecord, AccessRecords, Certificate, Standing, is_person};
use store::{Revision, Store};
use transport::sever::Severer;

use crate::auth::authn::ClientCertificate;
use crate::auth::authz::node::user_of_node;

/// What only `skiff server` has. Any other API server applies the records, but writes none.
#[derive(Clone, Debug)]
pub struct AccessConfig {
    /// Keeps the removals outside the store.
    pub journal: Arc<dyn RemovalJournal>,
    /// `None` for a server without an agent.
    pub own_node: Option<OwnNode>,
}

/// The node on a server's machine. That has the CA's key, so its certificate stays valid while the server runs.
#[derive(Clone, Debug)]
pub struct OwnNode {
    /// The name of its Node.
    pub name: String,
    /// The PEM file with its client certificate.
    pub certificate: PathBuf,
}

/// A server's own copy of the removals, which a restore does not take back. Its calls block.
pub trait RemovalJournal: Debug + Send + Sync {
    /// The records that were last saved.
    fn load(&self) -> anyhow::Result<AccessRecords>;

    /// Replaces them durably.
    fn save(&self, removals: &AccessRecords) -> anyhow::Result<()>;

    /// Whether the store may have gone back in time, and the journal may lack the removals that it has lost.
    fn has_gap(&self) -> bool;

    /// Records that the store has a suspension for the gap.
    fn close_gap(&self) -> anyhow::Result<()>;
}

/// This server's view of the records, and the connections that depend on it.
pub(crate) struct Access {
    store: Arc<dyn Store>,
    clock: Clock,
    config: Option<AccessConfig>,
    /// The address in this server's Lease, if it shares its store.
    shared_as: Option<SocketAddr>,
    state: Mutex<State>,
    progress: tokio::sync::Mutex<upkeep::Progress>,
}

#[derive(Default)]
struct State {
    /// By name. A record is never deleted.
    records: BTreeMap<String, Versioned>,
    /// The time of the last restore that may have lost removals.
    suspension: Option<i64>,
    connections: Vec<OpenConnection>,
}

struct Versioned {
    record: AccessRecord,
    revision: Revision,
}

struct OpenConnection {
    certificate: Arc<ClientCertificate>,
    standing: Standing,
    severer: Severer,
}

impl State {
    fn suspension_of(&self, name: &str) -> Option<i64> {
        if is_person(name) { self.suspension } else { None }
    }

    fn record(&self, name: &str) -> Option<&AccessRecord> {
        self.records.get(name).map(|stored| &stored.record)
    }

    fn standing(&self, name: &str, certificate: &Certificate) -> Standing {
        self.record(name).unwrap_or(&AccessRecord::default()).standing(certificate, self.suspension_of(name))
    }

    /// Also closes those that were refused and no longer are, so that their clients try again.
    fn sever_changed(&self) {
        for OpenConnection { certificate, standing, severer } in &self.connections {
            if self.standing(certificate.name(), certificate.facts()) != *standing {
                severer.sever();
            }
        }
    }
}

impl Access {
    pub fn new(
        store: Arc<dyn Store>,
        clock: Clock,
        config: Option<AccessConfig>,
        shared_as: Option<SocketAddr>,
    ) -> Access {
        Access { store, clock, config, shared_as, state: Mutex::default(), progress: Default::default() }
    }

    /// Whether this server writes records.
    pub fn is_managed(&self) -> bool {
        self.config.is_some()
    }

    /// The address in this server's Lease, if it shares its store.
    pub fn shared_as(&self) -> Option<SocketAddr> {
        self.shared_as
    }

    /// Reads the record again if it refuses the certificate, which another server may have issued a moment ago.
    pub async fn confirm_refusal(&self, certificate: &ClientCertificate) -> anyhow::Result<()> {
        if self.state.lock().standing(certificate.name(), certificate.facts()) == Standing::Valid {
            return Ok(());
        }

        self.read(certificate.name()).await?;
        if self.own_node().is_some_and(|node| user_of_node(&node.name) == certificate.name()) {
            self.reinstate_own_node().await?;
        }
        Ok(())
    }

    /// The standing of a connection's certificate. The connection is severed when that changes.
    pub fn track(&self, certificate: &Arc<ClientCertificate>, severer: Severer) -> Standing {
        let mut state = self.state.lock();
        let standing = state.standing(certificate.name(), certificate.facts());

        // Only before the list would grow, which keeps the cost per connection constant.
        if state.connections.len() == state.connections.capacity() {
            state.connections.retain(|connection| connection.severer.is_open());
            let open = state.connections.len();
            state.connections.reserve(open);
        }
        state.connections.push(OpenConnection { certificate: certificate.clone(), standing, severer });
        standing
    }

    /// The standing of a certificate of which only the SHA-256 is known. One that is not listed counts as old.
    pub fn standing_by_digest(&self, name: &str, sha256: &str) -> Standing {
        let certificate =
            Certificate { sha256: sha256.to_owned(), not_before: i64::MIN, ..Certificate::default() };
        self.state.lock().standing(name, &certificate)
    }

    /// The records of people, and the suspension.
    pub fn people(&self) -> (AccessRecords, Option<i64>) {
        let state = self.state.lock();
        let mut people = AccessRecords::new();
        for (name, stored) in state.records.iter().filter(|(name, _)| is_person(name)) {
            people.insert(name.clone(), stored.record.clone());
        }
        (people, state.suspension)
    }

    fn own_node(&self) -> Option<&OwnNode> {
        self.config.as_ref()?.own_node.as_ref()
    }

    fn now(&self) -> i64 {
        self.clock.now().as_second()
    }
}
