//! Fills a volume's new directory from a backup.

use anyhow::{Context as _, Result, bail};
use bytesize::ByteSize;
use pod_rules::volume_record::{Operation, Place, Resumption};
use pod_rules::volume_status::Request;

use super::job::{Job, Objects};
use super::session::Session;
use crate::protocol::Step;
use crate::repository::{Access, Catalog, Entry, Purpose};

/// The most backups that an error names.
const MAX_NAMED: usize = 10;

fn describe(entry: &Entry) -> String {
    format!("{} ({:.0})", entry.short_id(), entry.time)
}

/// Going back to an earlier backup is the user's decision.
fn choose<'a>(catalog: &'a Catalog, wanted: Option<&str>, claim: &str) -> Result<&'a Entry> {
    let newest =
        catalog.backups.last().with_context(|| format!("the repository has no backup of PVC {claim}"))?;
    let entry = match wanted.filter(|id| *id != "latest") {
        None => newest,
        Some(id) => match Vec::from_iter(catalog.backups.iter().filter(|entry| entry.id.starts_with(id)))[..]
        {
            [only] => only,
            [] => {
                let known = Vec::from_iter(catalog.backups.iter().rev().take(MAX_NAMED).map(describe));
                bail!("PVC {claim} has no backup {id}, but {}", known.join(", "))
            }
            _ => bail!("several backups of PVC {claim} begin with {id}"),
        },
    };

    if entry.is_sound() {
        return Ok(entry);
    }
    match catalog.newest_sound() {
        Some(sound) => bail!(
            "backup {} is damaged. The newest that is not is {}; choose it with --backup",
            entry.short_id(),
            describe(sound)
        ),
        None => bail!(
            "backup {} is damaged, as all others are; restic alone restores the files that are intact",
            entry.short_id()
        ),
    }
}

impl Job {
    /// Begins `operation`, unless the record has it. Returns the session with the copy's node, and what was restored.
    pub async fn fill_from_backup(
        &self,
        objects: &Objects,
        request: &Request,
        operation: &Operation,
        target: &Place,
    ) -> Result<(Session, String)> {
        self.slot.set_step("opening the repository");
        let source = request.from.as_deref().unwrap_or(&self.claim.name);
        let is_own = *source == *self.claim.name && request.namespace_uid.is_none();
        let repository =
            self.open_repository(source, request.namespace_uid.as_deref(), Purpose::Read).await?;

        let reading = repository.data_lock.read().await;
        let mut catalog = repository.read_catalog().await?;
        if is_own {
            self.record_catalog(&repository, &catalog).await?;
        }
        let entry = choose(&catalog, request.backup.as_deref(), source)?.clone();

        let mut session = self.open_session(&target.node, &operation.id).await?;
        let is_resumed = objects.record.operation.is_some();
        if !is_resumed {
            let restore = Some(Request { backup: Some(entry.id.clone()), ..request.clone() });
            let resumption = Some(Resumption { cluster: repository.cluster.clone(), count: 0, restore });
            self.begin(&Operation { resumption, ..operation.clone() }, &objects.place).await?;
        }
        // An interrupted attempt has taken a part of the space already.
        session
            .call(Step::Prepare { bytes: if request.force || is_resumed { 0 } else { entry.bytes } })
            .await?;

        self.slot.set_step("restoring beside the volume");
        self.slot.progress.set_total(entry.bytes);
        let password = repository.password.clone();
        let step = Step::Restore { password, snapshot: entry.id.clone(), has_holes: entry.has_holes };
        let gateway = repository.gateway(Access::Read, &catalog);
        let restored = session.call_with_repository(step, &gateway).await;
        drop(reading);

        if let Err(error) = restored {
            if self.repair_after_failure(&repository, &mut catalog, &gateway, &error).await {
                self.record_catalog(&repository, &catalog).await?;
                choose(&catalog, Some(&entry.id), source)?;
            }
            return Err(error);
        }

        let size = ByteSize(entry.bytes);
        let summary = format!(
            "restored backup {} from {:.0} ({size}) on node {}",
            entry.short_id(),
            entry.time,
            target.node
        );
        Ok((session, summary))
    }
}
