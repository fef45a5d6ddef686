//! Volumes that are moved between nodes.

use std::os::unix::fs::MetadataExt;

/// Passes from another node. Nothing beside the receiver's directory may change.
pub fn volume_streams(mut input: &[u8]) -> String {
    let scratch = tempfile::tempdir().expect("a directory");
    // The stream may hold set-user-ID files and devices.
    host::files::set_mode(scratch.path(), 0o700).expect("a private directory");
    let (root, outside) = (scratch.path().join("root"), scratch.path().join("outside"));
    std::fs::create_dir(&root).expect("a directory");
    std::fs::write(&outside, "kept").expect("a file");
    let describe_outside = || {
        let metadata = outside.symlink_metadata().expect("the file is still there");
        (metadata.ctime(), metadata.ctime_nsec(), metadata.mode(), metadata.nlink(), metadata.len())
    };
    let before = describe_outside();

    let mut receiver = file_tree::Receiver::new(&root).expect("an empty directory");
    let first = receiver.receive_pass(&mut input);
    let second = receiver.receive_pass(&mut input);

    assert_eq!(describe_outside(), before);
    assert_eq!(scratch.path().read_dir().expect("a directory").count(), 2);
    format!("{first:?} {second:?}")
}
