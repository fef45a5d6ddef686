//! One PVC's restic repository: its catalog, and running the server's own restic in it.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use api_client::Context;
use backup::repository::ListedFile;
use host::process::{LinuxRunner, Output, Runner as _};
use jiff::Timestamp;
use pod_rules::volume_status::Failure;
use serde::Deserialize;
use tokio::sync::RwLock;

use super::catalog::{Catalog, Entry};
use super::files::{Files, path_of};
use super::gateway::{Access, Gateway};
use super::locks;
use crate::protocol::describe_error;
use crate::restic::{self, Backend, Restic, ResticSources};

const CATALOG: &str = "skiff-backups.json";
/// That is about 25,000 backups, and the most that a store reads at once.
const MAX_CATALOG_BYTES: u64 = 8 << 20;

/// A snapshot as restic lists it.
#[derive(Deserialize)]
struct Snapshot {
    id: String,
    time: Timestamp,
    #[serde(default)]
    tags: Option<Vec<String>>,
}

pub struct ClaimRepository {
    pub files: Files,
    pub password: String,
    /// The ID of this cluster.
    pub cluster: String,
    /// Whether this cluster is the repository's writer, and this is the job of the PVC's own volume.
    pub may_write: bool,
    /// A restore shares it, since it takes no lock of restic's and may be another volume's job. What removes data excludes that.
    pub data_lock: Arc<RwLock<()>>,
    pub(super) context: Context,
    pub(super) restic: ResticSources,
    pub(super) work_dir: PathBuf,
}

impl ClaimRepository {
    pub(super) fn now(&self) -> Timestamp {
        self.context.clock.now()
    }

    pub fn gateway(&self, access: Access, catalog: &Catalog) -> Arc<Gateway> {
        Gateway::new(self.files.clone(), access, catalog.hidden.clone(), self.restic.data_dir.clone())
    }

    pub async fn is_created(&self) -> Result<bool> {
        if self.files.size("config").await?.is_some() {
            return Ok(true);
        }

        let directory = &self.files.directory;
        ensure!(
            self.files.list("snapshots").await?.is_empty(),
            "{directory}/config is missing from the repository; bring it back, or move {directory} away"
        );
        Ok(false)
    }

    /// Creates restic's repository, unless it exists.
    pub async fn create(&self, catalog: &mut Catalog) -> Result<()> {
        if self.is_created().await? {
            return Ok(());
        }

        // An interrupted `restic init` leaves a key that opens nothing.
        for key in self.files.list("keys").await? {
            self.files.delete(&path_of("keys", &key.name)).await?;
        }
        self.run(catalog, &["init"]).await?;
        catalog.inventory = Some(0);
        Ok(())
    }

    /// Lists the snapshots that the repository has, and the latest if that is lost. Needs restic only for those that the catalog lacks.
    pub async fn read_catalog(&self) -> Result<Catalog> {
        let text =
            self.files.access(CATALOG, |store, path| store.read_whole(path, MAX_CATALOG_BYTES)).await?;
        let stored = text.map(|text| Catalog::decode(&text)).transpose()?.flatten().unwrap_or_default();
        let mut snapshots = self.files.list("snapshots").await?;

        let mut catalog = stored.clone();
        let present: BTreeSet<&str> = snapshots.iter().map(|file| file.name.as_str()).collect();
        let missing_latest = catalog.retain_present(&present);
        snapshots.retain(|file| catalog.find(&file.name).is_none());
        if !snapshots.is_empty() && self.is_created().await? {
            self.adopt(&mut catalog, snapshots).await?;
        }

        if let Some(entry) = missing_latest {
            catalog.note_loss(entry, &self.files.directory, self.now());
        }

        // It is true without being stored, and a full repository must still be listed.
        if catalog != stored
            && self.may_write
            && let Err(error) = self.save_catalog(&catalog).await
        {
            tracing::warn!(error = describe_error(&error), "failed to update a list of backups");
        }
        Ok(catalog)
    }

    async fn adopt(&self, catalog: &mut Catalog, unknown: Vec<ListedFile>) -> Result<()> {
        let output = self.run(catalog, &["snapshots", "--json", "--no-lock"]).await?;
        let listed: Option<Vec<Snapshot>> =
            serde_json::from_slice(&output).context("invalid output of restic snapshots")?;
        let listed = listed.unwrap_or_default();

        for ListedFile { name, modified, .. } in unknown {
            let written = modified.unwrap_or_else(|| self.now());
            let Some(snapshot) = listed.iter().find(|snapshot| snapshot.id == name) else {
                // The writer may have removed it meanwhile.
                if self.files.size(&path_of("snapshots", &name)).await?.is_none() {
                    continue;
                }

                let message = format!("the file {}/snapshots/{name} cannot be read", self.files.directory);
                catalog.damage = Some(Failure { time: self.now(), message });
                catalog.hidden.insert(path_of("snapshots", &name));
                catalog.adopt(Entry {
                    id: name,
                    time: written,
                    damaged_since: Some(self.now()),
                    ..Entry::default()
                });
                continue;
            };

            // Stored data: 0.5 took the time from the node, whose clock may have been ahead. Files have whole seconds.
            let is_ahead = snapshot.time.as_second() > written.as_second();
            let time = if is_ahead { written } else { snapshot.time };
            catalog.adopt(Entry::from_tags(name, time, snapshot.tags.as_deref().unwrap_or_default()));
        }
        Ok(())
    }

    pub async fn save_catalog(&self, catalog: &Catalog) -> Result<()> {
        self.files.confirm_writer().await?;
        self.files.write(CATALOG, serde_json::to_vec(catalog)?.into()).await
    }

    /// Only while the job runs no restic.
    pub async fn clear_dead_locks(&self) -> Result<()> {
        locks::clear_dead(&self.files, self.now()).await
    }

    /// Removes the locks of a restic that was killed. If the repository is out of reach, the next job does.
    pub async fn clear_locks_after_failure(&self) {
        if let Err(error) = locks::clear_dead(&self.files.impatient(), self.now()).await {
            tracing::warn!(error = describe_error(&error), "failed to remove restic's locks");
        }
    }

    /// Runs the server's restic, and returns its standard output.
    pub(super) async fn run(&self, catalog: &Catalog, args: &[&str]) -> Result<Vec<u8>> {
        let (output, _) = self.run_to_end(catalog, args).await?;
        if output.success() { Ok(output.stdout) } else { Err(restic::describe_failure(&output)) }
    }

    /// Fails only if restic or the store could not do their work. The gateway knows what restic has read.
    pub(super) async fn run_to_end(
        &self,
        catalog: &Catalog,
        args: &[&str],
    ) -> Result<(Output, Arc<Gateway>)> {
        let program = self.restic.find().await.context("on the server")?;
        let gateway = self.gateway(if self.may_write { Access::Full } else { Access::Read }, catalog);

        let served = gateway.clone();
        let backend: Backend = Arc::new(move |request| Box::pin(served.clone().handle(request)));
        let (password, work_dir) = (self.password.clone(), self.work_dir.clone());
        let restic = Restic::start(program, password, work_dir, backend, &self.context.entropy).await?;

        let output = gateway.guard(async { Ok(LinuxRunner.output(&restic.command(args)).await?) }).await?;
        gateway.release_locks().await?;
        if output.status >= 128 {
            return Err(restic::describe_failure(&output));
        }
        Ok((output, gateway))
    }
}
