//! An etcd that has reached its quota: deletes and compaction work, and its space can be reclaimed.

use std::time::Duration;

use store::{Compare, EtcdAdmin, EtcdStore, ListOptions, Outcome, Space, Store, StoreError, Txn};
use tokio::time::Instant;

use super::harness::Etcd;
use crate::support::put;

const QUOTA: u64 = 6_000_000;

/// Deletes a key as the API server does, after an attempt with an outdated revision.
async fn delete(store: &EtcdStore, key: &str) {
    let item = store.get(key).await.expect("read").expect("stored");
    let removal = |revision| Txn::new().when(key, Compare::ModRevision(revision)).delete(key);
    let conflict = |current| Ok(Outcome::Conflict { key: key.into(), current });
    assert_eq!(store.commit(removal(item.mod_revision - 1)).await, conflict(Some(item.clone())));
    let deleted = store.commit(removal(item.mod_revision)).await;
    assert_eq!(deleted, Ok(Outcome::Committed { revision: store.current_revision() }));
    assert_eq!(store.commit(removal(item.mod_revision)).await, conflict(None));
}

#[tokio::test]
async fn deletes_and_compaction_end_a_nospace_alarm() {
    let mut etcd = Etcd::start_with(1, &[&format!("--quota-backend-bytes={QUOTA}")]).await;
    let options = etcd.options("ours");
    let store = EtcdStore::open(options.clone()).await.expect("opened");
    let mut stored = 0;
    let error = loop {
        match put(&store, &format!("/registry/{stored}"), vec![7; 500_000]).await {
            Ok(_) => stored += 1,
            Err(error) => break error,
        }
        assert!(stored < 200, "the quota has no effect");
    };
    assert!(matches!(error, StoreError::DiskFull(_)), "{error}");
    assert_eq!(store.get(&format!("/registry/{stored}")).await, Ok(None));
    delete(&store, "/registry/0").await;
    assert!(matches!(store.space(), Space::Exhausted(_)));

    // With a file that is larger than the quota, etcd 3.4 rejects even transactions that only delete.
    etcd.kill(0);
    etcd.flags = vec![format!("--quota-backend-bytes={}", QUOTA / 2)];
    etcd.run(0);
    etcd.leader().await;
    let store = EtcdStore::open(options.clone()).await.expect("a full etcd can be opened");
    let admin = EtcdAdmin::new(&options.endpoints[0], options.tls.as_ref().expect("TLS")).expect("valid");
    assert_eq!(admin.reclaim_space(QUOTA / 3).await, Ok(false));
    for number in 1..stored {
        delete(&store, &format!("/registry/{number}")).await;
    }
    let revision = store.current_revision();
    store.compact(revision).await.expect("compacted");
    let earlier = ListOptions { at: Some(revision - 1), ..ListOptions::default() };
    assert!(matches!(store.list("/registry/", earlier).await, Err(StoreError::Compacted { .. })));

    // etcd compacts in the background.
    let deadline = Instant::now() + Duration::from_secs(60);
    while !admin.reclaim_space(QUOTA / 3).await.expect("a status") {
        assert!(Instant::now() < deadline, "the space is still in use");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    put(&store, "/registry/later", "x").await.expect("writes work again");
    assert_eq!(store.space(), Space::Ample);
}

#[tokio::test]
async fn the_create_that_crosses_the_quota_is_reported_as_it_ended() {
    let etcd = Etcd::start_with(1, &[&format!("--quota-backend-bytes={QUOTA}")]).await;
    let store = EtcdStore::open(etcd.options("ours")).await.expect("opened");
    for number in 0..200 {
        let key = format!("/registry/{number}");
        let outcome = store.commit(Txn::new().put_unique(&*key, vec![number; 500_000])).await;
        let stored = store.get(&key).await.expect("read");
        let Some(item) = stored else {
            return assert!(matches!(outcome, Err(StoreError::DiskFull(_))), "{outcome:?}");
        };
        assert_eq!(outcome, Ok(Outcome::Committed { revision: item.mod_revision }));
    }
    panic!("the quota has no effect");
}
