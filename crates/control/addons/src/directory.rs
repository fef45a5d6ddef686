//! Lists and reads the files of the manifests directory.

use std::collections::BTreeMap;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use offload::PathExt;
use small_code::StableSort;

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];
const MAX_FILE_BYTES: u64 = 32 << 20;
/// Limits on the whole tree, which also end loops of symbolic links.
const MAX_ENTRIES: usize = 10_000;
const MAX_DEPTH: usize = 8;

/// A manifest file. It compares unequal after the file has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ManifestFile {
    pub path: PathBuf,
    /// The modification time, in milliseconds since 1970.
    pub modified: i64,
    inode: u64,
    size: u64,
    /// The change time, which unlike the modification time cannot be set back.
    ctime_seconds: i64,
    ctime_nanoseconds: i64,
}

impl ManifestFile {
    fn new(path: PathBuf, metadata: &offload::fs::Metadata) -> Self {
        let modified =
            metadata.mtime().saturating_mul(1000).saturating_add(metadata.mtime_nsec() / 1_000_000);
        Self {
            path,
            modified,
            inode: metadata.ino(),
            size: metadata.size(),
            ctime_seconds: metadata.ctime(),
            ctime_nanoseconds: metadata.ctime_nsec(),
        }
    }

    pub fn is_unchanged(&self) -> bool {
        self.path.stat().is_ok_and(|metadata| Self::new(self.path.clone(), &metadata) == *self)
    }

    pub fn read(&self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        offload::fs::File::open(&self.path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(io::Error::other("the file is larger than 32 MiB"));
        }
        Ok(bytes)
    }
}

/// The content of the directory.
#[derive(Default)]
pub(crate) struct Listing {
    /// The files to apply, by add-on name: the path below the directory, without the extension.
    pub files: BTreeMap<String, ManifestFile>,
    /// The names of the files that have a `.skip` file.
    pub skipped: Vec<String>,
    pub errors: Vec<String>,
    entries: usize,
}

impl Listing {
    pub fn read(root: &Path) -> Self {
        let mut listing = Self::default();
        match listing.add_directory(root, root, 0) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                listing.errors.push(format!("{root:?}: {error}"))
            }
            _ => {}
        }
        listing
    }

    fn add_directory(&mut self, root: &Path, directory: &Path, depth: usize) -> io::Result<()> {
        let entries = offload::fs::read_dir(directory)?.take(MAX_ENTRIES + 1).map(|entry| Ok(entry?.path()));
        let mut paths = entries.collect::<io::Result<Vec<_>>>()?;
        self.entries += paths.len();
        if depth > MAX_DEPTH || self.entries > MAX_ENTRIES {
            return Err(io::Error::other(format!("more than {MAX_DEPTH} levels or {MAX_ENTRIES} files")));
        }

        paths.stable_sort();
        for path in paths {
            let is_hidden = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
            if !is_hidden && let Err(error) = self.add(root, &path, depth) {
                self.errors.push(format!("{path:?}: {error}"));
            }
        }
        Ok(())
    }

    fn add(&mut self, root: &Path, path: &Path, depth: usize) -> io::Result<()> {
        let is_skipped = path.with_added_extension("skip").lstat().is_ok();
        if path.is_directory() {
            return if is_skipped { Ok(()) } else { self.add_directory(root, path, depth + 1) };
        }

        let extension = path.extension().unwrap_or_default();
        if !EXTENSIONS.iter().any(|known| extension.eq_ignore_ascii_case(known)) {
            return Ok(());
        }

        let name = path.strip_prefix(root).unwrap_or(path).with_extension("").to_string_lossy().into_owned();
        if is_skipped {
            self.skipped.push(name);
            return Ok(());
        }

        let metadata = path.stat()?;
        if !metadata.is_file() {
            return Err(io::Error::other("not a regular file"));
        }
        if let Some(other) = self.files.get(&name) {
            return Err(io::Error::other(format!("has the same add-on name as {:?}; rename it", other.path)));
        }
        self.files.insert(name, ManifestFile::new(path.to_owned(), &metadata));
        Ok(())
    }
}

/// Whether `--disable selector` names the add-on, or a directory that contains it.
pub(crate) fn selects(selector: &str, name: &str) -> bool {
    name.strip_prefix(selector.trim_end_matches('/'))
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifests_are_found_by_extension_unless_hidden_or_skipped() {
        let root = tempfile::tempdir().expect("a temporary directory");
        std::fs::create_dir(root.path().join("sub")).expect("created");
        for name in
            ["a.v1.yaml", "a.v1.yml", "sub/b.JSON", "c.yaml", "c.yaml.skip", ".d.yaml", "e.yaml~", "README"]
        {
            std::fs::write(root.path().join(name), "").expect("written");
        }
        let listing = Listing::read(root.path());
        assert_eq!(listing.files.keys().collect::<Vec<_>>(), ["a.v1", "sub/b"]);
        assert_eq!(listing.skipped, ["c"]);
        assert!(
            matches!(&listing.errors[..], [error] if error.contains("a.v1.yml\": has the same add-on name"))
        );
        assert!(selects("sub", "sub/b") && selects("sub/b", "sub/b") && !selects("su", "sub/b"));
    }
}
