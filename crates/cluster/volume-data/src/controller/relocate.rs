//! Restores and moves. Both fill a new directory while the pods run, hold the PV, stop the pods, and then switch.
//!
//! A held PV has a node affinity that no node matches, which every scheduler and kubelet obeys. One write of the PV ends the hold
//! and names the new copy. Before it, any failure leaves the volume where it was. A move does each step for the `companions` too.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_client::Api;
use bytesize::ByteSize;
use futures::FutureExt as _;
use futures::future::select_all;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kube::api::{Patch, PatchParams};
use kubelet::volume_sessions::birth_record;
use pod_rules::volume_data::{self, INITIALIZED};
use pod_rules::volume_record::{Fate, Leftover, Operation, Place};
use pod_rules::volume_status::{Action, Request};
use pod_rules::volumes::SELECTED_NODE;
use serde_json::json;
use tokio::time::Instant;

use super::forecast::Forecast;
use super::job::{Job, Objects};
use super::session::Session;
use super::state::{HOSTNAME, Switch};
use super::target::{Route, check_node};
use crate::protocol::{Reply, Step};

const MAX_LIVE_PASSES: usize = 6;
/// After a pass this short, the last one will be short too.
const SHORT_PASS: Duration = Duration::from_secs(1);
/// The limit on the steps during which the pods are down.
const HOLD_TIMEOUT: Duration = Duration::from_mins(15);

/// One volume of an operation.
pub struct Leg<'a> {
    pub job: &'a Job,
    pub objects: &'a Objects,
    pub operation: &'a Operation,
    pub target: &'a Place,
}

/// A complete new copy.
struct Prepared {
    session: Session,
    /// What becomes of the old copy, if that is on another node.
    old_copy: Fate,
    summary: String,
}

/// The value by which a PV names this node.
pub fn hostname(node: &Node) -> Option<&String> {
    node.metadata.labels.as_ref()?.get(HOSTNAME)
}

fn check_mounts(left_out: &[String], request: &Request) -> Result<()> {
    ensure!(
        left_out.is_empty() || request.force,
        "a move would leave out what is mounted inside the volume, at {}. Unmount that, or pass --force to move the rest",
        left_out.join(", ")
    );
    Ok(())
}

impl Job {
    /// Goes on with the record's operation, if it has one. Returns the outcome's message.
    pub async fn relocate(&self, objects: &Objects, request: &Request) -> Result<String> {
        let route = self.unless_stopped(self.plan_route(objects, request).boxed()).await?;
        let operation = match &objects.record.operation {
            Some(interrupted) => interrupted.clone(),
            None => self.new_operation(&request.id, request.action, Some(route.target.clone())),
        };
        let companions = self.unless_stopped(self.enlist(&route, request, &operation).boxed()).await?;

        let mut legs = vec![Leg { job: self, objects, operation: &operation, target: &route.target }];
        legs.extend(companions.iter().map(|companion| companion.leg()));
        let outcome = self.relocate_legs(&legs, &route, request).boxed().await;
        if let Err(error) = &outcome {
            self.release(&companions, error).boxed().await;
        }
        outcome
    }

    /// The first leg is this job's.
    async fn relocate_legs(&self, legs: &[Leg<'_>], route: &Route, request: &Request) -> Result<String> {
        let preparing = match request.action {
            Action::Move => self.prepare_moves(legs, route, request).boxed(),
            _ => self.prepare_restore(legs, route, request).boxed(),
        };
        let cancelled = select_all(Vec::from_iter(legs.iter().map(|leg| leg.job.slot.stopped().boxed())));
        let (mut prepared, stopped) = tokio::select! {
            prepared = preparing => prepared?,
            (reason, ..) = cancelled => return Err(reason.into()),
        };

        let mut activated = Vec::new();
        for (leg, prepared) in legs.iter().zip(&mut prepared) {
            activated.push(leg.job.activate(leg.operation, &mut prepared.session).await?);
        }

        // The first of these writes must be a companion's, by which the others can tell that they have to follow.
        let mut summaries = Vec::new();
        for (leg, mut prepared) in legs.iter().zip(prepared).rev() {
            if let Some(stopped) = stopped {
                prepared.summary +=
                    &format!("; its pods were stopped for {:.1} s", stopped.elapsed().as_secs_f64());
            }
            let reply = activated.pop().context("each copy was activated")?;
            summaries.push(leg.job.switch(leg, &route.node, prepared, reply).await?);
        }

        // The volumes are in their new place, whatever fails from here on.
        let mut message = String::new();
        for (leg, summary) in legs.iter().rev().zip(summaries) {
            message = summary + &leg.job.settle(&leg.objects.place.node, leg.operation).await?;
            let others = Vec::from_iter(
                route.departure.claims.iter().filter(|claim| **claim != leg.job.claim.name).cloned(),
            );
            if !others.is_empty() {
                message += &format!(". These PVCs of its pods have moved with it: {}", others.join(", "));
            }
            if !route.left_behind.is_empty() {
                message += &format!(
                    ". Its pods wait until these PVCs are on node {} too: {}",
                    leg.target.node,
                    route.left_behind.join(", ")
                );
            }
            leg.job.record_success(&leg.operation.request, &message).await?;
        }
        Ok(message)
    }

    /// Tidies up after the switch away from node `from`. Returns sentences about the copies that remain.
    pub async fn settle(&self, from: &str, operation: &Operation) -> Result<String> {
        if let Some(target) = operation.target.as_ref().filter(|target| target.node != from) {
            self.delete_stranded_pods(from).await?;
            let claims =
                Api::<PersistentVolumeClaim>::namespaced(self.client().clone(), &self.claim.namespace);
            claims
                .merge(&self.claim.name, json!({"metadata": {"annotations": {SELECTED_NODE: target.node}}}))
                .await?;
        }

        self.slot.set_step("cleaning up");
        let mut message = String::new();
        for Leftover { place, fate, .. } in
            self.clean().await?.iter().filter(|leftover| leftover.operation == operation.id)
        {
            message += &match fate {
                Fate::Keep => format!(". The earlier files are kept in {}:{}", place.node, place.path),
                Fate::SetAside => format!(". If node {} returns, its copy is set aside and kept", place.node),
                _ => format!(". The copy on node {} is not removed yet", place.node),
            };
        }
        Ok(message)
    }

    /// Also returns when the pods were told to stop, if there were any.
    async fn prepare_restore(
        &self,
        legs: &[Leg<'_>],
        route: &Route,
        request: &Request,
    ) -> Result<(Vec<Prepared>, Option<Instant>)> {
        let Leg { objects, operation, target, .. } = legs[0];
        let (mut session, summary) = self.fill_from_backup(objects, request, operation, target).await?;
        if request.if_missing {
            self.confirm_missing(objects, target, &mut session).boxed().await?;
        }

        let (forecast, stopped) = self.hold(legs, route).await?;
        self.confirm(&forecast, route, stopped).await?;
        Ok((vec![Prepared { session, old_copy: Fate::SetAside, summary }], stopped))
    }

    /// One volume after the other, so that the target's disk shows each what the earlier ones have left.
    async fn prepare_moves(
        &self,
        legs: &[Leg<'_>],
        route: &Route,
        request: &Request,
    ) -> Result<(Vec<Prepared>, Option<Instant>)> {
        let mut sessions = Vec::new();
        for leg in legs {
            sessions.push(self.naming(leg, leg.job.copy_while_in_use(leg, request).await)?);
            leg.job.slot.set_step("copying its pods' other volumes");
        }

        let (forecast, stopped) = self.hold(legs, route).await?;
        let mut prepared = Vec::new();
        for (leg, (source, session)) in legs.iter().zip(sessions) {
            prepared.push(self.naming(leg, leg.job.copy_last_changes(leg, request, source, session).await)?);
        }
        self.confirm(&forecast, route, stopped).await?;
        Ok((prepared, stopped))
    }

    /// Says which PVC has failed, if that is a companion.
    fn naming<T>(&self, leg: &Leg<'_>, outcome: Result<T>) -> Result<T> {
        if leg.job.claim == self.claim {
            return outcome;
        }
        outcome.with_context(|| format!("cannot move PVC {} with it", leg.job.claim.name))
    }

    /// Returns the sessions with the source and with the target.
    async fn copy_while_in_use(&self, leg: &Leg<'_>, request: &Request) -> Result<(Session, Session)> {
        let Leg { objects, operation, target, .. } = *leg;
        let mut source = self.open_source(objects, &operation.id).await?;
        let mut session = self.open_session(&target.node, &operation.id).await?;
        self.begin(operation, &objects.place).await?;

        let Reply { bytes, left_out, .. } = source.call(Step::Measure).await?;
        check_mounts(&left_out, request)?;
        session.call(Step::Prepare { bytes: if request.force { 0 } else { bytes } }).await?;

        self.slot.set_step("copying");
        self.slot.progress.set_total(bytes);
        let mut previous = Duration::MAX;
        for _ in 0..MAX_LIVE_PASSES {
            let started = Instant::now();
            let (sent, _) = source.send_pass(&mut session).await?;
            check_mounts(&sent.left_out, request)?;

            // Once passes stop getting shorter, the pods write as fast as the copy catches up.
            let elapsed = started.elapsed();
            if elapsed < SHORT_PASS || elapsed > previous / 4 * 3 {
                break;
            }
            previous = elapsed;
        }
        Ok((source, session))
    }

    async fn copy_last_changes(
        &self,
        leg: &Leg<'_>,
        request: &Request,
        mut source: Session,
        mut session: Session,
    ) -> Result<Prepared> {
        let (from, target) = (&leg.objects.place.node, leg.target);
        self.slot.set_step("copying the last changes");
        let last_pass = async {
            source.call(Step::AwaitRelease).await?;
            source.send_pass(&mut session).await
        };
        let (sent, received) = tokio::time::timeout(HOLD_TIMEOUT, last_pass)
            .await
            .context("copying the last changes timed out")??;
        ensure!(
            !sent.digest.is_empty() && sent.digest == received.digest,
            "the copy on node {} differs from the volume; something other than its pods may be writing to it",
            target.node
        );

        check_mounts(&sent.left_out, request)?;
        let result = if sent.left_out.is_empty() {
            "and verified the copy".to_owned()
        } else {
            format!("but left out what is mounted inside the volume, at {}", sent.left_out.join(", "))
        };
        let summary =
            format!("moved {} from node {from} to node {}, {result}", ByteSize(sent.bytes), target.node);
        Ok(Prepared { session, old_copy: Fate::RemoveIfUnchanged(sent.fingerprint), summary })
    }

    /// Keeps new pods from the volumes, and stops those that have them. Returns when that began, if there were any.
    async fn hold(&self, legs: &[Leg<'_>], route: &Route) -> Result<(Forecast, Option<Instant>)> {
        for leg in legs {
            leg.job.slot.set_step("stopping its pods");
            leg.job.update(&|volume| volume.hold(&leg.operation.id)).await?;
        }

        // The copy may have taken hours. Only the pods that this check has seen are deleted.
        self.environment.ready_node(&route.target.node)?;
        let forecast = Forecast::of(&self.environment, route.departure.clone()).await?;
        check_node(&self.environment, &forecast, &route.target.node).await?;
        if forecast.stopped.is_empty() {
            return Ok((forecast, None));
        }

        let started = Instant::now();
        legs.iter().for_each(|leg| leg.job.slot.note_stopped_pods());
        self.stop_pods(&forecast.stopped, &route.departure.from, &route.target.node).await?;
        Ok((forecast, Some(started)))
    }

    /// The target may have been filled or cordoned while the pods stopped. They can still go back to a node that works.
    async fn confirm(&self, forecast: &Forecast, route: &Route, stopped: Option<Instant>) -> Result<()> {
        let change = route.departure.change;
        if stopped.is_some() && change.leaves_node && change.is_serving {
            check_node(&self.environment, forecast, &route.target.node).await?;
        }
        Ok(())
    }

    /// Has the node give the new copy the volume's name.
    async fn activate(&self, operation: &Operation, session: &mut Session) -> Result<Reply> {
        self.slot.set_step("switching to the new copy");
        self.update(&|volume| volume.allow_switch(&operation.id)).await?;
        tokio::time::timeout(HOLD_TIMEOUT, session.call(Step::Activate))
            .await
            .context("switching timed out")?
    }

    /// Points the PV to the new copy.
    async fn switch(
        &self,
        leg: &Leg<'_>,
        node: &Node,
        prepared: Prepared,
        activated: Reply,
    ) -> Result<String> {
        let Leg { objects, operation, target, .. } = *leg;
        let Prepared { old_copy, summary, .. } = prepared;
        let switch = Switch {
            hostname: hostname(node).unwrap_or(&target.node).clone(),
            has_kept: activated.has_kept,
            old_copy,
            message: summary.clone(),
        };
        self.update(&|volume| volume.switch(&operation.id, &switch)).await?;

        // The switch stands. At worst, a pod waits until a user accepts a volume without files.
        if let Some(born) = activated.born
            && let Err(error) = self.record_birth(&objects.claim, target, born).await
        {
            tracing::warn!(claim = %self.claim, %error, "failed to record the volume's new directory on its PVC");
        }
        Ok(summary)
    }

    /// Without this, a copy that rightly has no files would count as an interrupted one.
    async fn record_birth(
        &self,
        claim: &PersistentVolumeClaim,
        place: &Place,
        born: Timestamp,
    ) -> Result<()> {
        if volume_data::condition(claim, INITIALIZED).is_none() {
            return Ok(());
        }

        let record = birth_record(&place.node, Path::new(&place.path), born);
        let patch = json!({"metadata": {"uid": claim.metadata.uid}, "status": {"conditions": [record]}});
        Api::<PersistentVolumeClaim>::namespaced(self.client().clone(), &self.claim.namespace)
            .patch_status(&self.claim.name, &PatchParams::default(), &Patch::Strategic(patch))
            .await?;
        Ok(())
    }
}
