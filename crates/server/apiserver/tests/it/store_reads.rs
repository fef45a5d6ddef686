//! How often writes read a store for which each read is a round trip, and what they do while the watch cache is behind.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use apiserver::{ApiServer, Config};
use async_trait::async_trait;
use serde_json::{Value, json};
use store::simdisk::SimDisk;
use store::{
    EmbeddedStore, Item, ListOptions, Listing, Options, Outcome, Revision, Store, StoreError, Txn, Watch,
};

use crate::servers::{call, server_on};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const MAP: &str = "/api/v1/namespaces/default/configmaps/a";
/// How long the watch delays each batch.
const LAG: Duration = Duration::from_millis(20);

/// Counts the keys below a prefix that are read, and delays its watch.
struct RemoteStore {
    store: EmbeddedStore,
    prefix: &'static str,
    reads: AtomicUsize,
}

#[async_trait]
impl Store for RemoteStore {
    async fn get(&self, key: &str) -> Result<Option<Item>, StoreError> {
        self.reads.fetch_add(usize::from(key.starts_with(self.prefix)), Relaxed);
        self.store.get(key).await
    }

    async fn list(&self, prefix: &str, options: ListOptions<'_>) -> Result<Listing, StoreError> {
        let listing = self.store.list(prefix, options).await?;
        self.reads.fetch_add(
            listing.items.iter().filter(|item| item.key.starts_with(self.prefix)).count(),
            Relaxed,
        );
        Ok(listing)
    }

    async fn commit(&self, txn: Txn) -> Result<Outcome, StoreError> {
        self.store.commit(txn).await
    }

    async fn watch(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        Ok(Watch::new(futures::stream::unfold(
            self.store.watch(prefix, after).await?,
            |mut watch| async move {
                let batch = watch.next_batch().await?;
                tokio::time::sleep(LAG).await;
                Some((batch, watch))
            },
        )))
    }

    async fn compact(&self, revision: Revision) -> Result<(), StoreError> {
        self.store.compact(revision).await
    }

    fn current_revision(&self) -> Revision {
        self.store.current_revision()
    }

    fn has_shared_barrier(&self) -> bool {
        true
    }
}

async fn start(prefix: &'static str) -> (Arc<RemoteStore>, Arc<ApiServer>) {
    let store = EmbeddedStore::open(Arc::new(SimDisk::new(1)), Options::simulated(1)).expect("a store");
    let store = Arc::new(RemoteStore { store, prefix, reads: AtomicUsize::new(0) });
    (store.clone(), server_on(store, 1, Config::default()).await)
}

fn config_map(value: &str, revision: &Value) -> Value {
    json!({"metadata": {"name": "a", "resourceVersion": revision}, "data": {"key": value}})
}

#[tokio::test(start_paused = true)]
async fn writes_start_from_the_cache_and_are_right_when_it_is_behind() {
    let (store, server) = start("/registry/configmaps/default/").await;
    let settle = || tokio::time::sleep(10 * LAG);
    let put = async |value: &str, revision: &Value| {
        let (code, map) = call(&server, "PUT", MAP, Some(&config_map(value, revision))).await;
        (code, map["metadata"]["resourceVersion"].clone())
    };
    assert_eq!(call(&server, "POST", MAPS, Some(&config_map("1", &Value::Null))).await.0, 201);
    settle().await;
    let (code, second) = put("2", &Value::Null).await;
    assert_eq!((code, store.reads.load(Relaxed)), (200, 0));
    // The cache still has the first state. Against that, these would be a conflict and then no change.
    let (code, third) = put("3", &second).await;
    assert_eq!(code, 200);
    let (code, fourth) = put("1", &Value::Null).await;
    assert!(code == 200 && fourth != third);
    assert_eq!((put("4", &second).await.0, put("1", &fourth).await), (409, (200, fourth.clone())));
    assert_eq!(call(&server, "DELETE", MAP, None).await.0, 200);
    assert_eq!(call(&server, "DELETE", MAP, None).await.0, 404);
    settle().await;
    for code in [201, 409] {
        assert_eq!(call(&server, "POST", MAPS, Some(&config_map("1", &Value::Null))).await.0, code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_port_is_allocated_without_reading_all_others() {
    let (store, server) = start("/skiff/allocations/node-ports/").await;
    for index in 0..100 {
        let service = json!({"metadata": {"name": format!("s{index}")}, "spec": {"type": "NodePort", "ports": [{"port": 80}]}});
        assert_eq!(call(&server, "POST", "/api/v1/namespaces/default/services", Some(&service)).await.0, 201);
    }
    // Listing them for each Service would read 4,950.
    assert!(store.reads.load(Relaxed) < 400, "{:?}", store.reads);
}
