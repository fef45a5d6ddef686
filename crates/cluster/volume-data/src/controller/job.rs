//! One job on one volume: begins an operation in the record, runs it, and records its end, or undoes it.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::Informer;
use api_client::{Api, Context, ObjectKey};
use futures::FutureExt as _;
use k8s_openapi::api::core::v1::{Namespace, Node, PersistentVolume, PersistentVolumeClaim};
use kubelet::volume_sessions::recorded_birth;
use pod_rules::local_path::NODE;
use pod_rules::node_status::is_ready;
use pod_rules::volume_data::{Loss, reported_loss};
use pod_rules::volume_record::{Operation, Place, Record};
use pod_rules::volume_status::{Action, Failure, Outcome};
use pod_rules::volumes::annotation;

use super::cluster_snapshots::ClusterSnapshots;
use super::plan::{self, Task, View};
use super::record::{self, Change};
use super::session::Session;
use super::slots::{Slot, Stop};
use super::{BackupSettings, Config, metrics};
use crate::protocol::{FILES_MISSING, describe_error, place_of};
use crate::repository::{ClaimRepository, Repository};

const OPERATION_ID_LENGTH: usize = 8;
/// The delay after a job that could not record its end, which would otherwise be repeated at once.
const FAILURE_DELAY: Duration = Duration::from_secs(5);
const CACHE_TIMEOUT: Duration = Duration::from_secs(10);

/// What all jobs share.
pub struct Environment {
    pub context: Context,
    pub config: Config,
    /// `None` without a repository, or without a passphrase.
    pub cluster_snapshots: Option<ClusterSnapshots>,
    pub volumes: Informer<PersistentVolume>,
    pub nodes: Informer<Node>,
    pub events: Recorder,
    /// By PVC and ID.
    pub outdated_requests: offload::Mutex<Vec<(ObjectKey, String)>>,
}

impl Environment {
    pub fn node(&self, name: &str) -> Option<Arc<Node>> {
        self.nodes.get(&ObjectKey::new("", name))
    }

    pub fn is_node_ready(&self, name: &str) -> bool {
        self.node(name).is_some_and(|node| is_ready(&node))
    }

    pub fn ready_node(&self, name: &str) -> Result<Arc<Node>> {
        match self.node(name) {
            Some(node) if is_ready(&node) => Ok(node),
            Some(_) => bail!("node {name} is not ready"),
            None => bail!("node {name} does not exist"),
        }
    }

    pub fn backup_settings(&self) -> Result<&BackupSettings> {
        self.config
            .backups
            .as_ref()
            .context("volumes have no backups until the servers have --volume-backup-repository")
    }

    pub fn view<'a>(
        &'a self,
        volume: &'a PersistentVolume,
        record: &'a Record,
        claim: Option<&'a PersistentVolumeClaim>,
    ) -> View<'a> {
        let names = record.nodes().chain(annotation(&volume.metadata, NODE));
        View {
            volume,
            record,
            claim,
            nodes: names.filter_map(|name| self.node(name)).collect(),
            schedule: self.config.backups.as_ref().map(|settings| &settings.schedule),
            now: self.context.clock.now(),
        }
    }
}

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
        if let Err(error) = self.run_task(task).boxed().await {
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
    }

    async fn run_task(&self, task: Task) -> Result<()> {
        // The cache that chose the task may be old, and nothing must be done twice.
        let Some(volume) = Api::<PersistentVolume>::all(self.client().clone()).get_opt(&self.volume).await?
        else {
            return Ok(());
        };
        let record = Record::of(&volume)?;
        let claim = self.read_claim(&volume).await?;
        if self.environment.view(&volume, &record, claim.as_ref()).next_task(task == Task::Clean).as_ref()
            != Some(&task)
        {
            return Ok(());
        }

        let (request, action) = match &task {
            Task::Clean => return self.clean().await.map(drop),
            Task::SearchBackups => return self.search_backups().boxed().await,
            Task::Undo => return self.end_interrupted(&volume, &record, claim.as_ref()).boxed().await,
            Task::ScheduledBackup => ("", Action::Backup),
            Task::Request(request) => (request.id.as_str(), request.action),
        };

        let claim = claim.context("the PVC does not exist")?;
        let running = async {
            ensure!(
                !self
                    .environment
                    .outdated_requests
                    .lock()
                    .contains(&(self.claim.clone(), request.to_owned())),
                "the request is from before the server started; repeat it if it is still wanted"
            );
            let objects = Objects { place: place_of(&volume)?, volume, record, claim: claim.clone() };
            match (&task, action) {
                (Task::Request(request), Action::Restore | Action::Move) => {
                    self.relocate(&objects, request).boxed().await
                }
                (Task::Request(request), Action::Undelete) => self.undelete(&objects, request).boxed().await,
                (_, Action::Discard) => self.discard(request).boxed().await,
                _ => self.unless_stopped(self.back_up(&objects, request).boxed()).await,
            }
        };
        match running.await {
            Ok(message) => {
                tracing::info!(claim = %self.claim, action = action.name(), "{message}");
                self.report(&claim, EventType::Normal, action, message);
                Ok(())
            }
            Err(error) => self.record_failure(request, action, &error, Some(&claim)).await,
        }
    }

    /// Ends an operation that no job is running, after a restart or in a cluster that was restored from a snapshot.
    async fn end_interrupted(
        &self,
        volume: &PersistentVolume,
        record: &Record,
        claim: Option<&PersistentVolumeClaim>,
    ) -> Result<()> {
        let operation = record.operation.as_ref().context("no operation to undo")?;
        let interrupted = format!(
            "interrupted by a restart of the server; the volume is still on node {}",
            place_of(volume)?.node
        );

        let error = match self.complete_interrupted(volume, record, operation).await {
            Ok(Some(message)) => {
                tracing::info!(claim = %self.claim, action = operation.action.name(), "{message}");
                return Ok(());
            }
            Ok(None) => anyhow!(interrupted),
            Err(error) => error.context(interrupted),
        };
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

    pub async fn update(&self, change: Change<'_>) -> Result<(PersistentVolume, Record)> {
        record::update(self.client(), &self.volume, change).await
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
            previous_backup: None,
            target,
            suspended_affinity: None,
            is_switching: false,
        }
    }

    /// From here on, nodes follow the operation's orders, and a crash has it undone.
    pub async fn begin(&self, operation: &Operation, place: &Place) -> Result<()> {
        let begin = |volume: &mut PersistentVolume, record: &mut Record| {
            if record.operation.is_some() || place_of(volume)? != *place {
                bail!("another server has taken over");
            }
            record.operation = Some(operation.clone());
            Ok(())
        };
        self.update(&begin).await.map(drop)
    }

    pub async fn open_session(&self, node: &str, operation: &str) -> Result<Session> {
        self.environment.ready_node(node)?;
        Session::open(self.client(), node, &self.volume, operation).await
    }

    /// A session that reads the volume. Without its files, it would become the latest backup, or pass for complete on another node.
    pub async fn open_source(&self, objects: &Objects, operation: &str) -> Result<Session> {
        let Objects { claim, place, .. } = objects;
        ensure!(reported_loss(claim).is_none_or(|report| report.loss != Loss::FilesMissing), FILES_MISSING);

        // Only a pod has a loss reported, so the node checks too.
        let mut session = self.open_session(&place.node, operation).await?;
        session.born = recorded_birth(claim, &place.node, Path::new(&place.path));
        Ok(session)
    }

    /// The repository of a PVC in this volume's namespace, or in an earlier namespace of that name.
    pub async fn open_repository(
        &self,
        claim: &str,
        namespace_uid: Option<&str>,
        may_create: bool,
    ) -> Result<ClaimRepository> {
        let Environment { context, config, .. } = &*self.environment;
        let location = &self.environment.backup_settings()?.location;
        let repository = Repository::open(context, location, &config.server, may_create).await?;

        let namespace = Api::<Namespace>::all(self.client().clone()).get(&self.claim.namespace).await?;
        let uid = namespace_uid.or(namespace.metadata.uid.as_deref()).unwrap_or_default();
        Ok(repository.of_claim(&self.claim.namespace, uid, claim))
    }

    /// Ends the operation, if the job has begun one, and lets pods have the volume where it was.
    async fn record_failure(
        &self,
        request: &str,
        action: Action,
        error: &anyhow::Error,
        claim: Option<&PersistentVolumeClaim>,
    ) -> Result<()> {
        let volume = Api::<PersistentVolume>::all(self.client().clone()).get(&self.volume).await?;
        if Record::of(&volume)?.operation.is_some_and(|operation| operation.suspended_affinity.is_some()) {
            self.wait_for_stopping_pods(&place_of(&volume)?.node).await?;
        }

        let is_failure = error.downcast_ref() != Some(&Stop::GivingWay);
        // A request that its user has cancelled, or made without a repository, says nothing about the volume's backups.
        let concerns_schedule =
            request.is_empty() || (!error.is::<Stop>() && self.environment.config.backups.is_some());
        let message = describe_error(error);
        let time = self.environment.context.clock.now();

        let undo = |volume: &mut PersistentVolume, record: &mut Record| {
            // The write of a success may have been applied although its response was lost.
            if record.operation.is_none()
                && record.outcome.as_ref().is_some_and(|outcome| outcome.request == request)
            {
                return Ok(());
            }

            let mut message = message.clone();
            if let Some(operation) = record.operation.take_if(|operation| operation.request == request) {
                let place = place_of(volume)?;
                record.leftovers.extend(plan::leftovers_of(&operation, &self.volume, &place));
                if let Some(affinity) = operation.suspended_affinity {
                    volume.spec.get_or_insert_default().node_affinity = Some(affinity);
                }
                if operation.is_switching && operation.target == Some(place) {
                    message +=
                        ". The volume has either its earlier files or the backup's, and the others are kept";
                }
            }

            if action == Action::Backup && is_failure && concerns_schedule {
                record.backup_failure = Some(Failure { time, message: message.clone() });
            }
            if !request.is_empty() {
                record.outcome = Some(Outcome { request: request.to_owned(), succeeded: false, message });
            }
            Ok(())
        };
        self.update(&undo).await?;

        if is_failure {
            tracing::warn!(claim = %self.claim, action = action.name(), error = message, "an operation on a volume has failed");
            metrics::count_failure(action);
            if let Some(claim) = claim {
                self.report(claim, EventType::Warning, action, message);
            }
        }
        self.clean().await.map(drop)
    }

    fn report(&self, claim: &PersistentVolumeClaim, kind: EventType, action: Action, message: String) {
        let result = if kind == EventType::Normal { "Succeeded" } else { "Failed" };
        self.environment.events.event(&reference(claim), kind, &format!("Volume{action:?}{result}"), message);
    }
}
