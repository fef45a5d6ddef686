//! Change detection.

use file_tree::{Baseline, Comparison, Error, Limit, Manifest, Uncovered, survey};

use crate::support::{Disk, Python, describe, number, populate, shell};

#[test]
fn every_kind_of_change_is_noticed() {
    let disk = Disk::new("ext4");
    let root = disk.directory("root");
    populate(&root);

    for change in [
        "touch -r large a/b/text; printf TEXT 1<> a/b/text; touch -r large a/b/text",
        "chmod 600 fifo",
        "setfattr -n user.new large",
        "mv a/b a/c",
        "rm a/dangling",
        "touch empty/new",
        "chown 7 .",
    ] {
        let baseline = Baseline::take(&root, &Manifest::default()).unwrap();
        assert!(baseline.is_unchanged(&root).unwrap(), "before {change}");
        assert_eq!(baseline.survey(), &survey(&root).unwrap());

        shell(&root, change);
        assert!(!baseline.is_unchanged(&root).unwrap(), "after {change}");
        assert_ne!(baseline.survey().fingerprint, survey(&root).unwrap().fingerprint, "{change}");
    }
}

#[test]
fn a_change_within_the_same_second_is_noticed_where_timestamps_have_no_fraction() {
    let disk = Disk::new("tmpfs");
    let top = disk.directory("top");
    shell(&top, "truncate -s 16M image; mkfs.ext4 -q -I 128 image; mkdir root; mount -o loop image root");
    let root = top.join("root");
    shell(&root, "echo one > file");

    let baseline = Baseline::take(&root, &Manifest::default()).unwrap();
    assert!(baseline.is_unchanged(&root).unwrap());
    shell(&root, "echo two > file");
    assert!(!baseline.is_unchanged(&root).unwrap());
}

#[test]
fn a_write_to_a_page_that_was_dirty_is_noticed() {
    for kind in ["ext4", "xfs", "btrfs", "tmpfs"] {
        let disk = Disk::new(kind);
        let root = disk.directory("root");
        let mut writer = Python::with_mapping(&root);

        let baseline = Baseline::take(&root, &Manifest::default()).unwrap();
        writer.run("m[0:5] = b'again'");
        assert!(!baseline.is_unchanged(&root).unwrap(), "{kind}");
    }
}

#[test]
fn touching_changes_only_the_ctimes_of_changed_files() {
    let disk = Disk::new("ext4");
    let root = disk.directory("root");
    populate(&root);
    let mut writer = Python::with_mapping(&root);
    let baseline = Baseline::take(&root, &Manifest::default()).unwrap();
    writer.run("m[0:5] = b'again'");
    shell(&root, "setfattr -n user.new program; chmod 600 fifo");

    let ctimes = || shell(&root, r"find . -printf '%p %C@\n' | sort");
    let (description, before) = (describe(&root), ctimes());
    baseline.touch_changed(&root).unwrap();

    let after = ctimes();
    let touched =
        after.lines().filter(|line| !before.contains(line)).filter_map(|line| line.split(' ').next());
    assert_eq!(touched.collect::<Vec<_>>(), ["./mapped", "./program"]);
    assert_eq!(describe(&root), description);
}

#[test]
fn a_survey_agrees_with_du_and_survives_a_new_mount() {
    let disk = Disk::new("xfs");
    let root = disk.directory("root");
    shell(&root, "echo text > file");
    assert!(!survey(&root).unwrap().has_holes);

    populate(&root);
    shell(&root, "sync -f .");
    let found = survey(&root).unwrap();
    assert!(found.has_holes);
    assert_eq!(found.bytes, number(&root, "du -sB1"));

    shell(root.parent().unwrap().parent().unwrap(), "umount mount; mount -o loop image mount");
    assert_eq!(survey(&root).unwrap().fingerprint, found.fingerprint);
}

#[test]
fn a_file_with_the_size_and_mtime_of_a_saved_one_is_deceptive() {
    let disk = Disk::new("ext4");
    let root = disk.directory("root");
    shell(
        &root,
        "mkdir old new; echo 0 | tee kept set grown > old/file; echo 1 > new/file; touch -d 1985-10-26 * */*",
    );
    let saved = Baseline::take(&root, &Manifest::default()).unwrap().manifest();

    shell(&root, "mv old older; mv new old; echo 1 > set; touch -r kept set; echo 1 >> grown");
    let comparison = Baseline::take(&root, &saved).unwrap().forecast().comparison;
    assert_eq!(comparison, Comparison { files: 5, saved: 1, deceptive: 2 });
}

#[test]
fn of_a_snapshot_of_a_changing_tree_only_undisturbed_files_count_as_saved() {
    let disk = Disk::new("ext4");
    let root = disk.directory("root");
    shell(&root, "mkdir calm swapped; touch calm/file calm/during calm/after swapped/file");
    let baseline = Baseline::take(&root, &Manifest::default()).unwrap();

    shell(&root, "mv swapped away; mv away swapped; echo 1 > calm/during; echo 1 > calm/after");
    let remainder = baseline.remainder(&root).unwrap();
    assert!(remainder.may_have_renames);

    shell(&root, "echo 2 > calm/after");
    let comparison = Baseline::take(&root, &remainder.manifest).unwrap().forecast().comparison;
    assert_eq!(comparison, Comparison { files: 4, saved: 1, deceptive: 2 });
}

#[test]
fn a_damaged_manifest_is_not_read() {
    let disk = Disk::new("ext4");
    let root = disk.directory("root");
    populate(&root);
    let manifest = Baseline::take(&root, &Manifest::default()).unwrap().manifest();
    let mut bytes = manifest.encode();
    assert_eq!(Manifest::decode(&bytes).as_ref(), Some(&*manifest));

    assert!((0..bytes.len()).all(|length| Manifest::decode(&bytes[..length]).is_none()));
    bytes[40] ^= 1;
    assert_eq!(Manifest::decode(&bytes), None);
}

#[test]
fn a_manifest_of_format_1_is_read() {
    let manifest =
        Manifest::decode(include_bytes!("../../../../testing/e2e/fixtures/volumes/manifest-1")).unwrap();
    assert!(manifest.is_of_copy());

    let root = tempfile::tempdir().unwrap();
    shell(root.path(), "echo text | tee file > other; touch -d @499162500 file other");
    let comparison = Baseline::take(root.path(), &manifest).unwrap().forecast().comparison;
    assert_eq!(comparison, Comparison { files: 2, saved: 0, deceptive: 1 });
}

#[test]
fn mounts_are_reported_and_can_be_looked_below() {
    let disk = Disk::new("ext4");
    let root = disk.directory("root");
    shell(&root, "mkdir -p a/disk; echo covered > a/disk/file; touch one other");
    let covered = survey(&root).unwrap();

    shell(&root, "mount -t tmpfs tmpfs a/disk; mount --bind other one");
    assert_eq!(survey(&root).unwrap().mounts, ["a/disk", "one"].map(std::path::PathBuf::from));
    assert_eq!(survey(&Uncovered::new(&root).unwrap().path()).unwrap(), covered);
}

#[test]
fn a_tree_beyond_the_limits_is_refused_with_an_escaped_path() {
    let disk = Disk::new("tmpfs");
    let deep = disk.directory("deep");
    shell(&deep, r"mkdir -p $'\e\xff'/$(printf 'd/%.0s' {1..255})");
    survey(&deep).unwrap();

    shell(&deep, r"mkdir -p $'\e\xff'/$(printf 'd/%.0s' {1..256})");
    let error = survey(&deep).unwrap_err();
    assert!(matches!(error, Error::Limit { limit: Limit::Depth, .. }), "{error}");
    assert!(error.to_string().starts_with(r#"at "\u{1b}\xFF/d/d/"#), "{error}");

    let long = disk.directory("long");
    shell(&long, "mkdir -p $(printf '%0250d/' {1..17})");
    assert!(matches!(survey(&long), Err(Error::Limit { limit: Limit::Path, .. })));
}

#[test]
fn a_write_that_has_begun_ends_before_its_file_counts_as_unchanged() {
    let disk = Disk::new("ext4");
    let root = disk.directory("root");
    shell(&root, "head -c 2M /dev/urandom > file");

    // The write stalls on the second half of its buffer, until the userfaultfd is closed and that half reads as zeros.
    let mut python = Python::start(&root);
    for statement in [
        "import ctypes, os, struct, threading",
        &format!("faults = ctypes.CDLL(None).syscall({}, 0)", nix::libc::SYS_userfaultfd),
        "UFFDIO_API, UFFDIO_REGISTER, HALF = 0xc018aa3f, 0xc020aa00, 1 << 20",
        "fcntl.ioctl(faults, UFFDIO_API, struct.pack('3Q', 0xaa, 0, 0))",
        "m = mmap.mmap(-1, 2 * HALF, mmap.MAP_PRIVATE); start = ctypes.addressof(ctypes.c_char.from_buffer(m))",
        "fcntl.ioctl(faults, UFFDIO_REGISTER, struct.pack('4Q', start + HALF, HALF, 1, 0))",
        "threading.Thread(target=os.write, args=(os.open('file', os.O_WRONLY), m)).start()",
        "os.read(faults, 32); threading.Timer(1, os.close, [faults]).start()",
    ] {
        python.run(statement);
    }

    Baseline::take(&root, &Manifest::default()).unwrap();
    shell(&root, "cmp -n 2M file /dev/zero");
}
