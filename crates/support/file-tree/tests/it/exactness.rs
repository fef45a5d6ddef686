//! After any changes, a move and a copy have exactly the source's files.

use std::sync::Arc;

use file_tree::{Cloner, Method, Scope};

use crate::disguises::Disguiser;
use crate::support::{Disk, Move, assert_same, describe};

#[test]
fn a_move_equals_its_source() {
    for (seed, kind) in [(1, "ext4"), (2, "xfs"), (3, "btrfs")] {
        let disk = Disk::new(kind);
        let (source, target) = (disk.directory("source"), disk.directory("target"));
        let mut disguiser = Disguiser::new(&source, seed);
        let mut moving = Move::new(&source, &target);

        for round in 0..12 {
            println!("seed {seed}, round {round}");
            moving.quiet_pass();
            assert_same(&source, &target);
            disguiser.change(1 + round % 6);
        }
    }
}

#[test]
fn a_confirmed_copy_is_the_source_during_the_pause() {
    let copy = Method::Copy { max_bytes: u64::MAX };
    for (seed, kind, method) in
        [(4, "ext4", copy), (5, "xfs", Method::Reflink), (6, "btrfs", Method::Reflink)]
    {
        let disk = Disk::new(kind);
        let (source, target) = (disk.directory("source"), disk.directory("target"));
        let mut disguiser = Disguiser::new(&source, seed);
        let mut cloner = Cloner::new(&source, &target, method, Arc::default()).unwrap();

        let mut confirmed = 0;
        for round in 0..16 {
            println!("seed {seed}, round {round}");
            cloner.pass(&|| false).unwrap();
            assert_same(&source, &target);

            disguiser.change(1 + round % 2);
            let scope = if round % 4 == 3 { Scope::Everything } else { Scope::Hot };
            cloner.pass_while_paused(scope, &|| false).unwrap();
            let instant = describe(&source);
            disguiser.change(round % 3);

            if cloner.confirm(&|| false).unwrap() {
                assert_eq!(describe(&target), instant);
                confirmed += 1;
            }
        }
        assert!(confirmed >= 4, "{confirmed}");
    }
}
