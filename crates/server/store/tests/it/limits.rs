//! The quota and a disk that fills up: what is refused, that deletes and compaction still work, and what is reported.

use std::sync::Arc;

use store::quota::QuotaStore;
use store::simdisk::SimDisk;
use store::{
    Compare, Counting, EmbeddedStore, Limits, ListOptions, Options, Outcome, Space, Store, StoreError, Txn,
};

use crate::support::{all, open, put, run};

const MIB: u64 = 1 << 20;

fn is_terminating(value: &[u8]) -> bool {
    value.ends_with(b"!")
}

/// A store on a disk of this capacity.
async fn limited(disk: &SimDisk, capacity: u64, quota_bytes: u64) -> EmbeddedStore {
    disk.set_capacity(Some(capacity));
    let store = open(disk, Options::simulated(1)).expect("opened");
    let disk = disk.clone();
    let available = Arc::new(move || Some(capacity.saturating_sub(disk.used())));
    let limits = Limits {
        quota_bytes,
        counting: Counting::Stored,
        history_bytes: MIB,
        reserve_bytes: MIB,
        available,
        is_terminating,
    };
    store.set_limits(limits).await.expect("limited");
    store
}

fn key(number: u64) -> String {
    format!("/registry/{number}")
}

async fn delete(store: &dyn Store, number: u64) {
    store.commit(Txn::new().delete(key(number))).await.expect("deletes always work");
}

/// Fills a store that has a quota of 1 MiB. `settle` waits until the store knows its size.
async fn assert_quota(store: &dyn Store, mut settle: impl AsyncFnMut()) {
    for number in 0..10 {
        assert_eq!(matches!(store.space(), Space::Low(_)), number >= 9, "before {number}");
        put(store, &key(number), vec![0; 100_000]).await.expect("below the quota");
        settle().await;
    }
    let refused = put(store, &key(10), vec![0; 100_000]).await.expect_err("at the quota");
    assert!(matches!(&refused, StoreError::QuotaExceeded(why) if why.contains("--store-quota")), "{refused}");
    assert!(put(store, &key(0), vec![0; 200_000]).await.is_err(), "growing counts too");
    assert!(matches!(store.space(), Space::Exhausted(_)));
    assert_eq!(store.check().await, Ok(()), "the server stays in service");
    let again = Txn::new().when(key(0), Compare::Absent).put(key(0), vec![0; 900_000]);
    assert!(matches!(store.commit(again).await, Ok(Outcome::Conflict { .. })));

    let mut size = 100_000;
    while put(store, &key(1), vec![0; size + 4000]).await.is_ok() {
        settle().await;
        size += 4000;
        assert!(size < 220_000, "small updates are bounded");
    }
    assert!(size > 160_000, "small updates may exceed the quota: {size}");
    put(store, &key(1), vec![b'!'; size + 4000]).await.expect("a deletion can always begin");
    settle().await;
    for number in 0..4 {
        delete(store, number).await;
        settle().await;
    }
    assert_eq!(store.space(), Space::Ample);
    put(store, &key(10), vec![0; 100_000]).await.expect("space again");
}

#[test]
fn the_quota_warns_then_refuses_and_lets_deletes_through() {
    run(async {
        assert_quota(&limited(&SimDisk::new(1), 64 * MIB, MIB).await, async || ()).await;

        let shared = Arc::new(open(&SimDisk::new(1), Options::simulated(1)).expect("opened"));
        let store = QuotaStore::new(shared, is_terminating);
        let mut watch = store.watch("/", 1).await.expect("watched");
        store.enforce(MIB, Counting::Stored);
        assert_quota(&store, async || drop(watch.next_batch().await)).await;
    });
}

/// How many similar values of 4 kB fit a quota of 1 MiB, when `watch` tells the store its size.
async fn replicas_within(store: &dyn Store) -> u64 {
    let mut watch = store.watch("/", store.current_revision()).await.expect("watched");
    let template: String = (0..400_u32).map(|at| at.wrapping_mul(0x9e37_79b9).to_string()).collect();
    let mut number = 0;
    while put(store, &format!("/registry/pods/a/app-{number}"), format!("{number}{template}")).await.is_ok() {
        watch.next_batch().await.expect("open").expect("not compacted");
        number += 1;
    }
    number
}

#[test]
fn only_the_resident_quota_counts_similar_values_less() {
    run(async {
        for (counting, expected) in [(Counting::Stored, 200..220), (Counting::Resident, 1200..1320)] {
            let opened = || open(&SimDisk::new(1), Options::simulated(1)).expect("opened");
            let embedded = opened();
            let shared = QuotaStore::new(Arc::new(opened()), is_terminating);
            let available = Arc::new(|| None);
            let limits = Limits {
                quota_bytes: MIB,
                counting,
                history_bytes: MIB,
                reserve_bytes: MIB,
                available,
                is_terminating,
            };
            embedded.set_limits(limits).await.expect("limited");
            shared.enforce(MIB, counting);
            for count in [replicas_within(&embedded).await, replicas_within(&shared).await] {
                assert!(expected.contains(&count), "{counting:?}: {count}");
            }
        }
    });
}

/// 20 kB that have nothing in common with those of another seed, and then `suffix`.
fn noise(seed: u64, suffix: &str) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let next = |_| {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        b'a' + (state % 26) as u8
    };
    (0..20_000).map(next).chain(suffix.bytes()).collect()
}

async fn with_resident_quota(disk: &SimDisk) -> store::EmbeddedStore {
    let store = open(disk, Options::simulated(1)).expect("opened");
    let limits = Limits {
        quota_bytes: MIB,
        counting: Counting::Resident,
        history_bytes: MIB,
        reserve_bytes: MIB,
        available: Arc::new(|| None),
        is_terminating,
    };
    store.set_limits(limits).await.expect("limited");
    store
}

/// How many values of [`noise`] fit the quota, and the sixteenth above it, if they share nothing.
const UNSHARED_VALUES: u64 = 55;

#[test]
fn similar_values_cannot_be_rewritten_beyond_the_quota() {
    run(async {
        let store = with_resident_quota(&SimDisk::new(1)).await;
        let mut rewritten = 0;
        for number in 0..200 {
            put(&store, &key(number), noise(0, "")).await.expect("they share their memory");
        }
        for number in 0..200 {
            rewritten += u64::from(put(&store, &key(number), noise(rewritten + 1, "")).await.is_ok());
        }
        assert!((1..UNSHARED_VALUES).contains(&rewritten), "{rewritten}");
        put(&store, &key(199), noise(0, "status")).await.expect("a small update");
        put(&store, &key(198), "short").await.expect("an update that frees memory");
    });
}

#[test]
fn a_value_counts_the_earlier_version_that_it_keeps_in_memory() {
    run(async {
        let store = with_resident_quota(&SimDisk::new(1)).await;
        let mut created = 0;
        for number in 0..200 {
            if put(&store, &key(number), noise(created + 1, "")).await.is_err() {
                break;
            }
            created += 1;
            put(&store, &key(number), noise(created, "status")).await.expect("a small update");
        }
        assert!((45..UNSHARED_VALUES).contains(&created), "{created}");
    });
}

#[test]
fn values_share_their_memory_again_when_they_are_read_in_another_order() {
    run(async {
        let disk = SimDisk::new(1);
        let store = with_resident_quota(&disk).await;
        for family in 0..10 {
            for member in 0..10 {
                let key = format!("/registry/configmaps/a/{member}x{family}");
                put(&store, &key, noise(family, &key)).await.expect("they share their memory");
            }
        }
        store.checkpoint().await.expect("rewritten");
        let store = with_resident_quota(&disk.kill()).await;
        put(&store, "/new", noise(99, "")).await.expect("below the quota");
    });
}

#[test]
fn a_store_above_its_quota_opens_and_shrinks() {
    run(async {
        let disk = SimDisk::new(1);
        let store = limited(&disk, 64 * MIB, 8 * MIB).await;
        for number in 0..4 {
            put(&store, &key(number), vec![0; 900_000]).await.expect("put");
        }
        store.checkpoint().await.expect("rewritten");
        let store = limited(&disk.kill(), 64 * MIB, MIB).await;
        assert!(matches!(store.space(), Space::Exhausted(_)));
        assert!(put(&store, "/new", "x").await.is_err());
        put(&store, &key(0), vec![1; 900_100]).await.expect("a small update");
        for number in 1..4 {
            delete(&store, number).await;
        }
        put(&store, "/new", "x").await.expect("below the quota");
    });
}

#[test]
fn updates_of_a_large_object_leave_a_bounded_wal_on_a_large_disk() {
    run(async {
        let disk = SimDisk::new(1);
        let store = open(&disk, Options::simulated(1)).expect("opened");
        let common: Vec<u8> = (0..5).flat_map(|seed| noise(seed, "")).collect();
        let mut revisions = Vec::new();
        for update in 0..800 {
            let value = [common.as_slice(), update.to_string().as_bytes()].concat();
            revisions.push(put(&store, &key(0), value).await.expect("written"));
            assert!(disk.used() < 34 * MIB, "{} bytes after {update} updates", disk.used());
        }

        let list_at = async |store: &EmbeddedStore, update: usize| {
            let options = ListOptions { at: Some(revisions[update]), ..ListOptions::default() };
            store.list("", options).await.map(|listed| listed.items)
        };
        list_at(&store, 200).await.expect("the history in memory is longer than the WAL");
        let (recent, latest) = (list_at(&store, 650).await.expect("listed"), all(&store).await);
        drop(store);

        let store = open(&disk, Options::simulated(2)).expect("opened");
        assert_eq!(all(&store).await, latest);
        assert_eq!(list_at(&store, 650).await.expect("the last 16 MiB outlive a restart"), recent);
        assert!(matches!(list_at(&store, 200).await, Err(StoreError::Compacted { .. })));
    });
}

#[test]
fn updates_of_one_object_never_fill_the_disk() {
    run(async {
        let disk = SimDisk::new(1);
        let store = limited(&disk, 8 * MIB, 64 * MIB).await;
        for number in 0..100 {
            put(&store, "/a", vec![number; 500_000]).await.expect("the WAL is compacted");
        }
        let store = open(&disk.lose_power(), Options::simulated(2)).expect("opened");
        assert_eq!((all(&store).await[0].value[0], store.current_revision()), (99, 101));
    });
}

#[test]
fn a_disk_that_objects_have_filled_can_be_emptied() {
    run(async {
        let disk = SimDisk::new(1);
        let store = limited(&disk, 16 * MIB, 64 * MIB).await;
        for _ in 0..3 {
            let mut count = 0;
            while put(&store, &key(count), vec![0; 200_000]).await.is_ok() {
                count += 1;
            }
            assert!(count > 20, "only {count} objects fit");
            assert!(matches!(store.check().await, Err(StoreError::DiskFull(_))));
            for round in 0..40 {
                put(&store, &key(0), vec![round; 200_000]).await.expect("updates go on");
            }
            for number in 0..count {
                delete(&store, number).await;
            }
            assert_eq!((store.check().await, store.space()), (Ok(()), Space::Ample));
        }
    });
}

#[test]
fn deletes_work_on_a_disk_that_other_files_have_filled() {
    run(async {
        let disk = SimDisk::new(1);
        let store = limited(&disk, 64 * MIB, 64 * MIB).await;
        for number in 0..300 {
            put(&store, &key(number), vec![0; 10_000]).await.expect("put");
        }
        store.checkpoint().await.expect("nothing is preallocated");
        let full = disk.used();
        let disk = disk.kill();
        let store = limited(&disk, full, 64 * MIB).await;
        assert!(matches!(store.check().await, Err(StoreError::DiskFull(_))));
        assert!(matches!(put(&store, "/new", "x").await, Err(StoreError::DiskFull(_))));
        put(&store, &key(0), vec![b'!'; 10_050]).await.expect("a deletion begins");
        for number in 0..299 {
            delete(&store, number).await;
        }
        assert!(disk.used() < full - MIB, "the deleted data has left the disk");
        let store = open(&disk.lose_power(), Options::simulated(2)).expect("opened");
        assert_eq!(all(&store).await.len(), 1);
    });
}

#[test]
fn a_power_loss_during_a_checkpoint_loses_nothing() {
    for operations in 0..25 {
        run(async {
            let disk = SimDisk::new(operations);
            let store = open(&disk, Options::simulated(1)).expect("opened");
            put(&store, "/a", "old value").await.expect("put");
            put(&store, "/a", "new value").await.expect("put");
            disk.cut_power_after(operations);
            let done = store.checkpoint().await;
            let disk = disk.lose_power();
            let has_old = |bytes: &Vec<u8>| bytes.windows(9).any(|window| window == b"old value");
            assert!(done.is_err() || !disk.files().values().any(has_old), "after {operations}");
            let store = open(&disk, Options::simulated(2)).expect("opened");
            assert_eq!(all(&store).await[0].value, "new value");
        });
    }
}
