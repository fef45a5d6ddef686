//! Repairing a damaged store, and reading and creating a store's files.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use store::files::{self, StoreFiles};
use store::repair::{Loss, Repair};
use store::simdisk::SimDisk;
use store::{Encryption, Options, Store, StoreError, Txn, offset};

use crate::support::{all, open, put, run, small};

type Files = BTreeMap<String, Vec<u8>>;
type Contents = BTreeMap<String, Bytes>;

const NEW_REVISION: u64 = 1_000_000;

fn contents(disk: &SimDisk) -> Result<Contents, StoreError> {
    let store = open(disk, small(1))?;
    Ok(run(all(&store)).into_iter().map(|item| (item.key.to_string(), item.value)).collect())
}

/// A store with a snapshot and several WAL segments, in which some keys are written twice and one is deleted.
fn stored() -> (Files, Contents) {
    let disk = SimDisk::new(1);
    let store = open(&disk, small(1)).expect("opened");
    run(async {
        for number in 0..60 {
            put(&store, &format!("/registry/k{:02}", number % 50), format!("value {number}"))
                .await
                .expect("put");
        }
        store.commit(Txn::new().delete("/registry/k20")).await.expect("deleted");
    });
    drop(store);
    let files = disk.files();
    assert!(files.keys().any(|name| name.ends_with(".snap")), "{:?}", files.keys());
    (files, contents(&disk).expect("opened"))
}

/// Repairs the files. `None` if they need no repair.
fn repair(files: Files) -> Option<(Loss, Contents)> {
    let opens = contents(&SimDisk::holding(2, files.clone())).is_ok();
    let disk = SimDisk::holding(3, files);
    let repair = Repair::inspect(&disk, &Encryption::default()).expect("inspected");
    assert_eq!((repair.is_none(), disk.operations()), (opens, 0));
    let repair = repair?;
    let loss = repair.loss.clone();
    repair.apply(&disk, &Encryption::default(), NEW_REVISION).expect("repaired");
    let after = contents(&disk).expect("it opens again");
    assert_eq!(open(&disk, small(1)).expect("opened").compacted_revision(), NEW_REVISION);
    Some((loss, after))
}

fn differences(before: &Contents, after: &Contents) -> Vec<String> {
    let keys: std::collections::BTreeSet<_> = before.keys().chain(after.keys()).collect();
    keys.into_iter().filter(|key| before.get(*key) != after.get(*key)).cloned().collect()
}

#[test]
fn a_repair_names_exactly_the_keys_that_a_flipped_byte_costs() {
    let (files, before) = stored();
    let mut lossless = 0;
    let mut lossy = 0;
    for (name, bytes) in &files {
        let frames = (0..bytes.len()).step_by(512).filter(|at| bytes[*at..].starts_with(b"SkFr"));
        let headers = frames.flat_map(|frame| [frame + 2, frame + 9]);
        let values = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"value "));
        for position in headers.chain(values).chain([41]) {
            let mut damaged = files.clone();
            damaged.get_mut(name).expect("there")[position] ^= 0x55;
            let Some((loss, after)) = repair(damaged) else { continue };
            let named: Vec<String> = loss.keys.keys().cloned().collect();
            assert_eq!(named, differences(&before, &after), "{name} at {position}: {loss:?}");
            assert!(loss.keys.iter().all(|(key, kept)| kept.is_some() == after.contains_key(key)));
            assert!(loss.damage.iter().any(|damage| damage.contains(name.as_str())), "{loss:?}");
            *(if named.is_empty() { &mut lossless } else { &mut lossy }) += 1;
        }
    }
    assert!(lossless > 5 && lossy > 20, "{lossless} without loss, {lossy} with");
}

#[test]
fn a_repair_admits_what_it_cannot_name() {
    let (files, before) = stored();
    for name in files.keys() {
        let mut removed = files.clone();
        let mut cut = files.clone();
        removed.remove(name);
        cut.get_mut(name).expect("there").truncate(files[name].len() / 2);
        for (loss, after) in [removed, cut].into_iter().filter_map(repair) {
            let is_named = differences(&before, &after).iter().all(|key| loss.keys.contains_key(key));
            assert!(is_named || loss.has_unnamed, "{name}: {loss:?}");
        }
    }
}

#[test]
fn an_interrupted_repair_can_be_repeated() {
    let (mut files, _) = stored();
    files.values_mut().next().expect("a file")[600] ^= 1;
    let last = files.values_mut().rev().nth(1).expect("the last segment");
    last[550] ^= 1;
    let (_, expected) = repair(files.clone()).expect("damaged");
    for operations in 0..30 {
        let disk = SimDisk::holding(operations, files.clone());
        let first = Repair::inspect(&disk, &Encryption::default()).expect("inspected").expect("damaged");
        disk.cut_power_after(operations);
        let interrupted = first.apply(&disk, &Encryption::default(), NEW_REVISION).is_err();
        let disk = disk.lose_power();
        if let Some(again) = Repair::inspect(&disk, &Encryption::default()).expect("inspected") {
            assert!(interrupted);
            again.apply(&disk, &Encryption::default(), NEW_REVISION).expect("repaired");
        }
        assert_eq!(contents(&disk).expect("opened"), expected, "after {operations}");
    }
}

fn read(files: StoreFiles) -> Result<Contents, StoreError> {
    let mut found = Contents::new();
    files.for_each(&mut |key, value| {
        assert_eq!(found.insert(key.to_owned(), Bytes::copy_from_slice(value)), None, "{key} twice");
        Ok(())
    })?;
    Ok(found)
}

#[test]
fn the_files_of_a_running_store_are_read_at_one_revision() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = Arc::new(store::FileDisk::new(directory.path()).expect("a disk"));
    let options = Options { mode: store::Writer::Thread, ..small(1) };
    let store = store::EmbeddedStore::open(disk.clone(), options).expect("opened");
    run(async {
        for round in 0..4 {
            let revision = store.current_revision();
            let expected = all(&store).await;
            let files = StoreFiles::open(&*disk, &Encryption::default()).expect("opened");
            // Enough writes to replace every file.
            for number in 0..45 {
                put(&store, &format!("/{}", number % 30), format!("{round} {number}")).await.expect("put");
            }
            store.commit(Txn::new().delete(format!("/{round}"))).await.expect("deleted");
            assert_eq!(files.revision(), revision);
            let expected = expected.into_iter().map(|item| (item.key.to_string(), item.value)).collect();
            assert_eq!(read(files), Ok(expected));
        }
    });
}

#[test]
fn damaged_files_are_not_read_as_a_smaller_store() {
    let (files, before) = stored();
    for (name, bytes) in &files {
        for position in (35..bytes.len()).step_by(512) {
            let mut damaged = files.clone();
            damaged.get_mut(name).expect("there")[position] ^= 1;
            let found =
                StoreFiles::open(&SimDisk::holding(1, damaged), &Encryption::default()).and_then(read);
            assert!(found.is_err() || found == Ok(before.clone()), "{name} at {position}");
        }
    }
}

#[test]
fn a_restored_store_has_no_history_and_is_unusable_until_complete() {
    let entries = || (0..250).map(|number| Ok((Arc::from(format!("/registry/{number}")), Bytes::from("v"))));
    let disk = SimDisk::new(1);
    files::create(&disk, &Encryption::default(), NEW_REVISION, &mut entries()).expect("created");
    let embedded: Arc<dyn Store> = Arc::new(open(&disk, small(1)).expect("opened"));
    let shared: Arc<dyn Store> = Arc::new(open(&SimDisk::new(2), Options::simulated(1)).expect("opened"));
    run(async {
        offset::begin_restore(&*shared).await.expect("empty");
        let mut failing = entries().chain([Err(StoreError::Disk("interrupted".to_owned()))]);
        offset::finish_restore(&*shared, &mut failing, NEW_REVISION).await.expect_err("interrupted");
        assert!(offset::apply(shared.clone()).await.is_err());
        offset::begin_restore(&*shared).await.expect("resumed");
        offset::finish_restore(&*shared, &mut entries(), NEW_REVISION).await.expect("restored");
        offset::begin_restore(&*shared).await.expect_err("in use");
        for store in [embedded, offset::apply(shared).await.expect("complete")] {
            let items = store.list("/registry/", store::ListOptions::default()).await.expect("listed").items;
            assert!(items.len() == 250 && items.iter().all(|item| item.mod_revision >= NEW_REVISION));
            assert!(matches!(store.watch("/", NEW_REVISION - 1).await, Err(StoreError::Compacted { .. })));
        }
    });
}
