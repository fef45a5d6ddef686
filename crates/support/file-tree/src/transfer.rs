//! Moving a tree through a one-way stream, in passes.

use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use crate::apply::Applier;
use crate::change::{Change, Sink};
use crate::error::Error;
use crate::open::{open_empty_root, open_root};
use crate::scan::{Index, scan};
use crate::settle::{Cutoff, write_back};
use crate::wire::{Encoder, read_frame, read_header};

/// What a [`Sender`] found in one pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pass {
    /// A hex digest of contents and metadata. If the tree did not change during the pass, the receiver's is the same.
    pub digest: String,
    /// As in [`Survey`](crate::Survey).
    pub fingerprint: String,
    /// The length of the pass in the stream.
    pub sent_bytes: u64,
    /// Allocated bytes of the whole tree.
    pub bytes: u64,
    /// Entries of the whole tree, other than directories.
    pub files: u64,
    /// As in [`Survey`](crate::Survey).
    pub mounts: Vec<PathBuf>,
}

/// Sends a tree that may be in use.
pub struct Sender {
    root: OwnedFd,
    index: Index,
}

impl Sender {
    /// Opens the tree.
    pub fn new(root: &Path) -> Result<Sender, Error> {
        Ok(Sender { root: open_root(root)?, index: Index::default() })
    }

    /// Writes and flushes what has changed since the previous pass. The first pass has everything, as does one after an
    /// error. A changed file is read in full, but of a large one only the changed blocks are sent.
    pub fn send_pass(&mut self, out: &mut dyn Write) -> Result<Pass, Error> {
        let previous = std::mem::take(&mut self.index);
        let root = self.root.as_fd();
        let mut encoder = Encoder::start(out, previous.passes)?;

        let cutoff = Cutoff::wait(root)?.with_margin_for_direct_writes();
        write_back(root)?;
        let scanned = scan(root, previous, cutoff, &mut encoder)?;
        let sent_bytes = encoder.finish()?;

        self.index = scanned.index;
        Ok(Pass {
            digest: scanned.digest,
            fingerprint: scanned.survey.fingerprint,
            sent_bytes,
            bytes: scanned.survey.bytes,
            files: scanned.files,
            mounts: scanned.survey.mounts,
        })
    }
}

/// Builds a copy from a [`Sender`]'s passes.
pub struct Receiver {
    root: OwnedFd,
    index: Index,
}

impl Receiver {
    /// Opens an empty directory. Nobody else may be able to reach it: a sender can create devices and setuid files.
    pub fn new(root: &Path) -> Result<Receiver, Error> {
        Ok(Receiver { root: open_empty_root(root)?, index: Index::default() })
    }

    /// Applies one pass and reads no further. Syncs the file system, reads back what has changed, and returns the digest
    /// to compare with [`Pass::digest`]. After an error, only a pass that has everything is accepted.
    pub fn receive_pass(&mut self, input: &mut dyn Read) -> Result<String, Error> {
        let mut index = std::mem::take(&mut self.index);
        let root = self.root.as_fd();
        match read_header(input)? {
            0 => index = Index::default(),
            earlier_passes if earlier_passes == index.passes => {}
            _ => return Err(Error::invalid("a pass is missing or repeated").at(b"")),
        }
        apply_pass(input, Applier::new(root, &mut index)).map_err(|error| error.at(b""))?;

        let cutoff = Cutoff::wait(root)?.without_mapped_writes();
        write_back(root)?;
        let scanned = scan(root, index, cutoff, &mut Discard)?;
        self.index = scanned.index;
        Ok(scanned.digest)
    }
}

fn apply_pass(input: &mut dyn Read, mut applier: Applier) -> Result<(), Error> {
    let mut buffer = Vec::new();
    while !applier.is_finished() {
        let mut frame = read_frame(input, &mut buffer)?;
        while let Some(change) = frame.next_change()? {
            applier.apply(change)?;
        }
    }
    Ok(())
}

/// For a scan of which only the digest matters.
struct Discard;

impl Sink for Discard {
    fn push(&mut self, _: Change) -> Result<(), Error> {
        Ok(())
    }

    fn check_alive(&mut self) -> Result<(), Error> {
        Ok(())
    }
}
