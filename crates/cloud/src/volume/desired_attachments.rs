//! Creates and deletes VolumeAttachments, so that each volume is attached where its pods run.

use std::collections::BTreeSet;

use component::Api;
use component::ObjectKey;
use component::api::Decode;
use component::controller::Next;
use component::informer::UNREADABLE_RECHECK;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kube::api::{DeleteParams, PostParams};
use pod_rules::attachments;
use serde_json::json;

use super::{Controller, plan};
use crate::reconcile::{ReconcileError, is_already_exists, is_not_found};

impl Controller {
    /// The key is a PersistentVolume's name. The empty key stands for unbound PVCs.
    pub(super) async fn reconcile_desired_attachments(
        &self,
        key: &ObjectKey,
    ) -> Result<Next, ReconcileError> {
        if !self.attachment_writes.ready(key, self.attachments.revision()) {
            return Ok(Next::Done);
        }
        let Some(volume) = self.volumes.get(key) else { return Ok(Next::Done) };
        let Some(handle) = plan::handle(&volume, self.provisioner) else { return Ok(Next::Done) };
        let claim = plan::claim_of(&volume);
        let bound =
            self.claims.get(&claim).is_some_and(|claim| plan::volume_of(&claim).as_ref() == Some(key));
        let pods = self.pods.in_namespace(&claim.namespace);
        let used = pods.iter().flat_map(plan::uses).filter(|(used, _)| bound && *used == claim);
        let nodes: BTreeSet<String> = used.map(|(_, node)| node).collect();
        let mut there = self.attachments.list();
        there.retain(|one| one.spec.attacher == self.provisioner && plan::attached(one) == *key);
        // An unreadable node may have the volume mounted.
        if there.iter().any(|one| self.nodes.is_unreadable(&ObjectKey::new("", &one.spec.node_name))) {
            return Ok(Next::After(UNREADABLE_RECHECK));
        }
        let name = attachments::volume(self.provisioner, handle);
        let is_mounted = |node: &&String| {
            let node = self.nodes.get(&ObjectKey::new("", node.as_str()));
            node.is_some_and(|node| attachments::in_use(&node).contains(&name))
        };
        let mounted = there.iter().map(|one| &one.spec.node_name).filter(is_mounted).cloned().collect();
        let wanted = attachments::wanted(&nodes, &there, &mounted, false);
        let api: Api<VolumeAttachment> = Api::all(self.client.clone());
        for name in wanted.delete {
            match api.delete(&name, &DeleteParams::default()).await {
                Err(error) if !is_not_found(&error) => return Err(error.into()),
                Ok(_) | Err(_) => {}
            }
        }
        for node in wanted.create {
            self.attach_to(&api, key, handle, &node).await?;
        }
        Ok(Next::Done)
    }

    async fn attach_to(
        &self,
        api: &Api<VolumeAttachment>,
        key: &ObjectKey,
        handle: &str,
        node: &str,
    ) -> Result<(), ReconcileError> {
        let attachment = json!({
            "metadata": {
                "name": attachments::name(self.provisioner, handle, node), "finalizers": [plan::finalizer(self.provisioner)],
            },
            "spec": {
                "attacher": self.provisioner, "nodeName": node, "source": {"persistentVolumeName": key.name},
            },
        });
        let attachment =
            VolumeAttachment::decode(&attachment.to_string()).map_err(kube::Error::SerdeError)?;
        match api.create(&PostParams::default(), &attachment).await {
            Ok(made) => self.attachment_writes.note(key.clone(), made.metadata.resource_version.as_deref()),
            Err(error) if is_already_exists(&error) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }
}
