//! Takes one backup of a volume, and prunes its earlier ones.

use anyhow::{Context as _, Result};
use pod_rules::volume_status::{Action, Backup, Failure, Outcome};

use super::job::{Job, Objects};
use super::record::own_operation;
use super::{metrics, plan};
use crate::protocol::{Parent, Step, describe_bytes, describe_error};
use crate::repository::{Access, ClaimRepository, Maintenance, Snapshot};

/// The most backups that the annotations list. Older ones can still be restored.
const MAX_LISTED: usize = 50;

fn newest_backups(snapshots: &[Snapshot], volume: &str) -> Vec<Backup> {
    let newest = &snapshots[snapshots.len().saturating_sub(MAX_LISTED)..];
    newest.iter().map(|snapshot| snapshot.to_backup(volume)).collect()
}

impl Job {
    pub async fn start_maintenance(&self, repository: &ClaimRepository) -> Result<Maintenance> {
        let environment = &self.environment;
        Maintenance::start(
            repository.clone(),
            &environment.config.restic,
            &self.volume,
            &environment.context.entropy,
        )
        .await
    }

    /// Returns the outcome's message.
    pub async fn back_up(&self, objects: &Objects, request: &str) -> Result<String> {
        let settings = self.environment.backup_settings()?;
        plan::check_backup_annotation(&objects.claim)?;
        let max_pause = plan::max_pause(&objects.claim)?;

        self.slot.set_step("opening the repository");
        let repository = self.open_repository(&self.claim.name, None, true).await?;
        let maintenance = self.start_maintenance(&repository).await?;
        let earlier = maintenance.prepare_backup().await?;
        // A cluster that was restored from a snapshot learns of later backups here, even if the volume's node is gone.
        self.record_backups(objects, &earlier).await?;

        let operation = self.new_operation(request, Action::Backup, None);
        let mut session = self.open_session(&objects.place.node, &operation.id).await?;
        self.begin(&operation, &objects.place).await?;

        self.slot.set_step("backing up");
        let parent = earlier.last().map(|snapshot| Parent { id: snapshot.id.clone(), time: snapshot.time });
        let step = Step::Backup { password: repository.password.clone(), parent, max_pause };
        let gateway = repository.gateway(
            Access::Append,
            self.environment.config.restic.data_dir.clone(),
            self.slot.progress.clone(),
        );
        let reply = session.call_with_repository(step, &gateway).await;
        drop(session);
        let released = gateway.release_locks().await;
        let paused = reply?.paused;
        released?;
        let id = gateway.publish().await?;

        // The new backup counts even if the old ones cannot be removed.
        self.slot.set_step("pruning");
        let pruned = if earlier.is_empty() {
            Ok(())
        } else {
            maintenance.prune(&self.volume, &settings.retention).await
        };
        let snapshots = maintenance.list().await?;
        let saved = snapshots.iter().find(|snapshot| snapshot.id == id);
        let saved = saved
            .context("the new backup is not among those that are kept; check the clock of the volume's node")?
            .to_backup(&self.volume);

        let mut message = format!("saved backup {} of {}", saved.id, describe_bytes(saved.bytes));
        if let Some(paused) = paused {
            message += &format!("; its pods were paused for {:.1} s", paused.as_secs_f64());
        }
        let time = self.environment.context.clock.now();
        let failure = pruned.context("the backup is saved, but old ones were not pruned").err();
        let failure = failure.map(|error| Failure { time, message: describe_error(&error) });
        if let Some(failure) = &failure {
            metrics::count_failure(Action::Backup);
            message += &format!("; {}", failure.message);
        }

        self.update(&|_, record| {
            own_operation(record, &operation.id)?;
            record.operation = None;
            record.backups = newest_backups(&snapshots, &self.volume);
            record.backed_up = Some(time);
            record.backup_failure.clone_from(&failure);
            if !request.is_empty() {
                record.outcome =
                    Some(Outcome { request: request.to_owned(), succeeded: true, message: message.clone() });
            }
            Ok(())
        })
        .await?;
        Ok(message)
    }

    /// Lists on a new volume the backups that a deleted PVC of its name has left. After a failure, the first backup does so.
    pub async fn search_backups(&self) -> Result<()> {
        let searching = async {
            let repository = self.open_repository(&self.claim.name, None, false).await?;
            if !repository.is_created().await? {
                return Ok(Vec::new());
            }
            self.start_maintenance(&repository).await?.list().await
        };
        let snapshots = searching.await.unwrap_or_else(|error| {
            tracing::info!(claim = %self.claim, error = describe_error(&error), "found no earlier backups");
            Vec::new()
        });

        self.update(&|_, record| {
            record.backups = newest_backups(&snapshots, &self.volume);
            record.has_searched = true;
            Ok(())
        })
        .await
        .map(drop)
    }

    pub async fn record_backups(&self, objects: &Objects, snapshots: &[Snapshot]) -> Result<()> {
        let backups = newest_backups(snapshots, &self.volume);
        if backups != objects.record.backups {
            self.update(&|_, record| {
                record.backups.clone_from(&backups);
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}
