//! The files of the history. Records are appended to the newest, and whole files are deleted by age and total size.
//!
//! A file is named after its number and the time of its first record. Every start and every failed write begins a new
//! one, so nothing is ever appended to a torn record.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Write};
use std::path::{Path, PathBuf};

use offload::PathExt;
use offload::fs::{self, File};
use small_code::StableSort;

use crate::record::FILE_HEADER;

/// The file that is about to replace another.
pub const REPLACEMENT: &str = "replacement.tmp";
const MAX_SEGMENT_BYTES: u64 = 4 << 20;
/// A file covers at most this fraction of the age and size limits.
const MIN_SEGMENTS: u8 = 16;
/// The history takes at most this fraction of the space that is free without it.
const FREE_SPACE_PARTS: u64 = 10;

/// The bounds of the history.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub max_age_seconds: i64,
    pub max_bytes: u64,
}

impl Limits {
    /// The longest time between the first and the last record of a file.
    pub fn segment_seconds(&self) -> i64 {
        (self.max_age_seconds / i64::from(MIN_SEGMENTS)).max(1)
    }
}

#[derive(Debug)]
pub struct Segment {
    pub path: PathBuf,
    number: u64,
    started: i64,
    bytes: u64,
}

impl Segment {
    /// `None` unless the entry is a regular file named `NUMBER-TIME.log`.
    fn from_entry(entry: &fs::DirEntry) -> Option<Segment> {
        let name = entry.file_name();
        let (number, started) = name.to_str()?.strip_suffix(".log")?.split_once('-')?;
        let path = entry.path();
        let bytes = path.lstat().ok().filter(fs::Metadata::is_file)?.len();
        Some(Segment { path, number: number.parse().ok()?, started: started.parse().ok()?, bytes })
    }
}

/// The files in a directory, oldest first. Files of other names are left alone.
pub fn list(directory: &Path) -> io::Result<VecDeque<Segment>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(VecDeque::new()),
        entries => entries?,
    };

    let mut segments = Vec::new();
    for entry in entries {
        if let Some(segment) = Segment::from_entry(&entry?) {
            segments.push(segment);
        }
    }
    segments.stable_sort_by_key(|segment| segment.number);
    Ok(segments.into())
}

/// Deletes what a crash left of a replacement, whose records would neither expire nor be erased.
pub fn remove_replacement(directory: &Path) -> io::Result<()> {
    match fs::remove_file(directory.join(REPLACEMENT)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// The only writer of a directory.
#[derive(Debug)]
pub struct SegmentWriter {
    directory: PathBuf,
    limits: Limits,
    /// `None` until the directory is listed.
    segments: Option<VecDeque<Segment>>,
    /// The last of them.
    open: Option<File>,
}

impl SegmentWriter {
    pub fn new(directory: PathBuf, limits: Limits) -> SegmentWriter {
        SegmentWriter { directory, limits, segments: None, open: None }
    }

    /// Appends whole records.
    pub fn append(&mut self, records: &[u8], now: i64) -> io::Result<()> {
        let result = self.try_append(records, now);
        if result.is_err() {
            // The file may end in a torn record, and its size is unknown.
            self.segments = None;
            self.open = None;
        }
        result
    }

    fn try_append(&mut self, records: &[u8], now: i64) -> io::Result<()> {
        fs::create_dir_all_with_mode(&self.directory, 0o700)?;
        let size = records.len() as u64;
        let max_seconds = self.limits.segment_seconds();
        let capacity = self.prune(size + FILE_HEADER.len() as u64, now)?;
        let max_bytes = MAX_SEGMENT_BYTES.min(capacity / u64::from(MIN_SEGMENTS));

        let last = self.segments.as_ref().and_then(VecDeque::back);
        let number = last.map_or(1, |last| last.number.saturating_add(1));
        if let Some(last) = last
            && (last.bytes >= max_bytes || now.saturating_sub(last.started) >= max_seconds)
        {
            self.close()?;
        }

        let segments = self.segments.get_or_insert_default();
        let file = match &mut self.open {
            Some(file) => file,
            closed => {
                let path = self.directory.join(format!("{number:010}-{now}.log"));
                let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
                file.write_all(FILE_HEADER)?;
                segments.push_back(Segment { path, number, started: now, bytes: FILE_HEADER.len() as u64 });
                closed.insert(file)
            }
        };

        file.write_all(records)?;
        if let Some(last) = segments.back_mut() {
            last.bytes += size;
        }
        Ok(())
    }

    /// Deletes expired files, and the oldest until `incoming` more bytes fit. Returns how many fit in all.
    pub fn prune(&mut self, incoming: u64, now: i64) -> io::Result<u64> {
        let segments = match &mut self.segments {
            Some(segments) => segments,
            unknown => {
                remove_replacement(&self.directory)?;
                unknown.insert(list(&self.directory)?)
            }
        };
        let mut total: u64 = segments.iter().map(|segment| segment.bytes).sum();
        if total + incoming == 0 {
            return Ok(0);
        }

        let disk = offload::in_place(|| rustix::fs::statvfs(&self.directory))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let capacity = self.limits.max_bytes.min(free.saturating_add(total) / FREE_SPACE_PARTS);

        // A record that can never fit must not evict all others.
        let needed = if incoming > capacity { 0 } else { incoming };
        let lifetime = self.limits.max_age_seconds.saturating_add(self.limits.segment_seconds());
        while let Some(oldest) = segments.front()
            && (total + needed > capacity || now.saturating_sub(oldest.started) > lifetime)
        {
            match fs::remove_file(&oldest.path) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => total -= oldest.bytes,
            }
            segments.pop_front();
        }
        if segments.is_empty() {
            self.open = None;
        }

        if incoming > capacity {
            let why = format!("{incoming} bytes exceed --history-max-size or a tenth of the free disk space");
            return Err(io::Error::new(ErrorKind::StorageFull, why));
        }
        Ok(capacity)
    }

    /// Closes the open file and drops what it knows of the others, so that they can be replaced.
    pub fn release(&mut self) -> io::Result<()> {
        self.segments = None;
        self.close()
    }

    /// Syncs and closes the open file.
    pub fn close(&mut self) -> io::Result<()> {
        let Some(file) = self.open.take() else { return Ok(()) };
        file.sync_data()?;
        // The page cache counts against the memory limit, and the file is rarely read.
        Ok(offload::in_place(|| rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_bounded_by_size_and_age_across_restarts() {
        let root = tempfile::tempdir().expect("a directory");
        let directory = root.path().join("history");
        let limits = Limits { max_age_seconds: 1600, max_bytes: 100_000 };
        let total = || list(&directory).expect("listed").iter().map(|segment| segment.bytes).sum::<u64>();
        for _start in 0..3 {
            let mut writer = SegmentWriter::new(directory.clone(), limits);
            for _ in 0..30 {
                writer.append(&[0; 4000], 1000).expect("appended");
                assert!(total() <= limits.max_bytes);
            }
            assert!(writer.append(&[0; 100_001], 1000).is_err());
            assert!(total() > 85_000, "{} bytes are left", total());
        }
        fs::write(directory.join("notes.txt"), "kept").expect("written");
        let mut writer = SegmentWriter::new(directory.clone(), limits);
        writer.append(&[0; 10], 2000).expect("appended");
        writer.prune(0, 2600).expect("pruned");
        assert!(total() > 85_000);
        writer.prune(0, 2701).expect("pruned");
        assert_eq!(total(), 10 + FILE_HEADER.len() as u64);
        assert!(directory.join("notes.txt").exists());
    }
}
