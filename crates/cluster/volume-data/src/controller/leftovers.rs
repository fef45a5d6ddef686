//! Has nodes rename or remove the directories that are no longer a volume.

use anyhow::{Result, bail};
use pod_rules::volume_record::{Leftover, Place};

use super::job::Job;
use super::slots::Chore;
use super::state::LocalVolume;
use crate::protocol::{Step, describe_error};

impl Job {
    /// Deals with the leftovers on nodes that are ready, and returns those that remain. A node's failure is retried later.
    pub async fn clean(&self) -> Result<Vec<Leftover>> {
        let mut volume = self.read().await?;
        let claim = self.read_claim(volume.object()).await?;

        let remaining_in = |volume: &LocalVolume| {
            self.environment.view(volume.object(), volume.record(), claim.as_ref()).remaining_leftovers()
        };
        if remaining_in(&volume) != volume.record().leftovers {
            volume = self.update(&|volume| volume.reclaim(remaining_in(volume))).await?;
        }

        let record = volume.record();
        let mut remaining = record.leftovers.clone();
        let view = self.environment.view(volume.object(), record, claim.as_ref());
        for leftover in record.leftovers.iter().filter(|leftover| view.is_cleanable(leftover)) {
            match self.clean_one(leftover).await {
                Ok(volume) => remaining.clone_from(&volume.record().leftovers),
                Err(error) => {
                    let Place { node, path } = &leftover.place;
                    tracing::warn!(
                        node,
                        path,
                        error = describe_error(&error),
                        "failed to clean up a copy of a volume; retrying later"
                    );
                    self.slot.postpone(Chore::Clean);
                }
            }
        }
        Ok(remaining)
    }

    async fn clean_one(&self, leftover: &Leftover) -> Result<LocalVolume> {
        let mut session = self.open_session(&leftover.place.node, &leftover.operation).await?;
        let reply = session.call(Step::Clean(leftover.clone())).await?;

        self.update(&|volume| {
            volume.cleaned(leftover, reply.has_kept);
            Ok(())
        })
        .await
    }

    /// Removes the copies that are kept, and forgets those of deleted nodes. Returns the outcome's message.
    pub async fn discard(&self, request: &str) -> Result<String> {
        self.slot.set_step("removing the kept copies");
        let discarded = self
            .update(&|volume| {
                volume.discard(&|node| self.environment.node(node).is_some());
                Ok(())
            })
            .await?;

        if let Some(Leftover { place, .. }) = self.clean().await?.first() {
            bail!(
                "not every copy is removed: node {} has not given up {} yet. Try again when it is ready",
                place.node,
                place.path
            );
        }

        let removed: Vec<String> = discarded
            .record()
            .leftovers
            .iter()
            .map(|leftover| format!("{}:{}", leftover.place.node, leftover.place.path))
            .collect();
        let message = if removed.is_empty() {
            "no copy is kept on a node that exists".to_owned()
        } else {
            format!("removed {}", removed.join(", "))
        };
        self.record_success(request, &message).await?;
        Ok(message)
    }

    pub async fn record_success(&self, request: &str, message: &str) -> Result<()> {
        self.note(&|volume| volume.answer(request, true, message)).await
    }
}
