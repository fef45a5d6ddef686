//! Has nodes rename or remove the directories that are no longer a volume.

use anyhow::{Result, bail};
use api_client::Api;
use k8s_openapi::api::core::v1::PersistentVolume;
use pod_rules::volume_record::{Fate, Leftover, Place, Record, Sibling};
use pod_rules::volume_status::Outcome;

use super::job::Job;
use crate::protocol::{Step, describe_error};

impl Job {
    /// Deals with the leftovers on nodes that are ready, and returns those that remain. A node's failure is retried later.
    pub async fn clean(&self) -> Result<Vec<Leftover>> {
        let mut volume = Api::<PersistentVolume>::all(self.client().clone()).get(&self.volume).await?;
        let mut record = Record::of(&volume)?;
        let claim = self.read_claim(&volume).await?;

        if self.environment.view(&volume, &record, claim.as_ref()).remaining_leftovers() != record.leftovers {
            let reclaim = |volume: &mut PersistentVolume, record: &mut Record| {
                record.leftovers =
                    self.environment.view(volume, record, claim.as_ref()).remaining_leftovers();
                Ok(())
            };
            (volume, record) = self.update(&reclaim).await?;
        }

        let mut remaining = record.leftovers.clone();
        let view = self.environment.view(&volume, &record, claim.as_ref());
        for leftover in record.leftovers.iter().filter(|leftover| view.is_cleanable(leftover)) {
            match self.clean_one(leftover).await {
                Ok(record) => remaining = record.leftovers,
                Err(error) => {
                    let Place { node, path } = &leftover.place;
                    tracing::warn!(
                        node,
                        path,
                        error = describe_error(&error),
                        "failed to clean up a copy of a volume; retrying later"
                    );
                    self.slot.cleaning_failed();
                }
            }
        }
        Ok(remaining)
    }

    async fn clean_one(&self, leftover: &Leftover) -> Result<Record> {
        let mut session = self.open_session(&leftover.place.node, &leftover.operation).await?;
        let reply = session.call(Step::Clean(leftover.clone())).await?;

        let path = Sibling::Replaced.path(&leftover.place.path, &self.volume, &leftover.operation);
        let kept = Leftover {
            place: Place { path, ..leftover.place.clone() },
            fate: Fate::Keep,
            ..leftover.clone()
        };
        let (_, record) = self
            .update(&|_, record| {
                record.leftovers.retain(|other| other != leftover);
                record.leftovers.extend(reply.has_kept.then(|| kept.clone()));
                Ok(())
            })
            .await?;
        Ok(record)
    }

    /// Removes the copies that are kept, and forgets those of deleted nodes. Returns the outcome's message.
    pub async fn discard(&self, request: &str) -> Result<String> {
        self.slot.set_step("removing the kept copies");
        let (_, record) = self
            .update(&|_, record| {
                record.leftovers.retain(|leftover| self.environment.node(&leftover.place.node).is_some());
                for leftover in record.leftovers.iter_mut().filter(|leftover| leftover.fate == Fate::Keep) {
                    leftover.fate = Fate::Remove;
                }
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

        let removed: Vec<String> = record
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
        let outcome = Outcome { request: request.to_owned(), succeeded: true, message: message.to_owned() };
        self.update(&|_, record| {
            record.outcome = Some(outcome.clone());
            Ok(())
        })
        .await
        .map(drop)
    }
}
