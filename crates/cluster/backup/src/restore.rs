//! Restores a snapshot into a data directory, and into the embedded store or an empty etcd.
//!
//! Nothing changes until the whole file is verified and the target is known to be free. From the first change to the last, a
//! marker keeps servers from starting, and the restore can be repeated. What it replaces is kept.

use std::io::{ErrorKind, Seek as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::clock::Clock;
use data_dir::checks::{self, StoreKind};
use data_dir::inspection::Inspection;
use data_dir::layout::{CA, EMBEDDED_STORE, RESTORE_MARKER, STORE_KIND_MARKER};
use data_dir::lock::RoleLock;
use data_dir::ownership;
use offload::PathExt;
use offload::fs::{self, File};
use store::{Disk as _, EtcdOptions, EtcdStore, FileDisk, LockError, Revision};

use crate::archive::{self, Contents, Header, Reader, Verified};
use crate::key_files::{self, KeyFiles, MANIFESTS};
use crate::record::ServerRecord;
use crate::save::Installation;
use crate::server_settings::{Destination, Recovery, ServerSettings};
use crate::support::{
    as_store_error, block_on, create_directory, dated_path, list_file_names, print_line,
    revision_after_recovery, sync_directory,
};
use crate::writer::Role;
use crate::{record, removals, space};

/// The directories of `DATA_DIR/server` that describe the state which a restore replaces.
const STATE_DIRECTORIES: [&str; 4] = ["db", "etcd", "history", "rotation"];
/// Files in them that hold no state.
const STATELESS: [&str; 3] = ["LOCK", "RESERVE", "lost+found"];
const REPLACED: &str = "replaced";
/// What the store needs for an entry besides its value: about its key and its frame.
const ENTRY_OVERHEAD_BYTES: u64 = 128;
const ETCD_TIMEOUT: Duration = Duration::from_secs(10);

/// What an administrator has confirmed.
#[derive(Clone, Copy)]
pub(crate) struct Consent {
    /// The cluster in the data directory may be replaced.
    pub(crate) force: bool,
    /// The cluster of the snapshot is gone, so this one writes to its volume repository.
    pub(crate) take_over: bool,
}

/// Restores the snapshot in `file`. Without a `destination`, the machine's settings are not this installation's.
pub(crate) fn restore(
    target: &Installation,
    file: &mut File,
    consent: Consent,
    destination: Option<&Destination>,
) -> Result<()> {
    let Consent { force, take_over } = consent;
    let data_dir = &target.data_dir;
    let clock = Clock::system();
    let passphrase = target.storage.passphrase()?;
    let verified = archive::inspect(file, passphrase.as_deref()).context("nothing was changed")?;
    let Verified { header, contents, nodes, settings } = verified;
    let writer = api_machinery::terminal::escape(&header.version);
    join::skew::check_stored_data(api_machinery::VERSION, &writer).context("nothing was changed")?;
    if passphrase.is_some() && !header.is_encrypted() {
        tracing::warn!("this snapshot is not encrypted, so the passphrase does not prove who wrote it");
    }
    file.rewind().context("cannot read the snapshot a second time")?;
    let mut reader = Reader::open(Box::new(file), passphrase.as_deref())?;

    let mut lock = RoleLock::acquire(data_dir, "server").context("stop the server first")?;
    let server_dir = data_dir.join("server");
    let (existing, unreadable) = collect_existing(&server_dir)?;
    let is_resumed = data_dir.join(RESTORE_MARKER).is_present();
    ensure!(
        force || is_resumed || (unreadable.is_empty() && !is_occupied(data_dir, &existing, &reader.files)?),
        "{} already holds a cluster; nothing was changed. --force replaces it, and keeps its files in {}",
        data_dir.display(),
        server_dir.join("replaced-TIME").display()
    );
    let etcd = require_empty_etcd(target, is_resumed)?;

    let contents = contents.unwrap_or_default();
    // A resumed restore may hold a part of the space already.
    if !is_resumed {
        let entries = if etcd.is_none() { contents } else { Contents::default() };
        space::require(data_dir, bytes_needed(entries, &existing, &reader.files))
            .context("nothing was changed")?;
    }
    Inspection::of_server(data_dir).before_rescue();

    let (_store_lock, highest_old_revision) = lock_old_store(data_dir)?;
    let revision = revision_after_recovery(header.revision.max(highest_old_revision.unwrap_or(0)), &clock);

    let role = if take_over { Role::Replacement } else { role_without_consent(data_dir) };
    lock.create()?;

    // Before the keys, by which a repeated restore would take this machine for one of the cluster's servers.
    let recovery = Recovery {
        carried: &ServerSettings::default(),
        former_node: &header.node,
        nodes: &nodes,
        own_node: &target.node,
        passphrase: passphrase.as_deref(),
        is_rehearsal: !take_over,
        is_in_place: is_same_cluster(data_dir, &header, &existing, &reader.files),
    };
    let settings =
        restore_settings(destination, recovery, settings).context("the cluster was not restored")?;

    pki::write_private(&data_dir.join(RESTORE_MARKER), b"1\n")?;
    let suspends_users = removals::mark_gap(data_dir, header.cluster.as_deref())?;
    let replaced_dir = dated_path(&server_dir, REPLACED, &clock);
    let had_member =
        server_dir.join("etcd/member.json").is_present() || reader.files.contains_key("tls/etcd/ca.pem");
    let is_embedded = etcd.is_none();
    let replaced =
        keep_files(&server_dir, &replaced_dir, existing, &unreadable, &reader.files).and_then(|existing| {
            replace_cluster_state(data_dir, &replaced_dir, &existing, &mut reader, etcd, revision, &role)
        });
    replaced.context(
        "the restore is incomplete, and no server starts on this data directory until it is run again",
    )?;
    fs::remove_file(data_dir.join(RESTORE_MARKER)).context("cannot remove the restore's marker")?;
    sync_directory(&server_dir)?;

    print_result(contents, &header, revision, &replaced_dir);
    settings.notes.iter().for_each(|note| print_line(note));
    print_next_steps(settings.are_complete, had_member && is_embedded, suspends_users, &role);
    Ok(())
}

/// Returns the lock of the embedded store and its highest revision, if there is one.
fn lock_old_store(data_dir: &Path) -> Result<(impl Sized + use<>, Option<Revision>)> {
    let store_dir = data_dir.join(EMBEDDED_STORE);
    let old_store = if store_dir.is_directory() { Some(FileDisk::new(store_dir)?) } else { None };
    // `skiff kube-apiserver` holds only this lock.
    let store_lock = match old_store.as_ref().map(FileDisk::lock).transpose() {
        Err(LockError::Held(holder)) => bail!("stop the server{holder} first"),
        Err(LockError::Io(error)) => return Err(error).context("cannot lock the store"),
        Ok(lock) => lock,
    };
    let highest_old_revision = old_store.map(|disk| store::files::highest_revision(&disk)).transpose()?;
    Ok((store_lock, highest_old_revision))
}

fn print_result(contents: Contents, header: &Header, revision: Revision, replaced_dir: &Path) {
    contents.warn();
    print_line(&format!(
        "restored {} keys of revision {} as revision {revision}",
        contents.entries, header.revision
    ));
    if replaced_dir.is_present() {
        print_line(&format!("the previous files are in {}", replaced_dir.display()));
    }
}

/// Whether the data directory has belonged to the snapshot's cluster. Any one key may have been rotated or lost.
fn is_same_cluster(data_dir: &Path, header: &Header, existing: &KeyFiles, restored: &KeyFiles) -> bool {
    let own_cluster = ServerRecord::read(data_dir).and_then(|record| record.cluster);
    let has_same_key = key_files::REQUIRED.iter().any(|name| existing.get(*name) == restored.get(*name));
    has_same_key || (own_cluster.is_some() && own_cluster == header.cluster)
}

/// What has become of the snapshot's settings.
#[derive(Default)]
struct RestoredSettings {
    /// Whether the server needs no flags.
    are_complete: bool,
    notes: Vec<String>,
}

impl RestoredSettings {
    fn none(note: String) -> Self {
        Self { are_complete: false, notes: vec![note] }
    }
}

fn restore_settings(
    destination: Option<&Destination>,
    recovery: Recovery<'_>,
    carried: Option<Result<ServerSettings>>,
) -> Result<RestoredSettings> {
    let Some(destination) = destination else {
        if recovery.is_in_place || carried.is_none() {
            return Ok(RestoredSettings::default());
        }
        let note = "the snapshot's settings were not written; for those, restore into the machine's empty data directory with \
                    --take-over, or name their file with --config";
        return Ok(RestoredSettings::none(note.to_owned()));
    };

    let (carried, mut restored) = match carried {
        Some(Ok(carried)) => (carried, RestoredSettings { are_complete: true, notes: Vec::new() }),
        Some(Err(error)) => (
            ServerSettings::default(),
            RestoredSettings::none(format!("cannot use the snapshot's settings: {error:#}")),
        ),
        // The volumes still need the node's name and the repository.
        None if destination.given.contains_key("volume-backup-repository") => Default::default(),
        None => return Ok(RestoredSettings::default()),
    };

    match destination.install(&Recovery { carried: &carried, ..recovery }) {
        Ok(Some(notes)) => restored.notes.extend(notes),
        Ok(None) => return Ok(RestoredSettings::default()),
        // As on NixOS, whose settings come from elsewhere.
        Err(error) if is_unwritable(&error) => {
            return Ok(RestoredSettings::none(format!(
                "the snapshot's settings were not restored: {error:#}"
            )));
        }
        Err(error) => return Err(error),
    }
    Ok(restored)
}

fn is_unwritable(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    matches!(kind, Some(ErrorKind::ReadOnlyFilesystem | ErrorKind::PermissionDenied))
}

/// A cluster whose only server is restored has ended. One with further servers may be running on those.
fn role_without_consent(data_dir: &Path) -> Role {
    let was_only_server = matches!(checks::recorded_store(data_dir), Ok(Some(StoreKind::Embedded)));
    match ServerRecord::read(data_dir).and_then(|record| record.cluster) {
        Some(ended) if was_only_server => Role::SuccessorOf(ended),
        _ => Role::Copy,
    }
}

fn print_next_steps(has_settings: bool, needs_new_etcd: bool, suspends_users: bool, role: &Role) {
    if has_settings {
        print_line(
            "run `skiff install server`, and then `skiff volume restore --all` if the volumes have backups",
        );
    } else {
        print_line("start the server with the flags that it had, at the address that its nodes use");
    }
    if needs_new_etcd && !has_settings {
        print_line(
            "for managed etcd, start it with --cluster-init and without --server, then join the other servers anew",
        );
    }
    if suspends_users {
        print_line(
            "this machine may not know who was removed since the snapshot, so users' certificates are suspended: see \
             `skiff user list`, and `skiff user resume` those who still belong. Delete the Nodes again that were deleted since",
        );
    }
    if *role == Role::Copy {
        print_line(
            "this cluster only reads a volume repository, so a rehearsal is safe; if it replaces the original, run `skiff volume \
             take-over` once it has started",
        );
    }
}

/// The files that a restore replaces, and the names of those that cannot be read.
fn collect_existing(server_dir: &Path) -> Result<(KeyFiles, Vec<String>)> {
    let mut unreadable = Vec::new();
    let existing = key_files::collect(server_dir, KeyFiles::new(), &mut |name, error| {
        tracing::warn!("{error:#}");
        unreadable.push(name.to_owned());
        Ok(())
    })?;
    Ok((existing, unreadable))
}

fn bytes_needed(store: Contents, existing: &KeyFiles, restored: &KeyFiles) -> u64 {
    let file_bytes: usize = existing.values().chain(restored.values()).map(Vec::len).sum();
    store.bytes + store.entries * ENTRY_OVERHEAD_BYTES + file_bytes as u64
}

/// Restores only these files, which are relative to the data directory, and leaves the store as it is.
pub(crate) fn restore_files(target: &Installation, file: &mut File, wanted: &[PathBuf]) -> Result<()> {
    let data_dir = &target.data_dir;
    let passphrase = target.storage.passphrase()?;
    archive::verify(file, passphrase.as_deref()).context("nothing was changed")?;
    file.rewind().context("cannot read the snapshot a second time")?;
    let reader = Reader::open(Box::new(file), passphrase.as_deref())?;

    let mut restored = KeyFiles::new();
    for path in wanted {
        let name =
            path.strip_prefix(data_dir).unwrap_or(path).strip_prefix("server").ok().and_then(Path::to_str);
        let Some((name, contents)) = name.and_then(|name| reader.files.get_key_value(name)) else {
            bail!("it has no file {}; pass a path such as {CA}. Nothing was changed", path.display());
        };
        restored.insert(name.clone(), contents.clone());
    }

    let _lock = RoleLock::acquire(data_dir, "server").context("stop the server first")?;
    ensure!(
        ownership::is_skiffs(data_dir),
        "{} holds no cluster; restore without --only",
        data_dir.display()
    );
    checks::refuse_interrupted_restore(data_dir)?;
    space::require(data_dir, 0).context("nothing was changed")?;

    let server_dir = data_dir.join("server");
    let replaced_dir = dated_path(&server_dir, REPLACED, &Clock::system());
    for (name, contents) in &restored {
        move_aside(&server_dir, &replaced_dir, name)?;
        write_key_file(&server_dir, name, contents)?;
        print_line(&format!("restored server/{name}"));
    }
    if replaced_dir.is_present() {
        print_line(&format!("the previous files are in {}", replaced_dir.display()));
    }
    Ok(())
}

/// Copies all existing files aside, so that the old store keeps its keys. Moves what cannot be copied or is in the way of a
/// restored file, and returns the files that remain.
fn keep_files(
    server_dir: &Path,
    replaced_dir: &Path,
    mut existing: KeyFiles,
    unreadable: &[String],
    restored: &KeyFiles,
) -> Result<KeyFiles> {
    let directories = restored.keys().filter(|name| server_dir.join(name).is_directory());
    let parents = ["tls", "cred"].into_iter().filter(|name| server_dir.join(name).is_regular_file());
    for name in unreadable.iter().chain(directories).map(String::as_str).chain(parents) {
        move_aside(server_dir, replaced_dir, name)?;
    }
    existing.retain(|name, _| server_dir.join(name).is_present());

    for (name, contents) in &existing {
        write_key_file(replaced_dir, name, contents)?;
    }
    Ok(existing)
}

fn move_aside(server_dir: &Path, replaced_dir: &Path, name: &str) -> Result<()> {
    let path = server_dir.join(name);
    if path.lstat().is_err() {
        return Ok(());
    }

    let target = replaced_dir.join(name);
    create_directory(target.parent().unwrap_or(replaced_dir))?;
    fs::rename(&path, &target)
        .with_context(|| format!("cannot move {} to {}", path.display(), target.display()))
}

/// Whether a restore would replace anything.
fn is_occupied(data_dir: &Path, existing: &KeyFiles, restored: &KeyFiles) -> Result<bool> {
    let replaces_files = existing.iter().any(|(name, contents)| match restored.get(name) {
        Some(new) => new != contents,
        None => !name.starts_with(MANIFESTS),
    });
    if replaces_files || checks::has_embedded_store(data_dir)? {
        return Ok(true);
    }

    let signs_of_store = [STORE_KIND_MARKER, "server/etcd/member.json", "server/etcd/data"];
    Ok(signs_of_store.iter().any(|path| data_dir.join(path).is_present()))
}

/// The options of the etcd to restore into, if the flags name one. It is never overwritten: a server that still uses it would
/// see all objects deleted, and its nodes would stop their pods.
fn require_empty_etcd(target: &Installation, is_resumed: bool) -> Result<Option<EtcdOptions>> {
    if target.datastore.datastore_endpoint.is_empty() {
        return Ok(None);
    }

    api_client::options::refuse_url_credentials(&target.datastore.datastore_endpoint)
        .context("--datastore-endpoint")?;
    let options = EtcdOptions { timeout: ETCD_TIMEOUT, ..target.datastore.etcd_options()? };

    let owner = block_on(EtcdStore::owner(&options))
        .context("cannot use the etcd of --datastore-endpoint; nothing was changed")?;
    ensure!(
        owner.is_none() || is_resumed,
        "the etcd of --datastore-endpoint already holds a cluster, and is never overwritten; nothing was changed. Use an \
         empty etcd, or stop all servers and delete the cluster's keys with etcdctl"
    );
    Ok(Some(options))
}

fn replace_cluster_state(
    data_dir: &Path,
    replaced_dir: &Path,
    existing: &KeyFiles,
    reader: &mut Reader<'_>,
    etcd: Option<EtcdOptions>,
    revision: Revision,
    role: &Role,
) -> Result<()> {
    let server_dir = data_dir.join("server");
    block_on(managed_etcd::command::uninstall(data_dir, false))
        .context("cannot stop this server's etcd member")?;

    record::forget_cluster(data_dir)?;
    replace_key_files(&server_dir, existing, &reader.files)?;
    for name in STATE_DIRECTORIES {
        move_contents(&server_dir.join(name), replaced_dir, name)?;
    }

    let encryption = datastore::load_encryption_keys(data_dir)?;
    let entries = std::iter::from_fn(|| reader.next_entry().map_err(as_store_error).transpose());
    let mut entries = entries.chain([Ok(role.to_entry())]);
    let kind = if let Some(options) = etcd {
        let identity = datastore::identity(&fs::read_to_string(data_dir.join(CA))?)?;
        let store = block_on(EtcdStore::open(EtcdOptions { identity, encryption, ..options }))?;
        block_on(store::offset::begin_restore(&store)).context("cannot restore into this etcd")?;
        block_on(store::offset::finish_restore(&store, &mut entries, revision))?;
        StoreKind::Etcd
    } else {
        let disk = FileDisk::new(data_dir.join(EMBEDDED_STORE))?;
        store::files::create(&disk, &encryption, revision, &mut entries)?;
        StoreKind::Embedded
    };

    checks::record_store(data_dir, kind);
    ensure!(checks::recorded_store(data_dir)? == Some(kind), "cannot write {STORE_KIND_MARKER}");
    Ok(())
}

/// Installs the snapshot's files.
fn replace_key_files(server_dir: &Path, existing: &KeyFiles, restored: &KeyFiles) -> Result<()> {
    for name in existing.keys().filter(|name| !restored.contains_key(*name) && !name.starts_with(MANIFESTS)) {
        let path = server_dir.join(name);
        fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        sync_directory(path.parent().unwrap_or(server_dir))?;
    }

    for (name, contents) in restored {
        if existing.get(name) != Some(contents) {
            write_key_file(server_dir, name, contents)?;
        }
    }
    Ok(())
}

fn write_key_file(directory: &Path, name: &str, contents: &[u8]) -> Result<()> {
    let path = directory.join(name);
    create_directory(path.parent().unwrap_or(directory))?;
    Ok(pki::write_private(&path, contents)?)
}

/// A directory with such a name is in the way of the new store.
fn is_store_file(name: &str) -> bool {
    name == "WATERMARK" || Path::new(name).extension().is_some_and(|kind| kind == "log" || kind == "snap")
}

/// Moves the contents of a directory to `replaced_dir/name`. The directory stays, since it may be a mount point or a symlink; on
/// another file system they move to a subdirectory of it.
fn move_contents(directory: &Path, replaced_dir: &Path, name: &str) -> Result<()> {
    let mut target = replaced_dir.join(name);
    for entry in list_file_names(directory)? {
        let path = directory.join(&entry);
        // The user may keep snapshots in a subdirectory of `db`, as k3s does.
        let is_state = if name == "db" {
            path.is_regular_file() || is_store_file(&entry)
        } else {
            !entry.starts_with(REPLACED)
        };
        if !is_state || STATELESS.contains(&entry.as_str()) {
            continue;
        }

        create_directory(&target)?;
        let mut moved = fs::rename(&path, target.join(&entry));
        if moved.as_ref().is_err_and(|error| error.kind() == ErrorKind::CrossesDevices) {
            target = directory.join(replaced_dir.file_name().unwrap_or_default());
            create_directory(&target)?;
            print_line(&format!("the previous files of {} are in {}", directory.display(), target.display()));
            moved = fs::rename(&path, target.join(&entry));
        }
        moved.with_context(|| format!("cannot move {} to {}", path.display(), target.display()))?;
    }

    if target.is_present() {
        sync_directory(&target)?;
        sync_directory(directory)?;
    }
    Ok(())
}
