//! One job on one volume: begins or resumes an operation in the record, runs it, and records its end, or undoes it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use api_client::events::{EventType, reference};
use api_client::{Api, ObjectKey};
use backup::repository::is_outage;
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{Namespace, PersistentVolume, PersistentVolumeClaim};
use kubelet::volume_sessions::recorded_birth;
use pod_rules::volume_data::{Loss, reported_loss};
use pod_rules::volume_record::{Operation, Phase, Place, Record};
use pod_rules::volume_status::{Action, Failure};
use tokio::time::Instant;

use super::environment::Environment;
use super::metrics;
use super::plan::{self, Chores, Task};
use super::record::{self, Transition};
use super::session::{ConnectionLost, Session};
use super::slots::{Chore, Slot, Stop};
use super::state::{Abort, LocalVolume};
use crate::protocol::{FILES_MISSING, describe_error, place_of};
use crate::repository::{ClaimRepository, Purpose, claim_directory};

const OPERATION_ID_LENGTH: usize = 8;
/// The delay after a job that could not record its end, which would otherwise be repeated at once.
const FAILURE_DELAY: Duration = Duration::from_secs(5);
/// How long an interrupted operation waits for its node, which may be starting too, and then for the repository.
const RESUMPTION_TIMEOUT: Duration = Duration::from_mins(10);
const RESUMPTION_INTERVAL: Duration = Duration::from_secs(1);
const CACHE_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Job {
    pub environment: Arc<Environment>,
    /// The PV's name.
    pub volume: String,
    pub claim: ObjectKey,
    pub slot: Slot,
}

/// A volume as the API had it when its job began.
pub struct Objects {
    pub volume: PersistentVolume,
    pub record: Record,
    pub claim: PersistentVolumeClaim,
    pub place: Place,
}

impl Job {
    pub async fn run(self, task: Task) {
        if let Err(error) = self.run_task(&task).boxed().await {
            tracing::warn!(
                volume = self.volume,
                error = describe_error(&error),
                "a job on a volume has failed; retrying"
            );
            tokio::time::sleep(FAILURE_DELAY).await;
        }

        // With an older record, the PVC would show neither the job nor its outcome.
        if let Ok(volume) = Api::<PersistentVolume>::all(self.client().clone()).get(&self.volume).await
            && let Some(Ok(revision)) = volume.metadata.resource_version.as_deref().map(str::parse)
            && tokio::time::timeout(CACHE_TIMEOUT, self.environment.volumes.reached(revision)).await.is_err()
        {
            tracing::warn!(volume = self.volume, "the cache of PersistentVolumes lags behind");
        }
        if task == Task::List && !self.slot.is_stopped() {
            self.environment.unlisted.lock().remove(&self.volume);
        }
    }

    async fn run_task(&self, task: &Task) -> Result<()> {
        // The cache that chose the task may be old, and nothing must be done twice.
        let Some(volume) = Api::<PersistentVolume>::all(self.client().clone()).get_opt(&self.volume).await?
        else {
            return Ok(());
        };
        let record = Record::of(&volume)?;
        let claim = self.read_claim(&volume).await?;
        let view = self.environment.view(&volume, &record, claim.as_ref());
        if view.next_task(Chores::of(task)).as_ref() != Some(task) {
            return Ok(());
        }

        let Some((request, action)) = task.order() else {
            return match task {
                Task::Clean => self.clean().await.map(drop),
                Task::List => self.list_backups().boxed().await,
                _ => self.undo(&volume, &record, claim.as_ref()).boxed().await,
            };
        };

        let claim = claim.context("the PVC does not exist")?;
        let running = async {
            let objects = Objects { place: place_of(&volume)?, volume, record, claim: claim.clone() };
            self.carry_out(task, &objects).await
        };
        match running.await {
            Ok(None) => Ok(()),
            Ok(Some(message)) => {
                tracing::info!(claim = %self.claim, action = action.name(), "{message}");
                self.report(&claim, EventType::Normal, action, message);
                Ok(())
            }
            Err(error) if error.is::<ConnectionLost>() && plan::is_resumable(self.read().await?.record()) => {
                tracing::warn!(claim = %self.claim, action = action.name(), error = describe_error(&error), "resuming");
                Ok(())
            }
            Err(error) => self.record_failure(request, action, &error, Some(&claim)).await,
        }
    }

    /// Returns the message of the outcome, if that is worth an event.
    async fn carry_out(&self, task: &Task, objects: &Objects) -> Result<Option<String>> {
        let request = match task {
            Task::Request(request) => request,
            Task::Resume { .. } => return self.resume(objects).boxed().await.map(Some),
            Task::Maintain => return self.maintain("").boxed().await,
            _ => return self.back_up(objects, "").boxed().await.map(Some),
        };

        let is_outdated =
            self.environment.outdated_requests.lock().contains(&(self.claim.clone(), request.id.clone()));
        ensure!(
            !is_outdated,
            "the request is from before the server started; repeat it if it is still wanted"
        );
        let message = match request.action {
            Action::Restore if request.if_missing => {
                return self.restore_if_missing(objects, request).boxed().await;
            }
            Action::Restore | Action::Move => self.relocate(objects, request).boxed().await,
            Action::Undelete => self.undelete(objects, request).boxed().await,
            Action::Discard => self.discard(&request.id).boxed().await,
            Action::Check => return self.maintain(&request.id).boxed().await,
            Action::Backup => self.back_up(objects, &request.id).boxed().await,
            Action::Cancel => Err(Stop::Cancelled.into()),
        };
        message.map(Some)
    }

    /// Goes on with the record's operation, after a restart of the server or of the node.
    async fn resume(&self, objects: &Objects) -> Result<String> {
        let operation = objects.record.operation.as_ref().context("no operation to resume")?;
        let resumption = operation.resumption.as_ref().context("the operation cannot be resumed")?;
        // Each backup takes a snapshot of the cluster, so a recovery always finds one that seems interrupted.
        if resumption.cluster != self.environment.repositories()?.cluster().await? {
            return Err(Stop::Inherited.into());
        }
        self.update(&|volume| volume.resume(&operation.id)).await?;

        let node = &operation.target.as_ref().unwrap_or(&objects.place).node;
        self.unless_stopped(self.wait_for_node(node)).await.context("interrupted")?;
        self.unless_stopped(self.wait_for_repository()).await?;
        match &resumption.restore {
            Some(request) => self.relocate(objects, request).boxed().await,
            None => self.back_up(objects, &operation.request).boxed().await,
        }
    }

    async fn wait_for_node(&self, node: &str) -> Result<()> {
        self.slot.set_step("interrupted; waiting for its node");
        let deadline = Instant::now() + RESUMPTION_TIMEOUT;
        loop {
            match self.open_session(node, "").await {
                Err(_) if Instant::now() < deadline && self.environment.node(node).is_some() => {
                    tokio::time::sleep(RESUMPTION_INTERVAL).await;
                }
                opened => return opened.map(drop),
            }
        }
    }

    /// After a power cut, the way to S3 may come back later than the server.
    async fn wait_for_repository(&self) -> Result<()> {
        self.slot.set_step("interrupted; waiting for the repository");
        let deadline = Instant::now() + RESUMPTION_TIMEOUT;
        loop {
            match self.environment.repositories()?.open(Purpose::Read).await {
                Err(error) if is_outage(&error) && Instant::now() < deadline => {
                    tokio::time::sleep(RESUMPTION_INTERVAL).await;
                }
                opened => return opened.map(drop),
            }
        }
    }

    /// Ends an operation that no job is running, after a restart or in a cluster that was restored from a snapshot.
    async fn undo(
        &self,
        volume: &PersistentVolume,
        record: &Record,
        claim: Option<&PersistentVolumeClaim>,
    ) -> Result<()> {
        let operation = record.operation.as_ref().context("no operation to undo")?;
        let node = place_of(volume)?.node;
        let error = anyhow!("interrupted by a restart of the server; the volume is still on node {node}");
        self.record_failure(&operation.request, operation.action, &error, claim).await
    }

    pub fn client(&self) -> &kube::Client {
        &self.environment.context.client
    }

    pub async fn read_claim(&self, volume: &PersistentVolume) -> Result<Option<PersistentVolumeClaim>> {
        let Some(key) = plan::claim_key(volume) else { return Ok(None) };
        let claim = Api::namespaced(self.client().clone(), &key.namespace).get_opt(&key.name).await?;
        Ok(claim.filter(|claim| plan::is_claim_of(claim, volume)))
    }

    pub async fn read(&self) -> Result<LocalVolume> {
        LocalVolume::new(Api::<PersistentVolume>::all(self.client().clone()).get(&self.volume).await?)
    }

    pub async fn update(&self, transition: Transition<'_>) -> Result<LocalVolume> {
        record::update(self.client(), &self.volume, transition).await
    }

    /// Writes a change that is possible in every phase.
    pub async fn note(&self, change: &(dyn Fn(&mut LocalVolume) + Sync)) -> Result<()> {
        let transition = |volume: &mut LocalVolume| {
            change(volume);
            Ok(())
        };
        self.update(&transition).await.map(drop)
    }

    pub async fn unless_stopped<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            outcome = work => outcome,
            reason = self.slot.stopped() => Err(reason.into()),
        }
    }

    pub fn new_operation(&self, request: &str, action: Action, target: Option<Place>) -> Operation {
        let id = self.environment.context.entropy.suffix(OPERATION_ID_LENGTH);
        Operation {
            id,
            request: request.to_owned(),
            action,
            resumption: None,
            target,
            suspended_affinity: None,
            is_switching: false,
        }
    }

    pub async fn begin(&self, operation: &Operation, place: &Place) -> Result<()> {
        self.update(&|volume| volume.begin(operation, place)).await.map(drop)
    }

    pub async fn open_session(&self, node: &str, operation: &str) -> Result<Session> {
        self.environment.ready_node(node)?;
        Session::open(self.client(), node, &self.volume, operation, self.slot.progress.clone()).await
    }

    /// Without its files, the volume would become the latest backup, or pass for complete on another node.
    pub fn check_source(&self, objects: &Objects) -> Result<()> {
        let lacks_files =
            reported_loss(&objects.claim).is_some_and(|report| report.loss == Loss::FilesMissing);
        ensure!(!lacks_files, FILES_MISSING);
        self.environment.ready_node(&objects.place.node).map(drop)
    }

    /// A session that reads the volume.
    pub async fn open_source(&self, objects: &Objects, operation: &str) -> Result<Session> {
        let Objects { claim, place, .. } = objects;
        self.check_source(objects)?;

        // Only a pod has a loss reported, so the node checks too.
        let mut session = self.open_session(&place.node, operation).await?;
        session.born = recorded_birth(claim, &place.node, Path::new(&place.path));
        Ok(session)
    }

    pub async fn open_own_repository(&self, purpose: Purpose) -> Result<ClaimRepository> {
        self.open_repository(&self.claim.name, None, purpose).await
    }

    /// The repository of a PVC in this volume's namespace, or in an earlier namespace of that name.
    pub async fn open_repository(
        &self,
        claim: &str,
        namespace_uid: Option<&str>,
        purpose: Purpose,
    ) -> Result<ClaimRepository> {
        let repositories = self.environment.repositories()?;
        let namespace = Api::<Namespace>::all(self.client().clone()).get(&self.claim.namespace).await?;
        let own_uid = namespace.metadata.uid.as_deref().unwrap_or_default();

        let uid = namespace_uid.unwrap_or(own_uid);
        let directory = claim_directory(&self.claim.namespace, uid, claim);
        let progress = self.slot.progress.clone();
        let mut repository = repositories.open_claim(purpose, directory, &self.volume, progress).await?;
        // Another PVC's is written by that one's jobs alone.
        repository.may_write &= uid == own_uid && *claim == *self.claim.name;
        Ok(repository)
    }

    /// Ends the operation, if the job has begun one, and lets pods have the volume where it was.
    pub async fn record_failure(
        &self,
        request: &str,
        action: Action,
        error: &anyhow::Error,
        claim: Option<&PersistentVolumeClaim>,
    ) -> Result<()> {
        let volume = self.read().await?;
        if self.follow_companions(&volume).boxed().await? {
            return Ok(());
        }
        let was_held = matches!(volume.record().phase(), Phase::Held | Phase::Switching);
        if was_held {
            self.wait_for_stopping_pods(&place_of(volume.object())?.node).await?;
        }

        let stop: Option<&Stop> = error.downcast_ref();
        let is_failure = !matches!(stop, Some(Stop::GivingWay | Stop::Inherited));
        // A request that its user has cancelled, or made without a repository, says nothing about the volume's backups.
        let is_telling = request.is_empty() || (stop.is_none() && self.environment.config.backups.is_some());
        let message = describe_error(error);
        let failure = Failure { time: self.environment.context.clock.now(), message: message.clone() };

        if action == Action::Check && is_failure {
            self.slot.postpone(Chore::Maintain);
        }
        let abort = Abort { request, action, failure, concerns_backups: is_failure && is_telling };
        self.update(&|volume| volume.abort(&abort)).await?;

        if is_failure {
            tracing::warn!(claim = %self.claim, action = action.name(), error = message, "an operation on a volume has failed");
            metrics::count_failure(action);
            if let Some(claim) = claim {
                self.report(claim, EventType::Warning, action, message);
            }
        }
        if was_held && self.slot.may_have_stopped_pods() {
            self.return_pods(&place_of(volume.object())?.node).boxed().await?;
        }
        self.clean().await.map(drop)
    }

    fn report(&self, claim: &PersistentVolumeClaim, kind: EventType, action: Action, message: String) {
        let result = if kind == EventType::Normal { "Succeeded" } else { "Failed" };
        self.environment.events.event(&reference(claim), kind, &format!("Volume{action:?}{result}"), message);
    }
}
