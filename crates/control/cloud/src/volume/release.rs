//! Applies the reclaim policy to provisioned PersistentVolumes whose PVC is deleted.

use api_client::Api;
use api_client::ObjectKey;
use api_client::controller::Next;
use api_client::events::{EventType, reference};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{DeleteParams, Preconditions};
use serde_json::json;

use super::{Controller, plan};
use crate::reconcile::{PatchTarget, ReconcileError, is_not_found};

impl Controller {
    pub(super) async fn reconcile_release(&self, key: &ObjectKey) -> Result<Next, ReconcileError> {
        if !self.volume_writes.has_caught_up(key, self.volumes.revision()) {
            return Ok(Next::Done);
        }
        let Some(volume) = self.volumes.get(key) else {
            self.volume_writes.forget(key);
            return Ok(Next::Done);
        };
        let Some(handle) = plan::provisioned_handle(&volume, self.provisioner) else { return Ok(Next::Done) };

        if plan::claim_uid(&volume).is_none() {
            // An administrator has made it available again, so the reclaim policy does not apply.
            if volume.metadata.deletion_timestamp.is_some() {
                return self.remove_volume_finalizer(key, &volume).await;
            }
            return Ok(Next::Done);
        }

        let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default();
        if self.is_claimed(&volume).await? {
            // If the PVC is bound to another volume, the PersistentVolume controller would set this one back to Released,
            // and the two controllers would never stop.
            let claim = self.claims.get(&plan::claim_of(&volume));
            let is_spare = claim.is_some_and(|claim| plan::is_bound_to_another(&claim, key));
            if phase != "Bound" && !is_spare {
                self.patch_volume(key, &json!({"status": {"phase": "Bound"}}), PatchTarget::Status).await?;
            }
            return Ok(Next::Done);
        }

        if phase != "Released" && phase != "Failed" {
            self.patch_volume(key, &json!({"status": {"phase": "Released"}}), PatchTarget::Status).await?;
            return Ok(Next::Done);
        }

        let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        match policy {
            Some("Delete") => self.delete_volume(key, &volume, handle).await,
            // With the Retain policy, deleting the object keeps the cloud volume.
            _ if volume.metadata.deletion_timestamp.is_some() => {
                self.remove_volume_finalizer(key, &volume).await
            }
            _ => Ok(Next::Done),
        }
    }

    /// Checks the API, because the cache may be older than the volume that is about to be deleted.
    async fn is_claimed(&self, volume: &PersistentVolume) -> Result<bool, ReconcileError> {
        let uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.clone());
        let key = plan::claim_of(volume);
        if self.claims.get(&key).is_some_and(|claim| claim.metadata.uid == uid) {
            return Ok(true);
        }

        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        Ok(api.get_opt(&key.name).await?.is_some_and(|claim| claim.metadata.uid == uid))
    }

    async fn delete_volume(
        &self,
        key: &ObjectKey,
        volume: &PersistentVolume,
        handle: &str,
    ) -> Result<Next, ReconcileError> {
        if let Err(error) = self.cloud()?.delete(handle).await {
            let note = error.to_string();
            self.events.event(&reference(volume), EventType::Warning, "VolumeFailedDelete", note);
            return Err(error.into());
        }

        if volume.metadata.deletion_timestamp.is_none() {
            let preconditions = Preconditions { uid: volume.metadata.uid.clone(), resource_version: None };
            let api: Api<PersistentVolume> = Api::all(self.client.clone());
            match api.delete(&key.name, &DeleteParams::default().preconditions(preconditions)).await {
                Err(error) if !is_not_found(&error) => return Err(error.into()),
                // The finalizer still holds it: the change queues the key again.
                Ok(_) | Err(_) => return Ok(Next::Done),
            }
        }
        self.remove_volume_finalizer(key, volume).await
    }

    async fn remove_volume_finalizer(
        &self,
        key: &ObjectKey,
        volume: &PersistentVolume,
    ) -> Result<Next, ReconcileError> {
        let change = json!({"metadata": plan::without_finalizer(&volume.metadata, self.provisioner)});
        self.patch_volume(key, &change, PatchTarget::Object).await?;
        Ok(Next::Done)
    }
}
