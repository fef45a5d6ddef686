//! Erases one object's records from the files of the history.
//!
//! Each file is replaced as a whole by one of the same name and format. After a crash it is therefore either the old or
//! the new one, and erasing again finishes the work.

use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use offload::fs::{self, File};

use crate::{record, segments};

/// Returns how many records were erased. No file may be open for appending.
pub fn erase_object(directory: &Path, key: &str) -> io::Result<usize> {
    segments::remove_replacement(directory)?;

    let mut erased = 0;
    for segment in segments::list(directory)? {
        let path = &segment.path;
        erased += erase_from_file(path, &directory.join(segments::REPLACEMENT), key)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))?;
    }

    // Files that expired a moment ago, or that an interrupted run replaced, must not come back either.
    match File::open(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        opened => opened?.sync_all()?,
    }
    Ok(erased)
}

fn erase_from_file(path: &Path, temporary: &Path, key: &str) -> io::Result<usize> {
    let content = fs::read(path)?;
    let remainder = record::without_object(&content, key)?;
    if remainder.file == content {
        return Ok(0);
    }

    let mut replaced = File::options().write(true).open(path)?;
    offload::replace_file(path, temporary, &remainder.file, 0o600)?;

    // The freed blocks would keep the records, and the store still has their key. A hard link is somebody's copy.
    if replaced.metadata()?.nlink() == 0 {
        io::copy(&mut io::repeat(0).take(content.len() as u64), &mut replaced)?;
        replaced.sync_data()?;
    }
    Ok(remainder.removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three changes of `SECRET`.
    const FORMAT_1: &[u8] = include_bytes!("../fixtures/format-1.log");
    const SECRET: &str = "/registry/secrets/a/s";

    #[test]
    fn records_go_with_torn_ones_and_a_crashs_leftover_and_others_stay() {
        let root = tempfile::tempdir().expect("a directory");
        let write = |name: &str, content: &[u8]| fs::write(root.path().join(name), content).expect("written");
        let read = |name: &str| fs::read(root.path().join(name)).expect("read");
        write("1-1.log", FORMAT_1);
        assert_eq!(erase_object(root.path(), "/registry/secrets/a/").expect("erased"), 0);
        assert_eq!(read("1-1.log"), FORMAT_1);

        let mut damaged = FORMAT_1.to_vec();
        damaged[record::FILE_HEADER.len() + 5] ^= 1;
        write("2-2.log", &FORMAT_1[..FORMAT_1.len() - 1]);
        write("3-3.log", &damaged);
        write(segments::REPLACEMENT, FORMAT_1);
        assert_eq!(erase_object(root.path(), SECRET).expect("erased"), 7);
        assert_eq!([read("1-1.log"), read("2-2.log")], [record::FILE_HEADER; 2]);
        assert!(!read("3-3.log").windows(SECRET.len()).any(|window| window == SECRET.as_bytes()));
        assert!(record::parse(&read("3-3.log")).is_damaged);
        assert_eq!(fs::read_dir(root.path()).expect("listed").count(), 3);

        write("4-4.log", b"skiff-history 2\n");
        assert_eq!(erase_object(root.path(), SECRET).expect_err("unknown").kind(), ErrorKind::InvalidData);
    }
}
