//! A private copy of a tree at one instant, for which its writers are paused only briefly.
//!
//! Passes over the live tree bring the copy up to date, and learn which entries are *hot*: those that keep changing. The pass
//! during the pause need visit only them. That is a guess, which a walk after the pause confirms: an entry whose stamp is the
//! same before and after the pause was the same during it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::apply::Applier;
use crate::blocks::{Block, BlockReader};
use crate::change::{Change, Output, Sink};
use crate::error::{Action, Error, Limit, Result};
use crate::hash::{Hash, hash};
use crate::hiding::Hidden;
use crate::manifest::{Comparison, Likeness, Manifest, UNSETTLED, look};
use crate::metadata::Metadata;
use crate::open::{open_empty_root, open_root, reopen};
use crate::scan::Index;
use crate::settle::{Cutoff, write_back};
use crate::walk::{Entry, Step, Survey, walk, walk_part};

/// With more hot entries, visiting all takes little longer.
const MAX_HOT_ENTRIES: usize = 20_000;

/// Whether the directory's file system has reflinks. The directory stays unchanged.
pub fn can_clone(directory: &Path) -> Result<bool, Error> {
    let directory = open_root(directory)?;
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let create = || rustix::fs::openat(&directory, c".", flags, Mode::RUSR | Mode::WUSR);

    match create().and_then(|source| rustix::fs::ioctl_ficlone(create()?, source)) {
        Ok(()) => Ok(true),
        Err(Errno::NOTSUP | Errno::NOTTY | Errno::NOSYS | Errno::INVAL | Errno::XDEV) => Ok(false),
        Err(error) => Err(error).action("try a reflink in").map_err(|error| error.at(b"")),
    }
}

/// How a [`Cloner`] gets the contents of files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Method {
    /// It shares them.
    Reflink,
    /// It copies those that the snapshot lacks. Any other file becomes a *placeholder*, which has its size and metadata but is
    /// all hole, and so must never be read.
    Copy {
        /// The limit on the copied files that one pass visits.
        max_bytes: u64,
    },
}

/// Which entries a pass visits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Those that earlier passes saw changing, and all in a directory that has changed.
    Hot,
    /// All.
    Everything,
}

/// An entry of the copy.
struct Record {
    /// A hash.
    path: Hash,
    stamp: Hash,
    depth: u16,
    /// The look of a regular file.
    file: Option<(Hash, Likeness)>,
}

/// The names of hot entries and of their ancestors, by directory.
#[derive(Default)]
struct HotEntries {
    names: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    count: usize,
    /// There are too many, or one has hard links, whose other names only a whole pass finds.
    is_useless: bool,
}

impl HotEntries {
    fn add(&mut self, entry: &Entry) {
        self.is_useless |= self.count >= MAX_HOT_ENTRIES || entry.status.has_links();

        let mut path = entry.path;
        while !path.is_empty() && !self.is_useless {
            let mut parts = path.rsplitn(2, |byte| *byte == b'/');
            let (name, parent) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
            if !self.names.entry(parent.to_vec()).or_default().insert(name.to_vec()) {
                break;
            }
            self.count += 1;
            path = parent;
        }
    }

    /// The listing of a directory's hot entries, or `None` if it has changed, so that all must be visited.
    fn choose_names(&self, stamps: &[Hash], directory: &Entry) -> Option<Vec<u8>> {
        stamps.binary_search(&directory.status.stamp(directory.path)).ok()?;
        let names = self.names.get(directory.path).into_iter().flatten();
        Some(names.flat_map(|name| name.iter().copied().chain([0])).collect())
    }
}

/// Keeps a private copy of a tree that may be in use, on the same file system. After an error, the next pass copies everything.
pub struct Cloner {
    source: OwnedFd,
    target: OwnedFd,
    method: Method,
    saved: Arc<Manifest>,
    /// In the order of the last pass.
    records: Vec<Record>,
    /// The stamps of the settled ones, sorted.
    stamps: Vec<Hash>,
    hot: HotEntries,
    survey: Survey,
    /// What the pass during a pause has found, until it is confirmed.
    unconfirmed: Option<Visited>,
}

struct Visited {
    scope: Scope,
    records: Vec<Record>,
    /// The hashes of the paths of the directories of which only hot entries were visited.
    partial_directories: BTreeSet<Hash>,
    /// And of the entries that had vanished.
    removed: BTreeSet<Hash>,
    survey: Survey,
    has_changes: bool,
    /// Whether the visited entries may differ from the copy's.
    is_doubtful: bool,
}

impl Cloner {
    /// Opens both directories. `target` must be empty, and outside `source`. `saved` is that of the latest snapshot.
    pub fn new(source: &Path, target: &Path, method: Method, saved: Arc<Manifest>) -> Result<Cloner, Error> {
        Ok(Cloner {
            source: open_root(source)?,
            target: open_empty_root(target)?,
            method,
            saved,
            records: Vec::new(),
            stamps: Vec::new(),
            hot: HotEntries::default(),
            survey: Survey::default(),
            unconfirmed: None,
        })
    }

    /// Copies what has changed since the previous pass. Returns whether that was nothing, so that the copy is of one instant.
    /// The copy is not synced.
    pub fn pass(&mut self, stop: &dyn Fn() -> bool) -> Result<bool, Error> {
        if let Some(visited) = self.unconfirmed.take() {
            self.adopt(visited);
        }

        let visited = self.visit(Scope::Everything, stop)?;
        let is_quiet = !visited.has_changes;
        self.adopt(visited);
        Ok(is_quiet)
    }

    /// A pass while the writers are paused, which must follow a [`Self::pass`]. Call [`Self::confirm`] once they run again.
    pub fn pass_while_paused(&mut self, scope: Scope, stop: &dyn Fn() -> bool) -> Result<(), Error> {
        assert!(self.unconfirmed.is_none(), "a live pass comes between two pauses");
        let scope = if self.hot.is_useless { Scope::Everything } else { scope };
        let mut visited = self.visit(scope, stop)?;

        // Some writer may not be paused.
        let guide = (scope == Scope::Hot).then_some(&self.hot);
        let choose = |directory: &Entry| guide?.choose_names(&self.stamps, directory);
        let again = walk_part(self.source.as_fd(), &choose, &mut |_| check(stop));
        visited.is_doubtful |=
            !again.as_ref().is_ok_and(|again| again.fingerprint == visited.survey.fingerprint);
        self.unconfirmed = Some(visited);
        again.map(drop)
    }

    /// Whether the copy is the tree as it was during the pause.
    pub fn confirm(&mut self, stop: &dyn Fn() -> bool) -> Result<bool, Error> {
        let Some(visited) = self.unconfirmed.take() else { return Ok(false) };
        let is_doubtful = visited.is_doubtful;
        let mut unvisited = self.adopt(visited);
        if is_doubtful || unvisited.is_empty() {
            return Ok(!is_doubtful);
        }

        unvisited.sort_unstable();
        let mut unchanged = 0;
        walk(self.source.as_fd(), &mut |step| {
            if let Step::Enter(entry, _) | Step::File(entry) = step {
                unchanged += usize::from(unvisited.binary_search(&entry.status.stamp(entry.path)).is_ok());
            }
            check(stop)
        })?;
        Ok(unchanged == unvisited.len())
    }

    /// Of the source. Its bytes are those of the last pass over everything.
    pub fn survey(&self) -> &Survey {
        &self.survey
    }

    /// How the copy's files relate to the latest snapshot.
    pub fn comparison(&self) -> Comparison {
        let mut comparison = Comparison::default();
        for (_, likeness) in self.records.iter().filter_map(|record| record.file) {
            comparison.add(likeness);
        }
        comparison
    }

    /// That of a snapshot of the copy.
    pub fn manifest(&self) -> Manifest {
        let files = self.records.iter().filter_map(|record| Some([record.file?.0, record.stamp]));
        Manifest::of_copy(files.collect())
    }

    /// Moves the copy's deceptive files into the empty directory `place`.
    pub fn hide_deceptive(&self, place: &Path) -> Result<Hidden, Error> {
        let is_deceptive = |record: &&Record| matches!(record.file, Some((_, Likeness::Deceptive)));
        let paths = self.records.iter().filter(is_deceptive).map(|record| record.path).collect();
        Hidden::take(self.target.as_fd(), &paths, place)
    }

    fn visit(&mut self, scope: Scope, stop: &dyn Fn() -> bool) -> Result<Visited> {
        let (records, stamps) = (std::mem::take(&mut self.records), std::mem::take(&mut self.stamps));
        let source = self.source.as_fd();
        let mut cutoff = Cutoff::wait(source)?;
        if self.method != Method::Reflink {
            cutoff = cutoff.with_margin_for_direct_writes();
        }
        // Each file is written back before it is read, which is all that the cutoff needs. For a whole tree, one call is faster.
        let is_first = records.is_empty();
        if is_first {
            write_back(source)?;
        }

        let mut target_index = Index::default();
        let mut sink = Target { applier: Applier::new(self.target.as_fd(), &mut target_index), stop };
        // Only a pass over everything learns hot entries, and only the other kind goes by them.
        let (learned, guide) = match scope {
            Scope::Everything => (Some(&mut self.hot), None),
            Scope::Hot => (None, Some(&self.hot)),
        };
        let mut pass = Pass {
            method: self.method,
            saved: &self.saved,
            stamps: &stamps,
            cutoff,
            is_first,
            output: Output::new(&mut sink),
            hot: learned,
            originals: BTreeMap::new(),
            original_bytes: 0,
            copied_bytes: 0,
            block: Block::default(),
            visited: Visited {
                scope,
                records: Vec::new(),
                partial_directories: BTreeSet::new(),
                removed: BTreeSet::new(),
                survey: Survey::default(),
                has_changes: false,
                is_doubtful: false,
            },
        };

        let choose = |directory: &Entry| guide?.choose_names(&stamps, directory);
        let survey = walk_part(source, &choose, &mut |step| pass.step(step))?;
        let visited = Visited { survey, ..pass.visited };

        (self.records, self.stamps) = (records, stamps);
        Ok(visited)
    }

    /// Makes the records describe the copy after a pass. Returns the stamps of the entries that it has left alone.
    fn adopt(&mut self, visited: Visited) -> Vec<Hash> {
        let Visited { scope, mut records, partial_directories, removed, survey, .. } = visited;
        let mut unvisited = Vec::new();

        if scope == Scope::Everything {
            self.survey = survey;
        } else {
            self.survey.has_holes |= survey.has_holes;
            if self.survey.mounts.is_empty() {
                self.survey.mounts = survey.mounts;
            }

            let paths: BTreeSet<Hash> = records.iter().map(|record| record.path).chain(removed).collect();
            // For each ancestor, whether the copy still has those of its entries that were not visited.
            let mut keeps_entries: Vec<bool> = Vec::new();
            for record in std::mem::take(&mut self.records) {
                keeps_entries.truncate(record.depth.into());
                let is_unvisited = keeps_entries.last() == Some(&true) && !paths.contains(&record.path);
                keeps_entries.push(is_unvisited || partial_directories.contains(&record.path));
                if is_unvisited {
                    unvisited.push(record.stamp);
                    records.push(record);
                }
            }
        }

        self.stamps = records.iter().map(|record| record.stamp).filter(|stamp| *stamp != UNSETTLED).collect();
        self.stamps.sort_unstable();
        self.records = records;
        unvisited
    }
}

fn check(stop: &dyn Fn() -> bool) -> Result<()> {
    if stop() { Err(Error::Stopped) } else { Ok(()) }
}

struct Pass<'a> {
    method: Method,
    saved: &'a Manifest,
    /// Of the entries that the copy has.
    stamps: &'a [Hash],
    cutoff: Cutoff,
    is_first: bool,
    output: Output<'a>,
    hot: Option<&'a mut HotEntries>,
    /// The first path of each inode with several, and whether its copy is a new inode.
    originals: BTreeMap<(u64, u64), (Vec<u8>, bool)>,
    original_bytes: usize,
    copied_bytes: u64,
    block: Block,
    visited: Visited,
}

impl Pass<'_> {
    fn step(&mut self, step: Step) -> Result<()> {
        self.output.sink.check_alive()?;
        match step {
            Step::Enter(entry, listing) => self.enter(entry, listing),
            Step::Leave(entry, directory) => {
                if self.output.must_leave() {
                    self.output.push(Change::Leave(Metadata::of_directory(directory, entry.status)?))?;
                }
                self.output.leave();
                Ok(())
            }
            Step::File(entry) => self.file(entry),
            Step::Gone(name) => self.remove(name),
        }
    }

    fn enter(&mut self, entry: &Entry, listing: &[u8]) -> Result<()> {
        let stamp = entry.status.stamp(entry.path);
        let is_changed = self.stamps.binary_search(&stamp).is_err();
        self.record(entry, stamp, is_changed, None)?;

        self.output.enter(entry.name);
        if is_changed {
            self.output.push(Change::Retain { listing })?;
        } else if self.visited.scope == Scope::Hot {
            self.visited.partial_directories.insert(hash(&[entry.path]));
        }
        Ok(())
    }

    fn remove(&mut self, name: &[u8]) -> Result<()> {
        self.visited.has_changes = true;
        self.visited.removed.insert(hash(&[&self.output.path_of(name)]));
        self.output.push(Change::Remove { name })
    }

    fn file(&mut self, entry: &Entry) -> Result<()> {
        let status = entry.status;
        let mut stamp = status.stamp(entry.path);
        let is_changed = self.stamps.binary_search(&stamp).is_err();
        let file = look(entry).map(|look| (look, self.saved.compare(entry, look, stamp)));

        if status.has_links()
            && let Some((original, is_new)) = self.originals.get(&status.identity)
        {
            if is_changed || *is_new {
                self.output.push(Change::Link { name: entry.name, original })?;
            }
        } else {
            let is_saved = matches!(file, Some((_, Likeness::Saved)));
            let is_placeholder = self.method != Method::Reflink && is_saved && !status.has_links();
            if let Method::Copy { max_bytes } = self.method
                && !is_placeholder
            {
                self.copied_bytes = self.copied_bytes.saturating_add(status.allocated);
                if self.copied_bytes > max_bytes {
                    return Err(Error::TooMuchToCopy(max_bytes));
                }
            }

            if is_changed {
                let Some(handle) = entry.handle()? else { return self.remove(entry.name) };
                self.copy(entry, handle.as_fd(), is_placeholder)?;
            }
            if status.has_links() {
                self.original_bytes += entry.path.len() + size_of::<Record>();
                Limit::HardLinks.check(self.original_bytes)?;
                self.originals.insert(status.identity, (entry.path.to_vec(), is_changed));
            }
        }

        // Its other names may not be visited. The next pass over everything links them again.
        if self.visited.scope == Scope::Hot
            && status.has_links()
            && (is_changed || self.originals[&status.identity].1)
        {
            self.visited.is_doubtful = true;
            stamp = UNSETTLED;
        }
        self.record(entry, stamp, is_changed, file)
    }

    fn copy(&mut self, entry: &Entry, handle: BorrowedFd, is_placeholder: bool) -> Result<()> {
        let Entry { name, status, .. } = *entry;
        if status.kind() != FileType::RegularFile {
            let (target, metadata) = (entry.link_target(handle)?, Metadata::read(handle, status)?);
            return self.output.push(Change::Special { name, target: &target, metadata });
        }

        let file = reopen(handle, OFlags::RDONLY)?;
        let size = if self.method == Method::Reflink { 0 } else { status.size };
        self.output.push(Change::Open { name, size, is_patch: false })?;
        match self.method {
            Method::Reflink => self.output.push(Change::Reflink(&file))?,
            Method::Copy { .. } if is_placeholder => {}
            Method::Copy { .. } => self.copy_blocks(&file, size)?,
        }
        self.output.push(Change::Close(Metadata::read(file.as_fd(), status)?))
    }

    fn copy_blocks(&mut self, file: &File, size: u64) -> Result<()> {
        // A reflink does this by itself.
        if !self.is_first {
            rustix::fs::fdatasync(file).action("sync")?;
        }

        let mut reader = BlockReader::new(file, size);
        while let Some(offset) = reader.next_offset()? {
            self.output.sink.check_alive()?;
            reader.read(offset, &mut self.block)?;
            for part in &self.block.data {
                let bytes = &self.block.bytes[part.clone()];
                self.output.push(Change::Write { offset: offset + part.start as u64, bytes })?;
            }
        }
        Ok(())
    }

    fn record(
        &mut self,
        entry: &Entry,
        stamp: Hash,
        is_changed: bool,
        file: Option<(Hash, Likeness)>,
    ) -> Result<()> {
        // An unchanged entry was settled in an earlier pass.
        let is_settled = !is_changed || self.cutoff.is_settled(entry.status);
        if let Some(hot) = &mut self.hot
            && (!is_settled || (is_changed && !self.is_first))
        {
            hot.add(entry);
        }
        self.visited.has_changes |= is_changed;

        let stamp = if is_settled { stamp } else { UNSETTLED };
        let depth = self.output.depth() as u16;
        self.visited.records.push(Record { path: hash(&[entry.path]), stamp, depth, file });
        Limit::Entries.check(self.visited.records.len())
    }
}

struct Target<'a> {
    applier: Applier<'a>,
    stop: &'a dyn Fn() -> bool,
}

impl Sink for Target<'_> {
    fn push(&mut self, change: Change) -> Result<(), Error> {
        self.applier.apply(change)
    }

    fn check_alive(&mut self) -> Result<(), Error> {
        check(self.stop)
    }
}
