//! A restore that is wanted only if the volume's data is missing. Its node is asked, since only a pod has a loss reported.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_client::{Api, selector};
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use kubelet::volume_sessions::recorded_birth;
use pod_rules::local_path::TRACKED_BY;
use pod_rules::status::is_terminal;
use pod_rules::volume_data::{INITIALIZED, Loss, condition, reported_loss};
use pod_rules::volume_record::Place;
use pod_rules::volume_status::Request;
use pod_rules::volumes::{annotation, pvcs_of};
use tokio::time::Instant;

use super::job::{Job, Objects};
use super::session::{ConnectionLost, Session};
use crate::protocol::Step;
use crate::repository::{Entry, NotCreated, Purpose};

/// In a cluster that has just been restored, a Node is ready because it was in the snapshot. Within this time its kubelet responds,
/// or the Node stops being ready.
const NODE_TIMEOUT: Duration = Duration::from_mins(3);
/// How long the kubelet may take to report that a pod waits for the data.
const POD_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// What is known about a volume's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Finding {
    Present,
    Missing,
    NodeNotReady,
}

/// In a rehearsal, a Node's address may still be that of the original's, which reads another PV.
#[derive(Debug, thiserror::Error)]
#[error("the machine at the address of node {0} is in another cluster")]
struct OtherCluster(String);

/// For 0.5: its agents cannot be asked, and report a loss only once a pod has met it.
fn finding_of_earlier_release(node: &Node, claim: &PersistentVolumeClaim) -> Option<Result<Finding>> {
    let version = &node.status.as_ref()?.node_info.as_ref()?.kubelet_version;
    if !api_machinery::release::split(version).1?.starts_with("0.5.") {
        return None;
    }

    Some(match reported_loss(claim).map(|report| report.loss) {
        Some(Loss::DirectoryMissing | Loss::FilesMissing) => Ok(Finding::Missing),
        _ => Err(anyhow::anyhow!(
            "its node runs Skiff 0.5, which cannot tell whether it has the data; upgrade it"
        )),
    })
}

/// Stored data: for a PVC that 0.5 has set up, only a pod's start tells an empty copy from the volume's own directory.
fn finding_in_place(claim: &PersistentVolumeClaim, is_birth_known: bool) -> Result<Finding> {
    let lacks_files = reported_loss(claim).is_some_and(|report| report.loss == Loss::FilesMissing);
    ensure!(
        is_birth_known || !lacks_files,
        "its directory exists, but lacked its files when a pod last tried it; to replace it, restore this volume by its name"
    );
    Ok(Finding::Present)
}

fn is_running(pod: &Pod) -> bool {
    let statuses =
        pod.status.iter().flat_map(|status| [&status.init_container_statuses, &status.container_statuses]);
    statuses
        .flatten()
        .flatten()
        .any(|status| status.state.as_ref().is_some_and(|state| state.running.is_some()))
}

/// Its phase does not tell: a pod that has run on the lost disk stays `Running`.
pub fn waits_for_data(pod: &Pod, claim: &PersistentVolumeClaim) -> bool {
    reported_loss(claim).is_some() && !is_running(pod)
}

fn is_replaceable(pod: &Pod) -> bool {
    pod.metadata
        .owner_references
        .iter()
        .flatten()
        .any(|owner| owner.controller == Some(true) && owner.kind != "Job")
}

/// Such a volume has no directory yet.
fn is_unused(objects: &Objects) -> bool {
    let tracked_by = annotation(&objects.volume.metadata, TRACKED_BY);
    condition(&objects.claim, INITIALIZED).is_none() && tracked_by == objects.claim.metadata.uid.as_deref()
}

impl Job {
    /// Returns the outcome's message, if the volume was restored.
    pub async fn restore_if_missing(&self, objects: &Objects, request: &Request) -> Result<Option<String>> {
        let node = &objects.place.node;
        let finding = self.unless_stopped(self.find_data(&objects.claim, &objects.place).boxed()).await?;
        if finding == Finding::Present {
            return self
                .record_success(&request.id, &format!("has its data on node {node}"))
                .await
                .map(|()| None);
        }
        ensure!(finding == Finding::Missing || request.to.as_ref() != Some(node), "node {node} is not ready");

        let mut request = request.clone();
        if request.backup.is_none() && request.from.is_none() && request.namespace_uid.is_none() {
            let is_empty = finding == Finding::Missing && is_unused(objects);
            let backups = match self.unless_stopped(self.read_backups().boxed()).await {
                Err(error)
                    if is_empty && (error.is::<NotCreated>() || self.environment.repositories.is_none()) =>
                {
                    Vec::new()
                }
                read => read.context("its data is missing")?,
            };

            // Another PV's files are not what this one has lost.
            match backups.iter().rfind(|entry| !entry.to_backup(&self.volume).is_of_earlier_volume) {
                Some(newest) => request.backup = Some(newest.id.clone()),
                None if is_empty => {
                    return self.record_success(&request.id, "has never been used").await.map(|()| None);
                }
                None if backups.is_empty() => bail!("its data is missing, and it has no backup"),
                None => bail!(
                    "its data is missing, and the only backups are of another volume that had this PVC's name; `skiff volume \
                     list {}` shows them",
                    self.claim.name
                ),
            }
        }

        let mut claim = objects.claim.clone();
        if finding == Finding::Missing {
            claim = self.unless_stopped(self.wait_for_waiting_pods(objects).boxed()).await?;
        }
        let Objects { volume, record, place, .. } = objects;
        let objects = Objects { volume: volume.clone(), record: record.clone(), claim, place: place.clone() };
        self.relocate(&objects, &request).boxed().await.map(Some)
    }

    /// Fails if the data is there again. A restore can take hours and outlast a reboot, in which a disk or a node may return with
    /// newer data than the backup. `session` is with the node of `target`.
    pub async fn confirm_missing(
        &self,
        objects: &Objects,
        target: &Place,
        session: &mut Session,
    ) -> Result<()> {
        let place = &objects.place;
        let claim = self.read_claim(&objects.volume).await?.context("the PVC does not exist")?;
        let finding = if target.node == place.node {
            // A second session would wait for this one.
            self.inspect(&claim, place, session).await?
        } else {
            self.find_data(&claim, place).await?
        };

        ensure!(
            finding != Finding::Present,
            "its data is back on node {}, so the backup was not used",
            place.node
        );
        Ok(())
    }

    async fn find_data(&self, claim: &PersistentVolumeClaim, place: &Place) -> Result<Finding> {
        self.slot.set_step("asking its node for the data");

        let deadline = Instant::now() + NODE_TIMEOUT;
        while self.environment.is_node_ready(&place.node) {
            let failure = match self.open_session(&place.node, "").await {
                Ok(mut session) => match self.inspect(claim, place, &mut session).await {
                    Err(error) if error.is::<ConnectionLost>() || error.is::<OtherCluster>() => error,
                    finding => return finding,
                },
                Err(error) => error,
            };

            ensure!(Instant::now() < deadline, failure);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(Finding::NodeNotReady)
    }

    async fn inspect(
        &self,
        claim: &PersistentVolumeClaim,
        place: &Place,
        session: &mut Session,
    ) -> Result<Finding> {
        let node = self.environment.node(&place.node);
        if let Some(finding) = node.and_then(|node| finding_of_earlier_release(&node, claim)) {
            return finding;
        }

        let born = recorded_birth(claim, &place.node, Path::new(&place.path));
        session.born = born;
        let reply = session.call(Step::Inspect).await?;
        if reply.revision != self.read().await?.object().metadata.resource_version {
            return Err(OtherCluster(place.node.clone()).into());
        }
        if reply.is_missing { Ok(Finding::Missing) } else { finding_in_place(claim, born.is_some()) }
    }

    /// The oldest first.
    async fn read_backups(&self) -> Result<Vec<Entry>> {
        self.slot.set_step("opening the repository");
        let repository = self.open_own_repository(Purpose::Read).await?;
        Ok(repository.read_catalog().await?.backups)
    }

    /// A pod that is known to wait for the data keeps its place. One that still has the status of a snapshot would be deleted,
    /// which a Job counts as a failure. Returns the PVC as it is then.
    async fn wait_for_waiting_pods(&self, objects: &Objects) -> Result<PersistentVolumeClaim> {
        let api = Api::<Pod>::namespaced(self.client().clone(), &self.claim.namespace);
        let on_node = selector::list_params(&selector::on_node(&objects.place.node));
        let has_claim =
            |pod: &Pod| !is_terminal(pod) && pvcs_of(pod).iter().any(|used| used.claim == self.claim.name);

        let deadline = Instant::now() + POD_TIMEOUT;
        loop {
            let claim = self.read_claim(&objects.volume).await?.context("the PVC does not exist")?;
            let is_settled =
                |pod: &Pod| waits_for_data(pod, &claim) || (is_replaceable(pod) && !is_running(pod));
            let pods = api.list(&on_node).await?.items;
            if pods.iter().filter(|pod| has_claim(pod)).all(is_settled) || Instant::now() >= deadline {
                return Ok(claim);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use pod_rules::volume_data::DATA_MISSING;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_directory_that_only_pods_can_judge_is_not_called_complete_against_their_report() {
        let report = json!({
            "type": DATA_MISSING, "status": "True", "reason": Loss::FilesMissing.reason(), "message": "has no files",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        let claim = serde_json::from_value(json!({"status": {"conditions": [report]}})).expect("a PVC");

        finding_in_place(&claim, false).expect_err("its pods wait");
        assert_eq!(finding_in_place(&claim, true).expect("an outdated report"), Finding::Present);
        assert_eq!(finding_in_place(&Default::default(), false).expect("no report"), Finding::Present);
    }
}
