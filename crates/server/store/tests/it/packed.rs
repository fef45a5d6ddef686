//! Similar values, which are deltas in memory: they read back whole from pages, watches, the WAL and snapshots.

use bytes::Bytes;
use store::simdisk::SimDisk;
use store::{EmbeddedStore, ListOptions, Options, Retention, Store, Txn};

use crate::support::{open, put, run};

const KEYS: u64 = 30;

fn key(number: u64) -> String {
    format!("/registry/pods/a/app-{number:02}")
}

fn value(number: u64, round: u64) -> Bytes {
    let template: String = (0..200_u32).map(|at| at.wrapping_mul(0x9e37_79b9).to_string()).collect();
    format!("{number}{template}{round}").into()
}

/// Reads all keys from `first` on in pages, and checks that nearly all share their memory.
async fn assert_state(store: &EmbeddedStore, first: u64, round: u64) {
    let revision = store.current_revision();
    let mut next = first;
    let mut after = None::<String>;
    while next < KEYS {
        let options = ListOptions { at: Some(revision), limit: 7, after: after.as_deref() };
        let page = store.list("/registry/", options).await.expect("listed");
        for item in &page.items {
            assert_eq!((&*item.key, &item.value), (&*key(next), &value(next, round)));
            assert!(store.packed(&item.key, revision).expect("in memory").equals(&item.value));
            next += 1;
        }
        assert_eq!((page.remaining, page.more), (KEYS - next, next < KEYS));
        after = Some(key(next - 1));
    }
    assert!(store.entries().1.iter().filter(|(_, value)| value.as_whole().is_some()).count() <= 1);
}

#[test]
fn similar_values_outlive_their_base_a_restart_and_a_snapshot() {
    run(async {
        let retention = Retention { min_events: 1, ..Retention::default() };
        let disk = SimDisk::new(1);
        let options = Options { retention, ..Options::simulated(1) };
        let store = open(&disk, options.clone()).expect("opened");
        let mut watch = store.watch("/", store.current_revision()).await.expect("watched");
        let writes = || (0..3).flat_map(|round| (0..KEYS).map(move |number| (number, round)));
        for (number, round) in writes() {
            put(&store, &key(number), value(number, round)).await.expect("put");
        }
        for (number, round) in writes() {
            let event = watch.next().await.expect("open").expect("its history was kept");
            assert_eq!(event.value, Some(value(number, round)));
        }
        drop(watch);
        store.commit(Txn::new().delete(key(0))).await.expect("deleted");
        assert_eq!(store.current_revision() - store.compacted_revision(), (KEYS - 1) / 2);
        assert_state(&store, 1, 2).await;

        let disk = disk.kill();
        let store = open(&disk, options.clone()).expect("replayed");
        assert_state(&store, 1, 2).await;
        store.checkpoint().await.expect("a snapshot");
        assert_state(&open(&disk.kill(), options).expect("loaded"), 1, 2).await;
    });
}
