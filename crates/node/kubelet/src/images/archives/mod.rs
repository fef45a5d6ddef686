//! Imports the archives in the images directory, at the start and whenever one is added or changed.

mod contents;
mod decompress;
mod loader;
mod names;
pub(crate) mod pushed;
pub(crate) mod separate_layers;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::events::EventType;
use host::notify::Watch;
use host::process::{LinuxRunner, Output, Runner as _};
use node_files::files;
use offload::PathExt;
use sha2::{Digest as _, Sha256};
use tokio::sync::watch;
use tokio::time::Instant;
use transport::retry::Backoff;

use self::decompress::{decompress, is_compressed};
use crate::shared::events::EventRecorder;
use crate::shared::worker_registry::{Signal, WorkerRegistry};

pub(crate) use self::contents::ArchivedImages;
pub(crate) use self::loader::ImageLoader;
pub(crate) use self::names::read_image_names;

/// The record of imported archives, in the runtime's directory.
pub(crate) const RECORD_FILE: &str = "imported";

const SUPPORTED: [&str; 5] = [".tar", ".tar.gz", ".tgz", ".tar.zst", ".tzst"];
/// What k3s or users might expect to work. These are reported; other files, such as partial downloads, are ignored.
const UNSUPPORTED: [&str; 8] = [".lz4", ".bz2", ".tbz", ".xz", ".txz", ".txt", ".gz", ".zst"];
const IMPORT_TIMEOUT: Duration = Duration::from_secs(600);
/// An unchanged archive is retried a few times, because the cause may be a restart of the runtime or a full disk.
const RETRY: Backoff = Backoff::from_millis(10_000, 600_000);
const MAX_ATTEMPTS: u32 = 6;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ImportScope {
    All,
    /// After an entry was created: a regular file is then still being written.
    LinksOnly,
}

/// An archive that could not be imported.
struct Failure {
    fingerprint: String,
    message: String,
    attempts: u32,
    retry_at: Option<Instant>,
}

/// The names of the images that `docker load` or `podman load` imported. They cannot be pulled again, but unlike
/// containerd's imports they look like pulled ones, so garbage collection must be told.
pub(crate) type ImportedNames = watch::Sender<BTreeSet<String>>;

struct DirectoryWatches {
    /// Files that are completely written or moved in.
    written: Watch,
    /// New entries, since links cause no other event.
    created: Watch,
}

impl DirectoryWatches {
    fn start(directory: &Path) -> io::Result<Self> {
        Ok(Self { written: Watch::new(directory)?, created: Watch::of_sockets(directory)? })
    }
}

pub(crate) struct ArchiveImporter {
    loader: ImageLoader,
    directory: PathBuf,
    /// The imported archives, each with its fingerprint.
    imported: BTreeMap<PathBuf, String>,
    /// The file that keeps `imported` between starts.
    record: Option<PathBuf>,
    names: ImportedNames,
    archived: ArchivedImages,
    events: EventRecorder,
    watches: Option<DirectoryWatches>,
    failures: BTreeMap<PathBuf, Failure>,
}

impl ArchiveImporter {
    pub fn new(
        loader: ImageLoader,
        directory: PathBuf,
        record: Option<PathBuf>,
        events: EventRecorder,
    ) -> Self {
        let watches = DirectoryWatches::start(&directory).inspect_err(warn_not_watching).ok();

        let imported = record.as_deref().map(read_fingerprints).unwrap_or_default();
        let names = ImportedNames::default();
        let archived = ArchivedImages::default();
        Self {
            loader,
            directory,
            imported,
            record,
            names,
            archived,
            events,
            watches,
            failures: BTreeMap::new(),
        }
    }

    /// Adds the names of imported images to `names`.
    pub fn with_names(self, names: ImportedNames) -> Self {
        Self { names, ..self }
    }

    /// Imports the existing archives, sets `ready`, and then imports new ones. Never returns.
    pub async fn run(
        mut self,
        archived: &ArchivedImages,
        ready: &watch::Sender<bool>,
        workers: &WorkerRegistry,
    ) {
        let names_file = self.record.as_ref().map(|record| record.with_extension("names"));
        self.archived = archived.clone();
        archived.load(self.loader.clone(), names_file.as_deref());

        archived.restore_pushed_names(&self.loader).await;
        self.import(ImportScope::All).await;
        ready.send_replace(true);
        loop {
            // A pod may be waiting for an image whose archive was unknown so far.
            if archived.update(&self.imported, names_file.as_deref()).await {
                workers.raise_all(Signal::RuntimeRecovered);
            }
            if self.import_next().await {
                workers.raise_all(Signal::RuntimeRecovered);
            }
        }
    }

    /// Waits until an archive is added or due for a retry, and imports it. Returns whether any was imported.
    async fn import_next(&mut self) -> bool {
        let retry_at = self.failures.values().filter_map(|failure| failure.retry_at).min();
        let changed = async {
            let Some(DirectoryWatches { written, created }) = &mut self.watches else {
                return std::future::pending().await;
            };
            tokio::select! {
                result = written.changed() => result.map(|()| ImportScope::All),
                result = created.changed() => result.map(|()| ImportScope::LinksOnly),
            }
        };

        let woken = match retry_at {
            Some(deadline) => {
                tokio::time::timeout_at(deadline, changed).await.unwrap_or(Ok(ImportScope::All))
            }
            None => changed.await,
        };

        match woken {
            Ok(scope) => self.import(scope).await,
            Err(error) => {
                warn_not_watching(&error);
                self.watches = None;
                false
            }
        }
    }

    /// Imports new and changed archives. Returns whether there were any.
    async fn import(&mut self, scope: ImportScope) -> bool {
        let paths = files::list(&self.directory).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to read the images directory");
            Vec::new()
        });
        self.failures.retain(|path, _| paths.contains(path));
        self.imported.retain(|path, _| paths.contains(path));

        let mut imported_any = false;
        for path in paths {
            let is_archive = has_suffix(&path, &SUPPORTED) || has_suffix(&path, &UNSUPPORTED);
            if !is_archive || (scope == ImportScope::LinksOnly && !is_link(&path)) {
                continue;
            }

            let fingerprint = fingerprint_of(&path);
            let previous = self.failures.remove(&path).filter(|failure| failure.fingerprint == fingerprint);
            if self.imported.get(&path) == Some(&fingerprint) {
                continue;
            }
            let attempts = match previous {
                Some(failure) if failure.retry_at.is_none_or(|at| at > Instant::now()) => {
                    self.failures.insert(path, failure);
                    continue;
                }
                Some(failure) => failure.attempts,
                None => 0,
            };

            match self.import_file(&path).await {
                Ok(loaded) => {
                    if !loaded.is_empty() {
                        self.archived.insert(&path, &fingerprint, loaded.clone());
                    }
                    self.names.send_modify(|names| names.extend(loaded));
                    tracing::info!(archive = ?path, "imported an image archive");
                    self.imported.insert(path, fingerprint);
                    imported_any = true;
                }
                Err(error) => self.record_failure(path, fingerprint, attempts + 1, &error),
            }
        }

        if imported_any
            && let Some(record) = &self.record
            && let Err(error) = write_fingerprints(record, &self.imported)
        {
            tracing::warn!(%error, "failed to record imported archives; they are imported again at the next start");
        }
        if let Err(error) = self.publish_failures() {
            tracing::warn!(%error, "failed to record which archives could not be imported");
        }
        imported_any
    }

    async fn import_file(&self, path: &Path) -> Result<Vec<String>> {
        ensure!(
            has_suffix(path, &SUPPORTED),
            "unsupported format; the name must end in {}",
            SUPPORTED.join(", ")
        );
        self.archived.import(&self.loader, path).await
    }

    fn record_failure(&mut self, path: PathBuf, fingerprint: String, attempts: u32, error: &anyhow::Error) {
        if fingerprint_of(&path) == fingerprint {
            let error = format!("{error:#}");
            tracing::error!(error, archive = ?path, "failed to import an image archive");
            let note = format!("Failed to import the image archive {path:?}: {error}");
            self.events.node_event(EventType::Warning, "ImageImportFailed", note);
        } else {
            tracing::info!(archive = ?path, "an image archive is still being written");
        }

        let is_retried = attempts < MAX_ATTEMPTS && has_suffix(&path, &SUPPORTED);
        let retry_at = is_retried.then(|| Instant::now() + RETRY.delay(attempts - 1));
        self.failures
            .insert(path, Failure { fingerprint, message: format!("{error:#}"), attempts, retry_at });
    }

    /// Tells [`read_outcome`] of the failures. The file is rewritten after each pass, and never read by the kubelet.
    fn publish_failures(&self) -> io::Result<()> {
        let Some(record) = &self.record else { return Ok(()) };
        if self.failures.is_empty() {
            return host::files::remove::remove_tree(&failures_file(record));
        }

        let mut messages = BTreeMap::new();
        for (path, failure) in &self.failures {
            messages.insert(path.clone(), format!("{}{}", failure.fingerprint, failure.message));
        }
        write_fingerprints(&failures_file(record), &messages)
    }
}

fn failures_file(record: &Path) -> PathBuf {
    record.with_extension("failures")
}

/// How the import of `file`, which the kubelet knows as `path`, has ended; `None` if it is still to come.
pub(crate) fn read_outcome(record: &Path, path: &Path, file: &Path) -> Option<Result<(), String>> {
    let fingerprint = fingerprint_of(file);
    if read_fingerprints(record).get(path) == Some(&fingerprint) {
        return Some(Ok(()));
    }
    let failure = read_fingerprints(&failures_file(record)).remove(path)?;
    Some(Err(failure.strip_prefix(&fingerprint)?.to_owned()))
}

fn warn_not_watching(error: &io::Error) {
    tracing::warn!(%error, "cannot watch the images directory; new archives are imported at the next start");
}

fn has_suffix(path: &Path, suffixes: &[&str]) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    suffixes.iter().any(|suffix| name.ends_with(suffix))
}

fn is_link(path: &Path) -> bool {
    path.lstat().is_ok_and(|metadata| metadata.is_symlink() || metadata.nlink() > 1)
}

/// Changes whenever the file does.
fn fingerprint_of(path: &Path) -> String {
    let fingerprint =
        path.stat().and_then(|metadata| Ok(format!("{} {:?}", metadata.len(), metadata.modified()?)));
    fingerprint.unwrap_or_else(|error| error.to_string())
}

/// Imports the archive at an absolute path. Returns the names of its images, unless the runtime is containerd.
pub(crate) async fn import_archive(loader: &ImageLoader, path: &Path) -> Result<Vec<String>> {
    ensure!(path.stat()?.is_file(), "not a regular file");
    match loader {
        ImageLoader::Builtin { socket } => Ok(cri::Client::new(socket).import_archive(path).await?),
        _ => Ok(loader::loaded_names(&run_loader_program(loader, path).await?.stdout)),
    }
}

async fn run_loader_program(loader: &ImageLoader, path: &Path) -> Result<Output> {
    if !is_compressed(path)? {
        let input = io::BufReader::with_capacity(1 << 16, offload::fs::File::open(path)?);
        if let Some(digest) = small_code::spawn_blocking(|| damaged_blob(input)).await? {
            bail!("damaged or incomplete: the blob sha256:{digest} does not match its digest");
        }
        return Ok(LinuxRunner.run(&loader.command(Some(path))?.timeout(IMPORT_TIMEOUT)).await?);
    }

    let input = offload::fs::File::open(path)?;
    let (reader, writer) = io::pipe()?;
    let mut command = loader.command(None)?.timeout(IMPORT_TIMEOUT);
    command.stdin_pipe = Some(Arc::new(reader));

    let decompressed = small_code::spawn_blocking(move || decompress(input, writer));
    let imported = LinuxRunner.run(&command).await;
    // Closes the pipe, which stops the thread if the program did not read everything.
    drop(command);

    match decompressed.await.context("decompression failed")? {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => bail!("damaged or incomplete: {error}"),
        _ => Ok(imported?),
    }
}

/// The digest of the first blob whose content does not match it. containerd would notice only after it has moved the
/// image's name to the unusable version. Errors of the tar format are left to containerd, which finds them in time.
fn damaged_blob(input: impl io::Read) -> Option<String> {
    let mut archive = tar::Archive::new(input);
    for mut entry in archive.entries().ok()?.map_while(Result::ok) {
        let path = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let Some(digest) = path.trim_start_matches("./").strip_prefix("blobs/sha256/") else { continue };
        let is_digest = digest.len() == 64 && digest.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_digest || !entry.header().entry_type().is_file() {
            continue;
        }

        let mut hash = digest_io::IoWrapper(Sha256::new());
        let is_intact = io::copy(&mut entry, &mut hash).is_ok() && hex::encode(hash.0.finalize()) == digest;
        if !is_intact {
            return Some(digest.to_owned());
        }
    }
    None
}

fn read_fingerprints(path: &Path) -> BTreeMap<PathBuf, String> {
    let text = offload::fs::read(path).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}

fn write_fingerprints(path: &Path, fingerprints: &BTreeMap<PathBuf, String>) -> io::Result<()> {
    host::files::write_atomic(path, &serde_json::to_vec(fingerprints).map_err(io::Error::other)?, 0o600)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_or_truncated_blob_is_found() {
        let archive = managed_runtime::archive::pause_image("amd64").expect("packed");
        assert_eq!(damaged_blob(&archive[..]), None);
        let mut entries = tar::Archive::new(&archive[..]);
        let layer = entries.entries().expect("a tar archive").nth(2).expect("a layer").expect("readable");
        let inside = usize::try_from(layer.raw_file_position()).expect("small") + 100;
        let mut changed = archive.clone();
        changed[inside] ^= 1;
        assert!(damaged_blob(&changed[..]).is_some() && damaged_blob(&archive[..inside]).is_some());
    }
}
