//! The steps that bring a copy up to date.

use std::fs::File;

use crate::error::Result;
use crate::metadata::Metadata;
use crate::open::push_name;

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

/// Has the sink enter a directory only when something in it changes.
pub(crate) struct Output<'a> {
    pub sink: &'a mut dyn Sink,
    /// The name of each directory from the root to the current one.
    directories: Vec<Vec<u8>>,
    /// How many of them the sink has entered.
    entered: usize,
}

impl<'a> Output<'a> {
    pub fn new(sink: &'a mut dyn Sink) -> Output<'a> {
        Output { sink, directories: Vec::new(), entered: 0 }
    }

    pub fn depth(&self) -> usize {
        self.directories.len()
    }

    /// Of an entry of the current directory.
    pub fn path_of(&self, name: &[u8]) -> Vec<u8> {
        let mut path = Vec::new();
        self.directories.iter().for_each(|directory| push_name(&mut path, directory));
        push_name(&mut path, name);
        path
    }

    pub fn enter(&mut self, name: &[u8]) {
        self.directories.push(name.to_vec());
    }

    /// Whether the current directory needs a [`Change::Leave`]. Even a pass without changes enters and leaves the root.
    pub fn must_leave(&self) -> bool {
        self.entered == self.depth() || self.depth() == 1
    }

    pub fn leave(&mut self) {
        self.directories.pop();
        self.entered = self.entered.min(self.depth());
    }

    pub fn push(&mut self, change: Change) -> Result<()> {
        for name in &self.directories[self.entered..] {
            self.sink.push(Change::Enter { name })?;
        }
        self.entered = self.depth();
        self.sink.push(change)
    }
}
