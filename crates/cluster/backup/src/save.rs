//! Takes a snapshot of an installation, and uploads it.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use api_machinery::clock::Clock;
use data_dir::checks::{self, StoreKind};
use data_dir::inspection::{DamagedFile, Inspection};
use data_dir::kinds::{self, Class};
use datastore::DatastoreFlags;
use host::mount::known_mounts::KnownMounts;
use settings::recorded::Recorded;

use crate::archive::{Contents, Header, Writer};
use crate::directory::{self, Series};
use crate::flags::{ScheduleFlags, StorageFlags};
use crate::key_files::{self, KeyFiles};
use crate::record::ServerRecord;
use crate::s3::Bucket;
use crate::server_settings::{self, RunningSettings};
use crate::source::{OpenStore, Source};
use crate::space::lacks_space;
use crate::support::{print_line, run_on_blocking_thread};

/// The first part of the names of the snapshots that `skiff upgrade` takes.
const UPGRADE_NAME: &str = "pre-upgrade";

/// Opens a source. The text names it in an error.
pub(crate) type SourceOpener<'a> = (&'static str, &'a dyn Fn() -> Result<Source>);

/// A server's data directory and settings.
#[derive(Clone, Debug)]
pub struct Installation {
    pub(crate) data_dir: PathBuf,
    pub(crate) node: String,
    pub(crate) datastore: DatastoreFlags,
    pub(crate) storage: Recorded<StorageFlags>,
    /// `None` outside the server's process.
    pub(crate) settings: Option<RunningSettings>,
}

/// A snapshot that was written.
pub(crate) struct SavedSnapshot {
    pub(crate) path: PathBuf,
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) contents: Contents,
    /// Its revision, entries and size, for messages.
    pub(crate) summary: String,
}

/// A bad sector in a certificate, which a restored server issues again, must not prevent a snapshot.
fn skip_if_rebuilt(name: &str, error: anyhow::Error) -> Result<()> {
    match kinds::classify(&Path::new("server").join(name)) {
        Some((kind, _)) if kind.class == Class::Rebuilt => {
            tracing::warn!("leaving out server/{name}: {error:#}");
            Ok(())
        }
        _ => Err(error),
    }
}

impl Installation {
    /// The installation of a server with these flags.
    pub fn new(
        data_dir: &Path,
        node: String,
        datastore: &DatastoreFlags,
        flags: &ScheduleFlags,
    ) -> Installation {
        Installation {
            data_dir: data_dir.to_owned(),
            node,
            datastore: datastore.clone(),
            storage: flags.storage.clone(),
            settings: None,
        }
    }

    /// Adds all settings of the server that this process is.
    #[must_use]
    pub fn with_settings(mut self, settings: RunningSettings) -> Installation {
        // Credentials that are meant for a cloud provider are not written down.
        self.settings = Some(if self.storage.uses_s3() { settings } else { settings.without_credentials() });
        self
    }

    /// Whether snapshots go to S3.
    pub fn uses_s3(&self) -> bool {
        self.storage.s3.etcd_s3
    }

    /// Takes a snapshot before an upgrade. The server may be of any version.
    pub async fn save_before_upgrade(mut self) -> Result<()> {
        run_on_blocking_thread(Box::new(move || {
            self.add_server_settings()?;
            let saved = self.save_from_outside(&self.next_path(UPGRADE_NAME))?;
            print_line(&format!("saved {} ({})", saved.path.display(), saved.summary));
            // config.yaml may have got a bucket since the server started.
            if let Err(error) =
                self.check_destinations().and_then(|()| self.upload_and_prune(UPGRADE_NAME, &saved))
            {
                tracing::warn!("{error:#}");
            }
            Ok(())
        }))
        .await
    }

    /// Takes the snapshot that outlives an uninstall. No retention applies to it.
    pub async fn save_before_uninstall(mut self) -> Result<PathBuf> {
        self.add_server_settings()?;
        let path = self.next_path("final");
        let target = path.clone();
        run_on_blocking_thread(Box::new(move || self.save_from_outside(&target).map(drop))).await?;
        Ok(path)
    }

    /// Adds the settings that the server had at its last start, and that these flags lack.
    pub(crate) fn add_server_settings(&mut self) -> Result<()> {
        if let Some(record) = ServerRecord::read(&self.data_dir) {
            self.storage = record.complete(&self.storage, &|_| true)?;
        }
        Ok(())
    }

    /// The ID of the cluster, once a server of this release has started on its store.
    pub(crate) fn cluster_id(&self) -> Option<String> {
        ServerRecord::read(&self.data_dir)?.cluster
    }

    pub(crate) fn directory(&self) -> PathBuf {
        self.storage.directory(&self.data_dir)
    }

    /// The path for a new snapshot whose name begins with `name`.
    pub(crate) fn next_path(&self, name: &str) -> PathBuf {
        Series::new(name, &self.node).next_path(&self.directory(), Clock::system().now().as_second())
    }

    /// Takes a snapshot from another process than the server's. The server's memory may be intact when its files are not,
    /// and it knows its etcd when this process does not.
    pub(crate) fn save_from_outside(&self, path: &Path) -> Result<SavedSnapshot> {
        let data_dir = &self.data_dir;
        let is_embedded = match checks::recorded_store(data_dir)? {
            Some(kind) => kind == StoreKind::Embedded,
            None => self.datastore.datastore_endpoint.is_empty() && checks::has_embedded_store(data_dir)?,
        };

        let server: SourceOpener<'_> = ("from the running server", &|| Source::from_server(data_dir));
        let files: SourceOpener<'_> = ("from the store's files", &|| Source::from_files(data_dir));
        let etcd: SourceOpener<'_> = ("from etcd", &|| Source::from_etcd(data_dir, &self.datastore));
        let member: SourceOpener<'_> = ("from etcd's files", &|| Source::from_member_files(data_dir, None));
        let member_elsewhere: SourceOpener<'_> = ("from etcd's files, copied beside the snapshot", &|| {
            Source::from_member_files(data_dir, path.parent())
        });

        // Its objects may be all that is left to save.
        if let Some(damaged) = self.find_damaged_key() {
            tracing::warn!("the snapshot includes a damaged file: {damaged}");
        }

        if is_embedded {
            self.save(path, &[files, server])
        } else if !managed_etcd::command::has_member_data(data_dir)
            || matches!(managed_etcd::command::datastore(data_dir), Ok(None))
        {
            self.save(path, &[server, etcd])
        } else if path.starts_with(data_dir) {
            self.save(path, &[server, etcd, member])
        } else {
            // The data directory's disk may be full or read-only.
            self.save(path, &[server, etcd, member, member_elsewhere])
        }
    }

    /// Takes a snapshot in the server's process.
    pub(crate) fn save_from_store(&self, path: &Path, store: &OpenStore) -> Result<SavedSnapshot> {
        // The retention would replace the snapshots that have the intact file.
        if let Some(damaged) = self.find_damaged_key() {
            return Err(damaged.into());
        }

        // The second attempt covers a compaction during the first.
        let source: SourceOpener<'_> = ("from the store", &|| Source::from_store(store));
        self.save(path, &[source, source])
    }

    /// A file that a snapshot would hold, and without which a restored server would not start.
    pub(crate) fn find_damaged_key(&self) -> Option<DamagedFile> {
        let inspection = Inspection { has_token: true, ..Inspection::of_server(&self.data_dir) };
        let is_key = |path: &Path| {
            ["server/tls", "server/cred"].iter().any(|keys| path.starts_with(self.data_dir.join(keys)))
        };
        inspection.find().into_iter().find(|file| file.is_refused() && is_key(&file.path))
    }

    /// Writes a snapshot from the first source that works.
    pub(crate) fn save(&self, path: &Path, sources: &[SourceOpener<'_>]) -> Result<SavedSnapshot> {
        checks::refuse_interrupted_restore(&self.data_dir)?;
        directory::ensure_unused(path)?;
        let settings = self.capture_settings();
        let files = key_files::collect(&self.data_dir.join("server"), settings, &mut skip_if_rebuilt)?;
        key_files::require_complete(&files).with_context(|| {
            format!("{} is not the data directory of a server, or has lost a key", self.data_dir.display())
        })?;
        let passphrase = self.storage.passphrase()?;
        if path.starts_with(self.directory()) {
            self.require_disk()?;
        }

        let mut failures = Vec::new();
        for (origin, open) in sources {
            let mut revision = 0;
            let mut contents = Contents::default();
            let mut has_begun = false;
            let mut has_opened = false;
            let written = directory::create(path, &mut |file| {
                has_begun = true;
                let source = open()?;
                has_opened = true;
                revision = source.revision();
                let header = Header::new(revision, &self.node, self.cluster_id(), &Clock::system());
                let mut writer = Writer::begin(file, &header, &files, passphrase.as_deref())?;
                source.copy_to(&mut writer)?;
                contents = writer.finish()?;
                Ok(())
            });
            let size = match written {
                Ok(size) => size,
                // The snapshot's own disk is full.
                Err(error) if has_opened && lacks_space(&error) => {
                    return Err(error.context(format!("cannot write {}", path.display())));
                }
                Err(error) if has_begun => {
                    failures.push(format!("{origin}: {error:#}"));
                    continue;
                }
                // The file cannot be created, so another source would not help.
                Err(error) => return Err(error),
            };

            for failure in &failures {
                tracing::warn!("took the snapshot {origin}, after failing {failure}");
            }
            contents.warn();

            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let summary = format!("revision {revision}, {} keys, {size} bytes", contents.entries);
            return Ok(SavedSnapshot { path: path.to_owned(), name, size, contents, summary });
        }
        bail!("cannot take a snapshot {}", failures.join("; nor "))
    }

    /// The file with the settings of the server's last start, if that has recorded them.
    fn capture_settings(&self) -> KeyFiles {
        let settings = self.settings.clone().or_else(|| ServerRecord::read(&self.data_dir)?.settings);
        let captured =
            settings.map(|settings| settings.capture(&self.data_dir, self.storage.has_passphrase()));

        let mut files = KeyFiles::new();
        match captured {
            Some(Ok(bytes)) => files.extend([(server_settings::FILE.to_owned(), bytes)]),
            Some(Err(error)) => tracing::warn!("leaving out the server's settings: {error:#}"),
            None => {}
        }
        files
    }

    /// Refuses a snapshot directory whose disk is not mounted. A snapshot would land on the disk that it is meant to outlive.
    fn require_disk(&self) -> Result<()> {
        let directory = self.directory();
        let known = KnownMounts::new(self.data_dir.join("server/known-mounts"));
        let failed = || format!("cannot use the snapshot directory {}", directory.display());
        if let Some(missing) = known.find_missing(&directory).with_context(failed)? {
            return Err(missing).with_context(failed);
        }

        // The data directory's disk may be full or damaged, which is when a snapshot is needed most.
        if let Err(error) = known.remember(&directory) {
            tracing::warn!(%error, "failed to record the mount point of the snapshot directory");
        }
        Ok(())
    }

    /// Uploads a snapshot, if there is a bucket. Returns its location there.
    pub(crate) fn upload(&self, saved: &SavedSnapshot) -> Result<Option<String>> {
        let Some(bucket) = Bucket::new(&self.storage.s3)? else { return Ok(None) };
        let failed = || format!("{} was saved, but not uploaded", saved.path.display());
        bucket.upload(&saved.name, &saved.path).with_context(failed)?;
        Ok(Some(bucket.location(&saved.name)))
    }
}
