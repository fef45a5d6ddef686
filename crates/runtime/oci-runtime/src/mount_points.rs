//! Paths in a container's root while the host's files are still within reach.
//!
//! Images and volumes can hold symbolic links, which another container can change at any moment. So a path is first resolved
//! to one without links. That one is checked, and then opened with links forbidden.
//!
//! pathrs is not used here. It inspects /proc for every missing file and new directory, which took two thirds of a start's system calls.

use std::ffi::{OsStr, OsString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::fs::{FileType, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags};
use rustix::io::Errno;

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
        kind: FileType,
        number: u64,
    },
}

/// The directory that becomes the container's `/`. Except for `follow_links`, its methods take paths without links.
pub struct ContainerRoot(OwnedFd);

impl ContainerRoot {
    pub fn new(path: &Path) -> Result<Self> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        Ok(Self(rustix::fs::open(path, flags, Mode::empty())?))
    }

    /// The kernel refuses a link anywhere in the path, and keeps it inside the root. With `NOFOLLOW`, a link at the end is
    /// opened itself.
    fn resolve(&self, path: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
        let rules = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        rustix::fs::openat2(&self.0, path, flags | OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), rules)
    }

    /// Where `path` leads in the container. Neither it nor the targets of its links need to exist.
    pub fn follow_links(&self, path: &Path) -> Result<PathBuf> {
        let mut resolved = PathBuf::from("/");

        // Most paths have no link, which one call shows.
        let is_plain = !path.components().any(|component| component == Component::ParentDir)
            && matches!(self.resolve(path, OFlags::empty()), Ok(_) | Err(Errno::NOENT));
        if is_plain {
            resolved.extend(path.components().filter(|component| *component != Component::CurDir));
        } else {
            self.walk(&mut resolved, path, &mut 0)?;
        }
        Ok(resolved)
    }

    fn walk(&self, resolved: &mut PathBuf, path: &Path, links_followed: &mut usize) -> Result<()> {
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
                        ensure!(*links_followed <= MAX_LINKS, "too many levels of symbolic links");
                        resolved.pop();
                        self.walk(resolved, &target, links_followed)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn read_link(&self, path: &Path) -> Result<PathBuf, Errno> {
        let target = rustix::fs::readlinkat(self.resolve(path, OFlags::NOFOLLOW)?, "", Vec::new())?;
        Ok(OsString::from_vec(target.into_bytes()).into())
    }

    /// `None` if it does not exist.
    pub fn find(&self, path: &Path) -> Result<Option<OwnedFd>> {
        match self.resolve(path, OFlags::empty()) {
            Err(Errno::NOENT) => Ok(None),
            found => Ok(Some(found?)),
        }
    }

    pub fn open(&self, path: &Path) -> Result<OwnedFd> {
        Ok(self.resolve(path, OFlags::empty())?)
    }

    /// Opens what is at `path`, or else creates a directory there.
    pub fn ensure_directory(&self, path: &Path) -> Result<OwnedFd> {
        // A loop, since the path may be deep.
        let mut missing = Vec::new();
        let mut ancestor = path;
        let mut directory = loop {
            if let Some(existing) = self.find(ancestor)? {
                break existing;
            }
            missing.push(ancestor);
            ancestor = ancestor.parent().context("the container's root is missing")?;
        };

        for path in missing.into_iter().rev() {
            match rustix::fs::mkdirat(&directory, file_name(path)?, Mode::from_raw_mode(0o755)) {
                // Another container may be creating it in the same volume.
                Ok(()) | Err(Errno::EXIST) => directory = self.resolve(path, OFlags::DIRECTORY)?,
                Err(error) => return Err(error).with_context(|| format!("failed to create {path:?}")),
            }
        }
        Ok(directory)
    }

    /// Creates a file with its parents. Returns false if the name is taken. None of these calls follows a link of that name.
    pub fn create(&self, path: &Path, file: NewFile<'_>) -> Result<bool> {
        let parent = self.ensure_directory(path.parent().context("it is the container's root")?)?;
        let name = file_name(path)?;

        let created = match file {
            NewFile::Regular => {
                let flags = OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                rustix::fs::openat(parent, name, flags, Mode::from_raw_mode(0o644)).map(drop)
            }
            NewFile::Link { target } => rustix::fs::symlinkat(target, parent, name),
            NewFile::Node { kind, number } => rustix::fs::mknodat(parent, name, kind, Mode::empty(), number),
        };
        match created {
            Ok(()) => Ok(true),
            Err(Errno::EXIST) => Ok(false),
            Err(error) => Err(error).with_context(|| format!("failed to create {path:?}")),
        }
    }

    /// Opens or creates the place for a bind mount of `source`.
    pub fn mount_point_for(&self, source: impl AsFd, path: &Path) -> Result<OwnedFd> {
        let is_host_proc =
            path == Path::new("/proc") && rustix::fs::fstatfs(&source)?.f_type == PROC_SUPER_MAGIC;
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

impl AsFd for ContainerRoot {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// A mount on the root or in /proc could forge the files through which the container is confined.
pub fn check_destination(path: &Path) -> Result<()> {
    ensure!(path != Path::new("/"), "a volume cannot be mounted on the container's root");
    let Ok(file) = path.strip_prefix("/proc") else { return Ok(()) };

    // /proc/net is a link into the directory of the process.
    let is_coverable = file == Path::new(&format!("{}/net/dev", std::process::id()))
        || COVERABLE_IN_PROC.iter().any(|coverable| file == Path::new(coverable));
    ensure!(is_coverable, "{path:?} cannot be mounted because it is inside /proc");
    Ok(())
}

pub fn is_directory(file: impl AsFd) -> Result<bool> {
    Ok(FileType::from_raw_mode(rustix::fs::fstat(file)?.st_mode).is_dir())
}

fn file_name(path: &Path) -> Result<&OsStr> {
    path.file_name().with_context(|| format!("{path:?} does not end in a name"))
}
