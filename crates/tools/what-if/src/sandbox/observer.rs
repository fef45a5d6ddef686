//! Follows the store of a sandbox, and lets virtual time run until nothing changes any more.
//!
//! It also reacts to new objects in place of provisioners and the controllers of readiness gates.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use http::Method;
use import::copy::{Objects, resource_key};
use pod_rules::volumes::PROVISIONED_BY;
use serde_json::{Value, json};
use store::{Event, Watch};
use tokio::time::{Instant, timeout_at};
use why::{Text, text};

use super::control_plane::ControlPlane;
use super::kubelets::Kubelets;
use super::outages::{Outages, SLICES};
use super::provisioner;
use super::webhooks::Webhooks;
use crate::objects::{has_any, mentions};
use crate::pods::{PodFacts, condition};
use crate::precedents::readiness_gates;
use crate::prepare::PreparedCluster;
use crate::requests::{JSON, send};
use crate::state::{State, WORKLOADS};

/// Longer than the controllers' own periods, such as a node's grace period and the slowest rate of evictions.
const QUIET_PERIOD: Duration = Duration::from_secs(120);
/// A quota counts a pod that cannot terminate until its next resync, and by then the refused controller backs off as long.
const QUOTA_RELEASE: Duration = Duration::from_secs(600);
/// What waits longer than this counts as never happening.
const LONGEST_TIMER: Duration = Duration::from_secs(2 * 3600);
/// A cluster that still changes after this long does not settle.
const HORIZON: Duration = Duration::from_secs(12 * 3600);
/// A mistyped number of replicas must not fill the memory.
const MAX_NEW_PODS: usize = 50_000;
/// Nor must large pods, or controllers that undo each other's writes.
const MAX_ADDED_BYTES: usize = 1 << 30;
const MAX_WRITES: usize = 5_000_000;

pub struct Observer {
    pub state: State,
    /// The UIDs of the pods that the scheduler has preempted.
    pub preempted: BTreeSet<String>,
    pub last_change: Instant,
    changes: Watch,
    pub kubelets: Kubelets,
    /// What it has done in place of programs outside the copy.
    pub assumptions: BTreeSet<Text>,
    cluster: Arc<PreparedCluster>,
    client: kube::Client,
    webhooks: Arc<Webhooks>,
    /// The size of the objects that have been added, less that of the deleted ones.
    added_bytes: usize,
    writes: usize,
}

impl Observer {
    pub fn new(cluster: &Arc<PreparedCluster>, control_plane: &ControlPlane, changes: Watch) -> Observer {
        Observer {
            state: cluster.state.clone(),
            preempted: BTreeSet::new(),
            last_change: Instant::now(),
            changes,
            kubelets: control_plane.start_kubelets(cluster),
            assumptions: BTreeSet::new(),
            cluster: cluster.clone(),
            client: control_plane.direct_client(),
            webhooks: control_plane.webhooks.clone(),
            added_bytes: 0,
            writes: 0,
        }
    }

    /// Forgets what has happened so far, and returns the state to compare with.
    pub fn take_baseline(&mut self) -> State {
        self.preempted.clear();
        self.assumptions.clear();
        self.webhooks.take_calls();

        let mut outages = self.webhooks.outages.lock();
        *outages = Outages::default();
        outages.refresh(&self.state);
        self.last_change = Instant::now();
        self.state.clone()
    }

    /// Treats the pods that are on nodes already as if they had just been bound.
    pub async fn start_bound_pods(&mut self) -> Result<()> {
        for (key, facts) in self.state.pods.clone() {
            if self.state.is_running(&facts) {
                let pod = self.state.objects.at(&key).unwrap_or_default();
                self.kubelets.examine(&self.state, &key, &pod);
                self.open_gates(&pod).await?;
            }
        }
        Ok(())
    }

    pub fn power_off(&mut self, nodes: &[String]) {
        for node in nodes {
            self.kubelets.power_off(node);
        }
        self.state.down_nodes.extend(nodes.iter().cloned());
        self.webhooks.outages.lock().refresh(&self.state);
    }

    /// Returns whether the cluster has settled before the horizon.
    pub async fn settle(&mut self) -> Result<bool> {
        let horizon = Instant::now() + HORIZON;
        let max_pods = self.state.pods.len() + MAX_NEW_PODS;
        let mut timers_end = Instant::now();

        while self.last_change < horizon {
            let deadline = timers_end.max(self.last_change + QUIET_PERIOD);
            if let Ok(event) = timeout_at(deadline, self.changes.next()).await {
                self.observe(event.context("the copy's store has closed")??).await?;
                ensure!(self.state.pods.len() <= max_pods, "the change adds more than {MAX_NEW_PODS} pods");
                ensure!(
                    self.added_bytes <= MAX_ADDED_BYTES,
                    "the copy grows by more than {} GiB",
                    MAX_ADDED_BYTES >> 30
                );
                ensure!(self.writes <= MAX_WRITES, "the copy does not settle within {MAX_WRITES} writes");
                continue;
            }

            timers_end = self.last_change + QUIET_PERIOD + self.longest_timer().min(LONGEST_TIMER);
            if timers_end <= Instant::now() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The longest time for which an object can make a quiet cluster wait: a pod's start, a toleration or `minReadySeconds`.
    fn longest_timer(&self) -> Duration {
        let objects = &self.state.objects;
        let mut evicting_nodes = BTreeSet::new();
        for node in objects.list("nodes") {
            if node.array_at("/spec/taints").iter().any(|taint| taint["effect"] == "NoExecute") {
                evicting_nodes.insert(meta::name(&node).to_owned());
            }
        }

        let mut longest = Duration::ZERO;
        for pod in self.state.pods.values().filter(|pod| pod.is_active) {
            if evicting_nodes.contains(&pod.node) {
                longest = longest.max(Duration::from_secs(pod.toleration));
            }
            if !pod.is_ready {
                longest = longest.max(self.cluster.start_times.known(&pod.workload).unwrap_or_default());
            }
        }

        let has_stuck_pod =
            self.state.pods.values().any(|pod| !pod.is_active && self.state.down_nodes.contains(&pod.node));
        if has_stuck_pod && has_any(objects, "resourcequotas") {
            longest = longest.max(QUOTA_RELEASE);
        }

        // Few workloads have the field, and decoding all of them would take longer than the wait.
        for (_, stored) in WORKLOADS.iter().flat_map(|(resource, _)| objects.entries(resource)) {
            if mentions(stored, "\"minReadySeconds\"") {
                let seconds = Objects::decode(stored)["spec"]["minReadySeconds"].as_u64();
                longest = longest.max(Duration::from_secs(seconds.unwrap_or(0)));
            }
        }
        longest
    }

    async fn observe(&mut self, Event { key, value, .. }: Event) -> Result<()> {
        // Heartbeats and retries never end.
        if !is_of(&key, "leases.coordination.k8s.io") && !is_of(&key, "events") {
            self.last_change = Instant::now();
            self.writes += 1;
        }

        let old_bytes = self.state.objects.0.get(&key).map_or(0, |old| old.len());
        let new_bytes = value.as_ref().map_or(0, |new| new.len());
        self.added_bytes = (self.added_bytes + new_bytes).saturating_sub(old_bytes);

        let Some(value) = value else {
            self.observe_deletion(&key);
            return Ok(());
        };
        // The allocations of node ports are not objects.
        if !value.starts_with(api_machinery::encode::PREFIX.as_bytes()) {
            return Ok(());
        }
        let is_new = self.state.objects.0.insert(key.clone(), value.clone()).is_none();

        if is_of(&key, "pods") {
            self.observe_pod(&key, &Objects::decode(&value)).await?;
        } else if is_of(&key, SLICES) {
            self.webhooks.outages.lock().observe(&Objects::decode(&value), &self.state);
        } else if is_of(&key, "persistentvolumeclaims") {
            self.provision(&Objects::decode(&value)).await?;
        } else if is_of(&key, "configmaps") || is_of(&key, "secrets") {
            self.kubelets.retry(&self.state);
        } else if is_new && is_of(&key, "nodes") {
            let node = Objects::decode(&value);
            if condition(&node, "Ready")["status"] == "True" {
                self.kubelets.power_on(meta::name(&node));
            }
        }
        Ok(())
    }

    fn observe_deletion(&mut self, key: &str) {
        let Some(old) = self.state.objects.0.remove(key) else { return };
        if let Some(pod) = self.state.pods.remove(key) {
            self.kubelets.forget(key);
            if !pod.mounted_pvcs.is_empty() {
                self.kubelets.retry(&self.state);
            }
        } else if is_of(key, SLICES) {
            self.webhooks.outages.lock().remove(&Objects::decode(&old));
        } else if is_of(key, "nodes") {
            // A hollow node would register again, which a kubelet does only at its start.
            self.power_off(&[meta::name(&Objects::decode(&old)).to_owned()]);
        }
    }

    async fn observe_pod(&mut self, key: &Arc<str>, pod: &Value) -> Result<()> {
        let facts = Arc::new(PodFacts::of(pod, &self.state.objects));
        if facts.is_preempted {
            self.preempted.insert(facts.uid.clone());
        }
        let old = self.state.pods.insert(key.clone(), facts.clone());

        if !facts.is_active && old.as_ref().is_some_and(|old| old.is_active) {
            self.webhooks.observe_termination(&facts.workload.namespace, &self.state);
        }
        if old.as_ref().is_some_and(|old| old.mounted_pvcs != facts.mounted_pvcs) {
            self.kubelets.retry(&self.state);
        }
        if !facts.node.is_empty() && old.is_none_or(|old| old.node.is_empty()) {
            self.kubelets.examine(&self.state, key, pod);
            self.open_gates(pod).await?;
        }
        Ok(())
    }

    /// If admission refuses this or a new volume, the pod stays unready, which is reported.
    async fn open_gates(&mut self, pod: &Value) -> Result<()> {
        for gate in readiness_gates(pod).filter(|gate| self.cluster.precedents.opens_gate(gate)) {
            let path = api_client::path::object("v1", Some(meta::namespace(pod)), "pods", meta::name(pod))?
                + "/status";
            let patch = json!({"status": {"conditions": [{"type": gate, "status": "True"}]}});
            send(&self.client, Method::PATCH, &path, "application/strategic-merge-patch+json", &patch)
                .await?;
            self.assumptions.insert(text!("New pods pass the readiness gate {}, as today's have.", gate));
        }
        Ok(())
    }

    async fn provision(&mut self, pvc: &Value) -> Result<()> {
        let Some(volume) = provisioner::volume_for(pvc, &self.state.objects, &self.cluster.precedents) else {
            return Ok(());
        };
        if send(&self.client, Method::POST, "/api/v1/persistentvolumes", JSON, &volume).await?.is_success() {
            let provisioner = meta::annotation(&volume, PROVISIONED_BY).unwrap_or_default();
            self.assumptions.insert(text!("The provisioner {} creates new volumes.", provisioner));
        }
        Ok(())
    }
}

fn is_of(key: &str, resource: &str) -> bool {
    key.starts_with(&resource_key(resource, "", ""))
}
