//! Reads all of a cluster's keys from any store at one revision, a page at a time.

use std::sync::Arc;

use crate::api::{Item, ListOptions, Store};
use crate::error::StoreError;
use crate::revision::Revision;

const REGISTRY: &str = "/registry/";
const SKIFF: &str = "/skiff/";
/// The prefixes of a cluster's keys. An etcd may hold other programs' keys too.
pub const PREFIXES: [&str; 2] = [REGISTRY, SKIFF];
/// Keys below `/skiff/` that describe one particular etcd or set of servers, not the cluster.
const BOOKKEEPING: [&str; 8] = [
    "cluster",
    "cluster-ca",
    "encryption",
    "fence",
    "membership-lock",
    "outcome",
    "revision-offset",
    "rotation",
];

/// Whether a key holds data of the cluster.
pub fn is_cluster_key(key: &str) -> bool {
    match key.strip_prefix(SKIFF) {
        Some(rest) => !BOOKKEEPING.contains(&rest.split('/').next().unwrap_or(rest)),
        None => key.starts_with(REGISTRY),
    }
}

/// A scan in progress.
pub struct Scan<'a> {
    store: &'a dyn Store,
    revision: Revision,
    limit: usize,
    prefixes: &'static [&'static str],
    after: Option<Arc<str>>,
}

impl<'a> Scan<'a> {
    /// A scan at this revision, with at most `limit` keys a page; 0 means no limit.
    pub fn new(store: &'a dyn Store, revision: Revision, limit: usize) -> Scan<'a> {
        Scan { store, revision, limit, prefixes: &PREFIXES, after: None }
    }

    /// The next page, which may be empty. `None` after the last.
    pub async fn next_page(&mut self) -> Result<Option<Vec<Item>>, StoreError> {
        let Some((prefix, rest)) = self.prefixes.split_first() else { return Ok(None) };
        let options =
            ListOptions { at: Some(self.revision), limit: self.limit, after: self.after.as_deref() };
        let mut listing = self.store.list(prefix, options).await?;

        if listing.more
            && let Some(last) = listing.items.last()
        {
            self.after = Some(last.key.clone());
        } else {
            self.after = None;
            self.prefixes = rest;
        }

        listing.items.retain(|item| is_cluster_key(&item.key));
        Ok(Some(listing.items))
    }
}
