//! Unpacks a layer into a directory for overlayfs.
//!
//! Nothing is written outside it. An entry's parent is resolved as if the directory were the root, the kernel confirms that
//! the result is beneath it and has no symlink, and the last name is never followed. Nobody else writes there meanwhile.

mod attributes;
mod copy;
mod overlay;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Once;

use rustix::fs::{CWD, FileType, Mode, OFlags, ResolveFlags, Timespec};
use rustix::io::Errno;

pub use self::copy::copy_tree;
pub(crate) use self::overlay::lacks_real_root;
use self::overlay::{Found, metadata_if_present};
use crate::error::invalid_data;
use crate::tar_reader::{Attributes, Entry, Kind, TarReader};

const WHITEOUT_PREFIX: &[u8] = b".wh.";
const OPAQUE_MARKER: &str = ".wh..wh..opq";
const DEFAULT_DIRECTORY_MODE: u32 = 0o755;
/// The limit on the memory for the list of a layer's directories.
const MAX_DIRECTORY_LIST_BYTES: usize = 128 << 20;

/// Creates `directory` from an uncompressed tar. `lower_layers` start with the top, and are only read.
pub fn unpack_layer(tar: &mut dyn Read, directory: &Path, lower_layers: &[PathBuf]) -> io::Result<()> {
    fs::create_dir(directory)?;
    host::files::set_mode(directory, DEFAULT_DIRECTORY_MODE)?;
    let mut unpacker = Unpacker {
        root: directory,
        root_descriptor: File::open(directory)?,
        stack: [&[directory.to_owned()], lower_layers].concat(),
        last_parent: None,
        directory_times: Vec::new(),
        directory_list_bytes: 0,
    };

    let mut reader = TarReader::new(tar);
    while let Some(entry) = reader.next_entry()? {
        let added = unpacker.add_entry(&entry, &mut reader);
        added.map_err(|error| io::Error::new(error.kind(), format!("{:?}: {error}", entry.path)))?;
    }
    unpacker.restore_directory_times()
}

struct Unpacker<'a> {
    root: &'a Path,
    root_descriptor: File,
    /// This layer, and then those below it.
    stack: Vec<PathBuf>,
    /// Most entries have the parent of the one before.
    last_parent: Option<Parent>,
    /// Set at the end, because each new entry changes its directory's time.
    directory_times: Vec<DirectoryTime>,
    directory_list_bytes: usize,
}

struct Parent {
    in_archive: PathBuf,
    resolved: PathBuf,
}

struct DirectoryTime {
    relative: PathBuf,
    modified: Timespec,
}

impl Unpacker<'_> {
    fn add_entry(&mut self, entry: &Entry, reader: &mut TarReader<'_>) -> io::Result<()> {
        // As in containerd, a layer cannot change the root directory itself.
        let (Some(parent), Some(name)) = (entry.path.parent(), entry.path.file_name()) else { return Ok(()) };
        let parent = self.prepare_parent(parent)?;

        if name == OPAQUE_MARKER {
            return overlay::set_opaque(&self.root.join(parent));
        }
        if let Some(hidden) = name.as_bytes().strip_prefix(WHITEOUT_PREFIX) {
            if matches!(hidden, b"" | b"." | b"..") {
                return Err(invalid_data("invalid whiteout name"));
            }
            return self.add_whiteout(&parent.join(OsStr::from_bytes(hidden)));
        }

        let relative = parent.join(name);
        match &entry.kind {
            Kind::Directory => return self.add_directory(&relative, &entry.attributes),
            Kind::HardLink(target) => return self.add_hard_link(&relative, target),
            Kind::File => reader.append_content_to(&File::create_new(self.vacate(&relative)?)?.into())?,
            Kind::Symlink(target) => std::os::unix::fs::symlink(target, self.vacate(&relative)?)?,
            Kind::Fifo => create_node(&self.vacate(&relative)?, FileType::Fifo, 0)?,
            Kind::CharacterDevice(_) | Kind::BlockDevice(_) if lacks_real_root() => {
                static WARNING: Once = Once::new();
                WARNING.call_once(|| {
                    tracing::warn!("leaving out the device nodes of images in a user namespace")
                });
                return Ok(());
            }
            Kind::CharacterDevice(device) => {
                create_node(&self.vacate(&relative)?, FileType::CharacterDevice, *device)?
            }
            Kind::BlockDevice(device) => {
                create_node(&self.vacate(&relative)?, FileType::BlockDevice, *device)?
            }
        }
        attributes::apply(&self.root.join(relative), &entry.kind, &entry.attributes)
    }

    /// Resolves and creates the directory of an entry. As in containerd, only this layer's symlinks are followed: one of
    /// a lower layer is covered by a directory.
    fn prepare_parent(&mut self, in_archive: &Path) -> io::Result<PathBuf> {
        if let Some(parent) = &self.last_parent
            && parent.in_archive == in_archive
        {
            return Ok(parent.resolved.clone());
        }

        let mut resolved = in_archive.to_owned();
        if self.open_directory(&resolved).is_err() {
            resolved = overlay::resolve(&self.stack[..1], in_archive)?;
            self.create_implicit_directories(&resolved)?;
            self.open_directory(&resolved)?;
        }
        self.last_parent = Some(Parent { in_archive: in_archive.to_owned(), resolved: resolved.clone() });
        Ok(resolved)
    }

    fn open_directory(&self, relative: &Path) -> Result<OwnedFd, Errno> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let confinement = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        rustix::fs::openat2(
            &self.root_descriptor,
            Path::new(".").join(relative),
            flags,
            Mode::empty(),
            confinement,
        )
    }

    fn create_implicit_directories(&mut self, resolved: &Path) -> io::Result<()> {
        let mut relative = PathBuf::new();
        for name in resolved {
            relative.push(name);
            match metadata_if_present(&self.root.join(&relative))? {
                Some(existing) if existing.is_dir() => {}
                Some(existing) if !overlay::is_whiteout(&existing) => return Err(Errno::NOTDIR.into()),
                _ => self.add_directory(&relative, &self.inherited_attributes(&relative)?)?,
            }
        }
        Ok(())
    }

    /// overlayfs shows the attributes of the topmost directory, so a layer with only `tmp/file` must repeat those of `tmp`.
    fn inherited_attributes(&self, relative: &Path) -> io::Result<Attributes> {
        let lower_layers = &self.stack[1..];
        match overlay::find(lower_layers, &overlay::resolve(lower_layers, relative)?)? {
            Some(lower) if lower.metadata.is_dir() => attributes::read(&lower),
            _ => Ok(Attributes { mode: DEFAULT_DIRECTORY_MODE, ..Attributes::default() }),
        }
    }

    /// Removes what an earlier entry put at a path. Returns the path on the host.
    fn vacate(&mut self, relative: &Path) -> io::Result<PathBuf> {
        let path = self.root.join(relative);
        if metadata_if_present(&path)?.is_some() {
            self.last_parent = None;
            host::files::remove::remove_tree(&path)?;
        }
        Ok(path)
    }

    fn add_directory(&mut self, relative: &Path, attributes: &Attributes) -> io::Result<()> {
        let path = self.root.join(relative);
        match metadata_if_present(&path)? {
            Some(existing) if existing.is_dir() => {}
            // What it replaces hid the lower layers' directory.
            Some(_) => {
                fs::create_dir(self.vacate(relative)?)?;
                overlay::set_opaque(&path)?;
            }
            None => fs::create_dir(&path)?,
        }

        self.directory_list_bytes += size_of::<DirectoryTime>() + relative.as_os_str().len();
        if self.directory_list_bytes > MAX_DIRECTORY_LIST_BYTES {
            return Err(invalid_data("the list of the layer's directories is larger than 128 MiB"));
        }
        self.directory_times
            .push(DirectoryTime { relative: relative.to_owned(), modified: attributes.modified });

        attributes::apply(&path, &Kind::Directory, attributes)
    }

    /// A whiteout applies only to lower layers.
    fn add_whiteout(&self, relative: &Path) -> io::Result<()> {
        let path = self.root.join(relative);
        match overlay::find(&self.stack, relative)? {
            Some(lower) if lower.path != path => create_node(&path, FileType::CharacterDevice, 0),
            Some(own) if own.metadata.is_dir() => overlay::set_opaque(&path),
            // In a directory that only one layer has, overlayfs would list a needless whiteout as a broken file.
            _ => Ok(()),
        }
    }

    fn add_hard_link(&mut self, relative: &Path, target: &Path) -> io::Result<()> {
        let missing =
            || invalid_data(&format!("the hard link's target {target:?} is not a file of the image"));
        let (parent, name) = target.parent().zip(target.file_name()).ok_or_else(missing)?;
        let parent = overlay::resolve(&self.stack, parent)?;
        let target = parent.join(name);
        let found = overlay::find(&self.stack, &target)?
            .filter(|found| !found.metadata.is_dir())
            .ok_or_else(missing)?;

        let own_path = self.root.join(&target);
        if found.path != own_path {
            self.prepare_parent(&parent)?;
            copy_up(&found, &own_path)?;
        }

        // GNU tar writes a file that is named twice as a link to itself.
        if target == relative {
            return Ok(());
        }
        fs::hard_link(own_path, self.vacate(relative)?)
    }

    fn restore_directory_times(&self) -> io::Result<()> {
        for directory in &self.directory_times {
            match self.open_directory(&directory.relative) {
                // A later entry replaced it.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                opened => rustix::fs::futimens(opened?, &attributes::timestamps(directory.modified))?,
            }
        }
        Ok(())
    }
}

/// Copies a lower layer's file. A link to it would change a layer that other images share.
fn copy_up(lower: &Found, path: &Path) -> io::Result<()> {
    if !lower.metadata.is_file() {
        return Err(invalid_data("a hard link into a lower layer must name a regular file"));
    }
    io::copy(&mut File::open(&lower.path)?, &mut File::create_new(path)?)?;
    attributes::apply(path, &Kind::File, &attributes::read(lower)?)
}

fn create_node(path: &Path, file_type: FileType, device: u64) -> io::Result<()> {
    Ok(rustix::fs::mknodat(CWD, path, file_type, Mode::empty(), device)?)
}
