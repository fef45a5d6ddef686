//! Restores and moves. Both fill a new directory while the pods run, hold the PV, stop the pods, and then switch.
//!
//! A held PV has a node affinity that no node matches, which every scheduler and kubelet obeys. One write of the PV ends the hold
//! and names the new copy. Before it, any failure leaves the volume where it was.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_client::Api;
use futures::FutureExt as _;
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

use super::job::{Job, Objects};
use super::session::Session;
use super::state::{HOSTNAME, Switch};
use crate::protocol::{Step, describe_bytes};

const MAX_LIVE_PASSES: usize = 6;
/// After a pass this short, the last one will be short too.
const SHORT_PASS: Duration = Duration::from_secs(1);
/// The limit on the steps during which the pods are down.
const HOLD_TIMEOUT: Duration = Duration::from_mins(15);

/// A complete new copy, with the pods stopped.
struct Prepared {
    session: Session,
    /// What becomes of the old copy, if that is on another node.
    old_copy: Fate,
    summary: String,
    /// When the pods were told to stop, if there were any.
    stopped: Option<Instant>,
}

impl Job {
    /// Goes on with the record's operation, if it has one. Returns the outcome's message.
    pub async fn relocate(&self, objects: &Objects, request: &Request) -> Result<String> {
        let (node, target, operation) = match &objects.record.operation {
            Some(interrupted) => {
                let target = interrupted.target.clone().context("the operation has no target")?;
                (self.environment.ready_node(&target.node)?, target, interrupted.clone())
            }
            None => {
                let (node, target) = self.choose_target(objects, request).await?;
                (node, target.clone(), self.new_operation(&request.id, request.action, Some(target)))
            }
        };
        let left_behind = self.check_pods(objects, request, &node).await?;

        let preparing = match request.action {
            Action::Move => self.prepare_move(objects, request, &operation, &target).boxed(),
            _ => self.prepare_restore(objects, request, &operation, &target).boxed(),
        };
        let prepared = self.unless_stopped(preparing).await?;
        let mut message = self.switch(objects, &operation, &node, &target, prepared).await?;

        // The volume is in its new place, whatever fails from here on.
        if target.node != objects.place.node {
            self.delete_stranded_pods(&objects.place.node).await?;
            let claims =
                Api::<PersistentVolumeClaim>::namespaced(self.client().clone(), &self.claim.namespace);
            claims
                .merge(&self.claim.name, json!({"metadata": {"annotations": {SELECTED_NODE: target.node}}}))
                .await?;
        }
        self.slot.set_step("cleaning up");
        for Leftover { place, fate, .. } in
            self.clean().await?.iter().filter(|leftover| leftover.operation == operation.id)
        {
            message += &match fate {
                Fate::Keep => format!(". The earlier files are kept in {}:{}", place.node, place.path),
                Fate::SetAside => format!(". If node {} returns, its copy is set aside and kept", place.node),
                _ => format!(". The copy on node {} is not removed yet", place.node),
            };
        }
        if !left_behind.is_empty() {
            message += &format!(
                ". Its pods wait until these PVCs are on node {} too: {}",
                target.node,
                left_behind.join(", ")
            );
        }

        self.record_success(&request.id, &message).await?;
        Ok(message)
    }

    async fn prepare_restore(
        &self,
        objects: &Objects,
        request: &Request,
        operation: &Operation,
        target: &Place,
    ) -> Result<Prepared> {
        let (session, summary) = self.fill_from_backup(objects, request, operation, target).await?;
        let stopped = self.hold(objects, request, operation, target).await?;
        Ok(Prepared { session, old_copy: Fate::SetAside, summary, stopped })
    }

    async fn prepare_move(
        &self,
        objects: &Objects,
        request: &Request,
        operation: &Operation,
        target: &Place,
    ) -> Result<Prepared> {
        let from = &objects.place.node;
        self.environment
            .ready_node(from)
            .map_err(|error| anyhow!("{error}; if it is lost, use `skiff volume restore --to`"))?;
        let mut source = self.open_source(objects, &operation.id).await?;
        let mut session = self.open_session(&target.node, &operation.id).await?;
        self.begin(operation, &objects.place).await?;

        let bytes = source.call(Step::Measure).await?.bytes;
        session.call(Step::Prepare { bytes: if request.force { 0 } else { bytes } }).await?;

        self.slot.set_step("copying");
        self.slot.progress.set_total(bytes);
        let mut previous = Duration::MAX;
        for _ in 0..MAX_LIVE_PASSES {
            let started = Instant::now();
            source.send_pass(&mut session).await?;

            // Once passes stop getting shorter, the pods write as fast as the copy catches up.
            let elapsed = started.elapsed();
            if elapsed < SHORT_PASS || elapsed > previous / 4 * 3 {
                break;
            }
            previous = elapsed;
        }

        let stopped = self.hold(objects, request, operation, target).await?;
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

        let summary = format!(
            "moved {} from node {from} to node {}, and verified the copy",
            describe_bytes(sent.bytes),
            target.node
        );
        Ok(Prepared { session, old_copy: Fate::RemoveIfUnchanged(sent.fingerprint), summary, stopped })
    }

    /// Keeps new pods from the volume, and stops those that have it. Returns when that began, if there were any.
    async fn hold(
        &self,
        objects: &Objects,
        request: &Request,
        operation: &Operation,
        target: &Place,
    ) -> Result<Option<Instant>> {
        // The copy may have taken hours.
        self.check_pods(objects, request, &*self.environment.ready_node(&target.node)?).await?;

        self.slot.set_step("stopping its pods");
        self.update(&|volume| volume.hold(&operation.id)).await?;

        let started = Instant::now();
        Ok((self.stop_pods(objects, &target.node).await? > 0).then_some(started))
    }

    /// Has the node give the new copy the volume's name, and then points the PV to it.
    async fn switch(
        &self,
        objects: &Objects,
        operation: &Operation,
        node: &Node,
        target: &Place,
        prepared: Prepared,
    ) -> Result<String> {
        let Prepared { mut session, old_copy, mut summary, stopped } = prepared;
        self.slot.set_step("switching to the new copy");
        self.update(&|volume| volume.allow_switch(&operation.id)).await?;
        let activated = tokio::time::timeout(HOLD_TIMEOUT, session.call(Step::Activate))
            .await
            .context("switching timed out")??;

        if let Some(stopped) = stopped {
            summary += &format!("; its pods were stopped for {:.1} s", stopped.elapsed().as_secs_f64());
        }

        let hostname =
            node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME)).unwrap_or(&target.node);
        let switch = Switch {
            hostname: hostname.clone(),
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
