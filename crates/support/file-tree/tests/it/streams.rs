//! Streams that no sender writes. They are built here by hand, which also pins format 1.

use std::path::{Path, PathBuf};

use file_tree::{Error, Limit, Receiver, Sender};

use crate::support::{Disk, describe, shell};

const FILE: u32 = 0o100_644;

fn string(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

fn metadata(mode: u32, owner: u32, attribute: Option<&str>) -> Vec<u8> {
    let mut bytes = [mode, owner, 8, 9].map(u32::to_le_bytes).concat();
    bytes.extend([1_000_000_000_u64, 0].map(u64::to_le_bytes).concat());
    bytes.extend(u32::from(attribute.is_some()).to_le_bytes());
    if let Some(name) = attribute {
        bytes.extend([string(name.as_bytes()), string(b"value")].concat());
    }
    bytes
}

fn change(tag: u8, number: Option<u64>, strings: &[&str]) -> Vec<u8> {
    let mut bytes = vec![tag];
    bytes.extend(number.into_iter().flat_map(u64::to_le_bytes));
    bytes.extend(strings.iter().flat_map(|text| string(text.as_bytes())));
    bytes
}

fn enter(name: &str) -> Vec<u8> {
    change(1, None, &[name])
}

fn leave() -> Vec<u8> {
    [vec![3], metadata(0o40_755, 7, None)].concat()
}

fn link(name: &str, original: &str) -> Vec<u8> {
    change(5, None, &[name, original])
}

fn special(name: &str, target: &str, mode: u32) -> Vec<u8> {
    [change(6, None, &[name, target]), metadata(mode, 7, Some("trusted.note"))].concat()
}

fn symlink(name: &str, target: &str) -> Vec<u8> {
    special(name, target, 0o120_777)
}

fn create(name: &str) -> Vec<u8> {
    change(7, Some(4), &[name])
}

fn patch(name: &str) -> Vec<u8> {
    change(8, Some(4), &[name])
}

fn write(offset: u64) -> Vec<u8> {
    change(9, Some(offset), &["data"])
}

fn close(owner: u32, attribute: Option<&str>) -> Vec<u8> {
    [vec![11], metadata(FILE, owner, attribute)].concat()
}

/// A first pass with these changes in the root.
fn pass(changes: &[Vec<u8>]) -> Vec<u8> {
    let frame = [enter(""), changes.concat(), leave()].concat();
    [&1_u32.to_le_bytes()[..], &0_u64.to_le_bytes(), &string(&frame)].concat()
}

fn sample() -> Vec<u8> {
    let listing = change(2, None, &["a\0b\0c\0"]);
    let directory = [enter("a"), change(2, None, &["file\0"]), create("file"), write(0)].concat();
    pass(&[listing, directory, close(7, Some("user.note")), leave(), link("b", "a/file"), symlink("c", "b")])
}

/// Receives each stream into a new directory beside `outside`.
struct Targets {
    disk: Disk,
    outside: PathBuf,
    count: usize,
}

impl Targets {
    fn new() -> Targets {
        let disk = Disk::new("tmpfs");
        let outside = disk.directory("outside");
        shell(&outside, "echo kept > file");
        Targets { disk, outside, count: 0 }
    }

    fn receive(&mut self, mut stream: &[u8]) -> Result<String, Error> {
        self.count += 1;
        Receiver::new(&self.disk.directory(&self.count.to_string())).unwrap().receive_pass(&mut stream)
    }

    fn last(&self) -> PathBuf {
        self.outside.with_file_name(self.count.to_string())
    }
}

fn describe_with_ctimes(directory: &Path) -> String {
    describe(directory) + &shell(directory, "stat -c %z . *")
}

#[test]
fn format_1_is_read_and_written() {
    let mut targets = Targets::new();
    let digest = targets.receive(&sample()).unwrap();
    assert_eq!(digest, "59c39809cce7794485cc0d0a0940395a7bfb7b66f067e1e585e1672fd1872c34");
    let found = shell(&targets.last(), "stat -L -c '%h %a %u %g %.9Y' c; cat c");
    assert_eq!(found, "2 644 7 8 1000000000.000000009\ndata\n");

    let mut stream = Vec::new();
    assert_eq!(Sender::new(&targets.last()).unwrap().send_pass(&mut stream).unwrap().digest, digest);
    assert_eq!(stream, sample());
}

#[test]
fn every_truncation_is_an_error() {
    let (mut targets, stream) = (Targets::new(), sample());
    for length in 0..stream.len() {
        assert!(matches!(targets.receive(&stream[..length]), Err(Error::Truncated)), "{length}");
    }
}

#[test]
fn a_damaged_byte_never_gives_another_tree_the_same_digest() {
    let mut targets = Targets::new();
    let digest = targets.receive(&sample()).unwrap();
    let description = describe(&targets.last());

    for position in (0..sample().len()).step_by(3) {
        let mut stream = sample();
        stream[position] ^= 0x04;
        if targets.receive(&stream).is_ok_and(|damaged| damaged == digest) {
            assert_eq!(describe(&targets.last()), description, "{position}");
        }
    }
}

#[test]
fn invalid_changes_are_refused() {
    let mut targets = Targets::new();
    let before = describe_with_ctimes(&targets.outside);
    let absolute = targets.outside.join("file");

    let cases = [
        vec![enter("..")],
        vec![enter(".")],
        vec![enter("")],
        vec![create("../outside/file")],
        vec![create("a\0b")],
        vec![create(&"n".repeat(256))],
        vec![change(4, None, &["../outside"])],
        vec![link("a", "../outside/file")],
        vec![link("a", absolute.to_str().unwrap())],
        vec![symlink("a", "../outside/file"), patch("a")],
        vec![special("a", "", 0o10_644), patch("a")],
        vec![special("a", "", FILE)],
        vec![write(0)],
        vec![create("a"), write(1)],
        vec![create("a"), write(u64::MAX)],
        vec![create("a"), change(10, Some(1), &[])],
        vec![create("a"), create("b")],
        vec![create("a"), close(u32::MAX, None)],
        vec![create("a"), close(7, Some("security.selinux"))],
        vec![leave(), enter("")],
        vec![vec![99]],
        vec![vec![1, 255, 255, 255, 255]],
    ];
    for (index, changes) in cases.iter().enumerate() {
        let result = targets.receive(&pass(changes));
        assert!(matches!(result, Err(Error::Invalid { .. })), "{index}: {result:?}");
    }
    assert_eq!(describe_with_ctimes(&targets.outside), before);
}

#[test]
fn symlinks_from_the_stream_are_not_followed() {
    let mut targets = Targets::new();
    let before = describe_with_ctimes(&targets.outside);
    let (to_directory, to_file) = (symlink("a", "../outside"), symlink("a", "../outside/file"));

    let through_symlink = targets.receive(&pass(&[to_directory.clone(), link("b", "a/file")]));
    assert!(matches!(through_symlink, Err(Error::Io { .. })), "{through_symlink:?}");
    for changes in [
        vec![to_directory.clone(), enter("a"), create("file"), write(0), close(7, None), leave()],
        vec![to_directory, enter("a"), change(2, None, &[""]), leave()],
        vec![to_file.clone(), create("a"), write(0), close(7, None)],
        vec![to_file, link("b", "a")],
    ] {
        targets.receive(&pass(&changes)).unwrap();
    }
    assert_eq!(describe_with_ctimes(&targets.outside), before);
}

#[test]
fn headers_and_limits_are_checked() {
    let mut targets = Targets::new();
    let with = |position: usize, byte: u8| {
        let mut stream = sample();
        stream[position] = byte;
        stream
    };
    assert!(matches!(targets.receive(&with(0, 2)), Err(Error::UnknownFormat(2))));
    assert!(matches!(targets.receive(&with(4, 1)), Err(Error::Invalid { .. })), "a pass is missing");
    assert!(matches!(targets.receive(&with(15, 0x7f)), Err(Error::Limit { limit: Limit::Frame, .. })));

    let deep = targets.receive(&pass(&vec![enter("d"); 257]));
    assert!(matches!(deep, Err(Error::Limit { limit: Limit::Depth, .. })), "{deep:?}");
    let long = targets.receive(&pass(&vec![enter(&"d".repeat(255)); 17]));
    assert!(matches!(long, Err(Error::Limit { limit: Limit::Path, .. })), "{long:?}");
}
