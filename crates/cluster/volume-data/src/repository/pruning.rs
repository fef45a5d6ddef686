//! Removes the backups that are no longer kept, and frees their space, also in a repository that is full.

use anyhow::{Result, bail};

use super::catalog::{Catalog, DAMAGE_PERIOD};
use super::claim::ClaimRepository;
use super::files::path_of;
use crate::protocol::{blocking, describe_error};

/// A file at the top of the repository. restic must write a lock and an index before it can remove anything.
const RESERVE: &str = "skiff-reserve";
const RESERVE_BYTES: usize = 2 << 20;

impl ClaimRepository {
    /// Removes the snapshots beyond the retention. Their data stays until [`Self::prune`].
    pub async fn apply_retention(
        &self,
        catalog: &mut Catalog,
        volume: &str,
        retention: &[(&str, u16)],
    ) -> Result<()> {
        let expired = catalog.expired(volume, retention);
        self.forget(catalog, expired).await
    }

    async fn forget(&self, catalog: &mut Catalog, ids: Vec<String>) -> Result<()> {
        for id in ids {
            let path = path_of("snapshots", &id);
            self.files.delete(&path).await?;
            catalog.hidden.remove(&path);
            catalog.backups.retain(|entry| entry.id != id);
        }
        Ok(())
    }

    /// Removes the data that no backup needs, after a check. It waits while a damaged backup is kept, since restic refuses then.
    pub async fn prune(&self, catalog: &mut Catalog) -> Result<()> {
        let long_ago = self.now() - DAMAGE_PERIOD;
        let superseded = catalog.superseded(long_ago);
        self.forget(catalog, superseded).await?;

        match catalog.backups.iter().find(|entry| !entry.is_sound()) {
            Some(entry) if entry.damaged_since <= Some(long_ago) => self.refuse_for(&entry.id),
            Some(_) => self.save_catalog(catalog).await,
            None => {
                catalog.damage.take_if(|damage| damage.time <= long_ago);
                self.remove_unused(catalog, &[]).await
            }
        }
    }

    /// Prunes a repository that has refused a write. Damaged backups that have a successor give way at once.
    pub async fn free_space(&self, catalog: &mut Catalog) -> Result<()> {
        let store = self.files.store.clone();
        blocking(move || store.delete(RESERVE)).await?;
        self.clear_dead_locks().await?;
        if !self.is_created().await? {
            return Ok(());
        }

        if self.reveal_intact(catalog).await? {
            self.repair(catalog).await?;
        }
        let superseded = catalog.superseded(self.now());
        self.forget(catalog, superseded).await?;
        if let Some(entry) = catalog.backups.iter().find(|entry| !entry.is_sound()) {
            return self.refuse_for(&entry.id);
        }

        // Packs that are partly used are written again, which takes the space that the first run frees.
        self.remove_unused(catalog, &["--max-repack-size=0"]).await?;
        self.remove_unused(catalog, &[]).await
    }

    fn refuse_for(&self, damaged: &str) -> Result<()> {
        bail!(
            "nothing is pruned, because a backup is damaged and its volume has no later one. To give it up, delete {}/snapshots/\
             {damaged} from the repository",
            self.files.directory
        )
    }

    async fn remove_unused(&self, catalog: &mut Catalog, flags: &[&str]) -> Result<()> {
        let _exclusive = self.data_lock.write().await;
        for path in catalog.hidden.clone() {
            // Until the index is repaired, it lists a hidden pack, and restic would refuse.
            if catalog.inventory.is_some() {
                self.files.delete(&path).await?;
                catalog.hidden.remove(&path);
            }
        }

        // restic removes nothing unless it finds all data that is needed, so afterwards the index and the packs agree.
        self.run(catalog, &[&["prune", "--quiet"], flags].concat()).await?;
        catalog.inventory = Some(self.take_inventory(catalog).await?);
        self.save_catalog(catalog).await
    }

    /// Sets space aside for [`Self::free_space`], if there is some.
    pub async fn keep_reserve(&self) {
        let (store, entropy) = (self.files.store.clone(), self.context.entropy.clone());
        let kept = blocking(move || {
            if store.size(RESERVE)?.is_some() {
                return Ok(());
            }
            // A file system may compress zeros.
            let mut contents = vec![0; RESERVE_BYTES];
            entropy.fill(&mut contents);
            store.write(RESERVE, contents.into())
        });
        if let Err(error) = kept.await {
            tracing::warn!(
                error = describe_error(&error),
                "failed to reserve space in the volume repository"
            );
        }
    }
}
