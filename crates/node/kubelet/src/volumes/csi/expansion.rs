//! Expands volumes on the node, after the driver's resizer has expanded the storage, and completes the PVC's status.
//!
//! The progress is in the PVC, so an expansion continues after a kubelet restart. A current resizer hands over with
//! `allocatedResourceStatuses`; an older one only raises the PersistentVolume's capacity above the PVC's.

use std::path::Path;

use anyhow::{anyhow, bail};
use api_client::Api;
use api_client::events::{EventType, reference};
use api_machinery::quantity::Quantity;
use grpc::Error;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, Pod};
use kube::api::{Patch, PatchParams};
use pod_rules::volumes;
use serde_json::{Value, json};

use super::CsiManager;
use super::calls::is_final;
use super::messages::{CapacityRange, EXPAND_VOLUME, NodeExpandVolumeRequest, NodeExpandVolumeResponse};
use super::records::PodVolume;
use super::source::{CsiVolume, reported_capacity, storage_quantity};
use crate::shared::api::with_request_timeout;

const PENDING: &str = "NodeResizePending";
const IN_PROGRESS: &str = "NodeResizeInProgress";
const INFEASIBLE: &str = "NodeResizeInfeasible";
const ERROR_CONDITION: &str = "NodeResizeError";
const RESIZE_CONDITIONS: [&str; 4] =
    ["Resizing", "FileSystemResizePending", "ControllerResizeError", ERROR_CONDITION];
/// Set on a PVC by the resizer if the driver needs no call on the nodes.
const NOT_REQUIRED_ANNOTATION: &str = "volume.kubernetes.io/node-expansion-not-required";

fn allocated_storage(claim: &PersistentVolumeClaim) -> Option<Quantity> {
    storage_quantity(claim.status.as_ref()?.allocated_resources.as_ref())
}

fn resize_status(claim: &PersistentVolumeClaim) -> Option<&str> {
    claim.status.as_ref()?.allocated_resource_statuses.as_ref()?.get("storage").map(String::as_str)
}

fn is_shared(claim: &PersistentVolumeClaim) -> bool {
    let mut modes = claim.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.any(|mode| mode == "ReadWriteMany")
}

/// False if the PVC alone shows that there is nothing to expand, which saves reading its PersistentVolume.
pub(crate) fn may_need_expansion(claim: &PersistentVolumeClaim) -> bool {
    resize_status(claim).is_some()
        || reported_capacity(claim) < volumes::requested_size(claim)
        || is_shared(claim)
}

/// Why a volume must be expanded on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpansionCause {
    /// `allocatedResourceStatuses` requests it.
    Status,
    /// The PersistentVolume is larger than the PVC reports.
    LargerVolume,
    /// Another node has completed the PVC's expansion, and each node that shares the volume must follow.
    OtherNode,
}

/// The outcome of an attempt that did not fail.
enum ExpansionOutcome {
    Completed,
    /// There was nothing to expand, or the PVC changed meanwhile and the next check decides again.
    Skipped,
}

/// The size to expand to, if any. `expanded_bytes` is the size in bytes that this node last gave the volume.
fn plan_expansion(
    claim: &PersistentVolumeClaim,
    volume_capacity: Option<Quantity>,
    expanded_bytes: i64,
) -> Option<(ExpansionCause, Quantity)> {
    let reported = reported_capacity(claim)?;
    let allocated = allocated_storage(claim);
    match resize_status(claim) {
        Some(PENDING | IN_PROGRESS) => return Some((ExpansionCause::Status, allocated.or(volume_capacity)?)),
        // It is the resizer's turn, or the expansion is infeasible.
        Some(_) => return None,
        None => {}
    }

    if let Some(size) = volume_capacity
        && allocated.is_none()
        && size > reported
    {
        return Some((ExpansionCause::LargerVolume, size));
    }

    let required = volumes::annotation(&claim.metadata, NOT_REQUIRED_ANNOTATION).is_none();
    if is_shared(claim) && required && expanded_bytes < reported.units() {
        return Some((ExpansionCause::OtherNode, reported));
    }
    None
}

/// The size to which the node must expand a volume that only it has.
pub(crate) fn pending_size(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<Quantity> {
    plan_expansion(claim, volumes::capacity(volume), i64::MAX).map(|(_, size)| size)
}

/// The status patch that completes an expansion.
fn completion_patch(claim: &PersistentVolumeClaim, size: Quantity) -> Value {
    let status = claim.status.as_ref();
    let conditions = status.into_iter().flat_map(|status| status.conditions.iter().flatten());
    let deletions: Vec<_> = conditions
        .filter(|condition| RESIZE_CONDITIONS.contains(&condition.type_.as_str()))
        .map(|condition| json!({"type": condition.type_, "$patch": "delete"}))
        .collect();

    let mut patch = json!({"capacity": {"storage": size.to_string()}});
    if !deletions.is_empty() {
        patch["conditions"] = deletions.into();
    }
    if let Some(statuses) = status.and_then(|status| status.allocated_resource_statuses.as_ref()) {
        let has_others = statuses.keys().any(|resource| resource != "storage");
        patch["allocatedResourceStatuses"] = if has_others { json!({"storage": null}) } else { Value::Null };
    }
    patch
}

/// The status patch after a failed call. `None` if the PVC already has that status, or if the call may still succeed.
fn failure_patch(claim: &PersistentVolumeClaim, error: &Error, now: &str) -> Option<Value> {
    if !is_final(error) {
        return None;
    }

    let infeasible = match error {
        // The codes of upstream's `isInfeasibleError`.
        Error::NotFound(_) | Error::Failed { code: "InvalidArgument" | "OutOfRange", .. } => true,
        // If the user has since requested another size, only the resizer can continue, and it waits for this status.
        _ => volumes::requested_size(claim) != allocated_storage(claim),
    };

    let message = format!("failed to expand pvc with {error}");
    let mut conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_reported = conditions
        .any(|condition| condition.type_ == ERROR_CONDITION && condition.message.as_ref() == Some(&message));

    let condition =
        json!({"type": ERROR_CONDITION, "status": "True", "lastTransitionTime": now, "message": message});
    if infeasible {
        Some(json!({"conditions": [condition], "allocatedResourceStatuses": {"storage": INFEASIBLE}}))
    } else if is_reported {
        None
    } else {
        Some(json!({"conditions": [condition]}))
    }
}

impl CsiManager {
    /// Whether a driver is registered and expands volumes on the node.
    pub fn supports_node_expansion(&self, driver: &str) -> bool {
        self.driver(driver).is_ok_and(|driver| driver.capabilities.contains(&EXPAND_VOLUME))
    }

    /// Expands the volume that is published at `target`, if its PVC waits for that. A failure is reported in events, and
    /// leaves the volume usable at its old size.
    pub async fn expand(&self, pod: &Pod, source: &CsiVolume, claim: &PersistentVolumeClaim, target: &Path) {
        let outcome = self.try_expand(pod, source, claim, target).await;
        self.record_expansion(pod, &source.name, claim, outcome);
    }

    /// Completes the PVC's status after an attempt to grow a volume that has no CSI driver, and records the events.
    pub async fn conclude_expansion(
        &self,
        pod: &Pod,
        claim: &PersistentVolumeClaim,
        grown: anyhow::Result<Quantity>,
    ) {
        let outcome = match grown {
            Ok(size) => self.mark_expansion_complete(claim, size).await,
            Err(error) => Err(anyhow!("{error:#}")),
        };
        self.record_expansion(pod, volumes::volume_name(claim).unwrap_or_default(), claim, outcome);
    }

    fn record_expansion(
        &self,
        pod: &Pod,
        volume: &str,
        claim: &PersistentVolumeClaim,
        outcome: anyhow::Result<ExpansionOutcome>,
    ) {
        let (kind, reason, note) = match outcome {
            Ok(ExpansionOutcome::Skipped) => return,
            Ok(ExpansionOutcome::Completed) => {
                let note =
                    format!("MountVolume.NodeExpandVolume succeeded for volume {volume:?} {}", self.node);
                (EventType::Normal, "FileSystemResizeSuccessful", note)
            }
            Err(error) => {
                let note = format!("MountVolume.NodeExpandVolume failed for volume {volume:?} : {error}");
                (EventType::Warning, "VolumeResizeFailed", note)
            }
        };

        self.events.object_event(&reference(claim), kind, reason, &note);
        self.events.pod_event(pod, kind, reason, note);
    }

    async fn try_expand(
        &self,
        pod: &Pod,
        source: &CsiVolume,
        claim: &PersistentVolumeClaim,
        target: &Path,
    ) -> anyhow::Result<ExpansionOutcome> {
        use ExpansionOutcome::{Completed, Skipped};

        let Some(mut volume) = PodVolume::published_at(&self.paths, target) else { return Ok(Skipped) };
        // Stored data: an earlier release recorded no size.
        if volume.record.capacity_bytes.is_none() && source.record.capacity_bytes.is_some() {
            volume.record.capacity_bytes = source.record.capacity_bytes;
            volume.write(&self.paths)?;
        }

        let expanded_bytes = volume.record.capacity_bytes.unwrap_or(0);
        let Some((cause, size)) = plan_expansion(claim, source.capacity, expanded_bytes) else {
            return Ok(Skipped);
        };

        let driver = self.driver(&volume.record.driver_name)?;
        if !driver.capabilities.contains(&EXPAND_VOLUME) {
            if cause == ExpansionCause::Status {
                bail!("NodeExpand is not supported by the CSI driver {}", driver.name);
            }
            return Ok(Skipped);
        }
        if source.read_only {
            if cause != ExpansionCause::OtherNode {
                bail!("requested read-only file system");
            }
            return Ok(Skipped);
        }

        let lock = self.lock_volume(&volume.record).await;
        let mut claim = claim.clone();
        if resize_status(&claim) == Some(PENDING) {
            let status = json!({"allocatedResourceStatuses": {"storage": IN_PROGRESS}});
            let Some(written) = self.patch_claim_status(&claim, &status).await? else { return Ok(Skipped) };
            claim = written;
        }

        let request = NodeExpandVolumeRequest {
            volume_id: volume.record.volume_handle.clone(),
            volume_path: self.path_for_driver(&driver, target),
            capacity_range: Some(CapacityRange { required_bytes: size.units() }),
            staging_target_path: self.staging_path(&driver, &volume),
            volume_capability: Some(source.capability(&driver, pod)),
            secrets: self.read_secret_data(source.expand_secret.as_ref()).await?,
        };
        let method = "/csi.v1.Node/NodeExpandVolume";
        let call = self.call_locked::<_, NodeExpandVolumeResponse>(&lock, &driver, method, request);
        if let Err(error) = call.await {
            if cause == ExpansionCause::Status
                && let Some(status) = failure_patch(&claim, &error, &self.context.clock.now_rfc3339())
            {
                self.patch_claim_status(&claim, &status)
                    .await
                    .map_err(|patch_error| anyhow!("{error}; {patch_error}"))?;
            }
            return Err(error.into());
        }

        volume.record.capacity_bytes = Some(size.units());
        volume.write(&self.paths)?;
        if cause == ExpansionCause::OtherNode {
            return Ok(Completed);
        }
        self.mark_expansion_complete(&claim, size).await
    }

    async fn mark_expansion_complete(
        &self,
        claim: &PersistentVolumeClaim,
        size: Quantity,
    ) -> anyhow::Result<ExpansionOutcome> {
        match self.patch_claim_status(claim, &completion_patch(claim, size)).await? {
            Some(_) => Ok(ExpansionOutcome::Completed),
            None => Ok(ExpansionOutcome::Skipped),
        }
    }

    /// `None` if the PVC has changed since it was read: the next check decides again.
    async fn patch_claim_status(
        &self,
        claim: &PersistentVolumeClaim,
        status: &Value,
    ) -> anyhow::Result<Option<PersistentVolumeClaim>> {
        let key = api_client::ObjectKey::of(claim);
        let api = Api::<PersistentVolumeClaim>::namespaced(self.context.client.clone(), &key.namespace);
        let metadata = json!({"resourceVersion": claim.metadata.resource_version});
        let patch = Patch::Strategic(json!({"metadata": metadata, "status": status}));

        let written = with_request_timeout(async {
            match api.patch_status(&key.name, &PatchParams::default(), &patch).await {
                Err(kube::Error::Api(status)) if status.code == 409 => Ok(None),
                written => written.map(Some),
            }
        });
        written.await.map_err(|error| anyhow!("failed to update the status of PVC {key}: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(mode: &str, status: Value) -> PersistentVolumeClaim {
        let mut claim = json!({"metadata": {}, "spec": {"accessModes": [mode]}, "status": status});
        claim["spec"]["resources"] = json!({"requests": {"storage": "3"}});
        claim["status"]["capacity"] = json!({"storage": "2"});
        serde_json::from_value(claim).unwrap()
    }

    fn with_status(status: &str) -> Value {
        json!({"allocatedResources": {"storage": "3"}, "allocatedResourceStatuses": {"storage": status}})
    }

    #[test]
    fn the_node_expands_when_it_is_its_turn() {
        let allocated = json!({"allocatedResources": {"storage": "2"}});
        // The access mode, the PVC's status, the PV's capacity, the size on this node, and the result.
        let cases = [
            ("ReadWriteOnce", json!({}), "2", 2, None),
            ("ReadWriteOnce", json!({}), "4", 2, Some((ExpansionCause::LargerVolume, 4))),
            ("ReadWriteOnce", allocated.clone(), "4", 2, None),
            ("ReadWriteOnce", with_status("ControllerResizeInProgress"), "4", 2, None),
            ("ReadWriteOnce", with_status(PENDING), "4", 2, Some((ExpansionCause::Status, 3))),
            ("ReadWriteOnce", with_status(IN_PROGRESS), "4", 2, Some((ExpansionCause::Status, 3))),
            ("ReadWriteOnce", with_status(INFEASIBLE), "4", 2, None),
            ("ReadWriteOnce", allocated.clone(), "2", 1, None),
            ("ReadWriteMany", allocated.clone(), "2", 1, Some((ExpansionCause::OtherNode, 2))),
            ("ReadWriteMany", allocated, "2", 2, None),
        ];
        for (mode, status, capacity, expanded_bytes, expected) in cases {
            let found =
                plan_expansion(&claim(mode, status.clone()), Quantity::parse(capacity).ok(), expanded_bytes);
            assert_eq!(found.map(|(cause, size)| (cause, size.units())), expected, "{mode} {status}");
        }
        let mut opted_out = claim("ReadWriteMany", json!({}));
        opted_out.metadata.annotations =
            Some([(NOT_REQUIRED_ANNOTATION.to_owned(), "true".to_owned())].into());
        assert!(plan_expansion(&opted_out, None, 1).is_none());
    }

    #[test]
    fn only_final_errors_reach_the_pvc_and_only_some_are_infeasible() {
        let pending = claim("ReadWriteOnce", with_status(IN_PROGRESS));
        let error = |code| Error::Failed { code, message: "no".to_owned() };
        let now = "2026-01-01T00:00:00Z";
        assert_eq!(failure_patch(&pending, &error("Aborted"), now), None);
        let infeasible = failure_patch(&pending, &error("OutOfRange"), now).unwrap();
        assert_eq!(infeasible["allocatedResourceStatuses"]["storage"], INFEASIBLE);
        let internal = failure_patch(&pending, &error("Internal"), now).unwrap();
        assert_eq!(internal["allocatedResourceStatuses"], Value::Null);
        assert_eq!(internal["conditions"][0]["type"], ERROR_CONDITION);
        let mut reported = with_status(IN_PROGRESS);
        reported["conditions"] = internal["conditions"].clone();
        assert_eq!(failure_patch(&claim("ReadWriteOnce", reported.clone()), &error("Internal"), now), None);
        reported["allocatedResources"]["storage"] = json!("4");
        let reduced = failure_patch(&claim("ReadWriteOnce", reported), &error("Internal"), now).unwrap();
        assert_eq!(reduced["allocatedResourceStatuses"]["storage"], INFEASIBLE);
    }
}
