//! Several servers on one etcd: each sees the others' writes, and one compacts.

use std::collections::BTreeSet;
use std::sync::Arc;

use store::{Compare, EtcdStore, ListOptions, Outcome, Store, StoreError, Txn};

use super::harness::Etcd;
use crate::support::put;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_one_writes_another_reads_and_watches() {
    let etcd = Etcd::start(1).await;
    let a = EtcdStore::open(etcd.options("ours"));
    let b = EtcdStore::open(etcd.options("ours"));
    let a = a.await.expect("opened");
    let b = b.await.expect("opened");
    let mut watch = b.watch("/w/", b.current_revision()).await.expect("watched");
    for number in 0..20 {
        let revision = put(&a, "/w/key", format!("{number}")).await.expect("put");
        assert!(b.newest_revision().await.expect("asked") >= revision, "by the word of a quorum");
        let seen = b.get("/w/key").await.expect("read").expect("there");
        assert_eq!((seen.value, seen.mod_revision), (format!("{number}").into(), revision));
        assert_eq!(watch.next().await.expect("open").expect("not compacted").revision, revision);
        // Writes to other prefixes are progress without events, so waiting for a revision needs no write.
        let elsewhere = put(&a, "/elsewhere", "x").await.expect("put");
        let batch = watch.next_batch().await.expect("open").expect("not compacted");
        assert_eq!((batch.events.len(), batch.revision), (0, elsewhere));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_many_concurrent_creates_wins() {
    let etcd = Etcd::start(1).await;
    let mut stores = Vec::new();
    for _ in 0..3 {
        stores.push(Arc::new(EtcdStore::open(etcd.options("ours")).await.expect("opened")));
    }
    let mut tasks = tokio::task::JoinSet::new();
    for (number, store) in stores.iter().cycle().take(12).cloned().enumerate() {
        tasks.spawn(async move {
            let mut got = Vec::new();
            for key in 0..40 {
                let key = format!("/claims/{key}");
                let claim = Txn::new().when(&*key, Compare::Absent).put(&*key, format!("{number}"));
                match store.commit(claim).await.expect("decided") {
                    Outcome::Committed { .. } => got.push(key),
                    Outcome::Conflict { current, .. } => assert!(current.is_some(), "it tells who was first"),
                }
            }
            got
        });
    }
    let got: Vec<String> = tasks.join_all().await.into_iter().flatten().collect();
    assert_eq!((got.len(), got.iter().collect::<BTreeSet<_>>().len()), (40, 40));
}

#[tokio::test]
async fn one_compacts_and_the_others_wait_for_the_next_time() {
    let etcd = Etcd::start(1).await;
    let a = EtcdStore::open(etcd.options("ours")).await.expect("opened");
    let b = EtcdStore::open(etcd.options("ours")).await.expect("opened");
    let mut revisions = Vec::new();
    for number in 0..6 {
        revisions.push(put(&a, "/k", format!("{number}")).await.expect("put"));
    }
    let at = |revision| ListOptions { at: Some(revision), ..ListOptions::default() };
    a.compact(revisions[1]).await.expect("compacted");
    let gone = StoreError::Compacted { requested: revisions[0], oldest: revisions[1] };
    assert_eq!(b.list("/k", at(revisions[0])).await, Err(gone));
    b.compact(revisions[3]).await.expect("another server had done it this time");
    assert_eq!(b.list("/k", at(revisions[2])).await.expect("still there").items[0].value, "2");
    b.compact(revisions[3]).await.expect("compacted");
    assert!(matches!(a.list("/k", at(revisions[2])).await, Err(StoreError::Compacted { .. })));
    a.compact(revisions[4]).await.expect("not its turn");
    assert_eq!(a.list("/k", at(revisions[3])).await.expect("still there").items[0].value, "3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_remembers_the_revision_that_last_created_it() {
    let etcd = Etcd::start(1).await;
    let plain = Arc::new(EtcdStore::open(etcd.options("ours")).await.expect("opened"));
    store::offset::skip_revisions(&*plain, 0).await.expect("an offset");
    let store = store::offset::apply(plain).await.expect("applied");

    for _ in 0..2 {
        assert_eq!(store.create_revision("/key").await.expect("read"), None);
        let created = put(&*store, "/key", "first").await.expect("put");
        put(&*store, "/key", "second").await.expect("put");
        assert_eq!(store.create_revision("/key").await.expect("read"), Some(created));
        store.commit(Txn::new().delete("/key")).await.expect("deleted");
    }
}
