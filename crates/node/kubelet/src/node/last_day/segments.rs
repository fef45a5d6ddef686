//! The files: lines of JSON with checksums, in one file for each namespace, kind of record and hour.
//!
//! They are only appended to, and never synced but for an erasure, so the kernel writes each block about once. Every call blocks.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use host::files::damage;
use node_files::files;
use offload::fs::File;
use serde::Serialize;
use serde::de::DeserializeOwned;
use small_code::StableSort;

pub(super) const RETENTION_SECONDS: i64 = 24 * 3600;
/// A file takes no more records after this time, or at this size.
const SEGMENT_SECONDS: i64 = 3600;
const SEGMENT_BYTES: u64 = 128 << 10;
/// The limit on a file that is read; those that were written here are smaller.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// What the smallest file takes on a disk.
const BLOCK_BYTES: u64 = 4096;
/// The number of the format. Files with another ending are left alone.
const SUFFIX: &str = ".v1";
/// In place of a namespace, which cannot have this name.
const NODE: &str = "_node";
/// It has the UID of the Node under which the records were made.
const OWNER_FILE: &str = "node-uid";

/// Each has its own files, so that routine exits do not push out failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Failures,
    /// Also the failures that repeat an earlier one.
    OtherExits,
    Usage,
}

impl Kind {
    const ALL: [Kind; 3] = [Kind::Failures, Kind::OtherExits, Kind::Usage];

    fn name(self) -> &'static str {
        match self {
            Kind::Failures => "failures",
            Kind::OtherExits => "exits",
            Kind::Usage => "usage",
        }
    }
}

#[derive(Clone, Debug)]
struct Segment {
    namespace: String,
    kind: Kind,
    start: i64,
    /// Orders the files, also if the clock steps back.
    number: u64,
    bytes: u64,
}

impl Segment {
    fn file_name(&self) -> String {
        let namespace = if self.namespace.is_empty() { NODE } else { &self.namespace };
        format!("{namespace}.{}.{}.{}{SUFFIX}", self.kind.name(), self.start, self.number)
    }

    fn parse(file_name: &str) -> Option<Segment> {
        let parts = Vec::from_iter(file_name.strip_suffix(SUFFIX)?.split('.'));
        let [namespace, kind, start, number] = parts[..] else { return None };
        Some(Segment {
            namespace: if namespace == NODE { "" } else { namespace }.to_owned(),
            kind: Kind::ALL.into_iter().find(|known| known.name() == kind)?,
            start: start.parse().ok()?,
            number: number.parse().ok()?,
            bytes: 0,
        })
    }

    fn size_on_disk(&self) -> u64 {
        self.bytes.max(1).next_multiple_of(BLOCK_BYTES)
    }
}

/// The files of one node.
pub(super) struct Segments {
    directory: PathBuf,
    max_bytes: u64,
    /// Oldest first.
    all: Vec<Segment>,
}

impl Segments {
    pub fn open(directory: PathBuf, max_bytes: u64) -> io::Result<Segments> {
        let mut all = Vec::new();
        for path in files::list(&directory)? {
            let Some(segment) = path.file_name().and_then(|name| Segment::parse(name.to_str()?)) else {
                continue;
            };
            all.push(Segment { bytes: offload::fs::metadata(&path)?.len(), ..segment });
        }
        all.stable_sort_by_key(|segment| segment.number);
        Ok(Segments { directory, max_bytes, all })
    }

    /// Deletes the records that were made under another Node.
    ///
    /// Those may be of another cluster, whose revisions mean nothing here, or may have missed an erasure.
    pub fn assign_to(&mut self, node_uid: &str) -> io::Result<()> {
        let path = self.directory.join(OWNER_FILE);
        match offload::fs::read(&path) {
            Ok(owner) if owner == node_uid.as_bytes() => return Ok(()),
            Ok(_) => {
                while let Some(last) = self.all.len().checked_sub(1) {
                    self.remove(last)?;
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }

        host::files::create_dir_if_missing(&self.directory, 0o700)?;
        host::files::write_atomic(&path, node_uid.as_bytes(), 0o600)
    }

    fn path(&self, segment: &Segment) -> PathBuf {
        self.directory.join(segment.file_name())
    }

    /// Appends a record, and deletes what no longer fits.
    pub fn append(
        &mut self,
        namespace: &str,
        kind: Kind,
        record: &impl Serialize,
        now: i64,
    ) -> io::Result<()> {
        self.append_json(namespace, kind, serde_json::to_vec(record)?, now)
    }

    fn append_json(&mut self, namespace: &str, kind: Kind, json: Vec<u8>, now: i64) -> io::Result<()> {
        // The name of an orphaned pod's namespace comes from the runtime's labels.
        if !namespace.is_empty() && !api_machinery::names::is_dns1123_label(namespace).is_empty() {
            return Err(io::Error::other(format!("{namespace:?} is not the name of a namespace")));
        }
        // The line feed comes first, so that a torn record spoils no later one.
        let line = [&b"\n"[..], &damage::with_checksum(json)].concat();

        let index = self.writable(namespace, kind, now)?;
        let path = self.path(&self.all[index]);
        let segment = &mut self.all[index];
        let size_before = if segment.bytes == 0 { 0 } else { segment.size_on_disk() };

        // It counts even if only a part is written.
        segment.bytes += line.len() as u64;
        let has_grown = segment.size_on_disk() > size_before;
        let opened = File::options().append(true).create(true).mode(0o600).open(path);
        let written = opened.and_then(|mut file| file.write_all(&line));

        if has_grown {
            self.prune(now)?;
        }
        written
    }

    /// The index of the file that takes the next record.
    fn writable(&mut self, namespace: &str, kind: Kind, now: i64) -> io::Result<usize> {
        let newest = self.all.iter().rposition(|one| one.kind == kind && one.namespace == namespace);
        if let Some(index) = newest
            && self.all[index].bytes < SEGMENT_BYTES
            && (0..SEGMENT_SECONDS).contains(&now.saturating_sub(self.all[index].start))
        {
            return Ok(index);
        }

        host::files::create_dir_if_missing(&self.directory, 0o700)?;
        let number = self.all.last().map_or(0, |last| last.number.saturating_add(1));
        self.all.push(Segment { namespace: namespace.to_owned(), kind, start: now, number, bytes: 0 });
        Ok(self.all.len() - 1)
    }

    /// Deletes the files that have expired, and those that exceed the limit.
    pub fn prune(&mut self, now: i64) -> io::Result<()> {
        let oldest_start = now - RETENTION_SECONDS - SEGMENT_SECONDS;
        while let Some(index) = self.all.iter().position(|segment| segment.start < oldest_start) {
            self.remove(index)?;
        }

        while self.all.iter().map(Segment::size_on_disk).sum::<u64>() > self.max_bytes
            && let Some(index) = choose_surplus(&self.all)
        {
            self.remove(index)?;
        }
        Ok(())
    }

    fn remove(&mut self, index: usize) -> io::Result<()> {
        files::remove_file(&self.path(&self.all[index]))?;
        self.all.remove(index);
        Ok(())
    }

    fn newest_first(&self, namespace: &str, kind: Kind) -> Vec<PathBuf> {
        let own = self.all.iter().rev().filter(|one| one.kind == kind && one.namespace == namespace);
        own.map(|segment| self.path(segment)).collect()
    }

    /// Visits the records that contain `hint`, newest first. Returns whether none of them is damaged.
    pub fn read<T: DeserializeOwned>(
        &self,
        namespace: &str,
        kind: Kind,
        hint: &str,
        visit: &mut dyn FnMut(T),
    ) -> io::Result<bool> {
        let mut is_intact = true;
        for path in self.newest_first(namespace, kind) {
            let Some((_, contents)) = read_file(File::open(path))? else { continue };
            let text = String::from_utf8_lossy(&contents);
            for line in text.rsplit('\n').filter(|line| !line.trim().is_empty() && line.contains(hint)) {
                match decode(line.as_bytes()) {
                    Some(record) => visit(record),
                    None => is_intact = false,
                }
            }
        }
        Ok(is_intact)
    }

    /// Durably overwrites the selected records with blanks, which needs no free space. Returns their number.
    ///
    /// Damaged records go too, since they may be what an interrupted erasure has left.
    pub fn erase<T: DeserializeOwned>(
        &self,
        namespace: &str,
        kind: Kind,
        is_selected: &dyn Fn(&T) -> bool,
    ) -> io::Result<usize> {
        let mut count = 0;
        for path in self.newest_first(namespace, kind) {
            let opened = File::options().read(true).write(true).open(path);
            let Some((file, contents)) = read_file(opened)? else { continue };

            let mut offset = 0;
            for line in contents.split(|byte| *byte == b'\n') {
                let record = decode(line);
                if !line.trim_ascii().is_empty() && record.as_ref().is_none_or(is_selected) {
                    file.write_all_at(&vec![b' '; line.len()], offset)?;
                    count += usize::from(record.is_some());
                }
                offset += line.len() as u64 + 1;
            }
            // Also without a change: an earlier attempt may have failed here.
            file.sync_data()?;
        }
        Ok(count)
    }
}

/// `None` if the file is missing.
fn read_file(opened: io::Result<File>) -> io::Result<Option<(File, Vec<u8>)>> {
    let file = match opened {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened?,
    };
    let mut contents = Vec::new();
    (&file).take(MAX_FILE_BYTES).read_to_end(&mut contents)?;
    Ok(Some((file, contents)))
}

fn decode<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    damage::verify_checksum(line).ok()?;
    serde_json::from_slice(line).ok()
}

/// The oldest file of the largest kind of the largest namespace. So nobody loses a record to one who has more.
fn choose_surplus(all: &[Segment]) -> Option<usize> {
    let mut sizes = BTreeMap::<&str, [u64; Kind::ALL.len()]>::new();
    for segment in all {
        sizes.entry(&segment.namespace).or_default()[segment.kind as usize] += segment.size_on_disk();
    }

    let (namespace, by_kind) = sizes.into_iter().max_by_key(|(_, by_kind)| by_kind.iter().sum::<u64>())?;
    let kind = Kind::ALL.into_iter().max_by_key(|kind| by_kind[*kind as usize])?;
    all.iter().position(|segment| segment.kind == kind && segment.namespace == namespace)
}
