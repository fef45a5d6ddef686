//! Restores and moves. Both fill a new directory while the pods run, hold the PV, stop the pods, and then switch.
//!
//! A held PV has a node affinity that no node matches, which every scheduler and kubelet obeys. One write of the PV ends the hold
//! and names the new copy. Before it, any failure leaves the volume where it was.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_client::{Api, ObjectKey};
use futures::FutureExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::{Patch, PatchParams, PostParams};
use kubelet::volume_sessions::birth_record;
use pod_rules::local_path::{self, NODE, TRACKED_BY, directory_name};
use pod_rules::volume_data::{self, INITIALIZED};
use pod_rules::volume_record::{Fate, Leftover, Operation, Place, Record, Sibling};
use pod_rules::volume_status::{Action, Outcome, Request};
use pod_rules::volumes::{self, SELECTED_NODE};
use serde_json::json;
use tokio::time::Instant;

use super::job::{Environment, Job, Objects};
use super::plan::NO_NODE;
use super::record::{HOSTNAME, affinity_to, own_operation};
use super::session::Session;
use crate::protocol::{Step, describe_bytes, describe_error, place_of};
use crate::repository::{Access, Snapshot};

/// Each restore keeps a whole copy, which no quota counts.
const MAX_LEFTOVERS: usize = 5;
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

/// Creates the PV of a PVC that a restore is to fill. It is held from the start, so no pod gets it empty. The inner error is a refusal.
pub async fn create_volume(
    environment: &Environment,
    claim: &PersistentVolumeClaim,
    request: &Request,
) -> Result<Result<(), String>> {
    let client = &environment.context.client;
    let class_name = volumes::class_of_claim(claim);
    let class = if class_name.is_empty() {
        None
    } else {
        Api::<StorageClass>::all(client.clone()).get_opt(class_name).await?
    };

    let planned = environment.backup_settings().and_then(|_| {
        let class = class.with_context(|| format!("StorageClass {class_name:?} does not exist"))?;
        let node = match (&request.to, environment.nodes.list().as_slice()) {
            (Some(name), _) => environment.ready_node(name)?,
            (None, [only]) => only.clone(),
            (None, _) => bail!("choose the new volume's node with --to"),
        };
        plan_held_volume(claim, &class, &node)
    });
    let volume = match planned {
        Ok(volume) => volume,
        Err(refusal) => return Ok(Err(describe_error(&refusal))),
    };

    match Api::all(client.clone()).create(&PostParams::default(), &volume).await {
        Err(kube::Error::Api(status)) if status.reason == "AlreadyExists" => Ok(Ok(())),
        created => Ok(Ok(created.map(drop)?)),
    }
}

fn plan_held_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Result<PersistentVolume> {
    let mut volume = controllers::local_path::plan_volume(claim, class, node).map_err(anyhow::Error::msg)?;
    let name = volumes::volume_name(claim).unwrap_or_default();
    let place = place_like(&volume, name, &ObjectKey::of(claim))?;

    volume.metadata.name = Some(name.to_owned());
    set_place(&mut volume, &place, NO_NODE);
    Ok(volume)
}

/// Where the provisioner has put `planned`, but under the name of another PV.
fn place_like(planned: &PersistentVolume, name: &str, claim: &ObjectKey) -> Result<Place> {
    let Place { node, path } = place_of(planned)?;
    let parent = path.rsplit_once('/').map_or("", |(parent, _)| parent);
    Ok(Place { node, path: format!("{parent}/{}", directory_name(name, &claim.namespace, &claim.name)) })
}

pub fn set_place(volume: &mut PersistentVolume, place: &Place, hostname: &str) {
    let annotations = volume.metadata.annotations.get_or_insert_default();
    annotations.insert(NODE.to_owned(), place.node.clone());
    // The volume has data now, whatever its PVC says, so a missing directory must not be created.
    annotations.remove(TRACKED_BY);

    let spec = volume.spec.get_or_insert_default();
    spec.node_affinity = Some(affinity_to(hostname));
    if let Some(source) = &mut spec.local {
        source.path.clone_from(&place.path);
    }
    if let Some(source) = &mut spec.host_path {
        source.path.clone_from(&place.path);
    }
}

fn choose_snapshot<'a>(snapshots: &'a [Snapshot], wanted: Option<&str>, claim: &str) -> Result<&'a Snapshot> {
    let newest = snapshots.last().with_context(|| format!("the repository has no backup of PVC {claim}"))?;
    let Some(id) = wanted.filter(|id| *id != "latest") else { return Ok(newest) };

    match snapshots.iter().filter(|snapshot| snapshot.id.starts_with(id)).collect::<Vec<_>>()[..] {
        [only] => Ok(only),
        [] => {
            let backups = snapshots.iter().rev().map(|snapshot| snapshot.to_backup(""));
            let known: Vec<String> =
                backups.map(|backup| format!("{} ({})", backup.id, backup.time)).collect();
            bail!("PVC {claim} has no backup {id}, but {}", known.join(", "))
        }
        _ => bail!("several backups of PVC {claim} begin with {id}"),
    }
}

impl Job {
    /// Returns the outcome's message.
    pub async fn relocate(&self, objects: &Objects, request: &Request) -> Result<String> {
        let (node, target) = self.choose_target(objects, request).await?;
        let left_behind = self.check_pods(objects, request, &node).await?;
        let operation = self.new_operation(&request.id, request.action, Some(target.clone()));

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

    async fn choose_target(
        &self,
        objects: &Objects,
        request: &Request,
    ) -> Result<(std::sync::Arc<Node>, Place)> {
        let Objects { volume, record, claim, place } = objects;
        ensure!(claim.metadata.deletion_timestamp.is_none(), "the PVC is being deleted");
        ensure!(volume.metadata.deletion_timestamp.is_none(), "the PersistentVolume is being deleted");
        ensure!(
            record.leftovers.len() < MAX_LEFTOVERS,
            "the volume has {MAX_LEFTOVERS} other copies; remove them with `skiff volume discard`"
        );

        let name = request.to.as_deref().unwrap_or(&place.node);
        if name == place.node {
            ensure!(request.action != Action::Move, "the volume is on node {name} already");
            let node = self
                .environment
                .ready_node(name)
                .map_err(|error| anyhow!("{error}; choose another with --to"))?;
            return Ok((node, place.clone()));
        }

        // The provisioner knows the class's directory, and whether the node can enforce its sizes.
        let node = self.environment.ready_node(name)?;
        let class = match volumes::class_of_volume(volume) {
            "" => None,
            class => Api::<StorageClass>::all(self.client().clone()).get_opt(class).await?,
        };
        let class = class.filter(|class| class.provisioner == local_path::PROVISIONER);
        let class = class.unwrap_or_else(controllers::local_path::default_class);
        let planned =
            controllers::local_path::plan_volume(claim, &class, &node).map_err(anyhow::Error::msg)?;
        Ok((node, place_like(&planned, &self.volume, &self.claim)?))
    }

    async fn prepare_restore(
        &self,
        objects: &Objects,
        request: &Request,
        operation: &Operation,
        target: &Place,
    ) -> Result<Prepared> {
        self.slot.set_step("opening the repository");
        let source = request.from.as_deref().unwrap_or(&self.claim.name);
        let repository = self.open_repository(source, request.namespace_uid.as_deref(), false).await?;
        let snapshots = self.start_maintenance(&repository).await?.list().await?;
        if source == self.claim.name && request.namespace_uid.is_none() {
            self.record_backups(objects, &snapshots).await?;
        }
        let snapshot = choose_snapshot(&snapshots, request.backup.as_deref(), source)?;
        let backup = snapshot.to_backup(&self.volume);

        let mut session = self.open_session(&target.node, &operation.id).await?;
        self.begin(operation, &objects.place).await?;
        session.call(Step::Prepare { bytes: if request.force { 0 } else { backup.bytes } }).await?;

        self.slot.set_step("restoring beside the volume");
        let step = Step::Restore {
            password: repository.password.clone(),
            snapshot: snapshot.id.clone(),
            has_holes: snapshot.has_holes(),
        };
        let gateway = repository.gateway(
            Access::Read,
            self.environment.config.restic.data_dir.clone(),
            self.slot.progress.clone(),
        );
        session.call_with_repository(step, &gateway).await?;

        let stopped = self.hold(objects, request, operation, target).await?;
        let summary = format!(
            "restored backup {} from {} ({}) on node {}",
            backup.id,
            backup.time,
            describe_bytes(backup.bytes),
            target.node
        );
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
        let mut previous = Duration::MAX;
        for _ in 0..MAX_LIVE_PASSES {
            let started = Instant::now();
            source.send_pass(&mut session, self.slot.progress.clone()).await?;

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
            source.send_pass(&mut session, self.slot.progress.clone()).await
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
        self.update(&|volume, record| {
            let own = volume.spec.get_or_insert_default().node_affinity.replace(affinity_to(NO_NODE));
            own_operation(record, &operation.id)?.suspended_affinity =
                Some(own.unwrap_or_else(|| affinity_to(&objects.place.node)));
            Ok(())
        })
        .await?;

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
        self.update(&|_, record| {
            own_operation(record, &operation.id)?.is_switching = true;
            Ok(())
        })
        .await?;
        let activated = tokio::time::timeout(HOLD_TIMEOUT, session.call(Step::Activate))
            .await
            .context("switching timed out")??;

        let leftover = |place, fate| Leftover { place, operation: operation.id.clone(), fate };
        let mut leftovers = Vec::new();
        if activated.has_kept {
            let path = Sibling::Replaced.path(&target.path, &self.volume, &operation.id);
            leftovers.push(leftover(Place { node: target.node.clone(), path }, Fate::Keep));
        }
        if *target != objects.place {
            leftovers.push(leftover(objects.place.clone(), old_copy));
        }
        if let Some(stopped) = stopped {
            summary += &format!("; its pods were stopped for {:.1} s", stopped.elapsed().as_secs_f64());
        }

        let hostname =
            node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME)).unwrap_or(&target.node);
        let commit = |volume: &mut PersistentVolume, record: &mut Record| {
            own_operation(record, &operation.id)?;
            set_place(volume, target, hostname);
            record.operation = None;
            // A directory that an earlier operation left under the volume's name has just been set aside.
            record.leftovers.retain(|leftover| leftover.place != *target);
            record.leftovers.extend(leftovers.iter().cloned());
            record.outcome = Some(Outcome {
                request: operation.request.clone(),
                succeeded: true,
                message: summary.clone(),
            });
            Ok(())
        };
        self.update(&commit).await?;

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
