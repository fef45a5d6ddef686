//! The `type` of hostPath volumes.

use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use offload::PathExt;
use offload::fs::File;

#[derive(Debug, thiserror::Error)]
pub(super) enum HostPathError {
    #[error("hostPath type check failed: {} is not {expected}", path.display())]
    WrongType { path: PathBuf, expected: &'static str },
    #[error("{0} is an invalid volume type")]
    UnknownType(String),
    #[error("open {}: {source}", path.display())]
    Create { path: PathBuf, source: io::Error },
}

/// Creates `path` if `path_type` asks for that, and otherwise checks that it is of that type.
pub(super) fn create_or_check(path: &Path, path_type: &str) -> Result<(), HostPathError> {
    let failed = |source| HostPathError::Create { path: path.to_owned(), source };
    match path_type {
        "" => return Ok(()),
        "DirectoryOrCreate" if !path.is_present() => {
            return host::files::create_dir(path, 0o755).map_err(failed);
        }
        // In place: a rename would replace a dangling link, or the file that another pod has just got.
        "FileOrCreate" if !path.is_present() => {
            let created = File::options().append(true).create(true).mode(0o644).open(path);
            return created.map(drop).map_err(failed);
        }
        _ => {}
    }

    let found = offload::fs::metadata(path).map(|metadata| metadata.file_type());
    let (expected, matches) = match path_type {
        "DirectoryOrCreate" | "Directory" => ("a directory", found.is_ok_and(|found| found.is_dir())),
        "FileOrCreate" | "File" => ("a file", found.is_ok_and(|found| found.is_file())),
        "Socket" => ("a socket file", found.is_ok_and(|found| found.is_socket())),
        "CharDevice" => ("a character device", found.is_ok_and(|found| found.is_char_device())),
        "BlockDevice" => ("a block device", found.is_ok_and(|found| found.is_block_device())),
        other => return Err(HostPathError::UnknownType(other.to_owned())),
    };
    if matches { Ok(()) } else { Err(HostPathError::WrongType { path: path.to_owned(), expected }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_created_behind_a_dangling_link() {
        let directory = tempfile::tempdir().expect("a directory");
        let link = directory.path().join("link");
        std::os::unix::fs::symlink("target", &link).expect("a link");
        create_or_check(&link, "FileOrCreate").expect("created");
        assert!(link.is_link());
        assert!(directory.path().join("target").is_regular_file());
    }
}
