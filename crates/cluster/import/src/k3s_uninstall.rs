//! Keeps k3s's uninstall scripts from deleting the volumes of an imported cluster.
//!
//! They remove all of `/var/lib/rancher/k3s`, and `/var/lib/kubelet`, through which the volumes of running pods are reached. So they
//! get a guard. k3s's installer writes them anew and people copy their commands, so `storage` also moves out of their way. The
//! link in its place serves both clusters, and is restored if it is deleted.

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use offload::{PathExt, fs};
use rustix::fs::{CWD, RenameFlags};

/// The annotation of a Node whose machine ran k3s before the import. Its value is `k3s`.
pub const IMPORTED_FROM: &str = "skiff.dev/imported-from";
/// k3s's volumes, relative to the root directory.
pub const STORAGE: &str = "var/lib/rancher/k3s/storage";
/// Not in Skiff's data directory, which may be on another disk, and which a user who goes back may delete.
pub const MOVED_STORAGE: &str = "var/lib/rancher/k3s-storage";

/// Where k3s's installer puts its scripts, unless it is told otherwise, and where packages do.
const PROGRAM_DIRECTORIES: [&str; 3] = ["usr/local/bin", "opt/bin", "usr/bin"];
/// The directories of its services, and how these name its program, which is beside the scripts.
const SERVICES: [(&str, &str); 2] = [("etc/systemd/system", "ExecStart="), ("etc/init.d", "command=")];
const MAX_FILE_BYTES: u64 = 1 << 20;

const GUARD: &str = "# Added by Skiff, whose cluster uses k3s's volumes. Once Skiff is uninstalled, you can delete these three lines.\n\
    echo \"$0 would delete the volumes of Skiff's cluster. Follow 'Remove k3s' in Skiff's manual. Nothing was changed.\" >&2\n\
    exit 1\n";

/// Whether the machine has anything that [`protect`] would look after.
pub fn has_traces(root: &Path) -> bool {
    [STORAGE, MOVED_STORAGE].iter().any(|path| root.join(path).lstat().is_ok())
        || find_scripts(root).is_ok_and(|scripts| !scripts.is_empty())
}

/// Takes both measures, as far as they are still needed. A failure of one does not hold back the other.
pub fn protect(root: &Path) -> Result<()> {
    let guarded = guard_scripts(root);
    for script in guarded.iter().flatten() {
        tracing::info!(script = %script.display(), "disabled k3s's uninstall script, which would delete volumes");
    }

    let moved = move_storage(root)
        .with_context(|| format!("cannot move /{STORAGE} to /{MOVED_STORAGE}; do not delete it"));
    guarded.and(moved)
}

/// Makes the scripts refuse to run. Returns those that did not yet.
pub fn guard_scripts(root: &Path) -> Result<Vec<PathBuf>> {
    let mut guarded = Vec::new();
    for script in find_scripts(root)? {
        let failed = || format!("cannot disable {}, which would delete the volumes", script.display());
        let text = fs::read_to_string(&script).with_context(failed)?;
        if text.contains(GUARD) {
            continue;
        }

        let interpreter_end =
            if text.starts_with("#!") { text.find('\n').map_or(0, |index| index + 1) } else { 0 };
        let (interpreter, commands) = text.split_at(interpreter_end);
        let mode = script.stat().with_context(failed)?.mode() & 0o777;
        host::files::write_atomic(&script, [interpreter, GUARD, commands].concat().as_bytes(), mode)
            .with_context(failed)?;
        guarded.push(script);
    }
    Ok(guarded)
}

/// `k3s-uninstall.sh`, `k3s-agent-uninstall.sh`, and those of services with another `INSTALL_K3S_NAME`.
fn find_scripts(root: &Path) -> Result<Vec<PathBuf>> {
    let mut directories = Vec::from(PROGRAM_DIRECTORIES.map(|directory| root.join(directory)));
    for (directory, key) in SERVICES {
        for service in files_of_k3s(&root.join(directory))? {
            let text = fs::read(&service).with_context(|| format!("cannot read {}", service.display()))?;
            for line in String::from_utf8_lossy(&text).lines() {
                let program = line.strip_prefix(key).and_then(|command| command.split_whitespace().next());
                let directory = program
                    .and_then(|program| program.trim_matches('"').strip_prefix('/')?.strip_suffix("/k3s"));
                directories.extend(directory.map(|directory| root.join(directory)));
            }
        }
    }

    let mut scripts = Vec::new();
    for directory in directories {
        scripts.extend(
            files_of_k3s(&directory)?
                .into_iter()
                .filter(|file| file.to_string_lossy().ends_with("-uninstall.sh")),
        );
    }
    Ok(scripts)
}

/// The small files whose names start with `k3s`.
fn files_of_k3s(directory: &Path) -> Result<Vec<PathBuf>> {
    let failed = || format!("cannot read {}", directory.display());
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(failed)?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let entry = entry.with_context(failed)?;
        if entry.file_name().as_encoded_bytes().starts_with(b"k3s")
            && entry.path().stat().is_ok_and(|file| file.is_file() && file.len() <= MAX_FILE_BYTES)
        {
            files.push(entry.path());
        }
    }
    Ok(files)
}

/// Mounts follow a directory that is renamed, so running pods do not notice.
fn move_storage(root: &Path) -> Result<()> {
    let (storage, moved) = (root.join(STORAGE), root.join(MOVED_STORAGE));
    let is_moved = moved.is_directory();
    match storage.lstat() {
        // No script follows a link.
        Ok(found) if !found.is_dir() => Ok(()),
        Ok(_) if is_moved => bail!("both exist"),
        Ok(_) => exchange_for_link(&storage, &moved),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        Err(_) if is_moved => {
            fs::create_dir_all(storage.parent().unwrap_or(root))?;
            fs::symlink(&moved, &storage)?;
            tracing::info!(link = %storage.display(), "restored the link to the imported volumes");
            Ok(())
        }
        Err(_) => Ok(()),
    }
}

/// The link is created at its own target, and then changes places with the directory, so the volumes' paths are valid at all times.
fn exchange_for_link(storage: &Path, moved: &Path) -> Result<()> {
    // A power cut may have left it.
    if !moved.link_target().is_ok_and(|target| target == moved) {
        fs::symlink(moved, moved)?;
    }

    // It fails if the directory or k3s's own is a mount point.
    let exchanged =
        offload::in_place(|| rustix::fs::renameat_with(CWD, storage, CWD, moved, RenameFlags::EXCHANGE));
    if let Err(error) = exchanged {
        fs::remove_file(moved)?;
        return Err(std::io::Error::from(error).into());
    }

    for directory in [storage, moved].into_iter().filter_map(Path::parent) {
        backup::sync_directory(directory)?;
    }
    tracing::info!(from = %storage.display(), to = %moved.display(), "moved the imported volumes, and left a link");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(root: &Path, path: &str, text: &str) {
        fs::create_dir_all(root.join(path).parent().expect("a parent")).expect("created");
        fs::write(root.join(path), text).expect("written");
    }

    #[tokio::test]
    async fn every_uninstall_script_refuses_to_run() {
        let root = tempfile::tempdir().expect("a directory");
        let root = root.path();
        assert!(!has_traces(root));
        let scripts = ["usr/local/bin/k3s-agent-uninstall.sh", "srv/tools/k3s-edge-uninstall.sh"];
        for script in scripts.iter().chain(&["usr/local/bin/k3s-killall.sh"]) {
            write(root, script, "#!/bin/sh\necho deleted\n");
        }
        write(
            root,
            "etc/systemd/system/k3s-edge.service",
            "[Service]\nExecStart=/srv/tools/k3s \\\n    agent\n",
        );

        assert_eq!(guard_scripts(root).expect("guarded"), scripts.map(|script| root.join(script)));
        assert_eq!(guard_scripts(root).expect("nothing to do").len(), 0);
        for script in scripts {
            let error =
                host::process::run("sh", &[&root.join(script).to_string_lossy()]).await.expect_err(script);
            assert!(error.to_string().contains("would delete the volumes"), "{error}");
        }
    }

    #[test]
    fn the_volumes_outlive_the_directory_of_k3s() {
        let root = tempfile::tempdir().expect("a directory");
        let root = root.path();
        let rows = format!("{STORAGE}/pvc-1/rows");
        write(root, &rows, "rows");
        // As after a power cut during the first attempt.
        fs::symlink(root.join(MOVED_STORAGE), root.join(MOVED_STORAGE)).expect("a link");

        for _ in 0..2 {
            protect(root).expect("protected");
            assert_eq!(fs::read_to_string(root.join(&rows)).expect("the same path"), "rows");
            host::files::remove::remove_tree(&root.join("var/lib/rancher/k3s")).expect("removed");
        }

        write(root, &rows, "of a new k3s");
        protect(root).expect_err("neither may replace the other");
        assert_eq!(fs::read_to_string(root.join(MOVED_STORAGE).join("pvc-1/rows")).expect("kept"), "rows");
    }
}
