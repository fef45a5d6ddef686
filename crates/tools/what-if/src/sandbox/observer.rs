//! Follows the store of a sandbox, and lets virtual time run until nothing changes any more.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use hollow_node::HollowNode;
use import::copy::{Objects, resource_key};
use store::{Event, Watch};
use tokio::time::{Instant, timeout_at};

use super::outages::{Outages, SLICES};
use crate::pods::PodFacts;
use crate::prepare::PreparedCluster;
use crate::start_times::StartTimes;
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
    pub outages: Outages,
    /// The UIDs of the pods that the scheduler has preempted.
    pub preempted: BTreeSet<String>,
    pub last_change: Instant,
    changes: Watch,
    kubelets: Vec<(String, HollowNode)>,
    start_times: Arc<StartTimes>,
    /// The size of the objects that have been added, less that of the deleted ones.
    added_bytes: usize,
    writes: usize,
}

impl Observer {
    pub fn new(cluster: &PreparedCluster, changes: Watch, kubelets: Vec<(String, HollowNode)>) -> Observer {
        Observer {
            state: cluster.state.clone(),
            outages: Outages::default(),
            preempted: BTreeSet::new(),
            last_change: Instant::now(),
            changes,
            kubelets,
            start_times: cluster.start_times.clone(),
            added_bytes: 0,
            writes: 0,
        }
    }

    /// Forgets what has happened so far, and returns the state to compare with.
    pub fn take_baseline(&mut self) -> State {
        self.preempted.clear();
        self.outages = Outages::default();
        self.outages.refresh(&self.state);
        self.last_change = Instant::now();
        self.state.clone()
    }

    pub fn power_off(&mut self, nodes: &[String]) {
        self.kubelets.retain(|(name, _)| !nodes.contains(name));
        self.state.down_nodes.extend(nodes.iter().cloned());
        self.outages.refresh(&self.state);
    }

    /// Returns whether the cluster has settled before the horizon.
    pub async fn settle(&mut self) -> Result<bool> {
        let horizon = Instant::now() + HORIZON;
        let max_pods = self.state.pods.len() + MAX_NEW_PODS;
        let mut timers_end = Instant::now();
        while self.last_change < horizon {
            let deadline = timers_end.max(self.last_change + QUIET_PERIOD);
            if let Ok(event) = timeout_at(deadline, self.changes.next()).await {
                self.observe(event.context("the copy's store has closed")??);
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
                longest = longest.max(self.start_times.known(&pod.workload).unwrap_or_default());
            }
        }

        let has_stuck_pod =
            self.state.pods.values().any(|pod| !pod.is_active && self.state.down_nodes.contains(&pod.node));
        if has_stuck_pod && objects.entries("resourcequotas").next().is_some() {
            longest = longest.max(QUOTA_RELEASE);
        }

        // Few workloads have the field, and decoding all of them would take longer than the wait.
        for (_, stored) in WORKLOADS.iter().flat_map(|(resource, _)| objects.entries(resource)) {
            if str::from_utf8(stored).is_ok_and(|text| text.contains("\"minReadySeconds\"")) {
                let seconds = Objects::decode(stored)["spec"]["minReadySeconds"].as_u64();
                longest = longest.max(Duration::from_secs(seconds.unwrap_or(0)));
            }
        }
        longest
    }

    fn observe(&mut self, Event { key, value, .. }: Event) {
        let is_of = |resource: &str| key.starts_with(&resource_key(resource, "", ""));
        // Heartbeats and retries never end.
        if !is_of("leases.coordination.k8s.io") && !is_of("events") {
            self.last_change = Instant::now();
            self.writes += 1;
        }
        let old_bytes = self.state.objects.0.get(&key).map_or(0, |old| old.len());
        self.added_bytes =
            (self.added_bytes + value.as_ref().map_or(0, |new| new.len())).saturating_sub(old_bytes);

        let Some(value) = value else {
            let Some(old) = self.state.objects.0.remove(&key) else { return };
            self.state.pods.remove(&key);
            if is_of(SLICES) {
                self.outages.remove(&Objects::decode(&old));
            } else if is_of("nodes") {
                // A hollow node would register again, which a kubelet does only at its start.
                self.power_off(&[meta::name(&Objects::decode(&old)).to_owned()]);
            }
            return;
        };

        if is_of("pods") {
            let pod = PodFacts::of(&Objects::decode(&value), &self.state.objects);
            if pod.is_preempted {
                self.preempted.insert(pod.uid.clone());
            }
            self.state.pods.insert(key.clone(), Arc::new(pod));
        } else if is_of(SLICES) {
            self.outages.observe(&Objects::decode(&value), &self.state);
        }
        // The allocations of node ports are not objects.
        if value.starts_with(api_machinery::encode::PREFIX.as_bytes()) {
            self.state.objects.0.insert(key, value);
        }
    }
}
