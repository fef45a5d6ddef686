//! The node status manager: registers the Node, keeps its status current and renews its Lease. `status` computes the
//! status; this module decides when to write it.
//!
//! This part owns all that concerns the node as a whole: also its usage, eviction, shutdown and plugins. It reaches pods only
//! through the worker registry.

mod allocatable;
mod cloud;
pub(crate) mod eviction;
pub(crate) mod last_day;
mod lease;
mod metadata;
mod pid_reserve;
pub(crate) mod plugin_watcher;
pub(crate) mod pod_cidrs;
mod prerequisites;
pub(crate) mod shutdown;
pub(crate) mod stats;
mod status;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use api_client::events::EventType;
use api_client::freshness::Freshness;
use api_client::informer::{Change, Informer, Selection};
use api_client::selector;
use api_client::{Api, Context, ObjectKey, problem};
use cri::messages::{Image, StatusResponse, VersionResponse};
use host::system::{Disk, Machine};
use k8s_openapi::api::core::v1::{Node, NodeSpec, NodeStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{Patch, PatchParams, PostParams};
use small_code::SpawnBoxed;
use tokio::sync::watch;
use transport::retry::Backoff;

use self::eviction::Conditions;
use crate::config::Config;
use crate::config::self_test_link::Verdict;
use crate::containers::pleg::RuntimeHealth;
use crate::resources::devices::Amounts;
use crate::shared::api::{REQUEST_TIMEOUT, TIMED_OUT, with_request_timeout};
use crate::shared::events::EventRecorder;
use crate::shared::runtime::Runtime;
use crate::volumes::csi;

pub(crate) use allocatable::{enforce_allocatable, memory_ceiling, offered_machine};
pub(crate) use pid_reserve::PidReserve;
pub(crate) use status::allocatable_resources;

/// The shorter interval while the runtime is up but its network is not ready yet.
const FAST_UPDATE_BACKOFF: Backoff = Backoff::from_millis(100, 1000);
const RETRY: Backoff = Backoff::from_millis(100, 7_000);
/// How long a node stays Ready after a kubelet restart while the runtime's health is unknown, as it is while the kubelet
/// restarts the runtime.
const RUNTIME_RESTART_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it then stays Ready while requests to the runtime fail.
const RUNTIME_STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// A restore of Skiff's store advances the resourceVersion by at least this, as upstream advises for a restore of etcd.
const RESTORE_REVISION_JUMP: u64 = 1_000_000_000;

pub(crate) struct NodeObservation {
    pub machine: Machine,
    pub disk: Disk,
    pub swap_bytes: u64,
    pub pressure: Conditions,
    /// The machine is shutting down.
    pub shutting_down: bool,
    /// The runtime's version and status, or why they are unavailable.
    pub runtime: anyhow::Result<(VersionResponse, StatusResponse)>,
    /// What else keeps pods from working, such as a missing program.
    pub unmet: Vec<String>,
    pub self_test: Option<Verdict>,
    pub devices: Amounts,
    /// Images; the last known ones while the runtime is down.
    pub images: Vec<Image>,
    /// The CSI volumes in use. If unknown, the reported list is kept.
    pub volumes: Option<Vec<String>>,
}

pub(crate) struct NodeStatusManager {
    pub context: Context,
    pub config: Config,
    pub addresses: Vec<IpAddr>,
    /// The most memory that the node offers, whatever the machine has.
    pub memory_ceiling: u64,
    pub runtime: std::sync::Arc<dyn Runtime>,
    pub health: watch::Receiver<RuntimeHealth>,
    /// Whether the runtime that the kubelet runs has imported its first images.
    pub imported: Option<watch::Receiver<bool>>,
    pub events: EventRecorder,
    pub pressure: watch::Receiver<Conditions>,
    pub shutting_down: watch::Receiver<bool>,
    pub devices: watch::Receiver<Amounts>,
    /// The CSI drivers without attachments. Also notified when the volumes in use change.
    pub volumes: watch::Receiver<BTreeSet<String>>,
    /// The node's pod CIDRs; empty until it has any.
    pub pod_cidrs: watch::Sender<Vec<String>>,
    /// Watches this Node. The node lifecycle controller also writes its status after missed heartbeats.
    pub own_node: Informer<Node>,
    /// Is set at each renewal of the Lease.
    pub last_renewal: Arc<offload::Mutex<crate::node::last_day::Renewal>>,
    /// The time of the last status computation, for `/healthz`.
    pub status_computed_at: watch::Sender<tokio::time::Instant>,
    /// Our own writes, so that an older cached copy is ignored.
    pub written: Freshness<()>,
}

pub(crate) fn informer(context: &Context, name: &str) -> Informer<Node> {
    let selection = Selection::from(selector::named(name));
    let api = Api::all(context.client.clone());
    Informer::start(&context.tasks, context.shutdown.clone(), api, selection)
}

fn revision_of(node: &Node) -> u64 {
    node.metadata.resource_version.as_deref().and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn boot_id(status: &NodeStatus) -> &str {
    status.node_info.as_ref().map_or("", |info| &info.boot_id)
}

impl NodeStatusManager {
    pub async fn run(mut self) {
        let mut images = Vec::new();
        let timing = self.config.timing;
        let mut pod_cidrs = self.pod_cidrs.subscribe();

        let node = self.register(&mut images).await;
        self.events.node_event(EventType::Normal, "Starting", "Starting kubelet.");
        let node_uid = watch::Sender::new(node.metadata.uid.clone());
        self.start_lease_renewal(node_uid.subscribe());
        self.wait_for_runtime_if_ready(&node).await;

        let mut known = node;
        let mut was_unschedulable = false;
        let mut status_changes = self.watch_status_changes();
        let mut verdict = self.config.self_test.clone().unwrap_or_default().verdict.subscribe();
        let mut reported_at: Option<tokio::time::Instant> = None;
        let mut backoff = FAST_UPDATE_BACKOFF;
        loop {
            let facts = self.observe_node(&mut images).await;
            if let Some(cached) = self.cached_node_if_fresh() {
                known = cached;
            }
            node_uid.send_replace(if self.is_deleted(&known) { None } else { known.metadata.uid.clone() });
            self.record_cordon(&known, &mut was_unschedulable);

            let desired = self.desired_status(&known, &facts);
            let metadata = metadata::patch(&self.config, &facts.machine, &known.metadata);
            let due = self.is_deleted(&known)
                || reported_at.is_none_or(|at| at.elapsed() >= timing.node_status_report);
            if due || metadata.is_some() || status::differs(known.status.as_ref(), &desired) {
                match self.patch_status(&known, &desired, metadata).await {
                    Ok(node) => {
                        self.record_transitions(&known, &node);
                        self.written.record_write((), node.metadata.resource_version.as_deref());
                        known = node;
                        reported_at = Some(tokio::time::Instant::now());
                    }
                    Err(kube::Error::Api(status)) if status.code == 404 => {
                        node_uid.send_replace(None);
                        known = self.wait_for_new_node(&known, &mut images).await;
                        continue;
                    }
                    Err(error) => tracing::warn!(%error, "failed to update the node status"),
                }
            }

            let is_steady = reported_at.is_some() && (status::is_ready(&desired) || facts.runtime.is_err());
            let interval = if is_steady { timing.node_status_update } else { backoff.next_delay() };
            tokio::select! {
                changed = self.health.changed() => if changed.is_err() {
                    return;
                },
                // The senders are our own.
                _ = pod_cidrs.changed() => {}
                _ = status_changes.changed() => {}
                // Without graceful node shutdown, or without a self-test, there is no sender.
                Ok(()) = verdict.changed() => {}
                Ok(()) = self.shutting_down.changed() => {}
                changed = self.devices.changed() => if changed.is_err() {
                    return;
                },
                changed = self.volumes.changed() => if changed.is_err() {
                    return;
                },
                changed = self.pressure.changed() => if changed.is_err() {
                    return;
                },
                () = tokio::time::sleep(interval) => {}
            }
        }
    }

    /// The informer's copy of the Node, unless it is from before our last write.
    fn cached_node_if_fresh(&self) -> Option<Node> {
        if !self.written.has_caught_up(&(), self.own_node.revision()) {
            return None;
        }
        self.own_node.get(&ObjectKey::new("", &self.config.node_name)).as_deref().cloned()
    }

    fn start_lease_renewal(&self, node_uid: watch::Receiver<Option<String>>) {
        let Self { context, config, .. } = self;
        let renewal = lease::renew(
            context.clone(),
            config.node_name.clone(),
            node_uid,
            config.timing.node_lease,
            self.last_renewal.clone(),
        );
        context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(renewal));
    }

    /// Whether the informer has seen the deletion of this Node.
    fn is_deleted(&self, known: &Node) -> bool {
        self.own_node.revision() > revision_of(known)
            && self.own_node.get(&ObjectKey::new("", &self.config.node_name)).is_none()
    }

    /// As upstream, a deleted Node is registered again only when the kubelet restarts: it would come back uncordoned and without
    /// its labels. A Node that was lost when the cluster was restored is registered at once.
    async fn wait_for_new_node(&self, deleted: &Node, images: &mut Vec<Image>) -> Node {
        let name = &self.config.node_name;
        let problem = self.events.problem_reporter(&self.context, problem::NODE_DELETED);
        let mut status_changes = self.watch_status_changes();
        let mut is_reported = false;

        loop {
            self.status_computed_at.send_replace(tokio::time::Instant::now());
            if self.own_node.revision() >= revision_of(deleted) + RESTORE_REVISION_JUMP {
                return self.register(images).await;
            }

            match self.own_node.get(&ObjectKey::new("", name)) {
                Some(node) if node.metadata.uid != deleted.metadata.uid => return (*node).clone(),
                None if !is_reported => {
                    let note =
                        format!("The kubelet registers the Node {name} again only when it is restarted");
                    tracing::warn!("the Node was deleted; restart the kubelet to register it again");
                    problem.set(Some(note));
                    is_reported = true;
                }
                _ => {}
            }

            tokio::select! {
                Ok(()) = status_changes.changed() => {}
                () = tokio::time::sleep(self.config.timing.node_status_update) => {}
            }
        }
    }

    /// Notifies whenever the Node's status changes in the API.
    fn watch_status_changes(&self) -> watch::Receiver<()> {
        let (sender, status_changes) = watch::channel(());
        self.own_node.on_change(move |change: Change<'_, Node>| {
            if change.old.map(|node| &node.status) != change.new.map(|node| &node.status) {
                sender.send_replace(());
            }
        });
        status_changes
    }

    /// A restarted kubelet must not report a Ready node as NotReady before it has reached the runtime: the node's pods would
    /// lose their endpoints.
    async fn wait_for_runtime_if_ready(&mut self, node: &Node) {
        if !node.status.as_ref().is_some_and(status::is_ready) {
            return;
        }

        let known = self.health.wait_for(|health| *health != RuntimeHealth::Unknown);
        let is_known = tokio::time::timeout(RUNTIME_RESTART_TIMEOUT, known).await.is_ok();
        let up = self.health.wait_for(|health| *health == RuntimeHealth::Up);
        if !is_known || tokio::time::timeout(RUNTIME_STARTUP_TIMEOUT, up).await.is_err() {
            tracing::warn!("the container runtime has not responded since the kubelet started");
        }
    }

    fn desired_status(&self, known: &Node, facts: &NodeObservation) -> NodeStatus {
        let port = self.config.server.as_ref().map(|(address, _)| address.port());
        let old = known.status.clone().unwrap_or_default();
        status::node_status(&self.config, &self.addresses, port, facts, &old, self.context.clock.now())
    }

    async fn observe_node(&self, images: &mut Vec<Image>) -> NodeObservation {
        self.status_computed_at.send_replace(tokio::time::Instant::now());
        let runtime = self.query_runtime(images).await;

        let log = |what: &str, error: std::io::Error| tracing::warn!(%error, "failed to read {what}");
        let machine = offered_machine(self.memory_ceiling).unwrap_or_else(|error| {
            log("machine information", error);
            Machine::default()
        });
        let disk = host::system::disk(&self.config.data_dir).unwrap_or_else(|error| {
            log("the size of the data directory's file system", error);
            Disk::default()
        });

        let pressure = self.pressure.borrow().clone();
        let devices = self.devices.borrow().clone();
        let shutting_down = *self.shutting_down.borrow();
        let without_attachments = self.volumes.borrow().clone();
        let volumes = csi::volumes_in_use(&self.config.paths(), &without_attachments)
            .map_err(|error| log("the CSI volumes in use", error))
            .ok();

        let imported = self.imported.as_ref().is_none_or(|imported| *imported.borrow());
        let status = runtime.as_ref().ok().map(|(_, status)| status);
        // containerd stops old pods with the current CNI configuration, so its plugins cannot wait for the next new pod.
        if let Err(error) = self.config.runtime_config().cni_directories().update_links() {
            tracing::warn!(%error, "failed to link the CNI plugins");
        }
        let unmet = prerequisites::unmet(&self.config, status, images, imported);

        let swap_bytes = host::system::tunables::swap()
            .map_err(|error| log("the size of swap", error))
            .map_or(0, |(_, bytes)| bytes);

        NodeObservation {
            machine,
            disk,
            swap_bytes,
            pressure,
            shutting_down,
            devices,
            runtime,
            unmet,
            self_test: self.config.self_test.as_ref().map(|link| link.verdict.borrow().clone()),
            images: images.clone(),
            volumes,
        }
    }

    async fn query_runtime(
        &self,
        images: &mut Vec<Image>,
    ) -> anyhow::Result<(VersionResponse, StatusResponse)> {
        match &*self.health.borrow() {
            RuntimeHealth::Unknown => bail!("no response yet"),
            RuntimeHealth::Down(detail) => bail!("{detail}"),
            RuntimeHealth::Up => {}
        }

        let version = self.runtime.version().await?;
        let status = self.runtime.status(self.imported.is_some()).await?;

        // A runtime that is slow to list many images still runs pods.
        match self.runtime.images().await {
            Ok(listed) => *images = listed,
            Err(error) => tracing::warn!(%error, "failed to list the node's images"),
        }
        Ok((version, status))
    }

    /// Creates the Node, or adopts the existing one. With `registerNode: false` it waits until there is one.
    async fn register(&self, images: &mut Vec<Image>) -> Node {
        let mut backoff = RETRY;
        loop {
            let facts = self.observe_node(images).await;
            match with_request_timeout(self.try_register(&facts)).await {
                Ok(node) => {
                    tracing::info!(node = self.config.node_name, "registered the node");
                    return node;
                }
                Err(error) => tracing::warn!(%error, "failed to register the node; retrying"),
            }
            backoff.wait().await;
        }
    }

    async fn try_register(&self, facts: &NodeObservation) -> kube::Result<Node> {
        let api = Api::<Node>::all(self.context.client.clone());
        if !self.config.register_node {
            return api.get(&self.config.node_name).await;
        }
        let labels = status::node_labels(&self.config, &facts.machine);
        let mut annotations = cloud::annotations(&self.config).unwrap_or_default();
        annotations.insert(metadata::CONTROLLER_ATTACHES.to_owned(), "true".to_owned());
        let node = Node {
            metadata: ObjectMeta {
                name: Some(self.config.node_name.clone()),
                labels: Some(labels.clone()),
                annotations: Some(annotations),
                ..ObjectMeta::default()
            },
            spec: Some(NodeSpec {
                taints: Some(cloud::taints(&self.config)).filter(|taints| !taints.is_empty()),
                provider_id: self.config.provider_id.clone(),
                ..NodeSpec::default()
            }),
            status: Some(self.desired_status(&Node::default(), facts)),
        };
        match api.create(&PostParams::default(), &node).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            // Admission runs before the conflict is found, and may refuse what an existing Node no longer needs, such as a taint.
            Err(kube::Error::Api(status)) if status.code == 403 => {
                tracing::warn!(
                    error = status.message,
                    "the Node may not be created as configured; looking for an existing one"
                );
                return api.get(&self.config.node_name).await;
            }
            // A webhook fails the request while its pod, which may be one of this node, does not run.
            Err(kube::Error::Api(status)) if status.code == 500 => {
                let known = api.get_opt(&self.config.node_name).await?.ok_or(kube::Error::Api(status))?;
                if let Some(patch) = metadata::registration_patch(&labels, &known.metadata) {
                    self.patch_in_background(patch);
                }
                return Ok(known);
            }
            other => return other,
        }

        let known = api.get(&self.config.node_name).await?;
        let Some(patch) = metadata::registration_patch(&labels, &known.metadata) else { return Ok(known) };
        api.patch(&self.config.node_name, &PatchParams::default(), &Patch::Merge(patch)).await
    }

    /// Retries a patch of the Node until it is accepted, without holding up the node's pods.
    fn patch_in_background(&self, patch: serde_json::Value) {
        let api = Api::<Node>::all(self.context.client.clone());
        let name = self.config.node_name.clone();
        let patch = Patch::Merge(patch);

        let retries = async move {
            let mut backoff = RETRY;
            while let Err(error) =
                with_request_timeout(api.patch(&name, &PatchParams::default(), &patch)).await
            {
                tracing::warn!(%error, "failed to set the node's labels; retrying");
                backoff.wait().await;
            }
        };
        self.context.tasks.spawn_boxed(self.context.shutdown.clone().run_until_cancelled_owned(retries));
    }

    async fn patch_status(
        &self,
        known: &Node,
        desired: &NodeStatus,
        metadata: Option<serde_json::Value>,
    ) -> kube::Result<Node> {
        let api = Api::<Node>::all(self.context.client.clone());
        let mut patch = status::patch(desired);
        for name in known.status.iter().flat_map(|stored| status::withdrawn_resources(stored, desired)) {
            patch["status"]["allocatable"][name] = serde_json::Value::Null;
            patch["status"]["capacity"][name] = serde_json::Value::Null;
        }
        if let Some(metadata) = metadata {
            patch["metadata"] = metadata;
        }

        let patch = Patch::Strategic(patch);
        let parameters = PatchParams::default();
        let call = api.patch_status(&self.config.node_name, &parameters, &patch);
        match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
            Ok(response) => response,
            Err(_) => Err(kube::Error::Service(TIMED_OUT.into())),
        }
    }

    fn record_cordon(&self, node: &Node, was_unschedulable: &mut bool) {
        let is_unschedulable = node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false);
        if std::mem::replace(was_unschedulable, is_unschedulable) != is_unschedulable {
            let reason = if is_unschedulable { "NodeNotSchedulable" } else { "NodeSchedulable" };
            let note = format!("Node {} status is now: {reason}", self.config.node_name);
            self.events.node_event(EventType::Normal, reason, note);
        }
    }

    fn record_transitions(&self, before: &Node, now: &Node) {
        let name = &self.config.node_name;
        let before = before.status.clone().unwrap_or_default();
        let now = now.status.clone().unwrap_or_default();

        if !boot_id(&before).is_empty() && boot_id(&before) != boot_id(&now) {
            let note = format!("Node {name} has been rebooted, boot id: {}", boot_id(&now));
            self.events.node_event(EventType::Warning, "Rebooted", note);
        }

        for reason in status::transition_reasons(&before, &now) {
            let note = format!("Node {name} status is now: {reason}");
            self.events.node_event(EventType::Normal, &reason, note);
        }
    }
}
