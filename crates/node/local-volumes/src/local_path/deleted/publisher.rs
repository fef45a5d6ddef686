//! Lists the deleted volumes in an annotation of the Node, and takes the requests to purge them from there.

use std::sync::Arc;
use std::time::Duration;

use api_client::informer::{Change, Informer};
use api_client::{Api, ObjectKey};
use k8s_openapi::api::core::v1::Node;
use pod_rules::deleted_volumes::{DELETED, DeletedVolume, PURGE, Report, purge_requests};
use pod_rules::volumes::annotation;
use serde_json::{Map, Value, json};
use small_code::StableSort;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Cause, DeletedVolumes, FIRST_SCAN_TIMEOUT, Kept, Stage, State};

/// The changes within this time are published together.
const DELAY: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(5);

impl State {
    fn are_all_read(&self) -> bool {
        self.bases.values().all(|base| base.device.is_some() && !base.lacks_disk)
    }

    /// A volume is listed for as long as any of its files may be left.
    fn report(&self, is_wanted: &dyn Fn(&DeletedVolume) -> bool) -> Report {
        let mut listed = Vec::from_iter(self.kept.values());
        listed.retain(|kept| kept.stage != Stage::Condemned(Cause::Empty) && is_wanted(&kept.record.volume));
        listed.stable_sort_by_key(|kept| std::cmp::Reverse(kept.record.sequence));

        let describe = |kept: &Kept| DeletedVolume {
            is_being_purged: kept.stage != Stage::Intact,
            ..kept.record.volume.clone()
        };
        let mut report = Report::new(listed.into_iter().map(describe).collect());
        report.has_unread_disk = !self.are_all_read();
        report
    }
}

impl DeletedVolumes {
    /// All volumes, or those of a namespace, or of one of its PVCs. Does not block.
    pub fn report(&self, namespace: Option<&str>, claim: Option<&str>) -> Report {
        self.state.lock().report(&|volume| {
            namespace.is_none_or(|name| name == volume.namespace)
                && claim.is_none_or(|name| name == volume.claim)
        })
    }

    /// Runs until shutdown. `own_node` watches this Node.
    pub async fn publish(self: Arc<Self>, own_node: Informer<Node>, name: String) {
        let (node_changed, mut node_changes) = watch::channel(());
        own_node.on_change(move |_: Change<'_, Node>| node_changed.send_replace(()));
        let mut changes = self.changed.subscribe();

        // An earlier list would lack volumes. A disk that hangs must not hide those of the others.
        let all_read =
            changes.wait_for(|()| self.state.lock().bases.values().all(|base| base.device.is_some()));
        if timeout(FIRST_SCAN_TIMEOUT, all_read).await.is_err() {
            tracing::warn!("not all directories with deleted volumes could be read");
        }

        let nodes = Api::<Node>::all(self.context.client.clone());
        loop {
            changes.mark_unchanged();
            node_changes.mark_unchanged();
            if let Some(node) = own_node.get(&ObjectKey::new("", &name)) {
                self.take_requests(&node);

                let annotations = self.changed_annotations(&node);
                let patch = json!({"metadata": {"uid": node.metadata.uid, "annotations": annotations}});
                if !annotations.is_empty()
                    && let Err(error) = nodes.merge(&name, patch).await
                {
                    tracing::warn!(%error, "failed to publish the list of deleted volumes; retrying");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            }

            tokio::select! {
                Ok(()) = changes.changed() => {}
                Ok(()) = node_changes.changed() => {}
                else => return,
            }
            sleep(DELAY).await;
        }
    }

    fn take_requests(&self, node: &Node) {
        self.state.lock().purged.retain(|id| purge_requests(node).any(|requested| requested == id));
        for id in purge_requests(node) {
            let stage = self.state.lock().kept.get(id).map(|kept| kept.stage);
            if stage == Some(Stage::Intact) {
                self.update(|state| {
                    let kept = state.kept.get_mut(id).filter(|kept| kept.stage == Stage::Intact);
                    kept.map(|kept| kept.stage = Stage::Unwanted)
                });
            }
        }
    }

    fn changed_annotations(&self, node: &Node) -> Map<String, Value> {
        let state = self.state.lock();
        let report = state.report(&|_| true).into_annotation();

        let mut annotations = Map::new();
        if report.as_deref() != annotation(&node.metadata, DELETED) {
            annotations.insert(DELETED.to_owned(), report.into());
        }

        // The removal of a request says that the files are gone. An unknown ID may be in a directory that has not been read,
        // or on a disk that is not mounted.
        let are_all_read = state.are_all_read();
        let done = purge_requests(node)
            .filter(|id| !state.kept.contains_key(*id) && (are_all_read || state.purged.contains(*id)));
        annotations.extend(done.map(|id| (format!("{PURGE}{id}"), Value::Null)));
        annotations
    }
}
