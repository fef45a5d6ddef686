//! Which servers of a shared store keep a history.
//!
//! Each renews a record of its own, below a key that no snapshot has. So a restored copy of a cluster never asks the
//! original's servers, and a server that is down or was removed is known for as long as its changes would be kept.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use small_code::StableSort;
use store::{ListOptions, Store, Txn};

/// Followed by a server's name and port.
const PREFIX: &str = "/skiff/cluster/history/";
const FORMAT: u32 = 1;
pub const RENEW_INTERVAL: Duration = Duration::from_mins(10);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    format: u32,
    pub name: String,
    pub address: SocketAddr,
    /// In seconds since 1970.
    renewed: i64,
    /// For how long it keeps a change. Each server has its own setting.
    max_age_seconds: i64,
}

/// Another server, whose history has changes that this one's lacks.
#[derive(Debug, PartialEq, Eq)]
pub struct Peer {
    pub name: String,
    pub state: PeerState,
}

#[derive(Debug, PartialEq, Eq)]
pub enum PeerState {
    Running(SocketAddr),
    /// It has served nothing after this time, in seconds since 1970.
    Stopped(i64),
    /// It has a Lease, but no record.
    Unlisted,
}

impl ServerRecord {
    pub fn new(name: &str, address: SocketAddr, max_age_seconds: i64, now: Timestamp) -> Self {
        Self { format: FORMAT, name: name.to_owned(), address, renewed: now.as_second(), max_age_seconds }
    }

    pub async fn write(&self, store: &dyn Store) -> Result<()> {
        let key = format!("{PREFIX}{}:{}", self.name, self.address.port());
        store.commit(Txn::new().put(key, serde_json::to_vec(self)?)).await?;
        Ok(())
    }

    fn parse(value: &[u8]) -> Result<Self> {
        let record: Self = serde_json::from_slice(value)?;
        ensure!(record.format == FORMAT, "it has the unknown format {}", record.format);
        Ok(record)
    }
}

pub async fn read_records(store: &dyn Store) -> Result<Vec<ServerRecord>> {
    let items = store.list(PREFIX, ListOptions::default()).await?.items;
    let parse = |item: &store::Item| {
        ServerRecord::parse(&item.value).with_context(|| format!("invalid record {:?}", item.key))
    };
    items.iter().map(parse).collect()
}

/// The servers other than `own`, which is a record of this moment. `leased` are the addresses that have a Lease.
pub fn find_peers(own: &ServerRecord, mut records: Vec<ServerRecord>, leased: &[SocketAddr]) -> Vec<Peer> {
    records.retain(|record| (&record.name, record.address.port()) != (&own.name, own.address.port()));
    // Of the servers that have had one address, only the last can still be there.
    records.stable_sort_by_key(|record| std::cmp::Reverse(record.renewed));
    let mut unclaimed: Vec<SocketAddr> = leased.to_vec();
    unclaimed.retain(|address| *address != own.address);

    let mut peers = Vec::new();
    for ServerRecord { name, address, renewed, max_age_seconds, .. } in records {
        let stopped = renewed.saturating_add_unsigned(RENEW_INTERVAL.as_secs());
        if unclaimed.contains(&address) {
            unclaimed.retain(|other| *other != address);
            peers.push(Peer { name, state: PeerState::Running(address) });
        } else if stopped.saturating_add(max_age_seconds) >= own.renewed {
            peers.push(Peer { name, state: PeerState::Stopped(stopped) });
        }
    }

    let unlisted = |address: &SocketAddr| Peer { name: address.to_string(), state: PeerState::Unlisted };
    peers.extend(unclaimed.iter().map(unlisted));
    peers.stable_sort_by_key(|peer| peer.name.clone());
    peers
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(host: u8) -> SocketAddr {
        ([192, 0, 2, host], 6443).into()
    }

    fn record(name: &str, host: u8, renewed: i64) -> ServerRecord {
        ServerRecord {
            format: FORMAT,
            name: name.to_owned(),
            address: address(host),
            renewed,
            max_age_seconds: 4000,
        }
    }

    #[test]
    fn format_1_is_read() {
        let stored = br#"{"format":1,"name":"s1","address":"192.0.2.1:6443","renewed":1800000000,"max_age_seconds":4000}"#;
        assert_eq!(ServerRecord::parse(stored).expect("a record"), record("s1", 1, 1_800_000_000));
    }

    #[test]
    fn a_server_counts_for_as_long_as_its_changes_would_be_kept() {
        let own = record("own", 1, 9000);
        let records = vec![
            record("own", 9, 8000),
            record("replaced", 2, 7000),
            record("running", 2, 9000),
            record("stopped", 3, 8000),
            record("forgotten", 4, 1000),
            ServerRecord { max_age_seconds: 8000, ..record("thorough", 6, 1000) },
        ];

        let peers = find_peers(&own, records, &[1, 2, 5].map(address));
        let peers: Vec<_> = peers.iter().map(|peer| (peer.name.as_str(), &peer.state)).collect();
        assert_eq!(
            peers,
            [
                ("192.0.2.5:6443", &PeerState::Unlisted),
                ("replaced", &PeerState::Stopped(7600)),
                ("running", &PeerState::Running(address(2))),
                ("stopped", &PeerState::Stopped(8600)),
                ("thorough", &PeerState::Stopped(1600)),
            ]
        );
    }
}
