//! Keeps a driver's volume limit in the CSINode current, if its CSIDriver has `nodeAllocatableUpdatePeriodSeconds`.

use api_client::informer::{Change, Informer, Selection};
use api_client::{Api, ObjectKey, selector};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, VolumeNodeResources};
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::messages::{Empty, NodeGetInfoResponse};
use super::{CsiManager, INFO_TIMEOUT};
use crate::rules::pod::clamped_seconds;
use crate::shared::api::with_request_timeout;

/// Zero means that there is no limit.
pub(super) fn allocatable(info: &NodeGetInfoResponse) -> Option<VolumeNodeResources> {
    let count = i32::try_from(info.max_volumes_per_node).ok().filter(|count| *count > 0)?;
    Some(VolumeNodeResources { count: Some(count) })
}

fn update_period(driver: &CSIDriver) -> Option<i64> {
    driver.spec.node_allocatable_update_period_seconds.filter(|seconds| *seconds > 0)
}

impl CsiManager {
    /// Runs while the driver is registered. `stop` ends its watch.
    pub async fn track_volume_limit(&self, name: &str, stop: CancellationToken) {
        let api = Api::<CSIDriver>::all(self.context.client.clone());
        let drivers = Informer::start(&self.context.tasks, stop, api, Selection::from(selector::named(name)));
        let (sender, mut period_changes) = watch::channel(());
        drivers.on_change(move |change: Change<'_, CSIDriver>| {
            if change.old.and_then(|old| update_period(old)) != change.new.and_then(|new| update_period(new))
            {
                sender.send_replace(());
            }
        });

        loop {
            let period = drivers.get(&ObjectKey::new("", name)).and_then(|driver| update_period(&driver));
            let due = tokio::time::sleep(clamped_seconds(period.unwrap_or(0)));
            tokio::select! {
                Ok(()) = period_changes.changed() => {}
                () = due, if period.is_some() => self.refresh_volume_limit(name).await,
                else => return,
            }
        }
    }

    /// After a failure the old limit stays until the next period.
    pub(super) async fn refresh_volume_limit(&self, name: &str) {
        if let Err(error) = self.write_volume_limit(name).await {
            tracing::warn!(%error, driver = name, "failed to update the volume limit in the CSINode");
        }
    }

    async fn write_volume_limit(&self, name: &str) -> anyhow::Result<()> {
        let info = self.driver(name)?.call("/csi.v1.Node/NodeGetInfo", Empty {}, INFO_TIMEOUT).await?;
        let limit = allocatable(&info);

        let _write_lock = self.csi_node_lock.lock().await;
        let api = Api::<CSINode>::all(self.context.client.clone());
        let mut node = with_request_timeout(api.get(&self.node)).await?;
        let outdated =
            node.spec.drivers.iter_mut().find(|entry| entry.name == name && entry.allocatable != limit);
        let Some(entry) = outdated else { return Ok(()) };

        entry.allocatable = limit;
        let patch =
            json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "spec": node.spec});
        with_request_timeout(api.patch(&self.node, &PatchParams::default(), &Patch::Merge(patch))).await?;
        Ok(())
    }
}
