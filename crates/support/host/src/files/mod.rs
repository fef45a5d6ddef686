//! Atomic writes of single files and of projected volume directories, and path access confined to a root.
//!
//! This part also owns removal, locks and damaged files. It knows no process and no mount table.

pub mod daemon_log;
pub mod damage;
pub mod disk_usage;
pub mod fs_group;
pub mod lock;
pub mod paths;
pub mod remove;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};

use offload::PathExt;
use offload::fs::{self, File, Permissions};
use rustix::fd::OwnedFd;
use rustix::fs::{AtFlags, CWD, Mode, OFlags, ResolveFlags, StatxFlags};
use rustix::io::Errno;
use small_code::StableSort;

/// The link that names the current generation of a projected directory.
const CURRENT: &str = "..data";
const NEXT: &str = "..data_tmp";

/// Writes a file atomically and durably: after a crash it has the old contents or the new.
///
/// On a full disk it succeeds if the file is already as wanted, so that a start which repeats its writes needs no space.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    match offload::replace_file(path, &temporary_path(path)?, bytes, mode) {
        Err(error) if is_disk_full(&error) && has_contents(path, bytes, mode) => Ok(()),
        outcome => outcome,
    }
}

fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

fn has_contents(path: &Path, bytes: &[u8], mode: u32) -> bool {
    let Ok(found) = path.lstat() else { return false };
    found.is_file() && found.mode() & 0o7777 == mode && fs::read(path).is_ok_and(|contents| contents == bytes)
}

fn temporary_path(path: &Path) -> io::Result<PathBuf> {
    let name = path.file_name().ok_or_else(|| io::Error::other("the file path has no file name"))?;
    let mut temporary_name = std::ffi::OsString::from(".");
    temporary_name.push(name);
    temporary_name.push(".new");
    Ok(path.with_file_name(temporary_name))
}

/// Creates a directory and its parents; the last one gets exactly this mode.
pub fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    offload::in_place(|| {
        fs::create_dir_all_with_mode(path, mode)?;
        fs::set_permissions(path, Permissions::from_mode(mode))
    })
}

/// Like [`create_dir`], but an existing directory keeps its mode, and missing parents get 0755.
pub fn create_dir_if_missing(path: &Path, mode: u32) -> io::Result<()> {
    if path.is_directory() {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        fs::create_dir_all_with_mode(parent, 0o755)?;
    }
    create_dir(path, mode)
}

/// One file of a projected directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProjectedFile {
    /// Contents.
    pub bytes: Vec<u8>,
    /// Permissions.
    pub mode: u32,
    /// Owner, if not this process's user.
    pub user: Option<u32>,
}

/// Atomically makes `directory` contain exactly `files` (relative paths), like upstream's AtomicWriter: the files live
/// in a generation directory, `..data` links to it, and the visible names link through `..data`. Returns whether
/// anything changed. `generation` must be an unused name. If `directory` has the set-group-ID bit, everything in it
/// inherits its group. A path that escapes the directory is an error.
pub fn project(
    directory: &Path,
    files: &BTreeMap<String, ProjectedFile>,
    generation: &str,
) -> io::Result<bool> {
    for path in files.keys() {
        check_relative(path)?;
    }
    offload::in_place(|| update_generation(directory, files, generation))
}

fn update_generation(
    directory: &Path,
    files: &BTreeMap<String, ProjectedFile>,
    generation: &str,
) -> io::Result<bool> {
    let old = fs::read_link(directory.join(CURRENT)).ok();
    if let Some(old) = &old
        && generation_matches(&directory.join(old), files)?
    {
        link_visible(directory, files)?;
        return Ok(false);
    }

    let name = format!("..{generation}");
    let fresh = directory.join(&name);
    let mode = 0o755 | (fs::metadata(directory)?.mode() & 0o2000);
    create_dir(&fresh, mode)?;
    for (path, file) in files {
        for parent in Path::new(path).ancestors().skip(1) {
            create_dir(&fresh.join(parent), mode)?;
        }
        write_projected(&fresh.join(path), file)?;
    }

    let next = directory.join(NEXT);
    remove_if_exists(&next)?;
    offload::fs::symlink(&name, &next)?;
    fs::rename(&next, directory.join(CURRENT))?;

    link_visible(directory, files)?;
    remove_stale_links(directory, files)?;
    if let Some(old) = old
        && old != Path::new(&name)
    {
        crate::files::remove::remove_tree(&directory.join(old))?;
    }
    Ok(true)
}

fn write_projected(path: &Path, file: &ProjectedFile) -> io::Result<()> {
    // Containers can already see the new generation, so the file stays private until it has its owner and mode.
    File::options().create(true).write(true).truncate(true).mode(0o600).open(path)?.write_all(&file.bytes)?;
    if let Some(user) = file.user {
        offload::fs::chown(path, Some(user), None)?;
    }
    fs::set_permissions(path, Permissions::from_mode(file.mode))
}

/// Whether a generation holds exactly these files.
fn generation_matches(generation: &Path, files: &BTreeMap<String, ProjectedFile>) -> io::Result<bool> {
    let mut found = Vec::new();
    collect_file_paths(generation, Path::new(""), &mut found)?;
    found.stable_sort();
    if !found.iter().map(String::as_str).eq(files.keys().map(String::as_str)) {
        return Ok(false);
    }

    for (path, file) in files {
        let at = generation.join(path);
        let found = fs::metadata(&at)?;
        let owner = file.user.unwrap_or_else(|| rustix::process::geteuid().as_raw());
        if found.mode() & 0o777 != file.mode & 0o777 || found.uid() != owner || fs::read(&at)? != file.bytes {
            return Ok(false);
        }
    }
    Ok(true)
}

fn collect_file_paths(root: &Path, relative: &Path, found: &mut Vec<String>) -> io::Result<()> {
    let entries = match fs::read_dir(root.join(relative)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        other => other?,
    };

    for entry in entries {
        let entry = entry?;
        let path = relative.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            collect_file_paths(root, &path, found)?;
        } else {
            found.push(path.to_string_lossy().into_owned());
        }
    }
    Ok(())
}

fn first_component(path: &str) -> &str {
    path.split_once('/').map_or(path, |(first, _)| first)
}

fn link_visible(directory: &Path, files: &BTreeMap<String, ProjectedFile>) -> io::Result<()> {
    for name in files.keys().map(|path| first_component(path)) {
        let visible = directory.join(name);
        if fs::symlink_metadata(&visible).is_ok() {
            continue;
        }
        if let Err(error) = fs::symlink(Path::new(CURRENT).join(name), &visible)
            && error.kind() != io::ErrorKind::AlreadyExists
        {
            return Err(error);
        }
    }
    Ok(())
}

fn remove_stale_links(directory: &Path, files: &BTreeMap<String, ProjectedFile>) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let wanted = name.starts_with("..") || files.keys().any(|path| first_component(path) == name);
        if !wanted && entry.file_type()?.is_symlink() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn check_relative(path: &str) -> io::Result<()> {
    let plain = Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
    if path.is_empty() || !plain || path.starts_with("..") {
        return Err(io::Error::other(format!("not a path inside the volume: {path:?}")));
    }
    Ok(())
}

/// Opens `relative` under `root` without escaping it, whatever symlinks a container created. Missing directories are
/// created with the permissions of `root`. Mount the returned descriptor, not the path, which could be redirected in
/// between.
pub(crate) fn open_beneath(root: &Path, relative: &Path) -> io::Result<OwnedFd> {
    let plain = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    if !relative.components().all(plain) {
        return Err(io::Error::other("the path leads out of the volume"));
    }

    // The kernel refuses every absolute link below, even one that leads back into the volume, so links are resolved first.
    // Only the walk is the safeguard: it fails if one is swapped in meanwhile.
    let root = root.real_path()?;
    let resolved = crate::files::paths::resolve(&root.join(relative))?;
    let relative =
        resolved.strip_prefix(&root).map_err(|_| io::Error::other("the path leads out of the volume"))?;

    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let base = open_root(&root)?;
    // The set-group-ID bit gives a volume's files its fsGroup, and the sticky bit keeps users from deleting each other's.
    let mode = Mode::from_raw_mode(offload::in_place(|| rustix::fs::fstat(&base))?.st_mode & 0o7777);

    let mut walked = PathBuf::new();
    for part in relative.components().filter(|part| matches!(part, Component::Normal(_))) {
        let parent = open_confined(&base, dot_if_empty(&walked), flags)?;
        create_subdirectory(&parent, part.as_os_str(), mode)?;
        walked.push(part);
    }
    Ok(open_confined(&base, dot_if_empty(&walked), flags)?)
}

/// Creates a directory with exactly this mode, whatever the umask. An existing entry is left as it is.
fn create_subdirectory(parent: &OwnedFd, name: &std::ffi::OsStr, mode: Mode) -> io::Result<()> {
    match offload::in_place(|| rustix::fs::mkdirat(parent, name, mode)) {
        Err(Errno::EXIST | Errno::NOTDIR) => return Ok(()),
        outcome => outcome?,
    }

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let created = offload::in_place(|| rustix::fs::openat(parent, name, flags, Mode::empty()))?;
    Ok(offload::in_place(|| rustix::fs::fchmod(&created, mode))?)
}

fn open_root(root: &Path) -> Result<OwnedFd, Errno> {
    let flags = OFlags::PATH | OFlags::CLOEXEC | OFlags::DIRECTORY;
    offload::in_place(|| rustix::fs::open(root, flags, Mode::empty()))
}

/// Fails with `EXDEV` if the path leads out of `base`.
fn open_confined(base: &OwnedFd, relative: &Path, flags: OFlags) -> Result<OwnedFd, Errno> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
    offload::in_place(|| rustix::fs::openat2(base, relative, flags, Mode::empty(), resolve))
}

fn dot_if_empty(path: &Path) -> &Path {
    if path.as_os_str().is_empty() { Path::new(".") } else { path }
}

/// Opens `relative` under `root` for reading. Symlinks may be followed within `root`; escaping it is an error.
pub fn read_beneath(root: &Path, relative: &Path) -> io::Result<File> {
    let base = open_root(root)?;
    // Opening a pipe or device could block.
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK | OFlags::NOCTTY;
    Ok(open_confined(&base, dot_if_empty(relative), flags)?.into())
}

/// Like [`read_beneath`], but only for a regular file: opening a device or a pipe can have side effects.
pub fn read_regular_beneath(root: &Path, relative: &Path) -> io::Result<File> {
    let base = open_root(root)?;
    let found = match open_confined(&base, relative, OFlags::PATH | OFlags::CLOEXEC) {
        Err(Errno::XDEV) => return Err(io::Error::other("the path leads out of the volume")),
        other => other?,
    };

    let path = descriptor_path(&found);
    if path.stat()?.is_file() { File::open(path) } else { Err(io::Error::other("not a regular file")) }
}

/// The sorted names in an open directory. Names of directories end with a slash.
pub fn list_names(directory: &File) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in offload::in_place(|| rustix::fs::Dir::read_from(directory).map(Vec::from_iter))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let slash = if entry.file_type() == rustix::fs::FileType::Directory { "/" } else { "" };
        if name != "." && name != ".." {
            names.push(name + slash);
        }
    }

    names.stable_sort();
    Ok(names)
}

/// A path that leads to exactly this open file, for as long as it is open.
pub fn descriptor_path(file: &impl std::os::fd::AsFd) -> PathBuf {
    use std::os::fd::AsRawFd;
    PathBuf::from(format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()))
}

/// Creates a mount point for `file`: a directory for a directory, otherwise an empty file. One of the wrong kind is
/// replaced.
pub(crate) fn create_mount_point(file: &OwnedFd, at: &Path) -> io::Result<()> {
    let kind = rustix::fs::FileType::from_raw_mode(offload::in_place(|| rustix::fs::fstat(file))?.st_mode);
    let wants_dir = kind == rustix::fs::FileType::Directory;
    match fs::symlink_metadata(at) {
        Ok(found) if found.is_dir() == wants_dir => return Ok(()),
        Ok(found) if found.is_dir() => fs::remove_dir(at)?,
        Ok(_) => fs::remove_file(at)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }

    if wants_dir {
        return fs::create_dir_all(at);
    }
    if let Some(parent) = at.parent() {
        fs::create_dir_all(parent)?;
    }
    File::options().create(true).append(true).open(at).map(drop)
}

/// Reads a text file in which names may be any bytes, as those of processes, files and interfaces are. One such name must
/// not hide the rest, so invalid UTF-8 is replaced.
pub fn read_lossy(path: impl AsRef<Path>) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(path)?).into_owned())
}

/// Reads a file's attributes past the kernel's cache, so that a network file system has to respond.
pub fn query_server_of(path: &Path) -> io::Result<()> {
    offload::in_place(|| rustix::fs::statx(CWD, path, AtFlags::STATX_FORCE_SYNC, StatxFlags::MODE))?;
    Ok(())
}

/// Sets a file's permissions.
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Whether a named pipe has a reader; also true if that cannot be determined.
pub fn pipe_has_reader(pipe: &Path) -> bool {
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    !matches!(offload::in_place(|| rustix::fs::open(pipe, flags, Mode::empty())), Err(Errno::NXIO))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(entries: &[(&str, &str)]) -> BTreeMap<String, ProjectedFile> {
        let file = |text: &str| ProjectedFile { bytes: text.as_bytes().to_vec(), mode: 0o644, user: None };
        entries.iter().map(|(path, text)| ((*path).to_owned(), file(text))).collect()
    }

    #[test]
    fn a_pipe_has_a_reader_while_it_is_open() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let pipe = dir.path().join("pipe");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, Mode::RUSR | Mode::WUSR).expect("a pipe");
        assert!(!pipe_has_reader(&pipe));
        let flags = OFlags::RDONLY | OFlags::NONBLOCK;
        let reader = rustix::fs::open(&pipe, flags, Mode::empty()).expect("opened");
        assert!(pipe_has_reader(&pipe));
        drop(reader);
        assert!(!pipe_has_reader(&pipe));
        assert!(pipe_has_reader(&dir.path().join("none")), "nobody can tell");
    }

    #[test]
    fn a_projected_directory_switches_in_one_step() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let at = dir.path();
        let read = |name: &str| fs::read_to_string(at.join(name));
        assert!(project(at, &files(&[("a", "1"), ("sub/b", "2")]), "g1").expect("first"));
        let first = fs::read_link(at.join("..data")).expect("a link");
        assert!(!project(at, &files(&[("a", "1"), ("sub/b", "2")]), "g2").expect("the same"));
        assert_eq!(
            fs::read_link(at.join("..data")).expect("a link"),
            first,
            "nothing changed, nothing moved"
        );
        assert!(project(at, &files(&[("a", "3"), ("c", "4")]), "g3").expect("changed"));
        assert_eq!((read("a").expect("a"), read("c").expect("c")), ("3".into(), "4".into()));
        assert!(read("sub/b").is_err(), "what is no longer wanted is gone");
        assert!(!at.join(first).exists(), "the old generation is gone");
    }

    #[test]
    fn a_key_cannot_escape_its_volume() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for path in ["../x", "/etc/x", "a/../../x", "", "..data/x"] {
            assert!(project(dir.path(), &files(&[(path, "1")]), "g1").is_err(), "{path}");
        }
    }

    #[test]
    fn links_in_a_volume_lead_nowhere_else() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        std::os::unix::fs::symlink("/etc", dir.path().join("evil")).expect("a link");
        assert!(open_beneath(dir.path(), Path::new("evil/passwd")).is_err());
        assert!(open_beneath(dir.path(), Path::new("../x")).is_err());
        set_mode(dir.path(), 0o777).expect("ours");
        open_beneath(dir.path(), Path::new("made/on/the/way")).expect("made");
        let made = fs::metadata(dir.path().join("made/on/the")).expect("there");
        assert_eq!(made.permissions().mode() & 0o7777, 0o777, "it inherits its parent's write permission");
        assert!(dir.path().join("made/on/the/way").is_directory());
        fs::write(dir.path().join("file"), "x").expect("written");
        open_beneath(dir.path(), Path::new("file")).expect("a file will do");
    }

    #[test]
    fn absolute_links_within_a_volume_are_followed_and_new_directories_are_sticky() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        set_mode(dir.path(), 0o1777).expect("ours");
        fs::create_dir(dir.path().join("release")).expect("a directory");
        std::os::unix::fs::symlink(dir.path().join("release"), dir.path().join("current")).expect("a link");
        open_beneath(dir.path(), Path::new("current/tmp")).expect("it stays inside");
        let created = fs::metadata(dir.path().join("release/tmp")).expect("there");
        assert_eq!(created.mode() & 0o7777, 0o1777);
    }

    #[test]
    fn a_file_is_replaced_whole() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        write_atomic(&path, b"one", 0o600).expect("written");
        write_atomic(&path, b"two", 0o600).expect("written");
        assert_eq!(fs::read(&path).expect("there"), b"two");
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).expect("there").count(), 1, "nothing temporary is left");
    }

    #[test]
    fn concurrent_writers_all_succeed() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = &dir.path().join("file");

        std::thread::scope(|scope| {
            for text in ["first", "second"] {
                scope.spawn(move || {
                    for _ in 0..25 {
                        write_atomic(path, text.as_bytes(), 0o644).expect("written");
                        let found = fs::read_to_string(path).expect("read");
                        assert!(found == "first" || found == "second", "{found:?}");
                    }
                });
            }
        });
    }
}
