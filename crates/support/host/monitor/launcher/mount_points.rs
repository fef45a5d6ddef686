//! Paths in a container's root while the host's files are still within reach.
//!
//! Images and volumes can hold symbolic links, which another container can change at any moment. So a path is first resolved
//! to one without links. That one is checked, and then opened with links forbidden.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Component, Path, PathBuf};

use super::error::{Context, ensure};
use crate::system::files::{self, FileSystem, O_DIRECTORY, O_NOFOLLOW, O_PATH};

/// As in the kernel.
const MAX_LINKS: usize = 40;
/// Files in /proc that a volume may cover, as lxcfs and CRIU do.
const COVERABLE_IN_PROC: [&str; 10] = [
    "cpuinfo",
    "diskstats",
    "loadavg",
    "meminfo",
    "slabinfo",
    "stat",
    "swaps",
    "sys/crypto/fips_enabled",
    "sys/kernel/ns_last_pid",
    "uptime",
];

/// A kind of file to create.
pub enum NewFile<'a> {
    Regular,
    Link {
        target: &'a Path,
    },
    /// A device or a FIFO, which nobody may open yet.
    Node {
        kind: u32,
        number: u64,
    },
}

/// The directory that becomes the container's `/`. Except for `follow_links`, its methods take paths without links.
pub struct ContainerRoot(File);

impl ContainerRoot {
    pub fn new(path: &Path) -> io::Result<Self> {
        files::open(None, path, O_PATH | O_DIRECTORY | O_NOFOLLOW, 0).map(Self)
    }

    pub fn directory(&self) -> &File {
        &self.0
    }

    /// The kernel refuses a link anywhere in the path, and keeps it inside the root. With `O_NOFOLLOW`, a link at the end is
    /// opened itself.
    fn resolve(&self, path: &Path, flags: i32) -> io::Result<File> {
        let rules = files::RESOLVE_IN_ROOT | files::RESOLVE_NO_SYMLINKS | files::RESOLVE_NO_MAGICLINKS;
        files::open(Some(&self.0), path, flags | O_PATH, rules)
    }

    /// Where `path` leads in the container. Neither it nor the targets of its links need to exist.
    pub fn follow_links(&self, path: &Path) -> io::Result<PathBuf> {
        let mut resolved = PathBuf::from("/");

        // Most paths have no link, which one call shows.
        let is_plain =
            !path.components().any(|component| component == Component::ParentDir) && self.find(path).is_ok();
        if is_plain {
            resolved.extend(path.components().filter(|component| *component != Component::CurDir));
        } else {
            self.walk(&mut resolved, path, &mut 0)?;
        }
        Ok(resolved)
    }

    fn walk(&self, resolved: &mut PathBuf, path: &Path, links_followed: &mut usize) -> io::Result<()> {
        for component in path.components() {
            match component {
                Component::RootDir => *resolved = PathBuf::from("/"),
                Component::ParentDir => {
                    resolved.pop();
                }
                Component::CurDir | Component::Prefix(_) => {}
                Component::Normal(name) => {
                    resolved.push(name);
                    // Any error but "not a link" comes up again when the result is opened.
                    if let Ok(target) = self.read_link(resolved) {
                        *links_followed += 1;
                        ensure(*links_followed <= MAX_LINKS, "too many levels of symbolic links")?;
                        resolved.pop();
                        self.walk(resolved, &target, links_followed)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn read_link(&self, path: &Path) -> io::Result<PathBuf> {
        files::read_link(&self.resolve(path, O_NOFOLLOW)?)
    }

    /// `None` if it does not exist.
    pub fn find(&self, path: &Path) -> io::Result<Option<File>> {
        match self.open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    pub fn open(&self, path: &Path) -> io::Result<File> {
        self.resolve(path, 0)
    }

    /// Opens what is at `path`, or else creates a directory there.
    pub fn ensure_directory(&self, path: &Path) -> io::Result<File> {
        // A loop, since the path may be deep.
        let mut missing = Vec::new();
        let mut ancestor = path;
        let mut directory = loop {
            if let Some(existing) = self.find(ancestor)? {
                break existing;
            }
            missing.push(ancestor);
            ancestor =
                ancestor.parent().ok_or_else(|| io::Error::other("the container's root is missing"))?;
        };

        for path in missing.into_iter().rev() {
            // Another container may be creating it in the same volume.
            unless_taken(files::create_directory(&directory, file_name(path)?, 0o755), path)?;
            directory = self.resolve(path, O_DIRECTORY)?;
        }
        Ok(directory)
    }

    /// Creates a file with its parents. Returns false if the name is taken. None of these calls follows a link of that name.
    pub fn create(&self, path: &Path, file: NewFile<'_>) -> io::Result<bool> {
        let parent = path.parent().ok_or_else(|| io::Error::other("it is the container's root"))?;
        let parent = self.ensure_directory(parent)?;
        let name = file_name(path)?;

        let created = match file {
            NewFile::Regular => files::create_file(&parent, name, 0o644),
            NewFile::Link { target } => files::create_link(&parent, name, target),
            NewFile::Node { kind, number } => files::create_node(&parent, name, kind, number),
        };
        unless_taken(created, path)
    }

    /// Opens or creates the place for a bind mount of `source`.
    pub fn mount_point_for(&self, source: &File, path: &Path) -> io::Result<File> {
        let is_host_proc = path == Path::new("/proc") && FileSystem::of(source)?.magic == files::PROC_MAGIC;
        if !is_host_proc {
            check_destination(path)?;
        }

        if is_directory(source)? {
            return self.ensure_directory(path);
        }
        self.create(path, NewFile::Regular)?;
        self.open(path)
    }
}

/// A mount on the root or in /proc could forge the files through which the container is confined.
pub fn check_destination(path: &Path) -> io::Result<()> {
    ensure(path != Path::new("/"), "a volume cannot be mounted on the container's root")?;
    let Ok(file) = path.strip_prefix("/proc") else { return Ok(()) };

    // /proc/net is a link into the directory of the process.
    let is_coverable = file == Path::new(&format!("{}/net/dev", std::process::id()))
        || COVERABLE_IN_PROC.iter().any(|coverable| file == Path::new(coverable));
    ensure(is_coverable, format_args!("{path:?} cannot be mounted because it is inside /proc"))
}

pub fn is_directory(file: &File) -> io::Result<bool> {
    Ok(file.metadata()?.is_dir())
}

/// Whether `path` was created; false if it existed.
fn unless_taken(created: io::Result<()>, path: &Path) -> io::Result<bool> {
    match created {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        created => created.map(|()| true).context(format_args!("failed to create {path:?}")),
    }
}

fn file_name(path: &Path) -> io::Result<&OsStr> {
    path.file_name().ok_or_else(|| io::Error::other(format!("{path:?} does not end in a name")))
}
