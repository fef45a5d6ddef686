//! Private copies, with reflinks and without.

use std::cell::Cell;
use std::sync::Arc;

use file_tree::{Baseline, Cloner, Error, Manifest, Method, Scope, can_clone, survey};

use crate::support::{Disk, Python, assert_same, describe, number, populate, shell};

#[test]
fn only_some_file_systems_can_clone() {
    for (kind, expected) in [("ext4", false), ("tmpfs", false), ("xfs", true), ("btrfs", true)] {
        let disk = Disk::new(kind);
        let root = disk.directory("root");
        let before = survey(&root).unwrap();
        assert_eq!(can_clone(&root).unwrap(), expected, "{kind}");
        assert_eq!(survey(&root).unwrap(), before);
    }
}

#[test]
fn a_later_pass_clones_only_what_changed() {
    for kind in ["xfs", "btrfs"] {
        let disk = Disk::new(kind);
        let (source, target) = (disk.directory("source"), disk.directory("target"));
        populate(&source);
        if kind == "btrfs" {
            shell(&source, "touch database; chattr +C database; cat large >> database");
        }
        let mut writer = Python::with_mapping(&source);
        let mut cloner = Cloner::new(&source, &target, Method::Reflink, Arc::default()).unwrap();
        cloner.pass(&|| false).unwrap();
        assert_same(&source, &target);
        assert!(shell(&target, "filefrag -v large").contains("shared"), "{kind}");

        let untouched = shell(&target, "stat -c '%i %z' program sparse");
        for change in ["mv a moved; echo more >> large", "rm -r shared; mv fifo shared", "true"] {
            writer.run("m[0] ^= 1");
            shell(&source, change);
            cloner.pass(&|| false).unwrap();
            assert_same(&source, &target);
        }
        assert_eq!(shell(&target, "stat -c '%i %z' program sparse"), untouched);
    }
}

#[test]
fn a_stopped_pass_is_completed_by_the_next() {
    let disk = Disk::new("xfs");
    let (source, target) = (disk.directory("source"), disk.directory("target"));
    populate(&source);
    let mut cloner = Cloner::new(&source, &target, Method::Reflink, Arc::default()).unwrap();
    cloner.pass(&|| false).unwrap();

    shell(&source, "mv a z");
    let steps = Cell::new(0);
    assert!(matches!(cloner.pass(&|| steps.replace(steps.get() + 1) == 5), Err(Error::Stopped)));

    shell(&source, "mv z a");
    cloner.pass(&|| false).unwrap();
    assert_same(&source, &target);
    assert!(matches!(Cloner::new(&source, &target, Method::Reflink, Arc::default()), Err(Error::NotEmpty)));
}

#[test]
fn a_pause_visits_only_what_keeps_changing() {
    for (kind, method) in [("xfs", Method::Reflink), ("ext4", Method::Copy { max_bytes: 1 << 30 })] {
        let disk = Disk::new(kind);
        let (source, target) = (disk.directory("source"), disk.directory("target"));
        shell(&source, "mkdir cold queue; touch {1..500} cold/{1..500}");
        let mut writer = Python::with_mapping(&source);
        let mut cloner = Cloner::new(&source, &target, method, Arc::default()).unwrap();
        let mut write = |number: u32| {
            writer.run("m[0] ^= 1");
            shell(&source, &format!("rm -f queue/*; echo {number} | tee queue/{number} >> cold/7"));
        };
        for number in 0..2 {
            assert!(!cloner.pass(&|| false).unwrap());
            write(number);
        }

        let steps = Cell::new(0);
        cloner.pass_while_paused(Scope::Hot, &|| steps.replace(steps.get() + 1) == 50).unwrap();
        let instant = describe(&source);
        write(2);
        assert!(cloner.confirm(&|| false).unwrap(), "{kind}");
        assert_eq!(describe(&target), instant);

        cloner.pass(&|| false).unwrap();
        shell(&source, "echo unforeseen > cold/8");
        cloner.pass_while_paused(Scope::Hot, &|| false).unwrap();
        assert!(!cloner.confirm(&|| false).unwrap(), "{kind}");
    }
}

#[test]
fn a_writer_that_is_not_paused_is_noticed() {
    let disk = Disk::new("xfs");
    let (source, target) = (disk.directory("source"), disk.directory("target"));
    let mut cloner = Cloner::new(&source, &target, Method::Reflink, Arc::default()).unwrap();
    let write = || shell(&source, "sleep 0.02; echo more >> log") == "stop";

    for scope in [Scope::Hot, Scope::Everything] {
        cloner.pass(&write).unwrap();
        cloner.pass_while_paused(scope, &write).unwrap();
        assert!(!cloner.confirm(&|| false).unwrap(), "{scope:?}");
    }
}

#[test]
fn without_reflinks_only_what_the_snapshot_lacks_takes_space() {
    let disk = Disk::new("ext4");
    let [source, small, target, hidden] =
        ["source", "small", "target", "hidden"].map(|name| disk.directory(name));
    shell(&source, "mkdir a; head -c 5M /dev/urandom > saved; echo 0 > a/set; touch -d 1985-10-26 a/set");
    let saved = Baseline::take(&source, &Manifest::default()).unwrap().manifest();
    shell(&source, "head -c 100K /dev/urandom > new; echo 1 > a/set; touch -d 1985-10-26 a/set");

    let start = |target, max_bytes| Cloner::new(&source, target, Method::Copy { max_bytes }, saved.clone());
    assert!(matches!(start(&small, 50_000).unwrap().pass(&|| false), Err(Error::TooMuchToCopy(_))));

    let mut cloner = start(&target, 1 << 20).unwrap();
    cloner.pass(&|| false).unwrap();
    assert_eq!(number(&target, "stat -c %b saved"), 0);
    shell(&target, "cmp new ../source/new; cmp a/set ../source/a/set");

    let whole = describe(&target);
    let files = cloner.hide_deceptive(&hidden).unwrap();
    assert_eq!(shell(&target, "find . -type f | sort | xargs").trim(), "./new ./saved");
    files.put_back().unwrap();
    assert_eq!(describe(&target), whole);
}
