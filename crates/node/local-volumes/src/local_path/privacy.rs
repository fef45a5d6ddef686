//! Keeps the machine's other users out of volumes.
//!
//! A volume's own directory is open to all, since a container may run as any user. So the base directory above it must be closed.
//! In a directory of the user's, the base is [`PRIVATE_DIRECTORY`].

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use node_files::paths::Paths;
use offload::PathExt;
use offload::fs::Permissions;
use pod_rules::local_path::PRIVATE_DIRECTORY;
use pod_rules::path_pattern::{DELETED_DIRECTORY, OWNERS_DIRECTORY};

use super::directories::{all_bases, check_own, create_private, sync_directory};

/// What may be beside volumes in a directory that is not shared with anything else.
const COMPANIONS: [&str; 4] = [DELETED_DIRECTORY, OWNERS_DIRECTORY, PRIVATE_DIRECTORY, "lost+found"];
const OTHERS: u32 = 0o007;
const GROUP: u32 = 0o070;
/// Marks a directory such as `/tmp`, which is shared even while it is empty.
const STICKY: u32 = 0o1000;

/// Durably creates a base directory if it is missing. Fails if another user has put something in the place of Skiff's own.
pub(super) fn create_base(base: &Path) -> io::Result<()> {
    let Some(chosen) = base.parent().filter(|_| base.ends_with(PRIVATE_DIRECTORY)) else {
        return host::files::create_dir_if_missing(base, 0o700);
    };

    if !chosen.is_directory() {
        host::files::create_dir_if_missing(chosen, 0o700)?;
        chosen.parent().map_or(Ok(()), sync_directory)?;
    }
    if !has_own_directory(chosen, base)? {
        create_private(chosen, PRIVATE_DIRECTORY)?;
    }
    close(base)
}

/// Root may have moved the directory, and left a link.
fn has_own_directory(chosen: &Path, base: &Path) -> io::Result<bool> {
    let is_own_link = base
        .lstat()
        .is_ok_and(|found| found.is_symlink() && found.uid() == rustix::process::geteuid().as_raw());
    Ok(is_own_link || check_own(chosen, base)?)
}

/// A directory that is closed to others keeps its group's access, which an administrator has granted.
fn close(directory: &Path) -> io::Result<()> {
    let mode = directory.stat()?.mode() & 0o7777;
    if mode & OTHERS != 0 {
        offload::fs::set_permissions(directory, Permissions::from_mode(mode & !(GROUP | OTHERS)))?;
    }
    Ok(())
}

/// Who can reach the volumes in a base directory.
#[derive(Debug, PartialEq, Eq)]
enum Access {
    Private,
    Shared,
}

fn close_unless_shared(base: &Path) -> io::Result<Access> {
    let mode = match base.stat() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Access::Private),
        found => found?.mode(),
    };
    if mode & OTHERS == 0 {
        return Ok(Access::Private);
    }
    if let Some(chosen) = base.parent()
        && base.ends_with(PRIVATE_DIRECTORY)
    {
        has_own_directory(chosen, base)?;
        return close(base).map(|()| Access::Private);
    }

    // Stored data: 0.5 put volumes directly into the user's directory, and a PV's path cannot change.
    let mut has_volumes = false;
    let mut is_shared = mode & STICKY != 0;
    for entry in node_files::files::list(base)? {
        let name = entry.file_name().unwrap_or_default().to_string_lossy();
        if (name.starts_with("pvc-") || name.starts_with("restored-")) && name.contains('_') {
            has_volumes = true;
        } else if !COMPANIONS.contains(&&*name) {
            is_shared = true;
        }
    }

    if has_volumes && !is_shared {
        close(base)?;
    } else if has_volumes && is_reachable(base)? {
        return Ok(Access::Shared);
    }
    Ok(Access::Private)
}

fn is_reachable(directory: &Path) -> io::Result<bool> {
    for above in directory.real_path()?.ancestors() {
        if above.stat()?.mode() & OTHERS == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Closes a base directory that exists already. The volumes there keep working if that is not possible.
pub(super) fn close_base(base: &Path) {
    let directory = base.display();
    match close_unless_shared(base) {
        Ok(Access::Private) => {}
        Ok(Access::Shared) => tracing::warn!(
            %directory,
            "every user of this machine can read and change the volumes here, since the directory has other files too and \
             stays open; move those elsewhere, or close it with chmod o-rwx"
        ),
        Err(error) => {
            tracing::warn!(%directory, %error, "failed to close a directory of volumes to other users")
        }
    }
}

/// The directories in which this node has or had volumes. Reads only the agent's own directory.
pub(super) fn known_bases(paths: &Paths) -> io::Result<BTreeSet<PathBuf>> {
    let mut bases = BTreeSet::new();
    bases.extend(all_bases(paths)?);
    for link in node_files::files::list(&paths.node_path_links())? {
        match offload::fs::read_link(link) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            volume => bases.extend(volume?.parent().map(Path::to_owned)),
        }
    }
    Ok(bases)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        path.stat().expect("a directory").mode() & 0o7777
    }

    #[test]
    fn an_existing_directory_is_closed_only_if_it_has_volumes_and_nothing_else() {
        for (before, entries, after) in [
            (0o755, "pvc-1_a_b restored-2_a_c lost+found .deleted skiff-volumes", 0o700),
            (0o755, "pvc-1_a_b my_photos_2026", 0o755),
            (0o755, "lost+found skiff-volumes", 0o755),
            (0o1777, "pvc-1_a_b", 0o1777),
            (0o750, "pvc-1_a_b", 0o750),
        ] {
            let base = tempfile::tempdir().expect("a directory");
            host::files::create_dir(base.path(), before).expect("a mode");
            for entry in entries.split(' ') {
                std::fs::create_dir(base.path().join(entry)).expect("created");
            }

            close_unless_shared(base.path()).expect("checked");
            assert_eq!(mode(base.path()), after, "{before:o} {entries}");
        }
    }

    #[test]
    fn skiffs_directory_is_closed_and_the_users_is_left_open() {
        let chosen = tempfile::tempdir().expect("a directory");
        host::files::create_dir(chosen.path(), 0o755).expect("a mode");
        let base = chosen.path().join(PRIVATE_DIRECTORY);

        create_base(&base).expect("created");
        assert_eq!((mode(chosen.path()), mode(&base)), (0o755, 0o700));

        // As after a copy that does not keep modes.
        host::files::create_dir(&base, 0o755).expect("a mode");
        create_base(&base).expect("closed");
        assert_eq!(mode(&base), 0o700);
    }
}
