//! The version of the server that last started on a store. It keeps a much older binary, or a much older server of the same etcd,
//! off the objects.

use anyhow::{Context as _, Result};
use api_machinery::VERSION;
use api_machinery::terminal::escape;
use store::{Store, Txn};

/// Below the cluster's identity, which no release copies into a snapshot: a snapshot has its version in its header.
const KEY: &str = "/skiff/cluster/version";
/// The value is this number, a space and the version.
const FORMAT: u32 = 1;

/// Refuses a store that this version must not use. Stored data: an older store has no record.
pub async fn check(store: &dyn Store) -> Result<()> {
    let Some(writer) = read(store).await? else { return Ok(()) };
    join::skew::check_stored_data(VERSION, &escape(&writer)).context("cannot use this store")
}

/// A full store must not prevent a start, so a failure is only logged.
pub async fn record(store: &dyn Store) {
    let writing = async {
        if read(store).await?.as_deref() != Some(VERSION) {
            store.commit(Txn::new().put(KEY, format!("{FORMAT} {VERSION}"))).await?;
        }
        anyhow::Ok(())
    };
    if let Err(error) = writing.await {
        tracing::warn!(error = format!("{error:#}"), "failed to record this server's version in the store");
    }
}

/// Later formats keep the version as their second word.
async fn read(store: &dyn Store) -> Result<Option<String>> {
    let Some(item) = store.get(KEY).await.context("cannot read the store's version")? else {
        return Ok(None);
    };
    Ok(String::from_utf8_lossy(&item.value).split(' ').nth(1).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_store_of_a_much_later_release_is_refused() {
        let directory = tempfile::tempdir().expect("a directory");
        let datastore =
            datastore::DatastoreFlags::default().open(Some(directory.path()), "").await.expect("a store");
        let store = datastore.store();

        check(&*store).await.expect("no record");
        record(&*store).await;
        assert_eq!(read(&*store).await.expect("a record").as_deref(), Some(VERSION));

        store.commit(Txn::new().put(KEY, "1 v1.99.0+skiff-9.0.0")).await.expect("written");
        let refusal = format!("{:#}", check(&*store).await.expect_err("too new"));
        assert!(refusal.contains("last stored by v1.99.0+skiff-9.0.0"), "{refusal}");
    }
}
