//! The audit log's file and its rotation. Rotated files have upstream's names, such as `audit-2025-01-31T23-59-59.000.log`.
//!
//! All functions block.

use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::civil::DateTime;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};
use offload::PathExt;
use offload::fs::{self, File};
use small_code::StableSort;

/// Where the log is, and which rotated files are kept. Zero means no limit.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogSettings {
    /// `-` is standard output.
    pub(crate) path: PathBuf,
    pub(crate) max_bytes: u64,
    pub(crate) max_backups: usize,
    pub(crate) max_age_days: u32,
    pub(crate) compress: bool,
}

/// The open log.
pub(crate) struct LogFile {
    settings: LogSettings,
    /// `None` for standard output.
    file: Option<File>,
    is_rotation_failing: bool,
}

impl LogFile {
    /// Opens the log for appending. A new file and new directories are accessible to their owner only.
    pub(crate) fn open(settings: LogSettings) -> io::Result<LogFile> {
        let file =
            if settings.path == Path::new("-") { None } else { Some(open_for_append(&settings.path)?) };
        Ok(LogFile { settings, file, is_rotation_failing: false })
    }

    /// Appends whole lines, or nothing. Returns whether the file was rotated first.
    pub(crate) fn append(&mut self, lines: &[u8], now: Timestamp) -> io::Result<bool> {
        let Some(file) = &mut self.file else {
            let mut stdout = io::stdout().lock();
            stdout.write_all(lines)?;
            stdout.flush()?;
            return Ok(false);
        };

        let settings = &self.settings;
        let open_file = file.metadata()?;
        // A link such as `/dev/stdout` may lead to a regular file, but must not be renamed.
        let is_system = settings.path.starts_with("/dev") || settings.path.starts_with("/proc");
        if !open_file.is_file() || (is_system && settings.path.is_link()) {
            file.write_all(lines)?;
            return Ok(false);
        }

        // Another program, such as logrotate, may have moved or deleted it.
        if !fs::metadata(&settings.path).is_ok_and(|found| found.ino() == open_file.ino()) {
            *file = open_for_append(&settings.path)?;
        }

        let mut length = file.metadata()?.len();
        let mut rotated = false;
        if settings.max_bytes > 0 && length > 0 && length + lines.len() as u64 > settings.max_bytes {
            match fs::rename(&settings.path, settings.unused_backup_path(now)) {
                Ok(()) => {
                    *file = open_for_append(&settings.path)?;
                    length = 0;
                    rotated = true;
                }
                Err(_) if self.is_rotation_failing => {}
                Err(error) => {
                    tracing::error!(%error, path = %settings.path.display(), "failed to rotate the audit log; it keeps growing");
                }
            }
            self.is_rotation_failing = !rotated;
        }

        if let Err(error) = file.write_all(lines) {
            // A part of a line would spoil the next event too.
            file.set_len(length)?;
            return Err(error);
        }
        Ok(rotated)
    }
}

fn open_for_append(path: &Path) -> io::Result<File> {
    fs::create_dir_all_with_mode(path.parent().unwrap_or(Path::new("")), 0o700)?;
    let mut file = File::options().create(true).read(true).append(true).mode(0o600).open(path)?;

    let found = file.metadata()?;
    let mut last = *b"\n";
    if found.is_file() && found.len() > 0 {
        file.read_exact_at(&mut last, found.len() - 1)?;
    }
    // A crash may have left an incomplete line.
    if last != *b"\n" {
        file.write_all(b"\n")?;
    }
    Ok(file)
}

impl LogSettings {
    /// The parts of a rotated file's name before and after its time.
    fn affixes(&self) -> (String, String) {
        let stem = self.path.file_stem().unwrap_or_default().to_string_lossy();
        let extension = self.path.extension().map(|extension| format!(".{}", extension.to_string_lossy()));
        (format!("{stem}-"), extension.unwrap_or_default())
    }

    fn unused_backup_path(&self, mut time: Timestamp) -> PathBuf {
        let (prefix, suffix) = self.affixes();
        loop {
            let stamp = format!("{time:.3}").trim_end_matches('Z').replace(':', "-");
            let path = self.path.with_file_name(format!("{prefix}{stamp}{suffix}"));
            if !path.is_present() && !path.with_added_extension("gz").is_present() {
                return path;
            }
            time += SignedDuration::from_millis(1);
        }
    }

    /// The rotated files with their times, the newest first.
    fn backups(&self) -> io::Result<Vec<(Timestamp, PathBuf)>> {
        let (prefix, suffix) = self.affixes();
        let mut backups = Vec::new();
        for entry in fs::read_dir(self.path.with_file_name("."))? {
            let entry = entry?;
            if let Some(name) = entry.file_name().to_str()
                && let Some(time) = parse_backup_time(name, &prefix, &suffix)
            {
                backups.push((time, entry.path()));
            }
        }

        backups.stable_sort_by(|a, b| b.cmp(a));
        Ok(backups)
    }

    /// Deletes the rotated files that are too old or too many, and compresses the others.
    pub(crate) fn clean_up(&self, now: Timestamp) -> io::Result<()> {
        if self.path == Path::new("-") {
            return Ok(());
        }

        let mut kept = Vec::new();
        let mut previous = None;
        let mut count = 0;
        for (time, path) in self.backups()? {
            // After a crash a file may exist both plain and compressed.
            if previous != Some(time) {
                count += 1;
            }
            previous = Some(time);

            let age = now.as_second() - time.as_second();
            let is_old = self.max_age_days > 0 && age > i64::from(self.max_age_days) * 24 * 3600;
            if is_old || (self.max_backups > 0 && count > self.max_backups) {
                fs::remove_file(path)?;
            } else {
                kept.push(path);
            }
        }

        for path in kept {
            if self.compress && path.extension().is_none_or(|extension| extension != "gz") {
                compress(&path)?;
            }
        }
        Ok(())
    }
}

/// `None` if the name is not that of a rotated file.
fn parse_backup_time(name: &str, prefix: &str, suffix: &str) -> Option<Timestamp> {
    let uncompressed = name.strip_suffix(".gz").unwrap_or(name);
    let stamp = uncompressed.strip_prefix(prefix)?.strip_suffix(suffix)?;
    if stamp.len() != "2025-01-31T23-59-59.000".len() {
        return None;
    }

    let (date, time) = stamp.split_once('T')?;
    let civil: DateTime = format!("{date}T{}", time.replace('-', ":")).parse().ok()?;
    Offset::UTC.to_timestamp(civil).ok()
}

/// Replaces a file with its compressed copy, once that is complete.
fn compress(path: &Path) -> io::Result<()> {
    let partial = path.with_added_extension("partial");
    if let Err(error) = write_compressed(path, &partial) {
        return fs::remove_file(&partial).and(Err(error));
    }

    fs::rename(&partial, path.with_added_extension("gz"))?;
    fs::remove_file(path)
}

fn write_compressed(source: &Path, destination: &Path) -> io::Result<()> {
    let file = File::options().create(true).write(true).truncate(true).mode(0o600).open(destination)?;
    let mut encoder = GzEncoder::new(file, Compression::fast());
    io::copy(&mut File::open(source)?, &mut encoder)?;
    encoder.finish()?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    fn day(day: u8) -> Timestamp {
        format!("2025-01-{day:02}T23:59:59Z").parse().expect("a time")
    }

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).expect("a directory");
        let mut names: Vec<_> =
            entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("text")).collect();
        names.sort();
        names
    }

    #[test]
    fn rotated_files_are_pruned_by_count_and_age_and_compressed() {
        let directory = tempfile::tempdir().expect("a directory");
        let directory = directory.path().join("new");
        let mut settings =
            LogSettings { path: directory.join("audit.log"), max_bytes: 4, ..LogSettings::default() };
        let mut log = LogFile::open(settings.clone()).expect("opened");
        let events = [("a\n", 1), ("b\n", 1), ("c1\n", 2), ("d1\n", 3), ("too long\n", 9), ("f1\n", 9)];
        let rotated = events.map(|(line, at)| log.append(line.as_bytes(), day(at)).expect("written"));
        assert_eq!(rotated, [false, false, true, true, true, true]);
        assert_eq!(fs::metadata(&settings.path).expect("the log").mode() & 0o777, 0o600);
        fs::write(directory.join("audit-other.log"), "").expect("written");
        settings.max_backups = 3;
        settings.clean_up(day(10)).expect("cleaned");
        assert_eq!(names(&directory)[0], "audit-2025-01-03T23-59-59.000.log");
        (settings.max_age_days, settings.compress) = (5, true);
        settings.clean_up(day(10)).expect("cleaned");
        let newest = "audit-2025-01-09T23-59-59.001.log.gz";
        assert_eq!(
            names(&directory),
            ["audit-2025-01-09T23-59-59.000.log.gz", newest, "audit-other.log", "audit.log"]
        );
        let mut text = String::new();
        let compressed = File::open(directory.join(newest)).expect("opened");
        flate2::read::GzDecoder::new(compressed).read_to_string(&mut text).expect("gzip");
        assert_eq!(text, "too long\n");
    }

    #[test]
    fn an_incomplete_line_is_terminated_and_a_moved_file_is_reopened() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("audit.log");
        let moved = directory.path().join("audit.log.1");
        fs::write(&path, "cut").expect("written");
        let mut log =
            LogFile::open(LogSettings { path: path.clone(), ..LogSettings::default() }).expect("opened");
        log.append(b"a\n", day(1)).expect("written");
        fs::rename(&path, &moved).expect("moved");
        log.append(b"b\n", day(1)).expect("written");
        assert_eq!([moved, path].map(|path| fs::read_to_string(path).expect("read")), ["cut\na\n", "b\n"]);
    }
}
