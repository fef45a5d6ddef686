//! Change detection.

use file_tree::{Baseline, Error, Limit, has_backdated_changes, survey};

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
        let baseline = Baseline::take(&root).unwrap();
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

    let baseline = Baseline::take(&root).unwrap();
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

        let baseline = Baseline::take(&root).unwrap();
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
    let baseline = Baseline::take(&root).unwrap();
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
fn only_a_regular_file_with_an_earlier_mtime_is_backdated() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let since =
        number(root, "mkdir directory; touch file; touch -d 2001-01-01 directory; stat -c %Y file") as i64;
    assert!(!has_backdated_changes(root, since).unwrap());

    shell(root, "touch -d 2001-01-01 directory/file");
    assert!(has_backdated_changes(root, since).unwrap());
    assert!(!has_backdated_changes(root, since + 3600).unwrap());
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
