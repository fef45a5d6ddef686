//! Mounts the layers of an image.

use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::mount::MountFlags;

/// The kernel cuts off longer mount options.
const MAX_OPTIONS_BYTES: usize = 4095;

/// Mounts an overlay of `layers`, topmost first, with further `options`.
pub fn mount_overlay(layers: &[PathBuf], at: &Path, flags: MountFlags, options: &[String]) -> io::Result<()> {
    // Hundreds of layers fit into the options only if they are named relative to their common directory.
    let first = layers.first().ok_or(io::ErrorKind::InvalidInput)?;
    let is_common = |above: &&Path| layers.iter().all(|layer| layer.starts_with(above));
    let common = first.ancestors().skip(1).find(is_common).ok_or(io::ErrorKind::InvalidInput)?;
    let names = layers.iter().filter_map(|layer| layer.strip_prefix(common).ok());
    let names: Vec<_> = names.map(|name| name.as_os_str().as_bytes()).collect();

    let mut data = b"lowerdir=".to_vec();
    data.extend(names.join(&b':'));
    for option in options {
        data.push(b',');
        data.extend(option.as_bytes());
    }
    if data.len() > MAX_OPTIONS_BYTES {
        return Err(io::Error::other("the image has too many layers for overlayfs"));
    }

    let data = CString::new(data)?;
    let at = std::path::absolute(at)?;
    offload::in_place(|| {
        in_directory(common, || Ok(rustix::mount::mount("overlay", &at, "overlay", flags, data.as_c_str())?))
    })
}

/// Tries whether the file system of `directory` can hold what containers write. It leaves neither a mount nor a file.
pub fn try_overlay(directory: &Path) -> io::Result<()> {
    let scratch = std::path::absolute(directory)?.join(format!(".skiff-overlay-test-{}", std::process::id()));
    // An interrupted process may have had the same PID, as before a reboot.
    crate::files::remove::remove_tree(&scratch)?;
    offload::fs::create_dir(&scratch)?;

    let outcome = offload::in_place(|| in_directory(&scratch, mount_and_rename_a_file));
    crate::files::remove::remove_tree(&scratch).and(outcome)
}

/// Works in the current directory, on a thread of its own.
#[expect(unsafe_code, reason = "rustix has no safe `unshare`")]
fn mount_and_rename_a_file() -> io::Result<()> {
    use rustix::mount::{MountPropagationFlags, UnmountFlags};

    // SAFETY: the thread keeps sharing its descriptors and memory.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }?;
    offload::in_place(|| {
        rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)
    })?;
    for name in ["lower", "upper", "work", "merged"] {
        offload::fs::create_dir(name)?;
    }
    offload::fs::write("lower/file", "")?;

    // A rename needs a copy and a whiteout, which some file systems refuse only then.
    let options = c"lowerdir=lower,upperdir=upper,workdir=work";
    offload::in_place(|| rustix::mount::mount("overlay", "merged", "overlay", MountFlags::empty(), options))?;
    let renamed = offload::fs::rename("merged/file", "merged/renamed");
    offload::in_place(|| rustix::mount::unmount("merged", UnmountFlags::empty()))?;
    renamed
}

/// Runs `work` in a thread that has a working directory of its own.
#[expect(unsafe_code, reason = "rustix has no safe `unshare`")]
fn in_directory(directory: &Path, work: impl FnOnce() -> io::Result<()> + Send) -> io::Result<()> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, || {
            // SAFETY: the thread keeps sharing its descriptors and memory.
            unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::FS) }?;
            std::env::set_current_dir(directory)?;
            work()
        })?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
