//! Takes one backup of a volume.

use anyhow::{Context as _, Result, ensure};
use api_machinery::cron::Schedule;
use bytesize::ByteSize;
use futures::FutureExt as _;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PersistentVolume;
use pod_rules::volume_record::{Operation, Resumption};
use pod_rules::volume_status::Action;

use super::job::{Job, Objects};
use super::plan;
use crate::protocol::{BackupOrder, Label, Parent, Reply, Step, describe_error};
use crate::repository::{Access, Catalog, ClaimRepository, Entry, Purpose, WriteRefused};

/// For this long, scheduled backups share one snapshot of the cluster.
const MAX_SNAPSHOT_AGE: SignedDuration = SignedDuration::from_mins(15);

/// What a backup's snapshot of the cluster is good for.
enum Recovery {
    Complete,
    NeedsProviders,
    /// None is taken without a passphrase.
    LacksKey,
}

/// An attempt has failed on damage, which has been repaired since.
#[derive(Debug, thiserror::Error)]
#[error("the repository is damaged")]
struct Repaired;

fn describe_saved(entry: &Entry, recovery: Result<Recovery>) -> Result<String> {
    let backup = format!("backup {} of {}", entry.short_id(), ByteSize(entry.bytes));
    let recovery = recovery.with_context(|| {
        format!("{backup} is in the repository, but the snapshot of the cluster that a recovery needs is not")
    })?;

    Ok(match recovery {
        Recovery::Complete => format!("saved {backup}"),
        Recovery::NeedsProviders => {
            format!("saved {backup}; a recovery also needs the keys of --encryption-provider-config")
        }
        Recovery::LacksKey => format!(
            "{backup} is in the repository, but its key is not, and would be lost with the servers; give them \
             --etcd-snapshot-passphrase-file"
        ),
    })
}

impl Job {
    /// Goes on with the record's operation, if it has one. Returns the outcome's message.
    pub async fn back_up(&self, objects: &Objects, request: &str) -> Result<String> {
        plan::check_backup_annotation(&objects.claim)?;
        plan::max_pause(&objects.claim)?;

        self.slot.set_step("opening the repository");
        let repository = self.unless_stopped(self.open_own_repository(Purpose::Write)).await?;
        let outcome = self.unless_stopped(self.back_up_to(&repository, objects, request).boxed()).await;
        if outcome.is_err() {
            repository.clear_locks_after_failure().await;
        }
        outcome
    }

    async fn back_up_to(
        &self,
        repository: &ClaimRepository,
        objects: &Objects,
        request: &str,
    ) -> Result<String> {
        let settings = self.environment.backup_settings()?;
        let mut catalog = repository.read_catalog().await?;
        self.record_catalog(repository, &catalog).await?;

        // The attempt may have ended before it had made sure that its data is there.
        if self.find_unfinished(objects, request, &catalog, &settings.schedule).is_some() {
            repository.clear_dead_locks().await?;
            repository.match_index_to_packs(&mut catalog).await?;
            self.record_catalog(repository, &catalog).await?;
        }
        if let Some(unfinished) = self.find_unfinished(objects, request, &catalog, &settings.schedule) {
            return self.complete_backup(objects, request, unfinished).await;
        }

        let operation = match &objects.record.operation {
            Some(interrupted) => interrupted.clone(),
            None => {
                let resumption =
                    Some(Resumption { cluster: repository.cluster.clone(), count: 0, restore: None });
                let operation = Operation { resumption, ..self.new_operation(request, Action::Backup, None) };
                self.check_source(objects)?;
                self.begin(&operation, &objects.place).await?;
                operation
            }
        };

        let saving = self.save_despite_obstacles(repository, &mut catalog, objects, &operation.id).boxed();
        let (saved, mut recovery) = tokio::join!(saving, self.save_cluster(&objects.volume, request));
        // A failure may have shown damage.
        self.record_catalog(repository, &catalog).await?;
        let (entry, Reply { paused, left_out, .. }) = saved?;

        // The backup may have outlasted an outage, or have freed space.
        if recovery.is_err() {
            recovery = self.save_cluster(&objects.volume, request).await;
        }
        let mut message = describe_saved(&entry, recovery)?;
        if !left_out.is_empty() {
            message +=
                &format!("; it leaves out what is mounted inside the volume, at {}", left_out.join(", "));
        }
        if let Some(paused) = paused {
            message += &format!("; its pods were paused for {:.1} s", paused.as_secs_f64());
        }

        // The new backup counts even if the old ones cannot be removed. Their maintenance tries again, and reports that.
        if let Err(error) = repository.apply_retention(&mut catalog, &self.volume, &settings.retention).await
        {
            message += &format!("; old backups were not pruned: {}", describe_error(&error));
        }
        repository.keep_reserve().await;

        let listing = self.listing_of(repository, &catalog);
        let time = self.environment.context.clock.now();
        self.update(&|volume| {
            volume.listed(&listing);
            volume.backed_up(time);
            volume.set_left_out(&left_out);
            volume.finish(&operation.id, &message)
        })
        .await?;
        Ok(message)
    }

    /// Tries once more after pruning a full repository, or after repairing a damaged one.
    async fn save_despite_obstacles(
        &self,
        repository: &ClaimRepository,
        catalog: &mut Catalog,
        objects: &Objects,
        operation: &str,
    ) -> Result<(Entry, Reply)> {
        let error = match self.save(repository, catalog, objects, operation).boxed().await {
            Err(error) if error.is::<WriteRefused>() || error.is::<Repaired>() => error,
            outcome => return outcome,
        };

        if error.is::<WriteRefused>() {
            // The files may have arrived, and only the catalog have been refused.
            *catalog = repository.read_catalog().await?;
            if let Err(pruning) = self.free_space(repository, catalog).await {
                return Err(
                    error.context(format!("pruning has failed ({}), after", describe_error(&pruning)))
                );
            }
        }

        match self.save(repository, catalog, objects, operation).boxed().await {
            Err(error) if error.is::<WriteRefused>() => Err(error.context(
                "the repository takes no more, although this volume's backups were pruned. If it is full, give it more space or \
                 lower --volume-backup-retention",
            )),
            outcome => outcome,
        }
    }

    /// Has the node save the files, and adds the backup to the catalog.
    async fn save(
        &self,
        repository: &ClaimRepository,
        catalog: &mut Catalog,
        objects: &Objects,
        operation: &str,
    ) -> Result<(Entry, Reply)> {
        let mut session = self.open_source(objects, operation).await?;
        self.slot.set_step("preparing the repository");
        repository.create(catalog).await?;
        repository.clear_dead_locks().await?;
        repository.match_index_to_packs(catalog).await?;

        let mut entry = Entry {
            cluster: repository.cluster.clone(),
            volume: self.volume.clone(),
            operation: operation.to_owned(),
            number: catalog.next_number(),
            time: self.environment.context.clock.now(),
            ..Entry::default()
        };
        let parent = catalog.newest_sound().cloned();
        let order = BackupOrder {
            password: repository.password.clone(),
            parent: parent.map(|Entry { id, time, .. }| Parent { id, time }),
            max_pause: plan::max_pause(&objects.claim)?,
            label: Some(Label { tags: entry.identity_tags(), time: entry.time }),
        };

        self.slot.set_step("backing up");
        let gateway = repository.gateway(Access::Append, catalog);
        let reply = session.call_with_repository(Step::Backup(order), &gateway).await;
        drop(session);
        let reply = match reply {
            Ok(reply) => reply,
            Err(error) if self.repair_after_failure(repository, catalog, &gateway, &error).await => {
                return Err(error.context(Repaired));
            }
            Err(error) => return Err(error),
        };

        gateway.release_locks().await?;
        repository.files.confirm_writer().await?;
        entry.id = gateway.publish().await?;
        match &reply.contents {
            Some(contents) => (entry.bytes, entry.has_holes) = (contents.bytes, contents.has_holes),
            // For 0.5: its agents say that only in the snapshot's tags.
            None => {
                let listed = repository.read_catalog().await?;
                let found = listed.find(&entry.id).context("the node has saved no snapshot")?;
                (entry.bytes, entry.has_holes) = (found.bytes, found.has_holes);
            }
        }
        catalog.backups.retain(|earlier| !earlier.is_lost);
        catalog.backups.push(entry.clone());
        catalog.inventory = catalog.inventory.map(|before| gateway.inventory_after(before));
        repository.save_catalog(catalog).await?;

        // It may have stored again what earlier backups lack, and files may have been lost while it ran.
        if !catalog.backups.iter().all(Entry::is_sound) {
            catalog.inventory = None;
        }
        repository.match_index_to_packs(catalog).await?;
        ensure!(catalog.find(&entry.id).is_some_and(Entry::is_sound), Repaired);
        Ok((entry, reply))
    }

    /// The backup that this job would repeat, if an attempt failed or was interrupted after its files had reached the repository.
    fn find_unfinished<'a>(
        &self,
        objects: &Objects,
        request: &str,
        catalog: &'a Catalog,
        schedule: &Schedule,
    ) -> Option<&'a Entry> {
        let latest = catalog.backups.last().filter(|entry| entry.is_sound())?;
        let is_unfinished = match &objects.record.operation {
            Some(interrupted) => latest.operation == interrupted.id,
            None => {
                let now = self.environment.context.clock.now();
                let is_retry = request.is_empty() && objects.record.backup_failure.is_some();
                is_retry && plan::satisfies_schedule(&latest.to_backup(&self.volume), schedule, now)
            }
        };
        is_unfinished.then_some(latest)
    }

    /// Does only what is left of it. Another backup would pause the pods again, and push an older one out of the retention.
    async fn complete_backup(&self, objects: &Objects, request: &str, entry: &Entry) -> Result<String> {
        let message = describe_saved(entry, self.save_cluster(&objects.volume, request).await)?;
        self.update(&|volume| {
            volume.backed_up(entry.time);
            objects.record.operation.iter().try_for_each(|operation| volume.finish(&operation.id, &message))
        })
        .await?;
        Ok(message)
    }

    /// Makes sure that the repository has a snapshot with the backups' key, the PVC and the PV.
    async fn save_cluster(&self, volume: &PersistentVolume, request: &str) -> Result<Recovery> {
        let Some(snapshots) = &self.environment.cluster_snapshots else { return Ok(Recovery::LacksKey) };

        let now = self.environment.context.clock.now();
        let not_before = if request.is_empty() {
            // The time of creation is rounded down to seconds.
            let created: Timestamp = volume.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
            (now - MAX_SNAPSHOT_AGE).max(created + SignedDuration::from_secs(1))
        } else {
            now
        };

        let snapshot = snapshots.ensure(not_before).await?;
        Ok(if snapshot.needs_providers { Recovery::NeedsProviders } else { Recovery::Complete })
    }
}
