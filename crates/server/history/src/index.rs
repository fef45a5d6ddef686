//! Where each object's records are in the files, so that a query reads only those.
//!
//! Queries come in bursts: one for each object of a timeline, or for each kind of a deleted namespace. The first reads all
//! files and builds the index. It is never stored, and is dropped after some minutes, so an idle server has none.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use offload::Mutex;
use offload::fs::{File, Metadata};

use crate::record::{self, FILE_HEADER, FileContent};

pub const LIFETIME_SECONDS: u64 = 300;
/// Enough for a history of the default size. With a larger one, every query reads the remaining files whole.
const MAX_INDEX_BYTES: usize = 16 << 20;
/// The limit on a file that is read; those that were written here are much smaller.
const MAX_FILE_BYTES: u64 = 32 << 20;

/// The records to read. Those of other objects with the same hash come too.
pub struct Wanted<'a> {
    /// The key of an object.
    pub key: Option<&'a str>,
    /// Whether all objects are wanted whose keys have this part up to their last slash.
    pub directories: &'a dyn Fn(&[u8]) -> bool,
}

/// The wanted part of a file.
#[derive(Default)]
pub struct Excerpt<'a> {
    /// It also counts as damaged if it could not be read.
    pub content: FileContent<'a>,
    /// The highest revision in the whole file.
    pub newest: Option<u64>,
}

pub struct Index {
    files: Mutex<Files>,
    max_bytes: usize,
}

impl Default for Index {
    fn default() -> Index {
        Index { files: Mutex::default(), max_bytes: MAX_INDEX_BYTES }
    }
}

#[derive(Default)]
struct Files {
    by_path: BTreeMap<PathBuf, Arc<FileIndex>>,
    /// The memory that they take.
    bytes: usize,
    /// When the first of them was indexed.
    since: i64,
}

struct FileIndex {
    stamp: Stamp,
    by_directory: BTreeMap<Box<[u8]>, Vec<Location>>,
    newest: Option<u64>,
    is_damaged: bool,
}

/// Changes when a file is appended to or replaced.
type Stamp = (u64, u64, i64, i64);

struct Location {
    key_hash: u32,
    bytes: Range<u32>,
}

fn stamp_of(metadata: &Metadata) -> Stamp {
    (metadata.ino(), metadata.len(), metadata.mtime(), metadata.mtime_nsec())
}

fn directory_of(key: &[u8]) -> &[u8] {
    &key[..key.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1)]
}

impl Index {
    /// The wanted records of a file. `buffer` holds them.
    pub fn read<'a>(
        &self,
        path: &Path,
        wanted: &Wanted<'_>,
        now: i64,
        buffer: &'a mut Vec<u8>,
    ) -> Excerpt<'a> {
        match self.copy_records(path, wanted, now, buffer) {
            Ok(index) => {
                let mut content = record::parse(buffer);
                content.is_damaged |= index.is_damaged;
                Excerpt { content, newest: index.newest }
            }
            // It has just expired.
            Err(error) if error.kind() == ErrorKind::NotFound => Excerpt::default(),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to read a file of the history");
                Excerpt { content: FileContent { is_damaged: true, records: Vec::new() }, newest: None }
            }
        }
    }

    /// Drops it if it is old.
    pub fn expire(&self, now: i64) {
        let mut files = self.files.lock();
        if now.abs_diff(files.since) >= LIFETIME_SECONDS {
            *files = Files::default();
        }
    }

    /// Makes `buffer` a file with only the wanted records.
    fn copy_records(
        &self,
        path: &Path,
        wanted: &Wanted<'_>,
        now: i64,
        buffer: &mut Vec<u8>,
    ) -> io::Result<Arc<FileIndex>> {
        let mut file = File::open(path)?;
        let stamp = stamp_of(&file.metadata()?);
        let known = self.files.lock().by_path.get(path).cloned();
        let index = match known {
            Some(index) if index.stamp == stamp => index,
            _ => {
                buffer.clear();
                file.by_ref().take(MAX_FILE_BYTES).read_to_end(buffer)?;
                self.insert(path, FileIndex::of(buffer, stamp), now)
            }
        };

        buffer.clear();
        buffer.extend_from_slice(FILE_HEADER);
        for bytes in index.locate(wanted) {
            let start = buffer.len();
            buffer.resize(start + bytes.len(), 0);
            file.read_exact_at(&mut buffer[start..], bytes.start.into())?;
        }
        Ok(index)
    }

    fn insert(&self, path: &Path, index: FileIndex, now: i64) -> Arc<FileIndex> {
        let index = Arc::new(index);
        let mut files = self.files.lock();
        if files.by_path.is_empty() {
            files.since = now;
        }

        if let Some(outdated) = files.by_path.remove(path) {
            files.bytes -= outdated.bytes();
        }
        let bytes = files.bytes + index.bytes();
        if bytes <= self.max_bytes {
            files.bytes = bytes;
            files.by_path.insert(path.to_owned(), index.clone());
        }
        index
    }
}

impl FileIndex {
    fn of(file: &[u8], stamp: Stamp) -> FileIndex {
        let content = record::parse(file);
        let mut by_directory = BTreeMap::<Box<[u8]>, Vec<Location>>::new();
        for record in &content.records {
            let Range { start, end } = record.range_in(file);
            let bytes = start as u32..end as u32;
            let locations = by_directory.entry(directory_of(record.key).into()).or_default();
            locations.push(Location { key_hash: crc32fast::hash(record.key), bytes });
        }
        by_directory.values_mut().for_each(Vec::shrink_to_fit);

        let newest = content.records.iter().map(|record| record.revision).max();
        FileIndex { stamp, by_directory, newest, is_damaged: content.is_damaged }
    }

    /// About the memory that it takes.
    fn bytes(&self) -> usize {
        /// A directory's entry in the map, and the overhead of its two allocations.
        const DIRECTORY_BYTES: usize = 96;
        let directories = self.by_directory.iter();
        directories
            .map(|(name, locations)| DIRECTORY_BYTES + name.len() + size_of_val(locations.as_slice()))
            .sum()
    }

    /// An object's records are in the order in which they were written.
    fn locate(&self, wanted: &Wanted<'_>) -> Vec<Range<u32>> {
        let key = wanted.key.unwrap_or_default().as_bytes();
        let key_hash = crc32fast::hash(key);

        let mut found = Vec::new();
        for (directory, locations) in &self.by_directory {
            let is_whole = (wanted.directories)(directory);
            if is_whole || (wanted.key.is_some() && **directory == *directory_of(key)) {
                let selected = locations.iter().filter(|location| is_whole || location.key_hash == key_hash);
                found.extend(selected.map(|location| location.bytes.clone()));
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three changes of `SECRET`.
    const FORMAT_1: &[u8] = include_bytes!("../fixtures/format-1.log");
    const SECRET: &str = "/registry/secrets/a/s";

    #[test]
    fn only_wanted_records_are_read_also_after_a_file_has_grown() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("1-1.log");
        let index = Index::default();
        let count = |key, prefix: &str| {
            let wanted = Wanted { key, directories: &|directory| directory.starts_with(prefix.as_bytes()) };
            index.read(&path, &wanted, 0, &mut Vec::new()).content.records.len()
        };

        std::fs::write(&path, &FORMAT_1[..FORMAT_1.len() - 1]).expect("written");
        assert_eq!(count(Some(SECRET), "none"), 2);
        std::fs::write(&path, FORMAT_1).expect("written");
        assert_eq!(count(Some(SECRET), "none"), 3);
        assert_eq!(count(Some(SECRET), "/registry/secrets/"), 3);
        assert_eq!(count(None, "/registry/secrets/a/"), 3);
        assert_eq!(count(Some("/registry/secrets/a/other"), "/registry/secrets/b/"), 0);

        index.expire(299);
        assert_eq!(index.files.lock().by_path.len(), 1);
        index.expire(300);
        assert!(index.files.lock().by_path.is_empty());
    }

    #[test]
    fn files_beyond_the_limit_are_read_but_not_kept() {
        let directory = tempfile::tempdir().expect("a directory");
        let index = Index { max_bytes: 400, ..Index::default() };
        let wanted = Wanted { key: Some(SECRET), directories: &|_| false };

        for number in 0..10 {
            let path = directory.path().join(format!("{number}-1.log"));
            for (content, count) in [(&FORMAT_1[..FORMAT_1.len() - 1], 2), (FORMAT_1, 3)] {
                std::fs::write(&path, content).expect("written");
                assert_eq!(index.read(&path, &wanted, 0, &mut Vec::new()).content.records.len(), count);
            }
        }
        assert_eq!(index.files.lock().by_path.len(), 2);
    }
}
