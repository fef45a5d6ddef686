//! Container images: layers, manifests and archives.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use image_store::manifest::{Document, ImageConfig, select_for_node};
use image_store::unpack::unpack_layer;
use tokio_util::sync::CancellationToken;

/// A layer, unpacked alone and then on top of itself. Nothing beside its directory may change.
pub fn image_layers(input: &[u8]) -> String {
    let tar = with_valid_checksums(input);
    let scratch = tempfile::tempdir().expect("a directory");
    // The layer may hold set-user-ID files and devices.
    host::files::set_mode(scratch.path(), 0o700).expect("a private directory");
    let outside = scratch.path().join("outside");
    std::fs::write(&outside, "kept").expect("a file");
    let before = describe_file(&outside);

    let lower = scratch.path().join("lower");
    let alone = unpack_layer(&mut tar.as_slice(), &lower, &[]);
    let stacked = unpack_layer(&mut tar.as_slice(), &scratch.path().join("upper"), &[lower]);
    assert_eq!(describe_file(&outside), before);
    assert_eq!(scratch.path().read_dir().expect("a directory").count(), 3);
    format!("{alone:?} {stacked:?}")
}

/// An index, a manifest or a configuration.
pub fn image_manifests(input: &[u8]) -> String {
    let document = Document::parse(input).and_then(|document| match document {
        Document::Index(entries) => select_for_node(&entries, 0).map(|_| "index"),
        Document::Manifest(_) => Ok("manifest"),
    });
    format!("{document:?} {:?}", ImageConfig::parse(input.to_vec()).err())
}

/// A Docker or OCI archive.
pub fn image_archives(input: &[u8]) -> String {
    // A zstd window may be larger than a target's heap. Its frames start with these bytes.
    if matches!(input.first(), Some(0x28 | 0x50..=0x5f)) {
        return "may be zstd".to_owned();
    }
    let tar = with_valid_checksums(input);
    let spool = tempfile::tempfile().expect("a file").into();
    let images =
        image_store::archive::read_images(&mut tar.as_slice(), spool, "import", &CancellationToken::new());
    format!("{:?}", images.map(|images| images.len()))
}

fn describe_file(path: &Path) -> String {
    let metadata = path.symlink_metadata().expect("the file is still there");
    let content = std::fs::read(path).expect("the file is still readable");
    format!("{} {} {} {} {content:?}", metadata.mode(), metadata.uid(), metadata.nlink(), metadata.mtime())
}

/// Otherwise nearly every mutation of a header would stop at its checksum.
fn with_valid_checksums(input: &[u8]) -> Vec<u8> {
    let mut tar = input.to_vec();
    let (blocks, _) = tar.as_chunks_mut::<512>();
    for header in blocks.iter_mut().filter(|block| block[257..].starts_with(b"ustar")) {
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[148..156].copy_from_slice(format!("{sum:07o}\0").as_bytes());
    }
    tar
}
