//! A simulated disk for tests. At a power loss each unsynced sector is kept, lost or torn, according to a seed. It can
//! also be full, or fail a chosen operation.
//!
//! It is stricter than common file systems (a synced file may vanish if its directory was not synced), but renames are
//! atomic. It knows nothing of the store's files.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use offload::Mutex;

use crate::cipher::Random;
use crate::disk::{Disk, DiskFile, DiskLock, LockError};

const SECTOR: usize = 512;

/// A kind of write operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Creating or emptying a file.
    Create,
    /// Writing into a file.
    Write,
    /// Changing its length.
    SetLength,
    /// Making it durable.
    Sync,
    /// Renaming it.
    Rename,
    /// Removing it.
    Remove,
    /// Making the directory durable.
    SyncDirectory,
}

/// A simulated disk. Clones share it.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

struct State {
    files: BTreeMap<u64, Contents>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    /// Changes to names since the directory was last synced.
    pending: Vec<NameChange>,
    next_file: u64,
    rng: SplitMix64,
    is_powered_off: bool,
    locked: bool,
    operations_left: Option<u64>,
    operations: u64,
    capacity: Option<u64>,
    faults: Vec<(Operation, io::ErrorKind)>,
}

enum NameChange {
    Set(String, u64),
    Move { from: String, to: String, file: u64 },
    Remove(String),
}

#[derive(Clone, Default)]
struct Contents {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors in which the two may differ.
    dirty: BTreeSet<usize>,
    /// Sectors that a failed sync left behind. As on Linux, a later sync does not write them but succeeds.
    forgotten: BTreeSet<usize>,
}

impl SimDisk {
    /// An empty disk.
    pub fn new(seed: u64) -> SimDisk {
        SimDisk::holding(seed, BTreeMap::new())
    }

    /// A disk that durably holds these files.
    pub fn holding(seed: u64, files: BTreeMap<String, Vec<u8>>) -> SimDisk {
        let mut state = State::empty(SplitMix64(seed));
        for (name, bytes) in files {
            let id =
                state.new_file(Contents { current: bytes.clone(), durable: bytes, ..Contents::default() });
            state.names.insert(name, id);
        }
        state.durable_names = state.names.clone();
        SimDisk { state: Arc::new(Mutex::new(state)) }
    }

    /// The files as a program sees them now.
    pub fn files(&self) -> BTreeMap<String, Vec<u8>> {
        let state = self.state.lock();
        state.names.iter().map(|(name, id)| (name.clone(), state.files[id].current.clone())).collect()
    }

    /// Cuts the power, so that this handle fails from now on. Returns the disk after the reboot.
    pub fn lose_power(&self) -> SimDisk {
        let mut state = self.state.lock();
        state.is_powered_off = true;

        let mut names = state.durable_names.clone();
        for change in std::mem::take(&mut state.pending) {
            if state.rng.below(2) == 0 {
                change.apply(&mut names);
            }
        }

        let mut files = BTreeMap::new();
        for (name, id) in names {
            let State { files: all, rng, .. } = &mut *state;
            files.insert(name, all[&id].after_power_loss(rng));
        }
        SimDisk { state: Arc::new(Mutex::new(state.successor(files))) }
    }

    /// Simulates a process crash: this handle fails from now on, and the page cache survives.
    pub fn kill(&self) -> SimDisk {
        let mut state = self.state.lock();
        state.is_powered_off = true;

        let mut next = State::empty(SplitMix64(state.rng.next()));
        next.files = state.files.clone();
        next.names = state.names.clone();
        next.durable_names = state.durable_names.clone();
        next.pending = std::mem::take(&mut state.pending);
        next.next_file = state.next_file;
        next.capacity = state.capacity;
        SimDisk { state: Arc::new(Mutex::new(next)) }
    }

    /// Cuts the power during the write that follows this many more. [`lose_power`](SimDisk::lose_power) then reboots.
    pub fn cut_power_after(&self, operations: u64) {
        self.state.lock().operations_left = Some(operations);
    }

    /// The number of write operations so far.
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// Sets the capacity in bytes.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity = bytes;
    }

    /// How many bytes the files hold.
    pub fn used(&self) -> u64 {
        self.state.lock().used()
    }

    /// Fails the next operation of this kind. A failing write is partly applied.
    pub fn fail_next(&self, operation: Operation, kind: io::ErrorKind) {
        self.state.lock().faults.push((operation, kind));
    }
}

/// Seeded bytes for [`Options::random`](crate::Options). Never use them for a real store.
pub fn seeded_random(seed: u64) -> Random {
    let rng = Mutex::new(SplitMix64(seed ^ 0x5eed));
    Arc::new(move |buffer: &mut [u8]| {
        let mut rng = rng.lock();
        rng.fill(buffer);
        Ok(())
    })
}

impl State {
    fn empty(rng: SplitMix64) -> State {
        State {
            files: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            pending: Vec::new(),
            next_file: 0,
            rng,
            is_powered_off: false,
            locked: false,
            operations_left: None,
            operations: 0,
            capacity: None,
            faults: Vec::new(),
        }
    }

    /// The disk after a restart, with these files and no unsynced writes.
    fn successor(&mut self, files: BTreeMap<String, Vec<u8>>) -> State {
        let disk = SimDisk::holding(self.rng.next(), files);
        let mut state = disk.state.lock();
        state.capacity = self.capacity;
        std::mem::replace(&mut *state, State::empty(SplitMix64(0)))
    }

    fn new_file(&mut self, contents: Contents) -> u64 {
        self.next_file += 1;
        self.files.insert(self.next_file, contents);
        self.next_file
    }

    fn used(&self) -> u64 {
        self.names.values().map(|id| self.files[id].current.len() as u64).sum()
    }

    fn check_power(&self) -> io::Result<()> {
        if self.is_powered_off { Err(io::Error::other("the power is off")) } else { Ok(()) }
    }

    /// Counts an operation, and fails it if a fault is due.
    fn begin_operation(&mut self, operation: Operation) -> io::Result<()> {
        self.check_power()?;
        self.operations += 1;

        if let Some(left) = &mut self.operations_left {
            if *left == 0 {
                self.is_powered_off = true;
                return self.check_power();
            }
            *left -= 1;
        }

        let Some(position) = self.faults.iter().position(|(planned, _)| *planned == operation) else {
            return Ok(());
        };
        let (_, kind) = self.faults.remove(position);
        Err(io::Error::new(kind, "simulated"))
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.pending.push(change);
    }

    fn file(&self, name: &str) -> io::Result<u64> {
        self.names.get(name).copied().ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, name.to_owned()))
    }

    fn contents(&mut self, id: u64) -> &mut Contents {
        self.files.entry(id).or_default()
    }

    fn write(&mut self, id: u64, bytes: &[u8], offset: usize) -> io::Result<()> {
        if let Err(error) = self.begin_operation(Operation::Write) {
            let written = usize::try_from(self.rng.below(bytes.len() as u64 + 1)).unwrap_or(0);
            self.contents(id).write(&bytes[..written], offset);
            return Err(error);
        }

        let length = self.contents(id).current.len();
        let free = self.capacity.map_or(usize::MAX, |capacity| {
            usize::try_from(capacity.saturating_sub(self.used())).unwrap_or(usize::MAX)
        });
        let fits = length.saturating_add(free).saturating_sub(offset).min(bytes.len());
        self.contents(id).write(&bytes[..fits], offset);
        if fits < bytes.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            NameChange::Set(name, file) => {
                names.insert(name.clone(), *file);
            }
            NameChange::Move { from, to, file } => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
            NameChange::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

impl Contents {
    fn write(&mut self, bytes: &[u8], offset: usize) {
        if bytes.is_empty() {
            return;
        }

        let end = offset + bytes.len();
        if self.current.len() < end {
            self.resize(end);
        }
        self.current[offset..end].copy_from_slice(bytes);
        self.mark_dirty(offset / SECTOR..(end - 1) / SECTOR + 1);
    }

    fn resize(&mut self, length: usize) {
        let touched = self.current.len().min(length)..self.current.len().max(length);
        self.current.resize(length, 0);
        self.mark_dirty(touched.start / SECTOR..touched.end.div_ceil(SECTOR));
    }

    fn mark_dirty(&mut self, sectors: std::ops::Range<usize>) {
        for sector in sectors {
            self.forgotten.remove(&sector);
            self.dirty.insert(sector);
        }
    }

    fn fail_to_sync(&mut self) {
        self.forgotten.append(&mut self.dirty);
    }

    fn sync(&mut self) {
        self.durable.resize(self.current.len(), 0);
        for sector in std::mem::take(&mut self.dirty) {
            let range = sector_range(sector, self.current.len());
            self.durable[range.clone()].copy_from_slice(&self.current[range]);
        }
    }

    /// The contents that survive a power loss.
    fn after_power_loss(&self, rng: &mut SplitMix64) -> Vec<u8> {
        let length = if rng.below(2) == 0 { self.current.len() } else { self.durable.len() };
        let mut bytes = self.durable.clone();
        bytes.resize(length, 0);

        // Sometimes all unsynced sectors of a file are lost, or none.
        let common_fate = match rng.below(4) {
            0 => Some(SectorFate::Lost),
            1 => Some(SectorFate::Kept),
            _ => None,
        };

        for sector in self.dirty.union(&self.forgotten) {
            let range = sector_range(*sector, bytes.len().min(self.current.len()));
            match common_fate.unwrap_or_else(|| SectorFate::random(rng)) {
                SectorFate::Lost => {}
                SectorFate::Kept => bytes[range.clone()].copy_from_slice(&self.current[range]),
                SectorFate::Torn => {
                    let torn = usize::try_from(rng.below(range.len() as u64 + 1)).unwrap_or(0);
                    let start = range.start;
                    let end = range.end;
                    bytes[start..start + torn].copy_from_slice(&self.current[start..start + torn]);
                    if rng.below(4) == 0 {
                        rng.fill(&mut bytes[start + torn..end]);
                    }
                }
            }
        }
        bytes
    }
}

/// What a power loss does to an unsynced sector.
#[derive(Clone, Copy)]
enum SectorFate {
    Lost,
    Kept,
    Torn,
}

impl SectorFate {
    fn random(rng: &mut SplitMix64) -> SectorFate {
        match rng.below(4) {
            0 => SectorFate::Lost,
            1 | 2 => SectorFate::Kept,
            _ => SectorFate::Torn,
        }
    }
}

fn sector_range(sector: usize, length: usize) -> std::ops::Range<usize> {
    let start = (sector * SECTOR).min(length);
    start..(start + SECTOR).min(length)
}

impl Disk for SimDisk {
    fn describe(&self, name: &str) -> String {
        format!("simulated/{name}")
    }

    fn lock(&self) -> Result<Box<dyn DiskLock>, LockError> {
        let mut state = self.state.lock();
        state.check_power().map_err(LockError::Io)?;
        if std::mem::replace(&mut state.locked, true) {
            return Err(LockError::Held(String::new()));
        }
        Ok(Box::new(SimLock { disk: self.clone() }))
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.state.lock();
        state.check_power()?;
        Ok(state.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let state = self.state.lock();
        state.check_power()?;
        Ok(Box::new(SimFile { disk: self.clone(), id: state.file(name)? }))
    }

    fn create(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.begin_operation(Operation::Create)?;

        let id = match state.names.get(name) {
            Some(id) => *id,
            None => {
                let id = state.new_file(Contents::default());
                state.change_name(NameChange::Set(name.to_owned(), id));
                id
            }
        };
        state.contents(id).resize(0);
        Ok(Box::new(SimFile { disk: self.clone(), id }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_operation(Operation::Rename)?;
        let file = state.file(from)?;
        state.change_name(NameChange::Move { from: from.to_owned(), to: to.to_owned(), file });
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_operation(Operation::Remove)?;
        state.file(name)?;
        state.change_name(NameChange::Remove(name.to_owned()));
        Ok(())
    }

    fn sync_directory(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        state.begin_operation(Operation::SyncDirectory)?;
        state.durable_names = state.names.clone();
        state.pending.clear();

        // Unlinked files are dropped; an open handle to one sees it as empty.
        let State { files, names, .. } = &mut *state;
        let named: BTreeSet<u64> = names.values().copied().collect();
        files.retain(|id, _| named.contains(id));
        Ok(())
    }
}

struct SimLock {
    disk: SimDisk,
}

impl DiskLock for SimLock {}

impl Drop for SimLock {
    fn drop(&mut self) {
        self.disk.state.lock().locked = false;
    }
}

struct SimFile {
    disk: SimDisk,
    id: u64,
}

impl DiskFile for SimFile {
    fn len(&self) -> io::Result<u64> {
        let mut state = self.disk.state.lock();
        state.check_power()?;
        Ok(state.contents(self.id).current.len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        state.check_power()?;

        let begin = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = state
            .contents(self.id)
            .current
            .get(begin..begin.saturating_add(buffer.len()))
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(bytes);
        Ok(())
    }

    fn write_all_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let offset = usize::try_from(offset).map_err(io::Error::other)?;
        self.disk.state.lock().write(self.id, bytes, offset)
    }

    fn set_len(&mut self, length: u64) -> io::Result<()> {
        let length = usize::try_from(length).map_err(io::Error::other)?;
        let mut state = self.disk.state.lock();
        state.begin_operation(Operation::SetLength)?;
        state.contents(self.id).resize(length);
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let mut state = self.disk.state.lock();
        let result = state.begin_operation(Operation::Sync);
        let contents = state.contents(self.id);
        if result.is_ok() {
            contents.sync()
        } else {
            contents.fail_to_sync()
        }
        result
    }
}

/// A splitmix64 generator, so that a seed gives the same results in every version.
#[derive(Clone)]
struct SplitMix64(u64);

impl SplitMix64 {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    fn fill(&mut self, buffer: &mut [u8]) {
        for piece in buffer.chunks_mut(8) {
            let bytes = self.next().to_le_bytes();
            piece.copy_from_slice(&bytes[..piece.len()]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_was_synced_is_sure_to_survive() {
        let mut kept = 0;
        let mut lost = 0;
        let mut torn = 0;
        for seed in 0..200 {
            let disk = SimDisk::new(seed);
            let mut file = disk.create("a").expect("created");
            file.write_all_at(&[1; 2048], 0).expect("written");
            file.sync().expect("synced");
            disk.sync_directory().expect("synced");
            file.write_all_at(&[2; 1024], 512).expect("written");
            disk.create("b").expect("created");
            let after = disk.lose_power();
            assert!(file.sync().is_err() && disk.list().is_err(), "the power is off");
            let bytes = &after.files()["a"];
            assert_eq!((&bytes[..512], &bytes[1536..]), (&[1; 512][..], &[1; 512][..]));
            match &bytes[512..1536] {
                all if all == [2; 1024] => kept += 1,
                none if none == [1; 1024] => lost += 1,
                _ => torn += 1,
            }
        }
        assert!(kept > 20 && lost > 20 && torn > 20, "{kept} kept, {lost} lost, {torn} torn");
    }

    #[test]
    fn names_are_durable_after_the_directory_is() {
        let mut outcomes = BTreeSet::new();
        for seed in 0..50 {
            let disk = SimDisk::new(seed);
            let mut file = disk.create("a.tmp").expect("created");
            file.write_all_at(b"x", 0).expect("written");
            file.sync().expect("synced");
            disk.sync_directory().expect("synced");
            disk.rename("a.tmp", "a").expect("renamed");
            let names: Vec<String> = disk.lose_power().files().into_keys().collect();
            outcomes.insert(names);
        }
        assert_eq!(outcomes, BTreeSet::from([vec!["a".to_owned()], vec!["a.tmp".to_owned()]]));
    }

    #[test]
    fn a_full_disk_takes_what_fits_and_overwrites_for_free() {
        let disk = SimDisk::new(1);
        disk.set_capacity(Some(1000));
        let mut file = disk.create("a").expect("created");
        let error = file.write_all_at(&[1; 1500], 0).expect_err("full");
        assert_eq!((error.kind(), disk.used()), (io::ErrorKind::StorageFull, 1000));
        file.write_all_at(&[2; 1000], 0).expect("overwritten");
    }

    #[test]
    fn a_killed_program_leaves_everything_to_the_system() {
        let disk = SimDisk::new(1);
        disk.create("a").expect("created").write_all_at(b"unsynced", 0).expect("written");
        let after = disk.kill();
        assert!(disk.list().is_err());
        assert_eq!(after.files()["a"], b"unsynced");
    }
}
