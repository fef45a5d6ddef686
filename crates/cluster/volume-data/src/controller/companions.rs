//! The other volumes of a moved volume's pods. A pod runs only where all of its volumes are, so they move together or not at all.
//!
//! Each has the same operation in its own record, with the operation's ID in place of a request's. All copies are verified and
//! activated before any PV is switched. So once one has been, an interrupted operation is completed for the others instead of undone.

use anyhow::{Context as _, Result, anyhow, ensure};
use api_client::{Api, ObjectKey};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use pod_rules::volume_record::{Fate, Operation, Phase, Place, Record};
use pod_rules::volume_status::{Action, Request};
use pod_rules::volumes;

use super::forecast::list;
use super::job::{Job, Objects};
use super::plan::{claim_key, is_claim_of};
use super::relocate::{Leg, hostname};
use super::state::{LocalVolume, Switch};
use super::target::{Route, check_volume};
use crate::protocol::{describe_error, place_of};

pub struct Companion {
    job: Job,
    objects: Objects,
    operation: Operation,
    target: Place,
}

impl Companion {
    pub fn leg(&self) -> Leg<'_> {
        Leg { job: &self.job, objects: &self.objects, operation: &self.operation, target: &self.target }
    }
}

/// Whether this volume has been switched as a companion in the operation of one in `namespace`.
fn has_switched(volume: &PersistentVolume, namespace: &str, operation: &Operation) -> bool {
    let outcome = Record::of(volume).ok().and_then(|record| record.outcome);
    let node = place_of(volume).ok().map(|place| place.node);
    outcome.is_some_and(|outcome| outcome.succeeded && outcome.request == operation.id)
        && claim_key(volume).is_some_and(|claim| claim.namespace == namespace)
        && node.as_ref() == operation.target.as_ref().map(|target| &target.node)
}

impl Job {
    /// Takes the slots of the route's other volumes. Nothing is written yet.
    pub async fn enlist(
        &self,
        route: &Route,
        request: &Request,
        operation: &Operation,
    ) -> Result<Vec<Companion>> {
        let mut companions = Vec::new();
        for claim in &route.departure.claims[1..] {
            let enlisted = self.enlist_one(claim, route, request, operation).await;
            companions.push(enlisted.with_context(|| format!("cannot move PVC {claim} with it"))?);
        }
        Ok(companions)
    }

    async fn enlist_one(
        &self,
        name: &str,
        route: &Route,
        request: &Request,
        own: &Operation,
    ) -> Result<Companion> {
        let namespace = &self.claim.namespace;
        let claim =
            Api::<PersistentVolumeClaim>::namespaced(self.client().clone(), namespace).get(name).await?;
        let volume_name = volumes::volume_name(&claim).context("it has no volume")?.to_owned();

        let slot =
            self.slot.take_companion(&volume_name, Request { id: own.id.clone(), ..request.clone() }).await;
        let slot = slot.context("it has another request in progress")?;
        slot.set_step("waiting for its pods' other volumes");
        let key = ObjectKey::new(namespace, name);
        let job = Job { environment: self.environment.clone(), volume: volume_name, claim: key, slot };

        // Until now, another job could change it.
        let found = job.read().await?;
        let (volume, record) = (found.object().clone(), found.record().clone());
        let objects = Objects { place: place_of(&volume)?, volume, record, claim };
        let is_unchanged =
            is_claim_of(&objects.claim, &objects.volume) && objects.place.node == route.departure.from;
        ensure!(is_unchanged && objects.record.phase() == Phase::Idle, "it has just changed; try again");
        check_volume(&objects)?;

        let target = job.place_on(&objects, &job.read_own_class(&objects).await?, &route.node)?;
        let operation = Operation { request: own.id.clone(), target: Some(target.clone()), ..own.clone() };
        Ok(Companion { job, objects, operation, target })
    }

    /// Ends the companions' part of a move that has failed. They come in the order of their switches, so that the outcome of
    /// the first is known to the rest.
    pub async fn release(&self, companions: &[Companion], cause: &anyhow::Error) {
        let error = anyhow!("its move with PVC {} has failed: {cause:#}", self.claim.name);
        for Companion { job, objects, operation, .. } in companions.iter().rev() {
            // Its record then still has the operation, which its next job ends.
            if let Err(error) =
                job.record_failure(&operation.request, Action::Move, &error, Some(&objects.claim)).await
            {
                tracing::warn!(claim = %job.claim, error = describe_error(&error), "failed to end a move; retrying");
            }
        }
    }

    /// Completes the volume's interrupted move if a companion has been switched. Returns whether it has.
    pub async fn follow_companions(&self, volume: &LocalVolume) -> Result<bool> {
        let record = volume.record();
        let Some(operation) = record.operation.as_ref().filter(|operation| operation.action == Action::Move)
        else {
            return Ok(false);
        };
        let (Phase::Switching, Some(target)) = (record.phase(), &operation.target) else { return Ok(false) };
        let all = list(Api::<PersistentVolume>::all(self.client().clone())).await?;
        if !all.iter().any(|other| has_switched(other, &self.claim.namespace, operation)) {
            return Ok(false);
        }

        // What the source held when the copy was verified is no longer known, so it is kept.
        let from = place_of(volume.object())?.node;
        let node = self.environment.node(&target.node);
        let switch = Switch {
            hostname: node.as_deref().and_then(hostname).unwrap_or(&target.node).clone(),
            has_kept: record.leftovers.iter().any(|leftover| leftover.place == *target),
            old_copy: Fate::SetAside,
            message: format!(
                "moved from node {from} to node {}, after the other volumes of its pods",
                target.node
            ),
        };
        self.update(&|volume| volume.switch(&operation.id, &switch)).await?;

        let message = switch.message + &self.settle(&from, operation).await?;
        self.record_success(&operation.request, &message).await?;
        Ok(true)
    }
}
