//! What the server's own restic does in a PVC's repository: create it, list its snapshots, and prune them.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::{Context as _, Result, ensure};
use api_machinery::entropy::Entropy;
use jiff::Timestamp;
use pod_rules::volume_status::Backup;
use serde::Deserialize;
use small_code::StableSort as _;

use super::ClaimRepository;
use super::gateway::{Access, Gateway};
use crate::protocol::blocking;
use crate::restic::{self, Backend, Restic, ResticSources, Side};

/// As restic prints them.
const SHORT_ID_LENGTH: usize = 8;
const HOLES_TAG: &str = "sparse";

/// The tags of a snapshot of this PV.
pub fn tags(volume: &str, survey: &file_tree::Survey) -> String {
    let holes = if survey.has_holes { format!(",{HOLES_TAG}") } else { String::new() };
    format!("volume={volume},bytes={}{holes}", survey.bytes)
}

#[derive(Clone, Debug, Deserialize)]
pub struct Snapshot {
    pub id: String,
    pub time: Timestamp,
    #[serde(default)]
    tags: Option<Vec<String>>,
}

impl Snapshot {
    pub fn has_holes(&self) -> bool {
        self.tags.iter().flatten().any(|tag| tag == HOLES_TAG)
    }

    /// As the PV `volume` lists it.
    pub fn to_backup(&self, volume: &str) -> Backup {
        let tag = |prefix: &str| self.tags.iter().flatten().find_map(|tag| tag.strip_prefix(prefix));
        Backup {
            id: self.id.chars().take(SHORT_ID_LENGTH).collect(),
            time: Timestamp::from_second(self.time.as_second()).unwrap_or(self.time),
            bytes: tag("bytes=").and_then(|bytes| bytes.parse().ok()).unwrap_or(0),
            is_of_earlier_volume: tag("volume=").is_some_and(|name| name != volume),
        }
    }
}

impl ClaimRepository {
    pub fn gateway(&self, access: Access, data_dir: PathBuf, progress: Arc<AtomicU64>) -> Arc<Gateway> {
        Gateway::new(self.store.clone(), self.directory.clone(), access, data_dir, progress)
    }

    pub async fn is_created(&self) -> Result<bool> {
        let ClaimRepository { store, directory, .. } = self.clone();
        blocking(move || {
            if store.size(&format!("{directory}/config"))?.is_some() {
                return Ok(true);
            }
            ensure!(
                store.list(&format!("{directory}/snapshots"))?.is_empty(),
                "{directory}/config is missing from the repository; bring it back, or move {directory} away"
            );
            Ok(false)
        })
        .await
    }

    /// An interrupted `restic init` leaves a key that opens nothing.
    async fn remove_keys(&self) -> Result<()> {
        let ClaimRepository { store, directory, .. } = self.clone();
        blocking(move || {
            let keys = store.list(&format!("{directory}/keys"))?;
            keys.iter().try_for_each(|(name, _)| store.delete(&format!("{directory}/keys/{name}")))
        })
        .await
    }
}

pub struct Maintenance {
    repository: ClaimRepository,
    gateway: Arc<Gateway>,
    restic: Restic,
}

impl Maintenance {
    pub async fn start(
        repository: ClaimRepository,
        sources: &ResticSources,
        volume: &str,
        entropy: &Entropy,
    ) -> Result<Maintenance> {
        let program = sources.find().await.context("on the server")?;
        let gateway = repository.gateway(Access::Full, sources.data_dir.clone(), Arc::default());

        let served = gateway.clone();
        let backend: Backend = Arc::new(move |request| Box::pin(served.clone().handle(request)));
        let work_dir = sources.work_dirs(Side::Server).join(volume);
        let restic = Restic::start(program, repository.password.clone(), work_dir, backend, entropy).await?;
        Ok(Maintenance { repository, gateway, restic })
    }

    async fn run(&self, args: &[&str]) -> Result<Vec<u8>> {
        let output = self.gateway.guard(restic::run(&self.restic.command(args))).await;
        let released = self.gateway.release_locks().await;
        output.and_then(|output| released.map(|()| output))
    }

    /// Oldest first.
    pub async fn list(&self) -> Result<Vec<Snapshot>> {
        if !self.repository.is_created().await? {
            return Ok(Vec::new());
        }

        let output = self.run(&["snapshots", "--json", "--no-lock"]).await?;
        let listed: Option<Vec<Snapshot>> =
            serde_json::from_slice(&output).context("invalid output of restic snapshots")?;
        let mut snapshots = listed.unwrap_or_default();
        snapshots.stable_sort_by_key(|snapshot| snapshot.time);
        Ok(snapshots)
    }

    /// Creates the repository, or removes the locks of processes that have died. Returns its snapshots.
    pub async fn prepare_backup(&self) -> Result<Vec<Snapshot>> {
        if !self.repository.is_created().await? {
            self.repository.remove_keys().await?;
            self.run(&["init"]).await?;
            return Ok(Vec::new());
        }

        let ClaimRepository { store, directory, .. } = self.repository.clone();
        if !blocking(move || store.list(&format!("{directory}/locks"))).await?.is_empty() {
            self.run(&["unlock"]).await?;
        }
        self.list().await
    }

    /// Applies the retention to the snapshots of this PV. Those of an earlier PVC of the same name stay.
    pub async fn prune(&self, volume: &str, retention: &[(&str, u16)]) -> Result<()> {
        let tag = format!("--tag=volume={volume}");
        let rules: Vec<String> =
            retention.iter().map(|(period, count)| format!("--keep-{period}={count}")).collect();

        // Paths differ between nodes, so all of the PV's snapshots form one group.
        let mut args = vec!["forget", "--prune", "--quiet", "--group-by=", &tag];
        args.extend(rules.iter().map(String::as_str));
        self.run(&args).await.map(drop)
    }
}
