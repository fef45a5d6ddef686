//! `servicelb`: LoadBalancer Services on the nodes' own addresses, and an event for any that stays pending.
//!
//! The controller only writes the status of Services: the addresses, and for each the ports that are free of conflicts.
//! Each node's kube-proxy serves those ports on its own addresses. Ports are shared by all Services, so every sync
//! plans all of them.

mod contention;
mod host_programs;
mod plan;
mod settings;
mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Index, Informer, Selection};
use api_client::selector;
use api_client::{Api, Context, ObjectKey};
use k8s_openapi::api::core::v1::{Namespace, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::{Patch, PatchParams};
use pod_rules::node_services::{has_service_lb_condition, ingress, is_serving};
use serde_json::Value;
use small_code::CollectBTree;
use tokio::sync::Notify;
use tokio::time::Instant;
use transport::retry::Backoff;

use crate::informers::start_informer;
use contention::LastWrite;
use plan::{Assignment, Cluster, NodeFacts, PORT_CONFLICT, Problem};
pub use settings::{ENABLED_ANNOTATION, Mode, ReservedPort, Settings};

/// The name of the controller and of its leader election Lease.
pub const NAME: &str = "skiff-servicelb";

/// Changes within this interval cause one sync.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);
/// A sync writes one Service after the other, so a namespace with more changes continues in the next one.
const MAX_WRITES_PER_NAMESPACE: usize = 32;
const RETRY_BACKOFF: Backoff = Backoff::from_millis(500, 30_000);
/// How long a Service is pending before it gets an event.
const PENDING_GRACE: Duration = Duration::from_secs(5);
/// The event is repeated, since events expire after an hour.
const EVENT_INTERVAL: Duration = Duration::from_mins(30);

/// Runs until shutdown. The caller does leader election.
pub async fn run(context: Context, settings: Settings) {
    let shutdown = context.shutdown.clone();
    let controller = Controller::start(context.clone(), settings);
    let conditions = host_programs::run(context, controller.services.clone());
    shutdown.run_until_cancelled(futures::future::join(controller.run(), conditions)).await;
}

struct Controller {
    context: Context,
    settings: Settings,
    services: Informer<Service>,
    kube_system: Informer<Namespace>,
    /// Started with the first Service to manage, since many clusters have none.
    nodes: Option<(Informer<Node>, Index<EndpointSlice>)>,
    changed: Arc<Notify>,
    events: Recorder,
    /// By Service UID.
    problems: BTreeMap<Option<String>, KnownProblem>,
    /// By the UID of each managed Service.
    last_writes: BTreeMap<Option<String>, LastWrite>,
    /// When the writes that the last sync has put off are due.
    delayed_writes: Vec<Instant>,
}

struct KnownProblem {
    problem: Problem,
    next_event: Instant,
}

#[derive(Clone, Copy)]
enum SyncOutcome {
    Done,
    MustRetry,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    Written,
    /// Not needed, not due, or overtaken by a change that triggers another sync.
    Skipped,
    /// The write must be retried.
    Failed,
}

impl Controller {
    fn start(context: Context, settings: Settings) -> Self {
        let changed = Arc::new(Notify::new());
        let services: Informer<Service> = start_informer(&context);
        let notify = changed.clone();
        services.on_change(move |change: Change<'_, Service>| {
            if [change.old, change.new].into_iter().flatten().any(|service| uses_nodes(service)) {
                notify.notify_one();
            }
        });

        let selection = Selection::from(selector::named("kube-system"));
        let api = Api::all(context.client.clone());
        let kube_system = Informer::start(&context.tasks, context.shutdown.clone(), api, selection);
        let notify = changed.clone();
        kube_system.on_change(move |_: Change<'_, Namespace>| notify.notify_one());

        let events = Recorder::new(&context, NAME, None);
        Self {
            context,
            settings,
            services,
            kube_system,
            nodes: None,
            changed,
            events,
            problems: BTreeMap::new(),
            last_writes: BTreeMap::new(),
            delayed_writes: Vec::new(),
        }
    }

    async fn run(mut self) {
        self.services.synced().await;
        self.kube_system.synced().await;

        let mut backoff = RETRY_BACKOFF;
        loop {
            let retry = match self.sync().await {
                SyncOutcome::Done => {
                    backoff.reset();
                    None
                }
                SyncOutcome::MustRetry => Some(Instant::now() + backoff.next_delay()),
            };

            let events = self.problems.values().map(|known| known.next_event);
            let next_deadline = events.chain(self.delayed_writes.drain(..)).chain(retry).min();
            match next_deadline {
                Some(due) => tokio::select! {
                    biased;
                    () = self.changed.notified() => {}
                    () = tokio::time::sleep_until(due) => {}
                },
                None => self.changed.notified().await,
            }
            tokio::time::sleep(BATCH_INTERVAL).await;
        }
    }

    async fn sync(&mut self) -> SyncOutcome {
        if !self.kube_system.unreadable().is_empty() {
            return SyncOutcome::MustRetry;
        }

        let why_off = self.settings.why_off(self.kube_system.list().pop().as_deref());
        let listed = self.services.list();
        let services: Vec<&Service> =
            listed.iter().map(|service| &**service).filter(|service| uses_nodes(service)).collect();
        let managed: Vec<&Service> = match why_off {
            Some(_) => Vec::new(),
            None => services.iter().copied().filter(|service| status::is_managed(service)).collect(),
        };
        let mut assignments = self.assignments(&managed, &services).await;

        let managed_uids: BTreeSet<_> =
            managed.iter().map(|service| service.metadata.uid.as_deref()).collect_btree();
        self.last_writes.retain(|uid, _| managed_uids.contains(&uid.as_deref()));

        let mut before = std::mem::take(&mut self.problems);
        let mut sync_outcome = SyncOutcome::Done;
        let mut writes: BTreeMap<Option<&str>, usize> = BTreeMap::new();
        for service in services {
            let written = writes.entry(service.metadata.namespace.as_deref()).or_default();
            if *written == MAX_WRITES_PER_NAMESPACE {
                self.problems.extend(before.remove_entry(&service.metadata.uid));
                self.changed.notify_one();
                continue;
            }

            let assignment = assignments.remove(&ObjectKey::of(service));
            let (outcome, problem) = match assignment {
                Some(assignment) => (self.assign(service, &assignment).await, assignment.problem),
                None => (self.release(service).await, status::unmanaged_problem(service, why_off.as_deref())),
            };
            match outcome {
                WriteOutcome::Written => *written += 1,
                WriteOutcome::Skipped => {}
                WriteOutcome::Failed => sync_outcome = SyncOutcome::MustRetry,
            }
            if let Some(problem) = problem {
                self.report_problem(service, problem, before.remove(&service.metadata.uid));
            }
        }
        sync_outcome
    }

    async fn assignments(
        &mut self,
        managed: &[&Service],
        services: &[&Service],
    ) -> BTreeMap<ObjectKey, Assignment> {
        if managed.is_empty() {
            return BTreeMap::new();
        }
        if self.nodes.is_none() {
            self.nodes = Some(follow_nodes(&self.context, &self.services, &self.changed).await);
        }
        let Some((nodes, slices)) = &self.nodes else { return BTreeMap::new() };

        let nodes: Vec<NodeFacts> = nodes.list().iter().map(|node| NodeFacts::of(node)).collect();
        let endpoint_nodes = |service: &Service| nodes_with_endpoints(slices, service);
        let reserved = &self.settings.reserved;
        plan::plan(managed, &Cluster { services, nodes: &nodes, reserved, endpoint_nodes: &endpoint_nodes })
    }

    async fn assign(&mut self, service: &Service, assignment: &Assignment) -> WriteOutcome {
        let Some(patch) = status::assign(service, assignment, self.context.clock.now()) else {
            return WriteOutcome::Skipped;
        };

        let previous = self.last_writes.get(&service.metadata.uid);
        if let Some(due) = previous.and_then(|last| last.delayed_until(assignment, Instant::now())) {
            self.delayed_writes.push(due);
            return WriteOutcome::Skipped;
        }

        let outcome = self.patch_status(service, &patch).await;
        if outcome == WriteOutcome::Written {
            let write = LastWrite::record(previous, assignment, Instant::now());
            if write.is_contended() {
                let note = contention::MESSAGE.to_owned();
                self.events.event(&reference(service), EventType::Warning, contention::REASON, note);
            }
            self.last_writes.insert(service.metadata.uid.clone(), write);
        }
        outcome
    }

    async fn release(&self, service: &Service) -> WriteOutcome {
        match status::release(service) {
            Some(patch) => self.patch_status(service, &patch).await,
            None => WriteOutcome::Skipped,
        }
    }

    async fn patch_status(&self, service: &Service, patch: &Value) -> WriteOutcome {
        let key = ObjectKey::of(service);
        let api: Api<Service> = Api::namespaced(self.context.client.clone(), &key.namespace);
        match api.patch_status(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Ok(written) => {
                let addresses: Vec<&str> =
                    ingress(&written).iter().filter_map(|entry| entry.ip.as_deref()).collect();
                if !addresses.is_empty() && ingress(&written) != ingress(service) {
                    let note = format!("Serving on the node addresses {}", addresses.join(", "));
                    self.events.event(&reference(service), EventType::Normal, "UpdatedLoadBalancer", note);
                }
                WriteOutcome::Written
            }
            Err(error) if api_client::errors::is_outdated(&error) => WriteOutcome::Skipped,
            Err(error) => {
                tracing::warn!(service = %key, %error, "failed to update the load balancer status; retrying");
                WriteOutcome::Failed
            }
        }
    }

    fn report_problem(&mut self, service: &Service, problem: Problem, before: Option<KnownProblem>) {
        let now = Instant::now();
        let mut next_event = match before {
            Some(known) if known.problem == problem => known.next_event,
            _ if problem.reason == PORT_CONFLICT => now,
            _ => now + PENDING_GRACE,
        };

        if next_event <= now {
            let note = problem.message.clone();
            self.events.event(&reference(service), EventType::Warning, problem.reason, note);
            next_event = now + EVENT_INTERVAL;
        }
        self.problems.insert(service.metadata.uid.clone(), KnownProblem { problem, next_event });
    }
}

fn nodes_with_endpoints(slices: &Index<EndpointSlice>, service: &Service) -> BTreeSet<String> {
    let mut nodes = BTreeSet::new();
    for slice in slices.get(&ObjectKey::of(service).to_string()) {
        for endpoint in slice.endpoints.iter().flatten() {
            if is_serving(endpoint)
                && let Some(node) = &endpoint.node_name
            {
                nodes.insert(node.clone());
            }
        }
    }
    nodes
}

/// Whether a Service has, or may get, ports on the nodes' addresses.
fn uses_nodes(service: &Service) -> bool {
    let has_ports = service.spec.as_ref().is_some_and(|spec| {
        spec.type_.as_deref() == Some("NodePort")
            || spec.external_ips.as_ref().is_some_and(|all| !all.is_empty())
    });
    has_ports || status::is_load_balancer(service) || has_service_lb_condition(service)
}

/// Starts the informers of Nodes and EndpointSlices, and waits for them. The slices are indexed by Service.
async fn follow_nodes(
    context: &Context,
    services: &Informer<Service>,
    changed: &Arc<Notify>,
) -> (Informer<Node>, Index<EndpointSlice>) {
    let nodes: Informer<Node> = start_informer(context);
    let slices: Informer<EndpointSlice> = start_informer(context);

    let notify = changed.clone();
    nodes.on_change(move |change: Change<'_, Node>| {
        if change.old.map(|node| NodeFacts::of(node)) != change.new.map(|node| NodeFacts::of(node)) {
            notify.notify_one();
        }
    });

    let by_service =
        slices.index(|slice: &EndpointSlice| service_of(slice).iter().map(ToString::to_string).collect());
    let notify = changed.clone();
    let services = services.clone();
    slices.on_change(move |change: Change<'_, EndpointSlice>| {
        let owners = [change.old, change.new].into_iter().flatten().filter_map(|slice| service_of(slice));
        if owners.filter_map(|key| services.get(&key)).any(|service| status::is_load_balancer(&service)) {
            notify.notify_one();
        }
    });

    nodes.synced().await;
    slices.synced().await;
    (nodes, by_service)
}

fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = slice.metadata.labels.as_ref()?.get("kubernetes.io/service-name")?;
    Some(ObjectKey::new(slice.metadata.namespace.as_deref()?, name.as_str()))
}
