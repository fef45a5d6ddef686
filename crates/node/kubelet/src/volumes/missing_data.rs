//! Keeps a PersistentVolume that is a path of the node from starting afresh after it has held data. Its pods wait until the data
//! is back, or until a user accepts an empty volume. `pod_rules::volume_data` has the conditions and the annotation.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use api_client::Api;
use api_client::events::EventType;
use api_machinery::clock::rfc3339;
use host::mount::known_mounts::is_volatile;
use host::process::LinuxRunner;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Volume};
use kube::api::{Patch, PatchParams};
use local_volumes::local_path;
use local_volumes::volume_inventory::{self, Comparison};
use offload::PathExt;
use pod_rules::local_path::{TRACKED_BY, is_local_path};
use pod_rules::status::has_had_containers;
use pod_rules::volume_data::{self, ACCEPT_EMPTY, DATA_MISSING, INITIALIZED, Loss};
use pod_rules::volumes::annotation;
use serde_json::{Value, json};

use super::claim_records::ClaimRecord;
use super::pvc::BoundVolume;
use super::replaced_directory::{
    UsedDirectory, birth_record, birth_time, describe_place, find_lack, is_changing, is_replaced,
    recorded_birth,
};
use super::{VolumeError, VolumeManager, host_path};
use crate::rules::pod::{full_name, uid};
use crate::shared::api::with_request_timeout;
use crate::volumes::filesystems;

/// How a volume that may be set up was found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Found {
    /// As it should be.
    Usual,
    /// Empty, which a user has accepted.
    AcceptedEmpty,
    /// Below the mount point of its missing disk, which a user has accepted. That holds until the disk is seen again.
    AcceptedWithoutDisk,
}

impl Found {
    /// The reason of [`DATA_MISSING`] once that is false.
    fn reason(self) -> &'static str {
        match self {
            Found::Usual => "DataFound",
            Found::AcceptedEmpty => "AcceptedEmpty",
            Found::AcceptedWithoutDisk => "AcceptedWithoutDisk",
        }
    }
}

fn is_initialized(claim: &PersistentVolumeClaim) -> bool {
    volume_data::condition(claim, INITIALIZED).is_some()
}

/// Whether a pod has had the volume on this node.
fn was_used_here(pod: &Pod, bound: &BoundVolume<'_>) -> bool {
    if !bound.is_pinned() {
        return has_had_containers(pod);
    }

    if is_local_path(&bound.persistent) {
        return is_initialized(&bound.claim) || !local_path::is_new(&bound.persistent, &bound.claim, pod);
    }
    is_initialized(&bound.claim) || has_had_containers(pod)
}

/// The time of the next change of [`DATA_MISSING`]. It is later than the last even on a clock that has not been set yet, or an
/// earlier acceptance would cover a new loss.
fn next_transition_time(claim: &PersistentVolumeClaim, now: Timestamp) -> Timestamp {
    let last =
        volume_data::condition(claim, DATA_MISSING).and_then(|last| last.last_transition_time.as_ref());
    last.and_then(|last| last.0.checked_add(SignedDuration::from_secs(1)).ok())
        .map_or(now, |next| next.max(now))
}

fn initialized_condition(now: Timestamp) -> Value {
    json!({"type": INITIALIZED, "status": "True", "reason": "UsedByPod", "lastTransitionTime": rfc3339(now)})
}

impl VolumeManager {
    /// Whether a volume that was set up at this path can still be used, as far as the node alone can tell.
    pub(super) fn is_path_intact(&self, pod: &Pod, volume: &Volume, path: &Path) -> std::io::Result<bool> {
        // The PVC says whether that is still accepted, and must learn when the disk is back.
        if self.without_disk_marker(pod, volume).is_present() {
            return Ok(false);
        }
        if !path.is_present() || self.paths.known_mounts().find_missing(path)?.is_some() {
            return Ok(false);
        }
        // Even a complete copy must be recorded on the PVC, or it would count as missing once its pod has emptied it.
        if self.directory_used_by(pod, volume)?.is_some_and(|used| is_replaced(path, used)) {
            return Ok(false);
        }
        match volume_inventory::is_same_directory(&self.paths, path)? {
            Some(true) => {}
            Some(false) => return Ok(false),
            // Stored data: an earlier release has set it up.
            None => volume_inventory::accept(&self.paths, path),
        }

        self.remember_disk(path);
        Ok(true)
    }

    /// The directory that a volume had when it was set up for this pod.
    fn directory_used_by(&self, pod: &Pod, volume: &Volume) -> std::io::Result<Option<UsedDirectory>> {
        let pod_dir = self.paths.pod_dir(uid(pod));
        if let Some(born) =
            ClaimRecord::read(&pod_dir, &volume.name)?.and_then(|record| record.directory_birth)
        {
            return Ok(Some(UsedDirectory::BornAt(born)));
        }

        // The record is written before a new directory is created, and the link afterwards.
        let Some((link, _)) = super::pvc::read_link(&pod_dir, volume) else { return Ok(None) };
        Ok(Some(UsedDirectory::ExistedAt(offload::fs::symlink_metadata(link)?.mtime())))
    }

    /// The directory that the PVC has recorded for this node and path.
    fn directory_used_for(&self, bound: &BoundVolume<'_>, path: &Path) -> Option<UsedDirectory> {
        let condition = volume_data::condition(&bound.claim, INITIALIZED)?;
        if !bound.is_pinned() || (is_volatile(path) && !is_local_path(&bound.persistent)) {
            return None;
        }

        if condition.last_probe_time.is_none() {
            // Stored data: earlier releases recorded only the first use. Their moves and restores replace the directory, and
            // leave no other trace than the removal of this annotation.
            if is_local_path(&bound.persistent)
                && annotation(&bound.persistent.metadata, TRACKED_BY).is_none()
            {
                return None;
            }
            return Some(UsedDirectory::ExistedAt(condition.last_transition_time.as_ref()?.0.as_second()));
        }
        let born = recorded_birth(&bound.claim, &self.projector.node_name, path)?;
        Some(UsedDirectory::BornAt(born.as_second()))
    }

    fn without_disk_marker(&self, pod: &Pod, volume: &Volume) -> PathBuf {
        self.paths
            .pod_dir(uid(pod))
            .join(host_path::RECORDS_DIR)
            .join(format!("{}.without-disk", volume.name))
    }

    pub(super) fn remember_disk(&self, path: &Path) {
        host_path::remember_mount(&self.paths.known_mounts(), path);
    }

    /// Fails, and reports that on the PVC, if the volume's data is missing and nobody has accepted that.
    pub(super) async fn check_data(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        path: &Path,
    ) -> Result<Found, VolumeError> {
        let failed = |error: anyhow::Error| VolumeError::set_up(bound.name(), error);
        let Some((loss, problem)) = self.find_loss(pod, bound, path).await.map_err(failed)? else {
            return Ok(Found::Usual);
        };

        let last_reason =
            volume_data::condition(&bound.claim, DATA_MISSING).and_then(|last| last.reason.as_deref());
        if loss == Loss::DiskNotMounted
            && last_reason == Some(Found::AcceptedWithoutDisk.reason())
            && path.is_present()
        {
            return Ok(Found::AcceptedWithoutDisk);
        }

        // The directory that was created for an accepted loss has no files, and its set-up may have been interrupted.
        let is_result_of_acceptance =
            loss == Loss::FilesMissing && volume_data::is_accepted(&bound.claim, Loss::DirectoryMissing);
        if is_result_of_acceptance || volume_data::is_accepted(&bound.claim, loss) {
            let note = format!(
                "PersistentVolume {} starts without its data, as {ACCEPT_EMPTY} allows: {problem}",
                bound.name()
            );
            tracing::warn!(pod = full_name(pod), "{note}");
            self.events.pod_event(pod, EventType::Warning, "VolumeDataMissing", note);
            return Ok(if loss == Loss::DiskNotMounted {
                Found::AcceptedWithoutDisk
            } else {
                Found::AcceptedEmpty
            });
        }

        let since = self.report_loss(pod, bound, loss, &problem).await;
        let reason = match since {
            Ok(since) if loss.can_be_accepted() => format!(
                "{problem}. Bring the data back, or accept an empty volume with the PVC annotation {ACCEPT_EMPTY}={}",
                rfc3339(since)
            ),
            Ok(_) => problem,
            Err(error) => format!("{problem}; {error:#}"),
        };
        Err(VolumeError::DataMissing { volume: bound.name().to_owned(), reason })
    }

    /// What is missing, with a description.
    async fn find_loss(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        path: &Path,
    ) -> Result<Option<(Loss, String)>> {
        let node = &self.projector.node_name;
        let missing_mount = self.paths.known_mounts().find_missing(path)?;
        let metadata = match path.stat() {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
            found => Some(found.with_context(|| format!("path {path:?}"))?),
        };

        if metadata.is_none() && !self.is_created_if_missing(bound, path) {
            // Upstream's messages.
            let problem = match bound.host_path_type().map(|kind| host_path::check(path, kind)) {
                Some(Err(error)) => error.to_string(),
                _ => format!("path {path:?} does not exist"),
            };
            let cause = missing_mount.map(|missing| format!(": {missing}")).unwrap_or_default();
            return Ok(Some((Loss::PathMissing, problem + &cause)));
        }

        if let Some(missing) = missing_mount {
            return Ok(Some((
                Loss::DiskNotMounted,
                format!("path {path:?} on node {node} lacks its disk: {missing}"),
            )));
        }
        let was_used_here = was_used_here(pod, bound);
        // Without a node affinity, only the node's inventory knows that an earlier pod has used this directory.
        if (was_used_here || is_initialized(&bound.claim))
            && metadata.as_ref().is_some_and(offload::fs::Metadata::is_dir)
            && let Some(lack) = self.find_missing_files(bound, path)?
        {
            let place = describe_place(node, path);
            let problem = format!(
                "{place} is another directory than before, and {lack}; a copy may have been interrupted"
            );
            return Ok(Some((Loss::FilesMissing, problem)));
        }
        if !was_used_here {
            return Ok(None);
        }

        Ok(match metadata {
            None if is_volatile(path) && !is_local_path(&bound.persistent) => None,
            None => {
                let hint = local_path::describe_move(&self.paths, path).unwrap_or_default();
                let problem = format!("path {path:?} on node {node} has held data, and does not exist{hint}");
                Some((Loss::DirectoryMissing, problem))
            }
            Some(found) if found.file_type().is_block_device() && bound.host_path_type().is_none() => {
                let is_blank = !filesystems::has_signature(&LinuxRunner, path).await?;
                let problem = format!(
                    "device {path:?} on node {node} has held a file system, and is blank; it may be another disk"
                );
                is_blank.then_some((Loss::DeviceBlank, problem))
            }
            Some(_) => None,
        })
    }

    /// What the directory lacks, as the end of a sentence.
    fn find_missing_files(&self, bound: &BoundVolume<'_>, path: &Path) -> std::io::Result<Option<String>> {
        let used = self.directory_used_for(bound, path);
        let comparison = volume_inventory::compare(&self.paths, path)?;
        if let Some(lack) = find_lack(path, &comparison, used)? {
            return Ok(Some(lack));
        }

        // Once that has been reported, a copy that is resumed must not start the pod before its last file is complete.
        let is_reported =
            volume_data::reported_loss(&bound.claim).is_some_and(|report| report.loss == Loss::FilesMissing);
        let is_new = match comparison {
            Comparison::Same => false,
            Comparison::Unknown => used.is_some_and(|used| is_replaced(path, used)),
            _ => true,
        };
        let must_wait = is_reported && is_new && is_changing(path, self.context.clock.now())?;
        Ok(must_wait.then(|| "is still being written".to_owned()))
    }

    fn is_created_if_missing(&self, bound: &BoundVolume<'_>, path: &Path) -> bool {
        let is_provisioned = local_path::can_create_directory(&self.paths, &bound.persistent, path);
        match bound.host_path_type() {
            Some(kind) => is_provisioned || host_path::is_created_if_missing(path, kind),
            None => is_provisioned && is_local_path(&bound.persistent),
        }
    }

    /// Returns since when the loss is known.
    async fn report_loss(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        loss: Loss,
        message: &str,
    ) -> Result<Timestamp> {
        let claim = &bound.claim;
        if let Some(report) = volume_data::reported_loss(claim).filter(|report| report.loss == loss) {
            return Ok(report.since);
        }

        let now = self.context.clock.now();
        let since = next_transition_time(claim, now);
        let mut conditions = vec![json!({
            "type": DATA_MISSING, "status": "True", "reason": loss.reason(), "message": message,
            "lastTransitionTime": rfc3339(since),
        })];
        // Stored data: for a volume from an earlier release, the evidence may be this pod, which a user may now delete.
        if !is_initialized(claim) && was_used_here(pod, bound) {
            conditions.push(initialized_condition(now));
        }

        self.patch_conditions(claim, conditions).await?;
        Ok(since)
    }

    /// Records that the volume is in use at `path`. It must not be given to a container before this has succeeded.
    pub(super) async fn record_use(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        path: &Path,
        found: Found,
    ) -> Result<()> {
        let marker = self.without_disk_marker(pod, bound.volume);
        if found == Found::AcceptedWithoutDisk {
            host::files::create_dir_if_missing(marker.parent().context("no pod directory")?, 0o750)?;
            host::files::write_atomic(&marker, b"1\n", 0o600)?;
            // Neither this directory nor that on the disk is a copy of the other.
            volume_inventory::forget(&self.paths, path)?;
            return self.update_conditions(pod, bound, path, found).await;
        }

        self.remember_disk(path);
        self.update_conditions(pod, bound, path, found).await?;
        volume_inventory::accept(&self.paths, path);
        if marker.is_present() {
            node_files::files::remove_file(&marker)?;
        }
        Ok(())
    }

    async fn update_conditions(
        &self,
        pod: &Pod,
        bound: &BoundVolume<'_>,
        path: &Path,
        found: Found,
    ) -> Result<()> {
        let claim = &bound.claim;
        let now = self.context.clock.now();

        // Either state would let a later loss pass.
        let last = volume_data::condition(claim, DATA_MISSING);
        let ends_loss = last.is_some_and(|last| {
            let was_without_disk = last.reason.as_deref() == Some(Found::AcceptedWithoutDisk.reason());
            last.status == "True" || (was_without_disk && found != Found::AcceptedWithoutDisk)
        });

        let mut conditions = Vec::new();
        if ends_loss {
            conditions.push(json!({
                "type": DATA_MISSING, "status": "False", "reason": found.reason(), "message": null,
                "lastTransitionTime": rfc3339(next_transition_time(claim, now)),
            }));
        }
        conditions.extend(self.initialized_patch(bound, path, now));
        if conditions.is_empty() {
            return Ok(());
        }

        // Other volumes do not need the record, and must also work while the API takes no writes.
        let is_required = ends_loss || (is_local_path(&bound.persistent) && !was_used_here(pod, bound));
        match self.patch_conditions(claim, conditions).await {
            Err(error) if !is_required => {
                tracing::warn!(
                    error = format!("{error:#}"),
                    pod = full_name(pod),
                    "failed to record that a volume is in use"
                );
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// The change to [`INITIALIZED`] that records the volume's use and its directory, unless it has them already.
    fn initialized_patch(&self, bound: &BoundVolume<'_>, path: &Path, now: Timestamp) -> Option<Value> {
        let was_initialized = is_initialized(&bound.claim);
        let born = if bound.is_pinned() { birth_time(path) } else { None };
        let Some(born) = born else {
            return (!was_initialized).then(|| initialized_condition(now));
        };
        if self.directory_used_for(bound, path) == Some(UsedDirectory::BornAt(born.as_second())) {
            return None;
        }

        let mut patch = if was_initialized { json!({}) } else { initialized_condition(now) };
        let record = birth_record(&self.projector.node_name, path, born);
        for (field, value) in record.as_object().into_iter().flatten() {
            patch[field] = value.clone();
        }
        Some(patch)
    }

    async fn patch_conditions(&self, claim: &PersistentVolumeClaim, conditions: Vec<Value>) -> Result<()> {
        let key = api_client::ObjectKey::of(claim);
        let api = Api::<PersistentVolumeClaim>::namespaced(self.context.client.clone(), &key.namespace);
        let patch = Patch::Strategic(
            json!({"metadata": {"uid": claim.metadata.uid}, "status": {"conditions": conditions}}),
        );

        let written =
            with_request_timeout(api.patch_status(&key.name, &PatchParams::default(), &patch)).await;
        written.map(drop).with_context(|| format!("failed to update the status of PVC {key}"))
    }
}
