//! Takes one backup of a volume, and prunes its earlier ones.

use anyhow::{Context as _, Result};
use api_machinery::cron::Schedule;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PersistentVolume;
use pod_rules::volume_record::{Operation, Record};
use pod_rules::volume_status::{Action, Backup, Failure, Outcome};

use super::job::{Job, Objects};
use super::record::own_operation;
use super::{metrics, plan};
use crate::protocol::{Parent, Step, describe_bytes, describe_error};
use crate::repository::{Access, ClaimRepository, Maintenance, Snapshot};

/// The most backups that the annotations list. Older ones can still be restored.
const MAX_LISTED: usize = 50;
/// For this long, scheduled backups share one snapshot of the cluster.
const MAX_SNAPSHOT_AGE: SignedDuration = SignedDuration::from_mins(15);

fn newest_backups(snapshots: &[Snapshot], volume: &str) -> Vec<Backup> {
    let newest = &snapshots[snapshots.len().saturating_sub(MAX_LISTED)..];
    newest.iter().map(|snapshot| snapshot.to_backup(volume)).collect()
}

fn describe_backup(backup: &Backup) -> String {
    format!("backup {} of {}", backup.id, describe_bytes(backup.bytes))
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

        if request.is_empty()
            && let Some(unfinished) = self.find_unfinished(objects, &earlier, &settings.schedule)
        {
            return self.complete_backup(objects, &unfinished).await;
        }

        let previous_backup = Some(earlier.last().map_or(Timestamp::UNIX_EPOCH, |snapshot| snapshot.time));
        let operation = Operation { previous_backup, ..self.new_operation(request, Action::Backup, None) };
        let mut session = self.open_source(objects, &operation.id).await?;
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

        // A cluster that is restored from the following snapshot knows of this backup.
        self.record_backups(objects, &snapshots).await?;
        let mut message = self.save_cluster(&objects.volume, request, &saved).await?;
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

    /// The backup that a retry would repeat, if the attempt failed or was interrupted after its files had reached the repository.
    fn find_unfinished(
        &self,
        objects: &Objects,
        earlier: &[Snapshot],
        schedule: &Schedule,
    ) -> Option<Backup> {
        let latest = earlier.last()?.to_backup(&self.volume);
        let is_current = plan::satisfies_schedule(&latest, schedule, self.environment.context.clock.now());
        (objects.record.backup_failure.is_some() && is_current).then_some(latest)
    }

    /// Does only what is left of it. Another backup would pause the pods again, and push an older one out of the retention.
    async fn complete_backup(&self, objects: &Objects, backup: &Backup) -> Result<String> {
        let message = self.save_cluster(&objects.volume, "", backup).await?;
        self.update(&|_, record| {
            record.backed_up = Some(backup.time);
            record.backup_failure = None;
            Ok(())
        })
        .await?;
        Ok(message)
    }

    /// Records the success of an operation if it is a backup that has reached the repository, and returns the outcome's message.
    /// A snapshot of the cluster is taken during each backup, so a recovery always finds one that seems interrupted.
    pub async fn complete_interrupted(
        &self,
        volume: &PersistentVolume,
        record: &Record,
        operation: &Operation,
    ) -> Result<Option<String>> {
        let Some(previous) = operation.previous_backup else { return Ok(None) };

        // The record lacks a backup that was still running when another volume's had the snapshot taken.
        let mut backups = record.backups.clone();
        if plan::backup_after(&backups, previous).is_none() {
            backups = newest_backups(&self.unless_stopped(self.list_backups()).await?, &self.volume);
        }
        let Some(backup) = plan::backup_after(&backups, previous) else { return Ok(None) };

        // A recovery must not make the state that it has restored the repository's latest.
        let message = match &self.environment.cluster_snapshots {
            Some(snapshots) if snapshots.has_one_since(backup.time).await? => {
                format!("saved {}", describe_backup(backup))
            }
            _ => self.save_cluster(volume, &operation.request, backup).await?,
        };

        self.update(&|_, record| {
            own_operation(record, &operation.id)?;
            record.operation = None;
            record.backups.clone_from(&backups);
            record.backed_up = Some(backup.time);
            record.backup_failure = None;
            if !operation.request.is_empty() {
                let request = operation.request.clone();
                record.outcome = Some(Outcome { request, succeeded: true, message: message.clone() });
            }
            Ok(())
        })
        .await?;
        Ok(Some(message))
    }

    /// Makes sure that the repository has a snapshot with the backup's key, its PVC and its PV. Returns what to say of the backup.
    async fn save_cluster(
        &self,
        volume: &PersistentVolume,
        request: &str,
        backup: &Backup,
    ) -> Result<String> {
        let backup = describe_backup(backup);
        let Some(snapshots) = &self.environment.cluster_snapshots else {
            return Ok(format!(
                "{backup} is in the repository, but its key is not, and would be lost with the servers; give them \
                 --etcd-snapshot-passphrase-file"
            ));
        };

        self.slot.set_step("saving a snapshot of the cluster");
        let now = self.environment.context.clock.now();
        let not_before = if request.is_empty() {
            // The time of creation is rounded down to seconds.
            let created = volume.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
            (now - MAX_SNAPSHOT_AGE).max(created + SignedDuration::from_secs(1))
        } else {
            now
        };
        let snapshot = snapshots.ensure(not_before).await.with_context(|| {
            format!(
                "{backup} is in the repository, but the snapshot of the cluster that a recovery needs is not"
            )
        })?;

        if snapshot.needs_providers {
            return Ok(format!(
                "saved {backup}; a recovery also needs the keys of --encryption-provider-config"
            ));
        }
        Ok(format!("saved {backup}"))
    }

    async fn list_backups(&self) -> Result<Vec<Snapshot>> {
        let repository = self.open_repository(&self.claim.name, None, false).await?;
        if !repository.is_created().await? {
            return Ok(Vec::new());
        }
        self.start_maintenance(&repository).await?.list().await
    }

    /// Lists on a new volume the backups that a deleted PVC of its name has left. After a failure, the first backup does so.
    pub async fn search_backups(&self) -> Result<()> {
        let snapshots = self.list_backups().await.unwrap_or_else(|error| {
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
