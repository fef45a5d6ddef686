//! Lists, checks, repairs and prunes a volume's backups, whether or not new ones succeed.

use std::sync::Arc;

use anyhow::{Result, ensure};
use backup::ReadOnly;
use bytesize::ByteSize;
use futures::FutureExt as _;
use pod_rules::volume_status::Failure;

use super::job::Job;
use super::session::ConnectionLost;
use super::slots::Chore;
use super::state::Listing;
use crate::protocol::describe_error;
use crate::repository::{Catalog, ClaimRepository, Extent, Gateway, NotCreated, Purpose, WriteRefused};

/// The most backups that the annotations list. Older ones can still be restored.
const MAX_LISTED: usize = 50;

impl Job {
    pub fn listing_of(&self, repository: &ClaimRepository, catalog: &Catalog) -> Listing {
        let newest = &catalog.backups[catalog.backups.len().saturating_sub(MAX_LISTED)..];
        let latest = catalog.newest_sound().filter(|entry| entry.volume == self.volume);
        Listing {
            backups: newest.iter().map(|entry| entry.to_backup(&self.volume)).collect(),
            damage: catalog.damage.clone(),
            inherited: latest
                .filter(|entry| !entry.cluster.is_empty() && entry.cluster != repository.cluster)
                .map(|entry| entry.time),
        }
    }

    pub async fn record_catalog(&self, repository: &ClaimRepository, catalog: &Catalog) -> Result<()> {
        let listing = self.listing_of(repository, catalog);
        self.note(&|volume| volume.listed(&listing)).await
    }

    /// Shows on the PVC what the repository has now, or why that is not known.
    pub async fn list_backups(&self) -> Result<()> {
        let reading = async {
            let mut repository = match self.open_own_repository(Purpose::Read).await {
                Err(error) if error.is::<NotCreated>() => {
                    return Ok(Listing { backups: Vec::new(), damage: None, inherited: None });
                }
                opened => opened?,
            };
            repository.files = repository.files.impatient();
            anyhow::Ok(self.listing_of(&repository, &repository.read_catalog().await?))
        };

        // A request must not wait for a repository that does not respond.
        let read = tokio::select! {
            read = reading => read,
            _ = self.slot.stopped() => return Ok(()),
        };
        self.slot.postpone(Chore::List { has_failed: read.is_err() });
        match read {
            Ok(listing) => self.note(&|volume| volume.listed(&listing)).await,
            Err(error) => {
                let failure =
                    Failure { time: self.environment.context.clock.now(), message: describe_error(&error) };
                self.note(&|volume| volume.listing_failed(&failure)).await
            }
        }
    }

    /// A request reads all data, and fails if a backup is damaged. Returns the outcome's message, unless there was nothing to do.
    pub async fn maintain(&self, request: &str) -> Result<Option<String>> {
        self.slot.set_step("opening the repository");
        let repository = match self.unless_stopped(self.open_own_repository(Purpose::Write)).await {
            // The writer maintains it.
            Err(error) if request.is_empty() && error.is::<ReadOnly>() => {
                self.slot.postpone(Chore::Maintain);
                return Ok(None);
            }
            opened => opened?,
        };

        let outcome = self.unless_stopped(self.maintain_in(&repository, request).boxed()).await;
        if outcome.is_err() {
            repository.clear_locks_after_failure().await;
        }
        outcome.map(|message| (!request.is_empty()).then_some(message))
    }

    async fn maintain_in(&self, repository: &ClaimRepository, request: &str) -> Result<String> {
        let started = self.environment.context.clock.now();
        let extent = if request.is_empty() { Extent::NextPart } else { Extent::Everything };
        let mut catalog = repository.read_catalog().await?;

        let mut checked = self.check_and_prune(repository, &mut catalog, extent).boxed().await;
        if checked.as_ref().is_err_and(anyhow::Error::is::<WriteRefused>) {
            checked = match self.free_space(repository, &mut catalog).await {
                Ok(()) => self.check_and_prune(repository, &mut catalog, extent).boxed().await,
                Err(error) => Err(error),
            };
        }
        self.record_catalog(repository, &catalog).await?;
        let bytes = checked?;

        let mut message = match catalog.backups.len() {
            0 => "the volume has no backups".to_owned(),
            1 => format!("read {}; the backup can be restored", ByteSize(bytes)),
            count => format!("read {}; all {count} backups can be restored", ByteSize(bytes)),
        };
        let damaged = catalog.backups.iter().filter(|entry| !entry.is_sound()).map(|entry| entry.short_id());
        let damaged = Vec::from_iter(damaged.rev().take(MAX_LISTED));
        if !damaged.is_empty() {
            message = format!(
                "these backups are damaged: {}. A new backup stores again what the volume still has",
                damaged.join(", ")
            );
        }

        self.note(&|volume| {
            volume.maintained(started);
            volume.answer(request, damaged.is_empty(), &message);
        })
        .await?;
        ensure!(damaged.is_empty() || request.is_empty(), message);
        Ok(message)
    }

    /// Returns the bytes that it has read.
    async fn check_and_prune(
        &self,
        repository: &ClaimRepository,
        catalog: &mut Catalog,
        extent: Extent,
    ) -> Result<u64> {
        if !repository.is_created().await? {
            return Ok(0);
        }
        repository.clear_dead_locks().await?;

        self.slot.set_step("checking its backups");
        let bytes = repository.check(catalog, extent).await?;

        // Only now is it known which backups are sound, and count.
        self.slot.set_step("pruning");
        repository.files.confirm_writer().await?;
        repository
            .apply_retention(catalog, &self.volume, &self.environment.backup_settings()?.retention)
            .await?;
        repository.prune(catalog).await?;
        repository.keep_reserve().await;
        Ok(bytes)
    }

    /// Prunes this volume's backups at once, and makes the maintenance of all others due.
    pub async fn free_space(&self, repository: &ClaimRepository, catalog: &mut Catalog) -> Result<()> {
        self.slot.set_step("pruning a full repository");
        *self.environment.repository_full.lock() = Some(self.environment.context.clock.now());

        repository.files.confirm_writer().await?;
        repository
            .apply_retention(catalog, &self.volume, &self.environment.backup_settings()?.retention)
            .await?;
        let freed = repository.free_space(catalog).await;

        // Otherwise backups would use up the reserve, and the next pruning could not begin.
        repository.keep_reserve().await;
        freed
    }

    /// Looks for damage in the files that a restic has read before it failed. Returns whether it has repaired some.
    pub async fn repair_after_failure(
        &self,
        repository: &ClaimRepository,
        catalog: &mut Catalog,
        gateway: &Arc<Gateway>,
        failure: &anyhow::Error,
    ) -> bool {
        if !repository.may_write || gateway.has_store_failed() || failure.is::<ConnectionLost>() {
            return false;
        }

        self.slot.set_step("looking for damage in the repository");
        let repairing = async {
            let known_damage = catalog.damage.clone();
            repository.clear_dead_locks().await?;
            repository.hide_damaged(catalog, gateway.files_read()).await?;
            repository.match_index_to_packs(catalog).await?;
            anyhow::Ok(catalog.damage != known_damage)
        };
        repairing.await.unwrap_or_else(|error| {
            tracing::warn!(claim = %self.claim, error = describe_error(&error), "failed to repair a volume's backups");
            false
        })
    }
}
