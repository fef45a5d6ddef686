//! The periodic work on CSI volumes that are mounted: `requiresRepublish` and expansion. A failure never keeps
//! a pod's containers from starting or restarting.

use std::path::Path;

use anyhow::bail;
use api_client::events::EventType;
use k8s_openapi::api::core::v1::{Pod, Volume};

use super::{VolumeError, VolumeManager, pvc};
use crate::rules::pod::full_name;
use crate::volumes::csi::{self, CsiVolume};

impl VolumeManager {
    /// Checks a volume that `driver` has published at `target`.
    pub(super) async fn check_csi_volume(&self, pod: &Pod, volume: &Volume, driver: &str, target: &Path) {
        if let Err(error) = self.republish_and_expand(pod, volume, driver, target).await {
            tracing::warn!(
                error = error.to_string(),
                pod = full_name(pod),
                volume = volume.name,
                "failed to check a CSI volume"
            );
        }
    }

    async fn republish(&self, pod: &Pod, volume: &Volume, csi_volume: &CsiVolume) {
        if let Err(reason) = self.csi.republish(pod, csi_volume).await {
            let error = VolumeError::SetUp { volume: volume.name.clone(), reason };
            self.events.pod_event(pod, EventType::Warning, "FailedMount", error.to_string());
        }
    }

    async fn republish_and_expand(
        &self,
        pod: &Pod,
        volume: &Volume,
        driver: &str,
        target: &Path,
    ) -> anyhow::Result<()> {
        let republish = self.csi.requires_republish(driver).await?;
        if let Some(csi_volume) = csi::inline_source(pod, volume) {
            if republish {
                self.republish(pod, volume, &csi_volume).await;
            }
            return Ok(());
        }

        let Some(name) = pvc::claim_name(pod, volume) else { return Ok(()) };
        if !republish && !self.csi.supports_node_expansion(driver) {
            return Ok(());
        }
        let claim = self.read_claim(pod, &name).await?;
        if !republish && !csi::may_need_expansion(&claim) {
            return Ok(());
        }

        let persistent = self.bound_volume(&claim).await?;
        let read_only = pvc::is_read_only(volume);
        let csi_volume = match csi::persistent_source(&persistent, &claim, &volume.name, read_only) {
            Some(csi_volume) if self.csi.is_published_at(pod, &csi_volume, target) => csi_volume,
            _ => bail!("PVC {name} is no longer bound to the volume that is mounted"),
        };

        self.csi.expand(pod, &csi_volume, &claim, target).await;
        if republish {
            self.republish(pod, volume, &csi_volume).await;
        }
        Ok(())
    }
}
