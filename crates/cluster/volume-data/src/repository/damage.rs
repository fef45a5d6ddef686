//! Finds damage in a PVC's repository, and repairs as much that the next backup is whole.
//!
//! restic stores no data that its index lists, even if the pack is lost or damaged. So such a pack is hidden from it, and the
//! index is built again from the others. A backup counts as damaged while the index lacks something of it.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use pod_rules::volume_status::Failure;

use super::catalog::Catalog;
use super::claim::ClaimRepository;
use super::files::{inventory_term, path_of};

/// A small repository is read whole each time, and any within this many times.
const MAX_PARTS: u64 = 30;
const PART_BYTES: u64 = 256 << 20;
/// A damaged directory hides those below it, whose packs may be damaged too.
const MAX_REPAIR_ROUNDS: usize = 5;
/// Reads every directory of the snapshots, and fails if the index lacks any of their data.
const TRACE: [&str; 4] = ["stats", "--no-lock", "--quiet", "--mode=raw-data"];

/// How much of the data a check reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Extent {
    NextPart,
    Everything,
}

impl ClaimRepository {
    /// The sum over the packs and indexes that restic is shown.
    pub(super) async fn take_inventory(&self, catalog: &Catalog) -> Result<u64> {
        let mut sum = 0_u64;
        for directory in ["data", "index"] {
            for file in self.files.list(directory).await? {
                if !catalog.hidden.contains(&path_of(directory, &file.name)) {
                    sum = sum.wrapping_add(inventory_term(&file.name, file.size));
                }
            }
        }
        Ok(sum)
    }

    /// Repairs the index if files have disappeared, or an interrupted backup has left some. The next one then reuses those.
    pub async fn match_index_to_packs(&self, catalog: &mut Catalog) -> Result<()> {
        if catalog.inventory == Some(self.take_inventory(catalog).await?) {
            return Ok(());
        }
        self.repair(catalog).await
    }

    /// Reads data, has restic check the structure, and repairs what is wrong. Returns the bytes of the data that it has read.
    pub async fn check(&self, catalog: &mut Catalog, extent: Extent) -> Result<u64> {
        let directory = &self.files.directory;
        for key in self.files.list("keys").await? {
            ensure!(
                !self.files.is_damaged(&path_of("keys", &key.name)).await?,
                "{directory}/keys/{} is damaged, and no backup can be read without it; bring it back, or move {directory} away",
                key.name
            );
        }

        self.reveal_intact(catalog).await?;
        let mut packs = self.files.list("data").await?;
        if extent == Extent::NextPart {
            let parts = (packs.iter().map(|pack| pack.size).sum::<u64>() / PART_BYTES).clamp(1, MAX_PARTS);
            packs.retain(|pack| inventory_term(&pack.name, 0) % parts == catalog.checks % parts);
        }
        let bytes = packs.iter().map(|pack| pack.size).sum();
        self.files.progress.set_total(bytes);

        let mut paths = BTreeSet::from_iter(packs.iter().map(|pack| path_of("data", &pack.name)));
        for directory in ["index", "snapshots"] {
            paths.extend(self.files.list(directory).await?.iter().map(|file| path_of(directory, &file.name)));
        }
        let has_damage = self.hide_damaged(catalog, paths).await?;
        catalog.checks = catalog.checks.wrapping_add(1);

        let is_in_order = !has_damage
            && catalog.backups.iter().all(|entry| entry.is_sound())
            && catalog.inventory == Some(self.take_inventory(catalog).await?)
            && self.run_to_end(catalog, &["check", "--quiet"]).await?.0.success();
        if !is_in_order {
            self.repair(catalog).await?;
        }

        // Even if the pruning fails, the next check must read the next part.
        self.save_catalog(catalog).await?;
        Ok(bytes)
    }

    /// Shows restic the hidden files that have been brought back, or can be read again. Returns whether there are any.
    pub(super) async fn reveal_intact(&self, catalog: &mut Catalog) -> Result<bool> {
        let mut has_revealed = false;
        for path in catalog.hidden.clone() {
            if self.files.size(&path).await?.is_none() || self.files.is_damaged(&path).await? {
                continue;
            }

            let mut revealed = catalog.clone();
            revealed.inventory = None;
            revealed.hidden.remove(&path);
            // One of another repository is intact too.
            if let Some(id) = path.strip_prefix("snapshots/")
                && !self.run_to_end(&revealed, &["cat", "--no-lock", "snapshot", id]).await?.0.success()
            {
                continue;
            }
            *catalog = revealed;
            has_revealed = true;
        }
        Ok(has_revealed)
    }

    /// Hides those of the files that are damaged. Returns whether there are any; the index must then be repaired.
    pub async fn hide_damaged(&self, catalog: &mut Catalog, paths: BTreeSet<String>) -> Result<bool> {
        let mut has_damage = false;
        for path in paths {
            if catalog.hidden.contains(&path) || !self.files.is_damaged(&path).await? {
                continue;
            }

            let message =
                format!("the file {}/{path} has other contents than were written", self.files.directory);
            tracing::error!("{message}");
            catalog.hide(path, Failure { time: self.now(), message });
            has_damage = true;
        }
        Ok(has_damage)
    }

    /// Builds the index from the packs, notes which backups it lacks data of, and saves the catalog.
    pub async fn repair(&self, catalog: &mut Catalog) -> Result<()> {
        let _exclusive = self.data_lock.write().await;
        for _ in 0..MAX_REPAIR_ROUNDS {
            // What is hidden must be on record before the index lacks it.
            catalog.inventory = None;
            self.save_catalog(catalog).await?;
            self.run(catalog, &["rebuild-index", "--quiet"]).await?;

            let inventory = self.take_inventory(catalog).await?;
            if !self.assess(catalog).await? {
                catalog.inventory = Some(inventory);
                break;
            }
        }
        self.save_catalog(catalog).await
    }

    /// Notes which backups are damaged. A later one may have stored their data again. Returns whether it has hidden a file.
    pub async fn assess(&self, catalog: &mut Catalog) -> Result<bool> {
        let (all, _) = self.run_to_end(catalog, &TRACE).await?;

        let mut suspects = BTreeSet::new();
        let mut damaged = BTreeSet::new();
        for entry in &catalog.backups {
            if entry.is_lost || catalog.hidden.contains(&path_of("snapshots", &entry.id)) {
                damaged.insert(entry.id.clone());
            } else if !all.success() {
                let (one, gateway) = self.run_to_end(catalog, &[&TRACE[..], &[&entry.id]].concat()).await?;
                if !one.success() {
                    damaged.insert(entry.id.clone());
                    suspects.extend(gateway.files_read());
                }
            }
        }

        let now = self.now();
        let mut has_new_damage = false;
        for entry in &mut catalog.backups {
            let is_damaged = damaged.contains(&entry.id);
            has_new_damage |= is_damaged && entry.is_sound();
            entry.damaged_since = is_damaged.then(|| entry.damaged_since.unwrap_or(now));
        }
        if has_new_damage && catalog.hidden.is_empty() {
            let message = format!("files have disappeared from {}/data", self.files.directory);
            tracing::error!("{message}");
            catalog.damage = Some(Failure { time: now, message });
        }

        self.hide_damaged(catalog, suspects).await
    }
}
