//! The volume controller: runs the requested and the scheduled jobs of local-path volumes, and reports on their PVCs.
//!
//! Reads PVs, PVCs and Nodes, and is triggered by all of them. Writes PVs and annotations of PVCs and Namespaces, and deletes the
//! pods of a volume that it replaces. A volume has one job at a time, which outlasts the reconcile that starts it.

mod backup;
mod cluster_snapshots;
mod companions;
mod deleted_reports;
mod destinations;
mod environment;
mod forecast;
mod job;
mod leftovers;
mod maintenance;
mod metrics;
mod missing;
mod placement;
mod plan;
mod pods;
mod record;
mod relocate;
mod restore;
mod session;
mod slots;
mod state;
mod successors;
mod take_over;
mod target;
mod turns;
mod undelete;

use std::sync::Arc;
use std::time::Duration;

use ::backup::repository::Location;
use anyhow::Result;
use api_client::controller::{self, Next};
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer, Selection};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::cron::Schedule;
use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use pod_rules::local_path::{NODE, has_movable_data};
use pod_rules::node_status::is_ready;
use pod_rules::volume_record::Record;
use pod_rules::volume_status::{self, Action, Outcome, REQUEST, Request, STATUS, Status};
use pod_rules::volume_usage::USAGE;
use pod_rules::volumes::{self, annotation};
use serde_json::{Value, json};
use small_code::SpawnBoxed as _;
use transport::retry::Backoff;

use self::cluster_snapshots::ClusterSnapshots;
use self::environment::Environment;
use self::job::Job;
use self::plan::Task;
use self::slots::{Chore, Slots, Stop};
use self::undelete::Creation;
use crate::repository::{self, Repositories};
use crate::restic::{ResticSources, Side};

/// Also the name of its Lease.
pub const NAME: &str = "skiff-volume-controller";

const WORKERS: usize = 2;
/// How often a job's progress is reported, and a job that waits for its turn is tried.
const BUSY_INTERVAL: Duration = Duration::from_secs(3);
/// The longest wait for a backup that is due, since clocks are set and machines are suspended.
const CLOCK_INTERVAL: Duration = Duration::from_mins(5);
const KEY_RETRY: Backoff = Backoff::from_millis(1000, 60_000);

/// The validated flags of backups.
#[derive(Clone)]
pub struct BackupSettings {
    pub(crate) location: Location,
    pub(crate) schedule: Schedule,
    pub(crate) check_schedule: Schedule,
    /// How many backups are kept for each kind of period.
    pub(crate) retention: Vec<(&'static str, u16)>,
}

/// What the controller needs from its server.
#[derive(Clone)]
pub struct Config {
    /// `None` if volumes are only moved.
    pub backups: Option<BackupSettings>,
    /// For listing and pruning.
    pub restic: ResticSources,
    /// This server's name, for messages.
    pub server: String,
    /// Saves the cluster, with the backups' key, in the repository. `None` while an upgraded server has no passphrase.
    pub snapshots: Option<::backup::RepositorySnapshots>,
    /// `None` until the store is open.
    pub writer: Option<::backup::RepositoryWriter>,
    /// The scheduler's, whose filters say where a volume's pods could run.
    pub profiles: scheduler::profile::Profiles,
    /// The controllers' identities, under which their next pods are tried. Without them, it uses its own.
    pub controllers: Option<api_client::service_account::ServiceAccountClients>,
}

struct Controller {
    environment: Arc<Environment>,
    claims: Informer<PersistentVolumeClaim>,
    slots: Arc<Slots>,
}

/// Runs until shutdown. `context.client` must be the server's in-process client.
pub async fn run(context: Context, config: Config) {
    config.restic.clear_work_dirs(Side::Server);

    let (tasks, shutdown, client) = (&context.tasks, &context.shutdown, &context.client);
    let claims = Informer::start(tasks, shutdown.clone(), Api::all(client.clone()), Selection::default());
    let volumes = Informer::start(tasks, shutdown.clone(), Api::all(client.clone()), Selection::default());
    let nodes = Informer::start(tasks, shutdown.clone(), Api::all(client.clone()), Selection::default());

    let queue = WorkQueue::with_max_backoff(Duration::from_secs(30));
    let events = Recorder::new(&context, NAME, None);
    let repositories = config.backups.as_ref().zip(config.writer.clone()).map(|(settings, writer)| {
        let (location, server) = (settings.location.clone(), config.server.clone());
        Arc::new(Repositories::new(&context, location, writer, server, config.restic.clone()))
    });
    let cluster_snapshots = repositories
        .clone()
        .and_then(|repositories| ClusterSnapshots::new(&context, &config, repositories, &events));
    let environment = Arc::new(Environment {
        context: context.clone(),
        repositories,
        cluster_snapshots,
        config,
        volumes,
        nodes,
        events,
        outdated_requests: Default::default(),
        unlisted: Default::default(),
        repository_full: Default::default(),
        destinations: Default::default(),
    });
    let controller = Arc::new(Controller { environment, claims, slots: Slots::new(queue.clone()) });
    controller.register_handlers(&queue);
    let _metrics =
        metrics::register(controller.environment.volumes.clone(), controller.environment.nodes.clone());

    let running = async {
        let Environment { volumes, nodes, .. } = &*controller.environment;
        tokio::join!(controller.claims.synced(), volumes.synced(), nodes.synced());

        controller.note_outdated_requests();
        let has_backups = controller.environment.repositories.is_some();
        if has_backups {
            let names = volumes.list().into_iter().filter_map(|volume| volume.metadata.name.clone());
            controller.environment.unlisted.lock().extend(names);
            // The first listings need it. If this fails, `ensure_key` reports that.
            repository::create_key(&context).await.ok();
        }

        let reconciler = controller.clone();
        controller::run(tasks, shutdown.clone(), "volume-data", queue, WORKERS, move |key: ObjectKey| {
            let controller = reconciler.clone();
            async move {
                // Only a PV has no namespace.
                if key.namespace.is_empty() {
                    controller.reconcile_volume(&key).await
                } else {
                    controller.reconcile_claim(&key).await
                }
            }
        });
        let keep_key_and_snapshots = async {
            if !has_backups {
                return;
            }
            ensure_key(&context).await;
            let snapshots =
                controller.environment.cluster_snapshots.as_ref().map(ClusterSnapshots::follow_schedule);
            tokio::join!(OptionFuture::from(snapshots), take_over::run(&controller.environment));
        };
        tokio::join!(keep_key_and_snapshots, deleted_reports::run(&context, nodes));
    };
    shutdown.run_until_cancelled(running).await;
}

async fn ensure_key(context: &Context) {
    let mut backoff = KEY_RETRY;
    while let Err(error) = repository::create_key(context).await {
        tracing::warn!(%error, "failed to create the key of volume backups; retrying");
        backoff.wait().await;
    }
}

impl Controller {
    fn register_handlers(&self, queue: &WorkQueue<ObjectKey>) {
        let Environment { volumes, nodes, .. } = &*self.environment;

        let keys = queue.clone();
        volumes.on_change(move |change: Change<'_, PersistentVolume>| {
            if has_movable_data(change.latest()) {
                keys.add(ObjectKey::of(&**change.latest()));
            }
        });

        let keys = queue.clone();
        self.claims.on_change(move |change: Change<'_, PersistentVolumeClaim>| {
            let claim = change.latest();
            if let Some(volume) = volumes::volume_name(claim) {
                keys.add(ObjectKey::new("", volume));
            }
            if annotation(&claim.metadata, REQUEST).is_some() {
                keys.add(ObjectKey::of(&**claim));
            }
        });

        let by_node = volumes.index(|volume: &PersistentVolume| {
            // A record that does not decode is reported by its volume's reconcile.
            let record = Record::of(volume).unwrap_or_default();
            record.nodes().chain(annotation(&volume.metadata, NODE)).map(str::to_owned).collect()
        });
        let keys = queue.clone();
        nodes.on_change(move |change: Change<'_, Node>| {
            if let (Some(old), Some(new)) = (change.old, change.new)
                && is_ready(old) == is_ready(new)
                && annotation(&old.metadata, USAGE) == annotation(&new.metadata, USAGE)
            {
                return;
            }
            for volume in by_node.get(change.latest().metadata.name.as_deref().unwrap_or_default()) {
                keys.add(ObjectKey::of(&*volume));
            }
        });
    }

    fn note_outdated_requests(&self) {
        let now = self.environment.context.clock.now();
        for claim in self.claims.list() {
            if let Some(Ok(request)) = annotation(&claim.metadata, REQUEST).map(Request::decode)
                && plan::is_outdated(&request, now)
            {
                self.environment.outdated_requests.lock().push((ObjectKey::of(&*claim), request.id));
            }
        }
    }

    async fn reconcile_volume(&self, key: &ObjectKey) -> Result<Next> {
        // A job ends only once the cache has its writes, so it is read first.
        let running = self.slots.activity(&key.name);
        let Some(volume) = self.environment.volumes.get(key).filter(|volume| has_movable_data(volume)) else {
            return Ok(Next::Done);
        };
        let claim = plan::claim_key(&volume).and_then(|key| self.claims.get(&key));
        let claim = claim.filter(|claim| plan::is_claim_of(claim, &volume));

        // Not earlier, or the write would conflict with those of the binding. It brings another reconcile.
        if let Some(claim) = claim.as_deref().filter(|claim| volumes::is_bound(claim))
            && undelete::is_owner_outdated(&volume, claim)
            && undelete::record_owner(&self.environment.context.client, &volume, claim).await?
        {
            return Ok(Next::Done);
        }

        let record = Record::of(&volume)?;
        let view = self.environment.view(&volume, &record, claim.as_deref());
        let request = view.new_request();
        let mut activity = running.clone().flatten();
        let task = if running.is_none() { view.next_task(self.slots.chores(&key.name)) } else { None };
        let is_busy = running.is_some() || task.is_some();
        if let Some(task) = task {
            activity = task.waiting();
            self.start(
                &key.name,
                plan::claim_key(&volume).unwrap_or_else(|| key.clone()),
                view.node_name(),
                task,
            );
        }

        // After the start, since that may have resumed what is cancelled.
        match request.as_ref().map(|request| request.action) {
            Some(Action::Cancel) => {
                self.slots.stop(&key.name, Stop::Cancelled, |task| task.order().is_some())
            }
            Some(action) if claim.as_deref().is_some_and(volumes::is_bound) => {
                self.slots.stop(&key.name, Stop::GivingWay, |task| task.gives_way_to(action));
            }
            None if claim.is_none() => self.slots.stop(&key.name, Stop::Cancelled, |_| true),
            _ => {}
        }

        if let Some(claim) = claim.as_deref().filter(|claim| volumes::is_bound(claim)) {
            let is_pending = request.is_some_and(|request| request.action != Action::Cancel);
            self.report(claim, &view.status(activity), is_pending).await?;
        }

        if is_busy {
            return Ok(Next::After(BUSY_INTERVAL));
        }
        if view.has_cleaning() {
            return Ok(Next::After(Chore::Clean.interval()));
        }
        if !view.may_have_backups() {
            return Ok(Next::Done);
        }

        // What is overdue here is a chore that is postponed.
        let dues = [view.backup_due(), view.maintenance_due()].into_iter().flatten();
        let waits = dues.filter_map(|due| Duration::try_from(view.now.duration_until(due)).ok());
        let listing = Chore::List { has_failed: record.health.listing_failure.is_some() }.interval();
        Ok(Next::After(waits.fold(listing, Duration::min).clamp(Duration::from_secs(1), CLOCK_INTERVAL)))
    }

    /// Deals with the request of a PVC that has no local-path volume.
    async fn reconcile_claim(&self, key: &ObjectKey) -> Result<Next> {
        let Some(claim) = self.claims.get(key) else { return Ok(Next::Done) };
        let Some(text) = annotation(&claim.metadata, REQUEST) else { return Ok(Next::Done) };
        let request = match Request::decode(text) {
            Ok(request) => request,
            Err(error) => {
                self.environment.events.event(
                    &reference(&*claim),
                    EventType::Warning,
                    "InvalidVolumeRequest",
                    error.to_string(),
                );
                self.annotate(&claim, json!({REQUEST: null})).await?;
                return Ok(Next::Done);
            }
        };

        let name = volumes::volume_name(&claim).unwrap_or_default();
        let volume = self.environment.volumes.get(&ObjectKey::new("", name));
        if volume.is_some_and(|volume| has_movable_data(&volume) && plan::is_claim_of(&claim, &volume)) {
            return Ok(Next::Done);
        }

        let is_for_new_volume = request.action == Action::Restore
            && name == volume_status::restored_volume_name(&key.namespace, &key.name, &request.id);
        let refusal = if request.action == Action::Undelete {
            match undelete::create_volume(&self.environment, &claim, &request).await? {
                Creation::Done => return Ok(Next::Done),
                Creation::MustWait => return Ok(Next::After(Duration::from_millis(500))),
                Creation::Refused(refusal) => refusal,
            }
        } else if is_for_new_volume {
            match target::create_volume(&self.environment, &claim, &request).await? {
                Ok(()) => return Ok(Next::Done),
                Err(refusal) => refusal,
            }
        } else {
            "the PVC is not bound to a local-path volume".to_owned()
        };

        let outcome = Outcome { request: request.id, succeeded: false, message: refusal };
        let status = Status { version: volume_status::VERSION, outcome: Some(outcome), ..Status::default() };
        self.report(&claim, &status, false).await?;
        Ok(Next::Done)
    }

    /// Starts a job, unless it must wait for its turn.
    fn start(&self, volume: &str, claim: ObjectKey, node: &str, task: Task) {
        let Some(slot) = self.slots.take(volume, &claim.namespace, node, &task) else { return };

        let context = &self.environment.context;
        let job = Job { environment: self.environment.clone(), volume: volume.to_owned(), claim, slot };
        context.tasks.spawn_isolated(context.shutdown.clone().run_until_cancelled_owned(job.run(task)));
    }

    /// Writes the status. The same write removes the request, unless that `is_pending`, so a client always sees one of them.
    async fn report(&self, claim: &PersistentVolumeClaim, status: &Status, is_pending: bool) -> Result<()> {
        let status = serde_json::to_string(status)?;
        let has_old_request = !is_pending
            && annotation(&claim.metadata, REQUEST).is_some_and(|text| Request::decode(text).is_ok());
        if has_old_request {
            self.annotate(claim, json!({STATUS: status, REQUEST: null})).await
        } else if annotation(&claim.metadata, STATUS) != Some(&status) {
            self.annotate(claim, json!({STATUS: status})).await
        } else {
            Ok(())
        }
    }

    async fn annotate(&self, claim: &PersistentVolumeClaim, annotations: Value) -> Result<()> {
        let key = ObjectKey::of(claim);
        let patch = json!({"metadata": {"resourceVersion": claim.metadata.resource_version, "annotations": annotations}});
        let claims =
            Api::<PersistentVolumeClaim>::namespaced(self.environment.context.client.clone(), &key.namespace);

        match claims.merge(&key.name, patch).await {
            // The PVC's change brings another reconcile.
            Err(error) if api_client::errors::is_outdated(&error) => Ok(()),
            written => Ok(written.map(drop)?),
        }
    }
}
