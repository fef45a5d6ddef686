//! Moves between well-behaved ends.

use std::io::ErrorKind;

use file_tree::{Error, Receiver, Sender, survey};

use crate::support::{Disk, Move, Python, assert_same, number, populate, shell};

#[test]
fn everything_survives_a_move_between_file_systems() {
    for (from, to) in [("ext4", "xfs"), ("xfs", "btrfs"), ("btrfs", "tmpfs"), ("tmpfs", "ext4")] {
        let (first, second) = (Disk::new(from), Disk::new(to));
        let (source, target) = (first.directory("source"), second.directory("target"));
        populate(&source);
        shell(&target, "chgrp 99 .; chmod g+s .; setfacl -d -m u:98:rwx .; setfattr -n user.old .");

        let mut moving = Move::new(&source, &target);
        let pass = moving.quiet_pass();
        assert_same(&source, &target);
        assert_eq!(pass.fingerprint, survey(&source).unwrap().fingerprint);
        assert_eq!(pass.files, number(&source, "find . ! -type d -printf x | wc -c"));
        assert!(number(&target, "du -k sparse") <= 8, "{from} to {to}");
        assert!(number(&target, "du -k zeros") >= 290, "{from} to {to}");

        // The copy of `shared` has its default ACL and its setgid bit by now.
        shell(&source, "mv a/b nothing socket shared; printf x 1<> program; setcap cap_chown+p program");
        moving.quiet_pass();
        assert_same(&source, &target);
    }
}

#[test]
fn a_later_pass_sends_only_what_changed() {
    let disk = Disk::new("ext4");
    let (source, target) = (disk.directory("source"), disk.directory("target"));
    populate(&source);
    // Large files that are younger than a second are compared again.
    shell(&source, "sleep 1");
    let mut moving = Move::new(&source, &target);
    let mut digest = moving.quiet_pass().digest;
    assert!(moving.quiet_pass().sent_bytes < 100);

    for (change, most_bytes) in [
        ("printf changed | dd of=large bs=1 seek=500000 conv=notrunc", 133_000),
        ("chmod 600 large", 1000),
        ("truncate -s 900000 large", 133_000),
        ("truncate -s 3M large", 1000),
        ("fallocate -p -o 100K -l 300K large", 300_000),
        ("cp -p program new; printf x 1<> new; mv new program", 133_000),
        ("rm -r shared; ln -s a shared; rm absolute; mkdir absolute", 2000),
        ("setfattr -x user.z a/b/text", 1000),
        ("mv a z", 1_000_000),
        ("cp z/large new; mv new large", 2_000_000),
    ] {
        shell(&source, change);
        let pass = moving.quiet_pass();
        assert_same(&source, &target);
        assert!(pass.sent_bytes <= most_bytes, "{change}: {pass:?}");
        assert_ne!(pass.digest, digest, "{change}");
        digest = pass.digest;
    }
}

fn read_bytes() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counters.split_whitespace().nth(1).unwrap().parse().unwrap()
}

#[test]
fn a_receiver_reads_back_only_the_blocks_that_it_wrote() {
    let disk = Disk::new("ext4");
    let (source, target) = (disk.directory("source"), disk.directory("target"));
    shell(&source, "head -c 8M /dev/urandom | tee other > large; sleep 1");
    let mut moving = Move::new(&source, &target);
    moving.quiet_pass();

    shell(&source, "printf changed 1<> large");
    let mut stream = Vec::new();
    let before = read_bytes();
    let pass = moving.sender.send_pass(&mut stream).unwrap();
    assert_eq!((read_bytes() - before) >> 20, 8);

    let before = read_bytes();
    assert_eq!(moving.receiver.receive_pass(&mut &stream[..]).unwrap(), pass.digest);
    assert_eq!((read_bytes() - before) >> 10, 128);
}

#[test]
fn writes_through_a_mapping_arrive() {
    for kind in ["ext4", "xfs", "btrfs", "tmpfs"] {
        let disk = Disk::new(kind);
        let (source, target) = (disk.directory("source"), disk.directory("target"));
        let mut writer = Python::with_mapping(&source);
        let mut moving = Move::new(&source, &target);
        for _ in 0..3 {
            writer.run("m[0] = (m[0] + 1) % 256");
            moving.quiet_pass();
            shell(&source, "cmp mapped ../target/mapped");
        }
    }
}

#[test]
fn damage_to_the_copy_changes_its_digest() {
    let disk = Disk::new("ext4");
    let source = disk.directory("source");
    populate(&source);
    // Younger large files would get their metadata again, and so be repaired.
    shell(&source, "sleep 1");

    let damages = [
        "printf damage | dd of=zeros bs=1 seek=200000 conv=notrunc",
        "touch -r a/b/text ../time; printf T 1<> a/b/text; touch -r ../time a/b/text",
        "setcap -r program",
        "chown -h 1 absolute",
        "touch -r shared ../time; cp -a large copy; mv copy shared/large; touch -r ../time shared",
        "touch empty",
    ];
    for (index, damage) in damages.into_iter().enumerate() {
        let target = disk.directory(&index.to_string());
        let mut moving = Move::new(&source, &target);
        moving.quiet_pass();

        // A patch of another block must not hide it.
        shell(&target, damage);
        shell(&source, &format!("printf {index} 1<> zeros"));
        let (pass, digest) = moving.live_pass();
        assert_ne!(pass.digest, digest, "{damage}");
    }
}

#[test]
fn a_mount_point_is_an_empty_directory() {
    let disk = Disk::new("ext4");
    let (source, target) = (disk.directory("source"), disk.directory("target"));
    shell(&disk.directory("outside"), "echo secret > file");
    shell(&source, "mkdir bound other; touch file bound/covered");
    let mut moving = Move::new(&source, &target);
    moving.quiet_pass();

    shell(&source, "mount --bind ../outside bound; mount --bind ../outside/file file");
    shell(&source, "mount -t tmpfs tmpfs other; touch other/file");
    moving.quiet_pass();
    assert_eq!(shell(&target, "find * -printf '%p:%y '").trim(), "bound:d file:d other:d");
}

#[test]
fn equal_inode_numbers_in_two_subvolumes_are_different_files() {
    let disk = Disk::new("btrfs");
    let (source, target) = (disk.directory("source"), disk.directory("target"));
    shell(&source, "for v in a b; do btrfs subvolume create $v; echo $v > $v/one; done");
    // With a link out of sight, the first file is still remembered when the second is found.
    shell(&source, "ln a/one a/two; ln b/one b/two; mkdir a/covered; ln a/one a/covered/three");
    shell(&source, "mount -t tmpfs tmpfs a/covered");
    Move::new(&source, &target).quiet_pass();
    assert_eq!(shell(&target, "cat a/two b/two | xargs").trim(), "a b");
}

#[test]
fn a_full_target_is_an_error_that_names_the_file() {
    let disk = Disk::new("ext4");
    let (source, target) = (disk.directory("source"), disk.directory("target"));
    shell(&source, "mkdir a; head -c 2M /dev/urandom > a/large; mount -t tmpfs -o size=1M tmpfs ../target");

    let mut stream = Vec::new();
    Sender::new(&source).unwrap().send_pass(&mut stream).unwrap();
    let error = Receiver::new(&target).unwrap().receive_pass(&mut &stream[..]).unwrap_err();
    assert!(matches!(&error, Error::Io { source, .. } if source.kind() == ErrorKind::StorageFull));
    assert!(error.to_string().starts_with(r#"failed to write "a/large": "#), "{error}");
}

#[test]
fn after_a_failed_stream_the_next_pass_has_everything() {
    let disk = Disk::new("ext4");
    let (source, target) = (disk.directory("source"), disk.directory("target"));
    populate(&source);
    let mut moving = Move::new(&source, &target);
    moving.quiet_pass();

    shell(&source, "mv a z");
    let mut short = vec![0; 200_000];
    assert!(matches!(moving.sender.send_pass(&mut &mut short[..]), Err(Error::Stream(_))));
    assert!(matches!(moving.receiver.receive_pass(&mut &short[..]), Err(Error::Truncated)));

    moving.quiet_pass();
    assert_same(&source, &target);
}

#[test]
fn a_lease_does_not_block_the_sender() {
    let disk = Disk::new("ext4");
    let source = disk.directory("source");
    let mut holder = Python::start(&source);
    holder.run("signal.signal(signal.SIGIO, signal.SIG_IGN); f = open('leased', 'w')");
    holder.run("fcntl.fcntl(f, fcntl.F_SETLEASE, fcntl.F_WRLCK)");

    let error = Sender::new(&source).unwrap().send_pass(&mut Vec::new()).unwrap_err();
    assert!(matches!(&error, Error::Leased { path } if path.as_os_str() == "leased"), "{error}");
}

#[test]
fn both_ends_can_change_threads() {
    let (source, target) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    shell(source.path(), "mkdir -p $(printf 'd/%.0s' {1..256})");
    let mut moving = Move::new(source.path(), target.path());

    // The deepest tree must fit a thread's default stack.
    std::thread::spawn(move || moving.quiet_pass()).join().unwrap();
    assert_same(source.path(), target.path());
}
