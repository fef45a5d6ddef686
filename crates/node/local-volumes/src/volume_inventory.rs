//! Remembers how many entries the directories of a volume had, so that a copy that lacks some is noticed. Every call blocks.
//!
//! Only a volume whose own directory has been replaced is compared, so a pod may delete what it likes. An inventory may be a minute
//! old, and the pod may have deleted files before the copy was made. That shows in the copy: `cp -a`, `rsync -a` and `tar` give a
//! directory its original's modification time once they have filled it, and that is then another than the inventory's.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use host::files::damage;
use host::mount::known_mounts::is_volatile;
use node_files::files;
use node_files::paths::Paths;
use offload::fs::Metadata;
use offload::{IoMutex, PathExt};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use small_code::{CollectBTree, StableSort};

const VERSION: u32 = 1;
/// A survey goes level by level, and ends after this many directories, or once it has seen this many entries.
const MAX_DIRECTORIES: usize = 256;
const MAX_ENTRIES: usize = 20_000;

/// Orders the writes, so that the inventory of a replaced directory does not overwrite its successor's.
static WRITING: IoMutex<()> = IoMutex::new(());

/// What a rename and a remount keep, and no copy can set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Identity {
    /// Since the Unix epoch, in nanoseconds.
    Birth(u64),
    /// On a file system without birth times.
    Inode(u64),
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Inventory {
    version: u32,
    identity: Identity,
    /// By the digest of the path within the volume, which may be long.
    directories: BTreeMap<String, Contents>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    /// Seconds and nanoseconds.
    modified: [i64; 2],
    entries: usize,
}

impl Contents {
    /// Whether this copy has its original's time. tar's default format and some file systems keep only whole seconds.
    fn has_time_of(&self, original: &Contents) -> bool {
        self.modified == original.modified || self.modified == [original.modified[0], 0]
    }
}

/// A directory as a survey has found it.
struct Surveyed {
    /// Within the volume.
    path: PathBuf,
    contents: Contents,
    /// Whether its last change was to its entries. A copy that has finished it has set its times afterwards.
    is_unfinished: bool,
}

/// How what is at a volume's path relates to its inventory.
#[derive(Debug, PartialEq, Eq)]
pub enum Comparison {
    /// There is no inventory, or no directory.
    Unknown,
    /// It is the directory of the inventory.
    Same,
    /// It is a copy of the state that the inventory has.
    ExactCopy,
    /// It is another directory, and nothing shows that it lacks files.
    Other,
    /// It is a copy with too few entries in this directory.
    Incomplete {
        /// The directory that lacks entries.
        directory: PathBuf,
        /// How many it has.
        found: usize,
        /// How many it had.
        expected: usize,
    },
}

impl Identity {
    /// `None` if there is no directory.
    fn of(path: &Path) -> io::Result<Option<Identity>> {
        let metadata = match path.stat() {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            found => found?,
        };

        let born = metadata.created().ok().and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        let born = born.and_then(|since| u64::try_from(since.as_nanos()).ok()).filter(|born| *born != 0);
        Ok(metadata.is_dir().then(|| born.map_or(Identity::Inode(metadata.ino()), Identity::Birth)))
    }
}

fn digest(path: &Path) -> String {
    let path: PathBuf = path.components().collect();
    hex::encode(&Sha256::digest(path.as_os_str().as_encoded_bytes())[..8])
}

fn file_of(paths: &Paths, volume: &Path) -> PathBuf {
    paths.volume_inventories().join(format!("{}.json", digest(volume)))
}

fn read(paths: &Paths, volume: &Path) -> io::Result<Option<Inventory>> {
    let read = damage::read_json::<Inventory>(&file_of(paths, volume), None);
    Ok(damage::or_set_aside(read, &paths.agent_dir())?.filter(|inventory| inventory.version == VERSION))
}

/// Whether `volume` is still the directory of its inventory; `None` without one.
pub fn is_same_directory(paths: &Paths, volume: &Path) -> io::Result<Option<bool>> {
    let Some(inventory) = read(paths, volume)? else { return Ok(None) };
    Ok(Some(Identity::of(volume)? == Some(inventory.identity)))
}

/// Compares a volume's directories with their record.
pub fn compare(paths: &Paths, volume: &Path) -> io::Result<Comparison> {
    let (Some(inventory), Some(identity)) = (read(paths, volume)?, Identity::of(volume)?) else {
        return Ok(Comparison::Unknown);
    };
    match (inventory.identity, identity) {
        (recorded, found) if recorded == found => Ok(Comparison::Same),
        // An earlier directory has been put back, and is no copy.
        (Identity::Birth(recorded), Identity::Birth(found)) if found < recorded => Ok(Comparison::Other),
        _ => Ok(inventory.compare_copy(offload::in_place(|| survey(volume))?)),
    }
}

impl Inventory {
    fn compare_copy(&self, copy: Vec<Surveyed>) -> Comparison {
        let mut is_exact = copy.len() == self.directories.len();
        for Surveyed { path, contents, is_unfinished } in copy {
            let recorded = self.directories.get(&digest(&path));
            is_exact &= recorded.is_some_and(|recorded| {
                contents.entries == recorded.entries && contents.has_time_of(recorded)
            });

            if let Some(recorded) = recorded
                && contents.entries < recorded.entries
                && (is_unfinished || contents.has_time_of(recorded))
            {
                let (found, expected) = (contents.entries, recorded.entries);
                return Comparison::Incomplete { directory: path, found, expected };
            }
        }
        if is_exact { Comparison::ExactCopy } else { Comparison::Other }
    }

    /// `None` if there is no directory, or it is replaced meanwhile.
    fn take(volume: &Path) -> io::Result<Option<Inventory>> {
        let Some(identity) = Identity::of(volume)? else { return Ok(None) };
        let surveyed = offload::in_place(|| survey(volume))?;
        let directories = surveyed.iter().map(|found| (digest(&found.path), found.contents)).collect_btree();

        let is_unchanged = Identity::of(volume)? == Some(identity);
        Ok(is_unchanged.then_some(Inventory { version: VERSION, identity, directories }))
    }
}

/// Takes what is at `volume` for the volume from now on. A full disk must not keep pods from starting, so a failure is only logged.
pub fn accept(paths: &Paths, volume: &Path) {
    let replace = || {
        if is_volatile(volume) || is_same_directory(paths, volume)? == Some(true) {
            return Ok(());
        }

        // First, since that needs no space, and the old one would soon report what the pod deletes.
        forget(paths, volume)?;
        let Some(inventory) = Inventory::take(volume)? else { return Ok(()) };
        let _writing = WRITING.lock();
        host::files::create_dir_if_missing(&paths.volume_inventories(), 0o700)?;
        files::write_record(&file_of(paths, volume), &inventory)
    };
    if let Err(error) = replace() {
        tracing::warn!(%error, path = %volume.display(), "failed to record what a volume's directories hold");
    }
}

/// Brings the inventory up to date, if `volume` is still its directory.
pub fn refresh(paths: &Paths, volume: &Path) -> io::Result<()> {
    if is_same_directory(paths, volume)? != Some(true) {
        return Ok(());
    }
    let Some(current) = Inventory::take(volume)? else { return Ok(()) };

    let _writing = WRITING.lock();
    if read(paths, volume)?.is_some_and(|old| old.identity == current.identity && old != current) {
        files::write_record(&file_of(paths, volume), &current)?;
    }
    Ok(())
}

/// Removes a volume's record.
pub fn forget(paths: &Paths, volume: &Path) -> io::Result<()> {
    let _writing = WRITING.lock();
    files::remove_file(&file_of(paths, volume))
}

/// Enters no link and no other file system.
fn survey(volume: &Path) -> io::Result<Vec<Surveyed>> {
    let root = volume.real_path()?;
    let device = root.stat()?.dev();
    let mut pending = VecDeque::from([PathBuf::new()]);
    let mut surveyed = Vec::new();
    let mut seen = 0;

    while let Some(path) = pending.pop_front()
        && surveyed.len() < MAX_DIRECTORIES
        && seen < MAX_ENTRIES
    {
        let Listing { metadata, entries, subdirectories } = match list(&root.join(&path), device) {
            Ok(Some(listing)) => listing,
            Ok(None) => continue,
            // A running pod has just removed it, or a share hides it from root.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::PermissionDenied) => {
                continue;
            }
            Err(error) => return Err(error),
        };
        seen += entries;
        pending.extend(subdirectories.iter().take(MAX_DIRECTORIES).map(|name| path.join(name)));

        let modified = [metadata.mtime(), metadata.mtime_nsec()];
        let is_unfinished = modified == [metadata.ctime(), metadata.ctime_nsec()];
        surveyed.push(Surveyed { path, contents: Contents { modified, entries }, is_unfinished });
    }
    Ok(surveyed)
}

struct Listing {
    /// From before the entries were read, so that a change meanwhile shows as a later one.
    metadata: Metadata,
    /// At most [`MAX_ENTRIES`].
    entries: usize,
    /// Sorted, so that the survey of a copy reaches the same ones.
    subdirectories: Vec<PathBuf>,
}

/// `None` if it is not a directory of this device.
fn list(directory: &Path, device: u64) -> io::Result<Option<Listing>> {
    let metadata = directory.lstat()?;
    if !metadata.is_dir() || metadata.dev() != device {
        return Ok(None);
    }

    let mut listing = Listing { metadata, entries: 0, subdirectories: Vec::new() };
    for entry in directory.entries()? {
        let entry = entry?;
        let (name, kind) = (PathBuf::from(entry.file_name()), entry.file_type()?);
        // rsync creates links together with the directories, and tar skips sockets.
        if !(kind.is_file() || kind.is_dir()) || is_transient(&name) {
            continue;
        }

        listing.entries += 1;
        listing.subdirectories.extend(kind.is_dir().then_some(name));
        if listing.entries == MAX_ENTRIES {
            break;
        }
    }
    listing.subdirectories.stable_sort();
    Ok(Some(listing))
}

/// What belongs to the file system, or is removed when a program stops. `cp -a OLD/* NEW` does not show that removal.
fn is_transient(name: &Path) -> bool {
    name == Path::new("lost+found")
        || name.extension().is_some_and(|ending| ending == "pid" || ending == "lock")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the inventory of a volume, moves that to `old`, and runs a script that makes a new `volume`.
    fn compare_after(script: &str) -> Comparison {
        let data = tempfile::tempdir().expect("a directory");
        let paths = Paths::under(data.path());
        let volume = data.path().join("volume");
        let run = |script: &str| {
            // File times advance with the kernel's tick.
            let script = format!("set -e; sleep 0.02; {script}");
            #[expect(clippy::disallowed_methods, reason = "the real cp makes the copies")]
            let status =
                std::process::Command::new("sh").args(["-c", &script]).current_dir(data.path()).status();
            assert!(status.expect("sh starts").success(), "{script}");
        };

        run("mkdir agent volume");
        accept(&paths, &volume);
        run("cd volume; mkdir -p base/1 wal; touch version db.pid base/1/a base/1/b wal/1 wal/2");
        refresh(&paths, &volume).expect("refreshed");

        run(&format!("mv volume old; {script}"));
        refresh(&paths, &volume).expect("another directory changes no inventory");
        compare(&paths, &volume).expect("compared")
    }

    #[test]
    fn a_copy_that_lacks_files_is_noticed() {
        for (script, directory, found, expected) in [
            ("mkdir volume; cp -a old/base volume", "", 1, 3),
            (
                "mkdir -p volume/base/1; cp -a old/version old/wal volume; cp -a old/base/1/a volume/base/1",
                "base/1",
                1,
                2,
            ),
            // tar sets the directories' times also when its input ends early, but only to the second.
            ("mkdir volume; tar -cC old --exclude wal/2 . | tar -xC volume", "wal", 1, 2),
            // As rsync leaves a directory that it has not reached.
            ("cp -a old volume; rm volume/wal/*; sleep 0.02; touch -r old/wal volume/wal", "wal", 0, 2),
        ] {
            let incomplete = Comparison::Incomplete { directory: directory.into(), found, expected };
            assert_eq!(compare_after(script), incomplete, "{script}");
        }
    }

    #[test]
    fn a_complete_copy_passes_whatever_its_pod_has_deleted() {
        for (script, expected) in [
            ("cp -a old volume", Comparison::ExactCopy),
            ("mkdir volume; tar -cC old . | tar -xC volume", Comparison::ExactCopy),
            ("cp -r old volume", Comparison::Other),
            ("rm -r old/wal/1 old/base; sleep 0.02; cp -a old volume", Comparison::Other),
            ("rm old/db.pid; mkdir volume; cp -a old/* volume", Comparison::Other),
            ("mv old volume; rm -r volume/*", Comparison::Same),
        ] {
            assert_eq!(compare_after(script), expected, "{script}");
        }
    }

    #[test]
    fn format_1_is_read_and_needs_no_birth_time() {
        let data = tempfile::tempdir().expect("a directory");
        let paths = Paths::under(data.path());
        let volume = data.path().join("volume");
        for directory in [&volume, &paths.volume_inventories()] {
            std::fs::create_dir_all(directory).expect("created");
        }
        std::fs::write(volume.join("table"), "rows").expect("written");

        let text = r#"{"version":1,"identity":{"inode":1},"directories":{"e3b0c44298fc1c14":{"modified":[7,0],"entries":2}}}"#;
        std::fs::write(file_of(&paths, &volume), text).expect("written");
        let incomplete = Comparison::Incomplete { directory: PathBuf::new(), found: 1, expected: 2 };
        assert_eq!(compare(&paths, &volume).expect("compared"), incomplete);
    }
}
