//! A store that has lost files or the end of its WAL is refused, and the refusal changes nothing.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use store::simdisk::SimDisk;
use store::{EmbeddedStore, FileDisk, Store, StoreError};

use crate::support::{open, put, run, small};

type Files = BTreeMap<String, Vec<u8>>;

const WATERMARK: &str = "WATERMARK";
const WRITES: u64 = 60;

fn fill(store: EmbeddedStore) -> EmbeddedStore {
    run(async {
        for number in 0..WRITES {
            put(&store, &format!("/key/{number}"), "value").await.expect("put");
        }
    });
    store
}

/// The files after more writes and a clean shutdown.
fn after_shutdown(files: Files) -> Files {
    let disk = SimDisk::holding(1, files);
    drop(fill(open(&disk, small(1)).expect("opened")));
    disk.files()
}

fn after_crash(seed: u64, crash: fn(&SimDisk) -> SimDisk) -> Files {
    let disk = SimDisk::new(seed);
    let _running = fill(open(&disk, small(1)).expect("opened"));
    crash(&disk).files()
}

fn refusal(files: Files) -> StoreError {
    let disk = SimDisk::holding(2, files);
    let error = open(&disk, small(2)).expect_err("refused");
    assert_eq!(disk.operations(), 0, "{error}");
    assert!(error.to_string().contains("from a backup"), "{error}");
    error
}

fn last_segment(files: &Files) -> String {
    files.keys().rfind(|name| name.ends_with(".log")).expect("a segment").clone()
}

#[test]
fn every_combination_of_missing_files_is_refused() {
    for files in [after_shutdown(Files::new()), after_crash(1, SimDisk::kill)] {
        let names: Vec<_> = files.keys().filter(|name| *name != WATERMARK).collect();
        assert!(names.len() >= 4 && names.iter().any(|name| name.ends_with(".snap")), "{names:?}");
        for missing in 1..1_u32 << names.len() {
            let mut left = files.clone();
            for (_, name) in names.iter().enumerate().filter(|(bit, _)| missing >> bit & 1 == 1) {
                left.remove(*name);
            }
            refusal(left);
        }
    }
}

#[test]
fn a_log_cut_or_zeroed_at_any_record_is_refused_until_the_loss_is_accepted() {
    for files in [after_shutdown(Files::new()), after_crash(1, SimDisk::kill)] {
        let name = last_segment(&files);
        let last_record = files[&name].windows(5).rposition(|bytes| bytes == b"value").expect("a record");
        for cut in (512..last_record).step_by(512) {
            for length in [cut, files[&name].len()] {
                let mut left = files.clone();
                let log = left.get_mut(&name).expect("there");
                log.truncate(cut);
                log.resize(length, 0);
                let error = refusal(left.clone());
                let StoreError::Shortened { found, expected, .. } = error else { panic!("{error}") };
                assert_eq!(expected, WRITES + 1);
                left.remove(WATERMARK);
                let store = open(&SimDisk::holding(3, left), small(3)).expect("the loss is accepted");
                assert_eq!(store.current_revision(), found);
            }
        }
    }
}

#[test]
fn a_missing_last_segment_is_refused_after_a_power_loss() {
    for seed in 0..20 {
        let mut files = after_crash(seed, SimDisk::lose_power);
        files.remove(&last_segment(&files));
        assert!(matches!(refusal(files), StoreError::Shortened { .. }), "seed {seed}");
    }
}

#[test]
fn a_watermark_that_an_older_version_left_behind_is_accepted() {
    let before = after_shutdown(Files::new());
    let mut after = after_shutdown(before.clone());
    after.insert(WATERMARK.to_owned(), before[WATERMARK].clone());
    let store = open(&SimDisk::holding(2, after), small(2)).expect("opened");
    assert_eq!(store.current_revision(), 2 * WRITES + 1);
}

#[test]
fn watermark_format_1_is_read() {
    let mut files = after_shutdown(Files::new());
    files.insert(WATERMARK.to_owned(), include_bytes!("../fixtures/watermark-1").to_vec());
    assert!(matches!(refusal(files), StoreError::Shortened { expected: 1000, .. }));
}

#[test]
fn an_emptied_directory_is_refused_and_its_lock_file_is_untouched() {
    for kept in ["LOCK", WATERMARK] {
        let directory = tempfile::tempdir().expect("a directory");
        let open =
            || EmbeddedStore::open(Arc::new(FileDisk::new(directory.path()).expect("a disk")), small(1));
        let paths =
            || fs::read_dir(directory.path()).expect("listed").map(|entry| entry.expect("an entry").path());
        let contents = || paths().map(|path| fs::read(path).expect("read")).collect::<Vec<_>>();
        drop(open().expect("created"));
        fs::write(directory.path().join("LOCK"), "1").expect("another process id");
        paths().filter(|path| !path.ends_with(kept)).for_each(|path| fs::remove_file(path).expect("removed"));
        let before = contents();
        assert!(matches!(open(), Err(StoreError::Emptied(_))), "{kept}");
        assert_eq!(contents(), before, "{kept}");
    }
}
