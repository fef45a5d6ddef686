//! Which files a snapshot has, so that a later backup knows which of them need not be read.
//!
//! restic can be told to take a file for unchanged if its path, size and mtime are: its *look*. That proves nothing, since
//! programs set mtimes and rename directories. So a manifest has, for each look, the stamp of the file whose contents were saved.

use rustix::fs::FileType;

use crate::hash::{Hash, hash};
use crate::open::Time;
use crate::walk::Entry;

/// With the number of the format.
const HEADER: &[u8] = b"skiff-manifest 1\n";
/// In place of the stamp of an entry that may change and keep it.
pub(crate) const UNSETTLED: Hash = [0; 16];
pub(crate) const END_OF_TIME: Time = (i64::MAX, 0);

/// The regular files of a snapshot. The default is that of no snapshot.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Manifest {
    /// Looks and stamps, sorted.
    files: Vec<[Hash; 2]>,
    /// The snapshot may have further files, which were read before this time.
    incomplete_until: Option<Time>,
    is_of_copy: bool,
}

/// How a regular file relates to a snapshot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Likeness {
    /// The snapshot has its look and its contents.
    Saved,
    /// The snapshot does not have its look.
    Different,
    /// The snapshot may have its look with other contents.
    Deceptive,
}

/// How a tree's regular files relate to a snapshot. Each name of a file counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Comparison {
    /// All regular files.
    pub files: u64,
    /// Those whose contents the snapshot has, with the same path, size and mtime.
    pub saved: u64,
    /// Those that may have changed although their path, size and mtime have not.
    pub deceptive: u64,
}

impl Comparison {
    pub(crate) fn add(&mut self, likeness: Likeness) {
        self.files += 1;
        self.saved += u64::from(likeness == Likeness::Saved);
        self.deceptive += u64::from(likeness == Likeness::Deceptive);
    }
}

/// `None` unless it is a regular file.
pub(crate) fn look(entry: &Entry) -> Option<Hash> {
    let status = entry.status;
    let numbers = [status.size, status.mtime.0 as u64, status.mtime.1.into()];
    let is_file = status.kind() == FileType::RegularFile;
    is_file.then(|| hash(&[entry.path, numbers.map(u64::to_le_bytes).as_flattened()]))
}

impl Manifest {
    pub(crate) fn of_tree(mut files: Vec<[Hash; 2]>, incomplete_until: Option<Time>) -> Manifest {
        files.sort_unstable();
        files.shrink_to_fit();
        Manifest { files, incomplete_until, is_of_copy: false }
    }

    pub(crate) fn of_copy(files: Vec<[Hash; 2]>) -> Manifest {
        Manifest { is_of_copy: true, ..Manifest::of_tree(files, None) }
    }

    /// Whether the snapshot has the inode numbers and ctimes of a copy, and not those of the tree.
    pub fn is_of_copy(&self) -> bool {
        self.is_of_copy
    }

    pub(crate) fn compare(&self, entry: &Entry, look: Hash, stamp: Hash) -> Likeness {
        if let Ok(position) = self.files.binary_search_by(|file| file[0].cmp(&look)) {
            return if self.files[position][1] == stamp { Likeness::Saved } else { Likeness::Deceptive };
        }

        // The kernel gives a write one time for both. No file can have had that mtime earlier.
        let status = entry.status;
        match self.incomplete_until {
            Some(until) if status.mtime <= until || status.mtime != status.ctime => Likeness::Deceptive,
            _ => Likeness::Different,
        }
    }

    /// A header, two flags, 32 bytes for each file, and a checksum.
    pub fn encode(&self) -> Vec<u8> {
        let flags = [self.incomplete_until.is_some(), self.is_of_copy].map(u8::from);
        let mut bytes = [HEADER, &flags, self.files.as_flattened().as_flattened()].concat();
        bytes.extend(hash(&[&bytes]));
        bytes
    }

    /// `None` if the bytes are damaged, or have another format.
    pub fn decode(bytes: &[u8]) -> Option<Manifest> {
        let (body, checksum) = bytes.split_last_chunk()?;
        if hash(&[body]) != *checksum {
            return None;
        }

        let ([is_incomplete, is_of_copy], files) = body.strip_prefix(HEADER)?.split_first_chunk()?;
        Some(Manifest {
            files: files.as_chunks().0.as_chunks().0.to_vec(),
            incomplete_until: (*is_incomplete != 0).then_some(END_OF_TIME),
            is_of_copy: *is_of_copy != 0,
        })
    }
}
