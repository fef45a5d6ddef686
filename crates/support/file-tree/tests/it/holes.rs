//! Punching holes.

use file_tree::punch_holes;

use crate::support::{Disk, describe, number, populate, shell};

#[test]
fn long_runs_of_zeros_become_holes_and_nothing_else_changes() {
    for kind in ["ext4", "xfs", "btrfs", "tmpfs"] {
        let disk = Disk::new(kind);
        let root = disk.directory("root");
        populate(&root);
        let script = "data() { head -c $1 /dev/urandom; }; zeros() { head -c $1 /dev/zero; }
            { zeros 64K; data 4K; zeros 60K; data 4K; zeros 1M; data 100; zeros 10000; } > runs
            chmod 4755 runs; setcap cap_net_raw+ep runs; sync -f .";
        shell(&root, script);

        let before = describe(&root);
        punch_holes(&root).unwrap();
        assert_eq!(describe(&root), before, "{kind}");
        assert_eq!(number(&root, "sync -f .; du -k runs"), 4 + 60 + 4 + 4, "{kind}");
        assert_eq!(number(&root, "du -k zeros"), 0, "{kind}");
    }
}
