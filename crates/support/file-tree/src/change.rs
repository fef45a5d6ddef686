//! The steps that bring a copy up to date.

use std::fs::File;

use crate::error::Result;
use crate::metadata::Metadata;

/// A name is one entry of the directory that was entered last. Creating an entry replaces whatever has its name.
pub(crate) enum Change<'a> {
    /// Enters a directory, and creates it if necessary. A pass starts with the root, whose name is empty.
    Enter {
        name: &'a [u8],
    },
    /// Removes the entries that are not in this sorted listing.
    Retain {
        listing: &'a [u8],
    },
    /// Leaving the root ends the pass.
    Leave(Metadata),
    Remove {
        name: &'a [u8],
    },
    /// A hard link to a path from the root.
    Link {
        name: &'a [u8],
        original: &'a [u8],
    },
    /// A symlink, FIFO, socket or device.
    Special {
        name: &'a [u8],
        target: &'a [u8],
        metadata: Metadata,
    },
    /// Starts a new regular file, or patches the existing one.
    Open {
        name: &'a [u8],
        size: u64,
        is_patch: bool,
    },
    Write {
        offset: u64,
        bytes: &'a [u8],
    },
    /// Makes one block a hole.
    Clear {
        offset: u64,
    },
    /// Shares a local file's contents.
    Reflink(&'a File),
    Close(Metadata),
}

/// Where a scan's changes go.
pub(crate) trait Sink {
    fn push(&mut self, change: Change) -> Result<()>;

    /// Called for every entry and block, changed or not. An error ends the scan.
    fn check_alive(&mut self) -> Result<()>;
}
