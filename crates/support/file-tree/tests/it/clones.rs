//! Copies with reflinks.

use std::cell::Cell;

use file_tree::{Cloner, Error, can_clone, survey};

use crate::support::{Disk, Python, assert_same, populate, shell};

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
        let mut cloner = Cloner::new(&source, &target).unwrap();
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
    let mut cloner = Cloner::new(&source, &target).unwrap();
    cloner.pass(&|| false).unwrap();

    shell(&source, "mv a z");
    let steps = Cell::new(0);
    assert!(matches!(cloner.pass(&|| steps.replace(steps.get() + 1) == 5), Err(Error::Stopped)));

    shell(&source, "mv z a");
    cloner.pass(&|| false).unwrap();
    assert_same(&source, &target);
    assert!(matches!(Cloner::new(&source, &target), Err(Error::NotEmpty)));
}
