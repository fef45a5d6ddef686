//! Attaches and detaches volumes as VolumeAttachments are created and deleted.

use api_client::Api;
use api_client::ObjectKey;
use api_client::controller::Next;
use api_client::events::{EventType, reference};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use super::{Controller, POLL_INTERVAL, plan};
use crate::node::plan::node_ref;
use crate::provider::{NodeRef, Progress, ProviderError};
use crate::reconcile::{PatchTarget, ReconcileError, is_not_found, merge_patch};

/// The annotation with the instance's provider ID, for detaching after the Node is deleted.
const PROVIDER_ID_ANNOTATION: &str = "skiff.dev/provider-id";
/// The annotation with the volume's handle, for detaching after the PersistentVolume is deleted.
const HANDLE_ANNOTATION: &str = "skiff.dev/volume-handle";

fn annotation<'a>(attachment: &'a VolumeAttachment, name: &str) -> Option<&'a String> {
    attachment.metadata.annotations.as_ref()?.get(name)
}

impl Controller {
    pub(super) async fn reconcile_attachment(&self, key: &ObjectKey) -> Result<Next, ReconcileError> {
        let Some(attachment) = self.attachments.get(key) else { return Ok(Next::Done) };
        let has_finalizer = plan::has_finalizer(&attachment.metadata, self.provisioner);
        let is_deleting = attachment.metadata.deletion_timestamp.is_some();
        if attachment.spec.attacher != self.provisioner || (is_deleting && !has_finalizer) {
            return Ok(Next::Done);
        }

        let attached = attachment.status.as_ref().is_some_and(|status| status.attached);
        let result = if is_deleting {
            self.detach(key, &attachment).await
        } else if attached {
            return Ok(Next::Done);
        } else {
            self.attach(key, &attachment).await
        };

        if let Err(ReconcileError::Cloud(error)) = &result {
            let error_field = if is_deleting { "detachError" } else { "attachError" };
            let volume_error = json!({"time": self.clock.now_rfc3339(), "message": error.to_string()});
            let change = json!({"status": {"attached": attached, error_field: volume_error}});
            self.patch_attachment(key, &change, PatchTarget::Status).await?;

            let reason = if is_deleting { "FailedDetachVolume" } else { "FailedAttachVolume" };
            self.events.event(&reference(&*attachment), EventType::Warning, reason, error.to_string());
        }
        result
    }

    /// The instance, from the Node or else from the attachment's annotation.
    fn instance_of(&self, attachment: &VolumeAttachment) -> NodeRef {
        let name = &attachment.spec.node_name;
        let mut node = match self.nodes.get(&ObjectKey::new("", name.as_str())) {
            Some(node) => node_ref(&node),
            None => NodeRef { name: name.clone(), ..NodeRef::default() },
        };

        if let Some(noted) = annotation(attachment, PROVIDER_ID_ANNOTATION) {
            node.provider_id = Some(noted.clone());
        }
        node
    }

    fn volume_handle(&self, attachment: &VolumeAttachment) -> Option<String> {
        if let Some(handle) = annotation(attachment, HANDLE_ANNOTATION) {
            return Some(handle.clone());
        }

        let volume = self.volumes.get(&plan::attached_volume_key(attachment))?;
        plan::csi_handle(&volume, self.provisioner).map(str::to_owned)
    }

    async fn attach(&self, key: &ObjectKey, attachment: &VolumeAttachment) -> Result<Next, ReconcileError> {
        let Some(handle) = self.volume_handle(attachment) else {
            let volume = plan::attached_volume_key(attachment);
            return Err(ProviderError::NotFound(format!("PersistentVolume {volume}")).into());
        };
        let machine = self.instance_of(attachment);

        // What a detach needs is recorded before the cloud is called.
        if !plan::has_finalizer(&attachment.metadata, self.provisioner)
            || annotation(attachment, PROVIDER_ID_ANNOTATION) != machine.provider_id.as_ref()
        {
            let mut metadata = plan::with_finalizer(&attachment.metadata, self.provisioner);
            metadata["annotations"] =
                json!({PROVIDER_ID_ANNOTATION: machine.provider_id, HANDLE_ANNOTATION: handle});
            let api: Api<VolumeAttachment> = Api::all(self.client.clone());
            let change = json!({"metadata": metadata});
            match api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&change)).await {
                Err(error) if is_not_found(&error) => return Ok(Next::Done),
                written => written?,
            };
        }

        let Progress::Done(device) = self.cloud()?.attach(&handle, &machine).await? else {
            return Ok(self.poll_instance_again());
        };

        // The kubelet's `cloud_disks` reads these.
        let mut metadata = json!({"devicePath": device, "attachmentUID": attachment.metadata.uid});
        if self.cloud()?.blank_reads_as_noise(&handle).await? {
            metadata["unwrittenBlocks"] = "random".into();
        }
        let status = json!({"attached": true, "attachError": null, "attachmentMetadata": metadata});
        let change = json!({"metadata": {"uid": attachment.metadata.uid}, "status": status});
        self.patch_attachment(key, &change, PatchTarget::Status).await?;
        Ok(Next::Done)
    }

    /// Each poll of a pending attachment reads its instance.
    fn poll_instance_again(&self) -> Next {
        let minimum = self.provider.instances().map(|instances| instances.min_poll_interval());
        Next::After(POLL_INTERVAL.max(minimum.unwrap_or_default()))
    }

    async fn detach(&self, key: &ObjectKey, attachment: &VolumeAttachment) -> Result<Next, ReconcileError> {
        if let Some(handle) = self.volume_handle(attachment) {
            match self.cloud()?.detach(&handle, &self.instance_of(attachment)).await? {
                Progress::Pending => return Ok(self.poll_instance_again()),
                Progress::Done(()) => {}
            }
        }

        let change = json!({"metadata": plan::without_finalizer(&attachment.metadata, self.provisioner)});
        self.patch_attachment(key, &change, PatchTarget::Object).await?;
        Ok(Next::Done)
    }

    async fn patch_attachment(
        &self,
        key: &ObjectKey,
        change: &Value,
        target: PatchTarget,
    ) -> Result<(), ReconcileError> {
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        match merge_patch(&api, &key.name, change, target).await {
            Err(error) if !is_not_found(&error) => Err(error.into()),
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
