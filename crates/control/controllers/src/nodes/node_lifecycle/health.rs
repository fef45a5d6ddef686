//! The node health monitor: tracks heartbeats, and updates node conditions, taints and pod readiness.
//!
//! A heartbeat counts when it is observed locally, whatever the kubelet's clock says. While the API server is
//! unreachable or this process is frozen no heartbeat can arrive, so no node is considered lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::freshness::Freshness;
use api_client::informer::{Change, Index, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use instrumentation::{CONTROLLER_MANAGER, Counter, CounterSeries};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, Time};
use kube::api::{Patch, PatchParams};
use parking_lot::Mutex;
use pod_rules::node_status;
use pod_rules::partial::PartialPod;
use pod_rules::status::is_ready;
use serde_json::json;
use small_code::CollectBTree;
use tokio::time::Instant;

use super::plan::{self, EvictionPermission, Health};
use super::policy::Policy;
use super::reconnection::Reconnections;
use super::zones::{MISSED_AFTER, Mode, Zones, zone_key};
use crate::framework::api_errors::{is_conflict, is_not_found};
use crate::framework::informers::{Informers, NODE_LEASES};

/// The retry interval while the API server is unreachable.
const OUTAGE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after a write from an outdated view of a pod.
const CONFLICT_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// With several checks in the time of the shortest pause, one that is merely late does not look like one.
const CHECKS_PER_PAUSE: u32 = 4;

static EVICTIONS: Counter<1> = Counter::new(
    &CONTROLLER_MANAGER,
    "node_collector_evictions_total",
    "[STABLE] Nodes that were tainted to evict their pods.",
    &["zone"],
);

/// The evictions in a node's zone.
fn eviction_counter(node: &Node) -> CounterSeries {
    EVICTIONS.with([&zone_key(node)])
}

/// The last observed heartbeat of a node.
#[derive(Clone, Debug)]
struct Heartbeat {
    lease: Option<MicroTime>,
    status: Option<Time>,
    observed_at: Instant,
}

impl Heartbeat {
    /// A node's grace period starts when it is first seen.
    fn first_seen(now: Instant) -> Self {
        Self { lease: None, status: None, observed_at: now }
    }
}

/// Keeps nodes' conditions and taints up to date.
#[derive(Clone)]
pub struct Monitor {
    context: Context,
    nodes: Informer<Node>,
    pods: Informer<PartialPod>,
    by_node: Index<PartialPod>,
    heartbeats: Arc<Mutex<BTreeMap<String, Heartbeat>>>,
    reconnections: Arc<Mutex<Reconnections>>,
    /// When this process was last seen to run.
    last_running: Arc<Mutex<Instant>>,
    /// Whether the last Lease request failed.
    api_unreachable: Arc<AtomicBool>,
    zones: Arc<Mutex<Zones>>,
    /// The unreachable nodes whose pods have all been marked as not ready once.
    marked_nodes: Arc<Mutex<BTreeSet<String>>>,
    /// With the shared client: the controller's own service account may not read Leases.
    leases: Api<Lease>,
    policy: Policy,
    /// Our own writes of nodes. With an older view an eviction would seem to begin twice.
    written: Arc<Freshness<String>>,
    queue: WorkQueue<String>,
    recorder: Recorder,
}

impl Monitor {
    /// A monitor without heartbeats.
    pub fn new(context: &Context, informers: &Informers, queue: &WorkQueue<String>, policy: &Policy) -> Self {
        Self {
            context: context.clone(),
            nodes: informers.nodes.clone(),
            pods: informers.pods.clone(),
            by_node: informers.pods_by_node.clone(),
            heartbeats: Arc::default(),
            reconnections: Arc::default(),
            last_running: Arc::new(Mutex::new(Instant::now())),
            api_unreachable: Arc::default(),
            marked_nodes: Arc::default(),
            zones: Arc::new(Mutex::new(Zones::new(policy.clone()))),
            leases: Api::namespaced(informers.client.clone(), NODE_LEASES),
            policy: policy.clone(),
            written: Arc::default(),
            queue: queue.clone(),
            recorder: Recorder::new(context, "node-controller", None),
        }
    }

    /// Records a node's Lease.
    pub fn observe_lease(&self, name: &str, lease: Option<&Lease>) {
        // A kubelet may renew its Lease after the deletion of its Node has removed the heartbeat.
        if lease.is_none() && self.nodes.get(&ObjectKey::new("", name)).is_none() {
            self.heartbeats.lock().remove(name);
        }
        let Some(renewed) = lease.and_then(|lease| lease.spec.as_ref()?.renew_time.clone()) else { return };

        let now = Instant::now();
        let mut heartbeats = self.heartbeats.lock();
        let known = heartbeats.entry(name.to_owned()).or_insert(Heartbeat::first_seen(now));
        if known.lease.as_ref() != Some(&renewed) {
            self.reconnections.lock().observe_renewal(known.observed_at, now);
            known.lease = Some(renewed);
            known.observed_at = now;
        }
    }

    /// Records a node's status.
    pub fn observe_node(&self, name: &str, node: Option<&Node>) {
        match node {
            None => {
                self.heartbeats.lock().remove(name);
            }
            Some(node) => {
                // Creates the zone's series, so that it is exported before the first eviction.
                eviction_counter(node).add(0);

                let beat = plan::condition(node, "Ready").and_then(|ready| ready.last_heartbeat_time.clone());
                let now = Instant::now();
                let mut heartbeats = self.heartbeats.lock();
                let known = heartbeats.entry(name.to_owned()).or_insert(Heartbeat::first_seen(now));
                if beat != known.status {
                    known.status = beat;
                    known.observed_at = now;
                }
            }
        }

        self.observe_zone(name, node);
    }

    /// Records upstream's events for a node that joins or leaves.
    pub fn report_membership(&self, change: &Change<'_, Node>) {
        let node = change.latest();
        let name = node.metadata.name.as_deref().unwrap_or_default();
        let (reason, what) = match (change.old, change.new) {
            // Not for the nodes that exist at the start, which may be thousands.
            (None, _) if self.nodes.has_synced() => {
                ("RegisteredNode", format!("Registered Node {name} in Controller"))
            }
            (_, None) => ("RemovingNode", format!("Removing Node {name} from Controller")),
            _ => return,
        };

        self.recorder.event(
            &reference(&**node),
            EventType::Normal,
            reason,
            format!("Node {name} event: {what}"),
        );
    }

    /// Eviction from a node depends on all other nodes: when a zone's mode changes, all are requeued.
    fn observe_zone(&self, name: &str, node: Option<&Node>) {
        if self.zones.lock().observe_node(name, node, Instant::now()) {
            for node in self.nodes.list() {
                self.queue.add(ObjectKey::of(&*node).name);
            }
        }
    }

    /// Keeps proving that this process runs, so that a gap means a pause, as by swapping or a suspended machine.
    pub async fn watch_for_pauses(self) {
        loop {
            tokio::time::sleep(self.policy.shortest_pause() / CHECKS_PER_PAUSE).await;
            self.check_for_pause(Instant::now());
        }
    }

    fn check_for_pause(&self, now: Instant) {
        // Held throughout, so that no other worker finds the gap closed and the heartbeats still old.
        let mut last_running = self.last_running.lock();
        let gap = now.saturating_duration_since(*last_running);
        *last_running += gap;

        if gap >= self.policy.shortest_pause() {
            tracing::warn!(
                "this process did not run for up to {gap:.0?}; restarting the grace period of all nodes"
            );
            self.restart_grace_periods(now);
        }
    }

    fn restart_grace_periods(&self, now: Instant) {
        for heartbeat in self.heartbeats.lock().values_mut() {
            heartbeat.observed_at = now;
        }
    }

    fn time_since_heartbeat(&self, name: &str) -> Duration {
        let now = Instant::now();
        // After a pause, a node's deadline may come before the next periodic check.
        self.check_for_pause(now);
        self.heartbeats.lock().get(name).map_or(Duration::ZERO, |beat| now - beat.observed_at)
    }

    fn extra_grace(&self, name: &str) -> Option<Duration> {
        let silent_since = self.heartbeats.lock().get(name)?.observed_at;
        self.reconnections.lock().extra_grace(silent_since, Instant::now())
    }

    fn silent_nodes(&self) -> BTreeSet<String> {
        let now = Instant::now();
        let heartbeats = self.heartbeats.lock();
        let silent = heartbeats.iter().filter(|(_, beat)| now - beat.observed_at >= MISSED_AFTER);
        silent.map(|(name, _)| name.clone()).collect_btree()
    }

    /// Brings one node's conditions, taints and pods up to date.
    pub async fn reconcile(&self, name: &str) -> kube::Result<Next> {
        let Some(node) = self.nodes.get(&ObjectKey::new("", name)) else {
            self.written.forget(&name.to_owned());
            self.marked_nodes.lock().remove(name);
            return Ok(Next::Done);
        };
        if !self.written.has_caught_up(&name.to_owned(), self.nodes.revision()) {
            return Ok(Next::Done);
        }
        if self.api_unreachable.load(Ordering::Relaxed) && !self.read_lease(name).await? {
            return Ok(Next::After(OUTAGE_RETRY_INTERVAL));
        }

        let api: Api<Node> = Api::all(self.context.client.clone());
        let now = self.context.clock.now();
        let mut health = plan::health(&node, self.time_since_heartbeat(name), &self.policy, now);
        if matches!(health, Health::Lost(_))
            && let Some(left) = self.extra_grace(name)
        {
            health = Health::Alive(left);
        }
        if matches!(health, Health::Lost(_)) {
            // The cache alone never makes a node lost: the renewal may only be late in the watch.
            if !self.read_lease(name).await? {
                return Ok(Next::After(OUTAGE_RETRY_INTERVAL));
            }
            health = plan::health(&node, self.time_since_heartbeat(name), &self.policy, now);
        }

        let mut next = Next::Done;
        let mut current = node.clone();
        match health {
            Health::Alive(left) => next = Next::After(left),
            Health::Silent => {}
            Health::Lost(conditions) => {
                let body = json!({
                    "metadata": {"resourceVersion": node.metadata.resource_version},
                    "status": {"conditions": conditions},
                });
                current = match api.patch_status(name, &PatchParams::default(), &Patch::Merge(body)).await {
                    Ok(patched) => Arc::new(patched),
                    Err(error) if is_not_found(&error) => return Ok(Next::Done),
                    Err(error) => return Err(error),
                };
                self.written.record_write(name.to_owned(), current.metadata.resource_version.as_deref());
                self.observe_zone(name, Some(&*current));
            }
        }

        if node_status::is_ready(&node) && !node_status::is_ready(&current) {
            self.recorder.event(
                &reference(&*current),
                EventType::Normal,
                "NodeNotReady",
                format!("Node {name} status is now: NodeNotReady"),
            );
        }

        next = next.or_sooner(self.update_taints_and_labels(&api, name, &current).await?);
        Ok(next.or_sooner(self.mark_pods_not_ready(name, &current).await?))
    }

    /// Reads the Lease live, because the cache may be stale or renewals impossible. Returns whether the API server
    /// responded. During an outage and after it, every node gets a full grace period.
    async fn read_lease(&self, name: &str) -> kube::Result<bool> {
        let responded = match crate::framework::live::get(&self.leases, name).await {
            Ok(lease) => {
                self.observe_lease(name, lease.as_ref());
                true
            }
            // An unreadable Lease says nothing about its node, and nothing about the API server or other nodes.
            Err(kube::Error::Api(status)) if status.reason == "StorageReadError" => {
                if let Some(heartbeat) = self.heartbeats.lock().get_mut(name) {
                    heartbeat.observed_at = Instant::now();
                }
                true
            }
            Err(kube::Error::Api(status)) if status.code < 500 && status.code != 429 => {
                return Err(kube::Error::Api(status));
            }
            Err(error) => {
                tracing::warn!(node = name, %error, "the API server is unreachable; restarting the grace period of all nodes");
                false
            }
        };

        let was_unreachable = self.api_unreachable.swap(!responded, Ordering::Relaxed);
        if was_unreachable || !responded {
            self.restart_grace_periods(Instant::now());
        }
        Ok(responded)
    }

    async fn update_taints_and_labels(&self, api: &Api<Node>, name: &str, node: &Node) -> kube::Result<Next> {
        let mut next = Next::Done;
        let permission = {
            let mut zones = self.zones.lock();
            match zones.mode(name) {
                Mode::Lifted => EvictionPermission::Revoked,
                _ if !plan::begins_eviction(node) => EvictionPermission::Granted,
                _ => match zones.take_eviction_token(name, &self.silent_nodes(), Instant::now()) {
                    Ok(()) => EvictionPermission::Granted,
                    Err(wait) => {
                        next = wait.map_or(Next::Done, Next::After);
                        EvictionPermission::Withheld
                    }
                },
            }
        };

        let taints = plan::wanted_taints(node, permission, self.context.clock.now());
        let labels = plan::outdated_beta_labels(node);
        if taints.is_none() && labels.is_empty() {
            return Ok(next);
        }

        let mut body = json!({"metadata": {"resourceVersion": node.metadata.resource_version}});
        if let Some(taints) = taints {
            // Without any, a node has no list either.
            body["spec"] = json!({"taints": Some(taints).filter(|taints| !taints.is_empty())});
        }
        if !labels.is_empty() {
            body["metadata"]["labels"] = json!(labels);
        }

        match api.patch(name, &PatchParams::default(), &Patch::Merge(body)).await {
            Ok(patched) => {
                let has_begun_eviction = plan::begins_eviction(node) && !plan::begins_eviction(&patched);
                eviction_counter(node).add(has_begun_eviction.into());
                self.written.record_write(name.to_owned(), patched.metadata.resource_version.as_deref());
                Ok(next)
            }
            Err(error) if is_not_found(&error) => Ok(Next::Done),
            Err(error) => Err(error),
        }
    }

    /// Marks the pods of an unreachable node as not ready, so that they get no traffic.
    async fn mark_pods_not_ready(&self, name: &str, node: &Node) -> kube::Result<Next> {
        let mut result = Ok(Next::Done);
        if plan::unreachable_condition(node).is_none() {
            self.marked_nodes.lock().remove(name);
            return result;
        }

        // As upstream, the first pass takes every pod: its times are from the node's clock, which may be ahead.
        let is_first_pass = !self.marked_nodes.lock().contains(name);
        for indexed in self.by_node.get(name) {
            // Each pod is read from the cache just before its write.
            let key = ObjectKey::of(&*indexed);
            let Some(pod) = self.pods.get(&key) else { continue };
            let needs_marking = if is_first_pass { is_ready(&pod) } else { plan::is_stale_ready(&pod, node) };
            if !needs_marking {
                continue;
            }

            let api: Api<PartialPod> = Api::namespaced(self.context.client.clone(), &key.namespace);
            let body = json!({
                "metadata": {"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version},
                "status": {"conditions": [
                    {"type": "Ready", "status": "False", "lastTransitionTime": Time(self.context.clock.now())},
                ]},
            });
            match api.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(body)).await {
                Ok(_) => {
                    let object = reference(&*pod);
                    self.recorder.event(&object, EventType::Warning, "NodeNotReady", "Node is not ready");
                }
                Err(error) if is_not_found(&error) => {}
                Err(error) if is_conflict(&error) => {
                    result = result.and(Ok(Next::After(CONFLICT_RETRY_INTERVAL)))
                }
                // One pod that cannot be written must not keep the others in their Services.
                Err(error) => result = Err(error),
            }
        }

        if matches!(result, Ok(Next::Done)) {
            self.marked_nodes.lock().insert(name.to_owned());
        }
        result
    }
}
