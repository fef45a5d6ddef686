//! Provisions, binds and expands the volumes of PVCs.

use std::sync::Arc;

use api_client::Api;
use api_client::ObjectKey;
use api_client::api::Decode;
use api_client::controller::Next;
use api_client::events::{EventType, reference};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::PostParams;
use serde_json::{Value, json};
use small_code::CollectBTree;

use super::plan::{self, ClaimStep};
use super::{Controller, POLL_INTERVAL};
use crate::node::plan::label;
use crate::provider::{Progress, ProviderError, VolumeSpec};
use crate::reconcile::{PatchTarget, ReconcileError, is_already_exists, is_not_found, merge_patch};

fn zone_label(node: &Node) -> Option<String> {
    label(node, plan::ZONE_LABEL).map(str::to_owned)
}

impl Controller {
    pub(super) async fn reconcile_claim(&self, key: &ObjectKey) -> Result<Next, ReconcileError> {
        if !self.claim_writes.has_caught_up(key, self.claims.revision()) {
            return Ok(Next::Done);
        }
        let Some(claim) = self.claims.get(key) else {
            self.claim_writes.forget(key);
            return Ok(Next::Done);
        };

        let class_name = claim.spec.as_ref().and_then(|spec| spec.storage_class_name.as_deref());
        let class = class_name.and_then(|name| self.classes.get(&ObjectKey::new("", name)));
        let node = self.first_node(key);
        let zone_of = |name: &str| self.zone_of_node(name);
        let step = plan::claim_step(&claim, class.as_deref(), self.provisioner, node.as_deref(), &zone_of);

        let result = match (step, class) {
            (Ok(ClaimStep::Provision(spec)), Some(class)) => self.provision(key, &claim, &class, spec).await,
            (Ok(ClaimStep::CleanUp), _) => self.clean_up(key, &claim).await,
            (Ok(ClaimStep::RemoveFinalizer), _) => self.remove_finalizer(key, &claim).await,
            (Ok(ClaimStep::Bound), class) => self.reconcile_bound(key, &claim, class).await,
            (Ok(ClaimStep::Wait), _) => {
                let note = "waiting for first consumer to be created before binding";
                self.events.event(&reference(&*claim), EventType::Normal, "WaitForFirstConsumer", note);
                Ok(Next::Done)
            }
            (Ok(ClaimStep::Nothing | ClaimStep::Provision(_)), _) => Ok(Next::Done),
            (Err(error), _) => Err(error.into()),
        };

        if let Err(ReconcileError::Cloud(error)) = &result {
            let bound = plan::volume_of(&claim).is_some();
            let reason = if bound { "VolumeResizeFailed" } else { "ProvisioningFailed" };
            let context = if bound { "failed to resize volume" } else { "failed to provision volume" };
            self.events.event(&reference(&*claim), EventType::Warning, reason, format!("{context}: {error}"));
        }
        result
    }

    fn zone_of_node(&self, name: &str) -> Option<String> {
        let node = self.nodes.get(&ObjectKey::new("", name))?;
        zone_label(&node)
    }

    /// The node of a pod that uses the PVC.
    fn first_node(&self, key: &ObjectKey) -> Option<String> {
        let pods = self.pods.in_namespace(&key.namespace);
        pods.iter().flat_map(plan::needed_pvcs).find(|(claim, _)| claim == key).map(|(_, node)| node)
    }

    async fn provision(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        class: &StorageClass,
        mut spec: VolumeSpec,
    ) -> Result<Next, ReconcileError> {
        if !plan::has_finalizer(&claim.metadata, self.provisioner) {
            let note = format!("External provisioner is provisioning volume for claim \"{key}\"");
            self.events.event(&reference(claim), EventType::Normal, "Provisioning", note);
            let change = json!({"metadata": plan::with_finalizer(&claim.metadata, self.provisioner)});
            // The change queues the key again.
            self.patch_claim(key, &change, PatchTarget::Object).await?;
            return Ok(Next::Done);
        }

        if spec.zone.is_none() {
            let of_nodes = self.nodes.list().iter().filter_map(|node| zone_label(node)).collect_btree();
            spec.zone = plan::fallback_zone(class, self.cloud()?.default_zone(), of_nodes);
        }
        let Progress::Done(created) = self.cloud()?.create(&spec).await? else {
            return Ok(Next::After(POLL_INTERVAL));
        };

        let volumes: Api<PersistentVolume> = Api::all(self.client.clone());
        let manifest = plan::persistent_volume(claim, class, self.provisioner, &created);
        let volume = PersistentVolume::decode(&manifest.to_string()).map_err(kube::Error::SerdeError)?;
        match volumes.create(&PostParams::default(), &volume).await {
            Err(error) if !is_already_exists(&error) => return Err(error.into()),
            Ok(_) | Err(_) => {}
        }

        // From here on the PersistentVolume holds the cloud's volume.
        let mut metadata = plan::without_finalizer(&claim.metadata, self.provisioner);
        metadata["annotations"] =
            json!({"pv.kubernetes.io/bind-completed": "yes", "pv.kubernetes.io/bound-by-controller": "yes"});
        let change = json!({"metadata": metadata, "spec": {"volumeName": spec.name}});
        self.patch_claim(key, &change, PatchTarget::Object).await?;

        let note = format!("Successfully provisioned volume {}", spec.name);
        self.events.event(&reference(claim), EventType::Normal, "ProvisioningSucceeded", note);
        Ok(Next::Done)
    }

    /// Cleans up after a PVC that is deleted before it was bound.
    async fn clean_up(&self, key: &ObjectKey, claim: &PersistentVolumeClaim) -> Result<Next, ReconcileError> {
        let name = plan::volume_name(claim);
        // This reads from the API, since the cache may not show a PersistentVolume that was created a moment ago.
        if Api::<PersistentVolume>::all(self.client.clone()).get_opt(&name).await?.is_none() {
            self.cloud()?.delete_by_name(&name).await?;
        }
        self.remove_finalizer(key, claim).await
    }

    async fn remove_finalizer(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
    ) -> Result<Next, ReconcileError> {
        let change = json!({"metadata": plan::without_finalizer(&claim.metadata, self.provisioner)});
        self.patch_claim(key, &change, PatchTarget::Object).await?;
        Ok(Next::Done)
    }

    async fn reconcile_bound(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
        class: Option<Arc<StorageClass>>,
    ) -> Result<Next, ReconcileError> {
        let Some(name) = plan::volume_of(claim) else { return Ok(Next::Done) };
        // A volume that is not in the cache yet queues its claim when it is.
        let Some(volume) = self.volumes.get(&name) else { return Ok(Next::Done) };
        let Some(handle) = plan::csi_handle(&volume, self.provisioner) else { return Ok(Next::Done) };
        if plan::claim_uid(&volume) != claim.metadata.uid.as_deref() {
            return Ok(Next::Done);
        }

        let status = claim.status.clone().unwrap_or_default();
        if status.phase.as_deref() != Some("Bound") {
            let spec = volume.spec.clone().unwrap_or_default();
            let status =
                json!({"phase": "Bound", "accessModes": spec.access_modes, "capacity": spec.capacity});
            self.patch_claim(key, &json!({"status": status}), PatchTarget::Status).await?;
            return Ok(Next::Done);
        }

        let wanted = plan::requested_gibibytes(claim)?;
        if wanted <= plan::capacity_gibibytes(&volume) {
            if plan::lacks_resize_condition(claim, &volume) {
                self.mark_resize_pending(key, claim).await?;
            }
            return Ok(Next::Done);
        }

        if class.is_none_or(|class| class.allow_volume_expansion != Some(true)) {
            let message = "the StorageClass does not allow volume expansion";
            return Err(ProviderError::Permanent(message.to_owned()).into());
        }
        let Progress::Done(size) = self.cloud()?.resize(handle, wanted).await? else {
            return Ok(Next::After(POLL_INTERVAL));
        };

        // The change queues the key again.
        let change = json!({"spec": {"capacity": {"storage": format!("{size}Gi")}}});
        self.patch_volume(&name, &change, PatchTarget::Object).await?;
        Ok(Next::Done)
    }

    /// The kubelet raises the PVC's capacity once the new size is usable.
    async fn mark_resize_pending(
        &self,
        key: &ObjectKey,
        claim: &PersistentVolumeClaim,
    ) -> Result<(), ReconcileError> {
        let condition = json!({
            "type": plan::RESIZE_PENDING, "status": "True", "lastTransitionTime": self.clock.now_rfc3339(),
            "message": "Waiting for user to (re-)start a pod to finish file system resize of volume on node.",
        });
        let change = json!({
            "metadata": {"resourceVersion": claim.metadata.resource_version}, "status": {"conditions": [condition]},
        });
        self.patch_claim(key, &change, PatchTarget::Status).await
    }

    async fn patch_claim(
        &self,
        key: &ObjectKey,
        change: &Value,
        target: PatchTarget,
    ) -> Result<(), ReconcileError> {
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), &key.namespace);
        match merge_patch(&api, &key.name, change, target).await {
            Ok(claim) => {
                self.claim_writes.record_write(key.clone(), claim.metadata.resource_version.as_deref())
            }
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    pub(super) async fn patch_volume(
        &self,
        key: &ObjectKey,
        change: &Value,
        target: PatchTarget,
    ) -> Result<(), ReconcileError> {
        let api: Api<PersistentVolume> = Api::all(self.client.clone());
        match merge_patch(&api, &key.name, change, target).await {
            Ok(volume) => {
                self.volume_writes.record_write(key.clone(), volume.metadata.resource_version.as_deref())
            }
            Err(error) if is_not_found(&error) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
