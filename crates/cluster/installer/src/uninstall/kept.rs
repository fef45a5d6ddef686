//! What `skiff uninstall` keeps of a data directory unless it is told to delete it: volumes, snapshots, the user's files, and a
//! final snapshot.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use api_machinery::shell::ShellCommand;
use api_machinery::terminal::escape;
use data_dir::checks;
use data_dir::layout::{EMBEDDED_STORE, RESTORE_MARKER};
use data_dir::ownership;
use offload::PathExt;
use settings::command_line::Origin;
use small_code::StableSort;

use crate::installed::Installed;
use crate::processes::{DATA_DIR, is_own_process, is_skiff, path_flag_value};
use crate::service::{ParseService, Service};

/// In the marker of a restore, this says that the final snapshot exists, and that the store may be partly removed.
const REMOVAL_HAS_BEGUN: &[u8] = b"1 uninstall\n";

const DEFAULT_SNAPSHOTS: &str = "server/snapshots";
/// Where users put manifests, image archives and drop-ins. No snapshot has a node's.
const USERS_DIRECTORIES: [&str; 4] = ["server/manifests", "agent/etc", "agent/images", "agent/pod-manifests"];
/// The beginnings of the names of the store's own subdirectories. Users may keep snapshots in any other, as k3s does.
const STORE_DIRECTORIES: [&str; 3] = ["damaged-", "lost+found", "replaced-"];
/// Symlinks to the storage directories that were configured, to the volumes in a StorageClass's `nodePath`, and to each `nodePath`
/// with deleted volumes or those of a `pathPattern`.
const VOLUME_LINKS: [&str; 3] =
    ["agent/storage-directories", "agent/node-path-volumes", "agent/volume-bases"];
/// With these, a restored node still notices that a volume's disk is not mounted.
const VOLUME_DISKS: &str = "agent/known-mounts";
const PASSPHRASE_FLAG: &str = "--etcd-snapshot-passphrase-file";
/// What a recovery needs besides, and a server's flags may have put into one of Skiff's directories.
const RECOVERY_FLAGS: [&str; 2] = [PASSPHRASE_FLAG, "--volume-backup-repository"];

/// The data that outlives the installation.
#[derive(Default)]
pub struct Kept {
    data_dir: PathBuf,
    volumes: Vec<PathBuf>,
    /// Resolved. They are only named: none of them is Skiff's to remove.
    static_volumes: Vec<PathBuf>,
    snapshots: Vec<PathBuf>,
    users_files: Vec<PathBuf>,
    others: Vec<PathBuf>,
    final_snapshot: Option<PathBuf>,
    passphrase_file: Option<PathBuf>,
}

/// Whether the directory has a cluster's objects, or the keys to them, of which a snapshot can be expected.
pub fn needs_snapshot(data_dir: &Path) -> Result<bool> {
    if !ownership::is_skiffs(data_dir)
        || ownership::other_program(data_dir).is_some()
        || has_removal_begun(data_dir)
    {
        return Ok(false);
    }
    Ok(checks::recorded_store(data_dir)?.is_some()
        || checks::has_embedded_store(data_dir)?
        || managed_etcd::command::has_member_data(data_dir))
}

fn has_removal_begun(data_dir: &Path) -> bool {
    offload::fs::read(data_dir.join(RESTORE_MARKER)).is_ok_and(|marker| marker == REMOVAL_HAS_BEGUN)
}

/// The settings of the directory's server: those of its process, or else of its service, or else of config.yaml.
pub fn read_server(data_dir: &Path, parse: ParseService) -> Result<Service> {
    let processes = host::process::all().context("cannot list processes")?;
    // Any user and any container can choose its arguments.
    let running =
        processes.iter().find(|process| is_own_process(process) && is_skiff(process, data_dir, "server"));
    if let Some(process) = running {
        let origin = Origin::of_process(process.pid).context("cannot read the server's environment")?;
        return parse(origin.reveal(&process.arguments())?.get(1..).unwrap_or_default(), &origin);
    }

    let installed = Installed::read(Path::new("/"), "server")?.parse(parse)?;
    if let Some(service) = installed.filter(|service| real_path(&service.data_dir) == real_path(data_dir)) {
        return Ok(service);
    }

    let data_dir = data_dir.to_str().context("the data directory's path is not valid UTF-8")?;
    parse(
        &["server", "--disable-agent", "--data-dir", data_dir].map(str::to_owned),
        &Origin::of_this_process(),
    )
}

impl Kept {
    /// Takes the final snapshot of a stopped server.
    pub async fn save_final_snapshot(&mut self, server: &Service) -> Result<()> {
        let installation = server.installation.clone().context("the settings are not those of a server")?;
        let path = installation.save_before_uninstall().await?;
        self.snapshots.extend(path.parent().map(Path::to_owned));
        self.final_snapshot = Some(real_path(&path));
        Ok(())
    }

    /// Finds what there is to keep. `server` has the settings of the directory's server, if they are known.
    pub fn find(data_dir: &Path, server: Option<&Service>) -> Result<Kept> {
        let mut kept = Kept { data_dir: data_dir.to_owned(), ..Kept::default() };
        if !ownership::is_skiffs(data_dir) {
            return Ok(kept);
        }

        kept.volumes.push(data_dir.join("storage"));
        for links in VOLUME_LINKS.map(|links| data_dir.join(links)) {
            for link in list(&links)? {
                kept.volumes.push(link.link_target().unwrap_or(link));
            }
        }
        // A recorded directory may only look empty, while its disk is not mounted.
        let has_records = kept.volumes.len() > 1;
        kept.volumes.retain(|directory| !is_empty(directory));
        if has_records || !kept.volumes.is_empty() {
            kept.others.extend(VOLUME_LINKS.iter().chain(&[VOLUME_DISKS]).map(|name| data_dir.join(name)));
        }

        let words = server.map(|server| server.line.words()).unwrap_or_default();
        let words = Vec::from_iter(words.iter().map(|word| word.to_string_lossy().into_owned()));
        kept.snapshots.push(data_dir.join(DEFAULT_SNAPSHOTS));
        // Also those of an earlier cluster, whose settings are gone.
        kept.snapshots.extend(
            list(&data_dir.join(EMBEDDED_STORE))?.into_iter().filter(|entry| is_users_directory(entry)),
        );
        kept.snapshots.extend(path_flag_value(&words, &["--etcd-snapshot-dir"]));
        kept.snapshots.retain(|directory| !is_empty(directory));

        kept.users_files.extend(USERS_DIRECTORIES.map(|name| data_dir.join(name)));
        kept.users_files.retain(|directory| !is_empty(directory));

        kept.others.extend(RECOVERY_FLAGS.iter().filter_map(|flag| path_flag_value(&words, &[*flag])));
        kept.others.retain(|path| path.is_present());
        kept.passphrase_file = path_flag_value(&words, &[PASSPHRASE_FLAG]);
        Ok(kept)
    }

    /// Adds the paths of PersistentVolumes, except those that are empty or lie in a directory that is named already.
    pub fn add_static_volumes(&mut self, paths: &[PathBuf]) {
        let mut named = Vec::from_iter(self.volumes.iter().map(|directory| real_path(directory)));
        let mut paths = Vec::from_iter(paths.iter().map(|path| real_path(path)));
        // A directory comes before what it contains.
        paths.stable_sort();

        for path in paths {
            if !is_empty(&path) && !named.iter().any(|directory| path.starts_with(directory)) {
                named.push(path.clone());
                self.static_volumes.push(path);
            }
        }
    }

    /// Keeps a repeated uninstall from taking what is left of the store for the cluster, and servers from starting on it.
    pub fn begin_removal(&self) -> Result<()> {
        // Nothing behind a symlink is removed.
        if self.final_snapshot.is_none() || self.data_dir.join("server").is_link() {
            return Ok(());
        }
        let marker = self.data_dir.join(RESTORE_MARKER);
        host::files::write_atomic(&marker, REMOVAL_HAS_BEGUN, 0o600)
            .with_context(|| format!("cannot write {}", marker.display()))
    }

    /// All that must stay, each as it is named below `resolved_data_dir`, and with its symlinks resolved.
    pub fn paths(&self, resolved_data_dir: &Path) -> Vec<PathBuf> {
        let mut paths = Vec::new();
        for path in [&self.volumes, &self.snapshots, &self.users_files, &self.others].into_iter().flatten() {
            paths.extend(path.strip_prefix(&self.data_dir).map(|below| resolved_data_dir.join(below)));
            paths.push(real_path(path));
        }

        // Volumes or snapshots may lie directly in the data directory, or above it. They have none of Skiff's names there.
        paths.retain(|path| !resolved_data_dir.starts_with(path));
        paths
    }

    /// Resolves the paths while all symlinks still exist.
    pub fn describe(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (what, directories) in [
            ("volumes", &self.volumes),
            ("static volumes", &self.static_volumes),
            ("files", &self.users_files),
            ("snapshots", &self.snapshots),
        ] {
            let mut directories =
                Vec::from_iter(directories.iter().map(|directory| show(&real_path(directory))));
            directories.stable_sort();
            directories.dedup();
            lines.extend(directories.iter().map(|directory| format!("kept the {what} in {directory}")));
        }

        if let Some(snapshot) = &self.final_snapshot {
            let mut restore = ShellCommand::new("skiff snapshot restore").operand(&show(snapshot));
            if self.data_dir != Path::new(DATA_DIR) {
                restore = restore.option("--data-dir", &show(&self.data_dir));
            }
            if let Some(file) = &self.passphrase_file {
                restore = restore.option(PASSPHRASE_FLAG, &show(file));
            }
            lines.push(format!("to get the cluster back, run this, and then `skiff install server` with its flags:\n  {restore}"));
        }
        lines
    }

    /// Only the directories of volumes and snapshots, by paths that outlast the symlinks in the data directory.
    pub fn resolved(&self) -> Kept {
        let resolve =
            |directories: &[PathBuf]| Vec::from_iter(directories.iter().map(|path| real_path(path)));
        Kept {
            volumes: resolve(&self.volumes),
            static_volumes: self.static_volumes.clone(),
            snapshots: resolve(&self.snapshots),
            ..Kept::default()
        }
    }

    /// Forgets the directories that are gone or empty.
    pub fn remaining(mut self) -> Kept {
        self.volumes.retain(|directory| !is_empty(directory));
        self.static_volumes.retain(|directory| !is_empty(directory));
        self.snapshots.retain(|directory| !is_empty(directory));
        self
    }
}

fn is_users_directory(entry: &Path) -> bool {
    let name = entry.file_name().unwrap_or_default().to_string_lossy();
    entry.is_directory() && !STORE_DIRECTORIES.iter().any(|own| name.starts_with(own))
}

fn real_path(path: &Path) -> PathBuf {
    path.real_path().unwrap_or_else(|_| path.to_owned())
}

fn show(path: &Path) -> String {
    escape(&path.to_string_lossy())
}

/// What cannot be read, such as a symlink to a disk that is not mounted, may have data.
fn is_empty(directory: &Path) -> bool {
    match directory.lstat() {
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
        Ok(_) => directory.entries().is_ok_and(|mut entries| entries.next().is_none()),
    }
}

/// The entries of a directory, which may be missing or damaged.
pub fn list(directory: &Path) -> Result<Vec<PathBuf>> {
    if !directory.is_directory() {
        return Ok(Vec::new());
    }
    let entries = directory.entries().and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.with_context(|| format!("cannot read {}", directory.display()))?;
    Ok(entries.iter().map(|entry| entry.path()).collect())
}
