//! The ID by which a cluster knows its own snapshots. All of its servers share it through the store.
//!
//! No snapshot has it among its entries, so a restored cluster gets a new one: it may be a copy that runs beside the original.

use anyhow::{Context as _, Result};
use api_machinery::entropy::Entropy;
use store::{Compare, Store, Txn};

use crate::flags::parse_name;

/// Below a key that no release copies into a snapshot.
const KEY: &str = "/skiff/cluster/id";
/// The value is this number, a space and the ID.
const FORMAT: u32 = 1;

/// The cluster's ID, which the first caller creates.
pub(crate) async fn cluster_id(store: &dyn Store) -> Result<String> {
    if let Some(id) = read(store).await? {
        return Ok(id);
    }

    let mut random = [0; 8];
    Entropy::from_os().fill(&mut random);
    let value = format!("{FORMAT} {:016x}", u64::from_le_bytes(random));
    let creation = Txn::new().when(KEY, Compare::Absent).put(KEY, value);
    store.commit(creation).await.context("cannot store the cluster's ID")?;

    // Another server may have been first.
    read(store).await?.context("the cluster's ID has disappeared from the store")
}

/// Later formats keep the ID as their second word.
async fn read(store: &dyn Store) -> Result<Option<String>> {
    let Some(item) = store.get(KEY).await.context("cannot read the cluster's ID")? else { return Ok(None) };
    let text = String::from_utf8_lossy(&item.value);
    let id = parse_name(text.split(' ').nth(1).unwrap_or_default());
    id.map(Some).with_context(|| format!("the store's key {KEY} is invalid"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_store_keeps_one_id_that_no_snapshot_carries_over() {
        let directory = tempfile::tempdir().expect("a directory");
        let datastore =
            datastore::DatastoreFlags::default().open(Some(directory.path()), "").await.expect("a store");
        let store = datastore.store();

        let (one, other) = tokio::join!(cluster_id(&*store), cluster_id(&*store));
        assert_eq!(one.expect("an ID"), other.expect("an ID"));
        assert!(!store::scan::is_cluster_key(KEY));

        store.commit(Txn::new().put(KEY, "1 00112233aabbccdd")).await.expect("written");
        assert_eq!(cluster_id(&*store).await.expect("format 1"), "00112233aabbccdd");
    }
}
