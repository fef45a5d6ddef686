//! The simulated nodes of a sandbox, and the pods that they must not start.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::{Context, ObjectKey};
use api_machinery::meta;
use hollow_node::{HollowNode, MAX_NODE_NUMBER, NodeScript};
use import::copy::resource_key;
use parking_lot::Mutex;
use serde_json::Value;
use why::Text;

use crate::prepare::PreparedCluster;
use crate::state::State;
use crate::{start_times, startup};

/// How long a deleted pod takes to exit. The API keeps no record of how long others took.
pub const STOP_TIME: Duration = Duration::from_secs(2);

/// Why pods cannot start, by their keys.
pub type HeldPods = BTreeMap<Arc<str>, Text>;

pub struct Kubelets {
    cluster: Arc<PreparedCluster>,
    context: Context,
    nodes: BTreeMap<String, HollowNode>,
    last_number: u16,
    held: Arc<Mutex<HeldPods>>,
}

impl Kubelets {
    /// Starts a hollow node for each working node.
    pub fn start(cluster: &Arc<PreparedCluster>, context: Context) -> Kubelets {
        let mut kubelets = Kubelets {
            cluster: cluster.clone(),
            context,
            nodes: BTreeMap::new(),
            last_number: 0,
            held: Arc::default(),
        };
        for node in cluster.state.objects.list("nodes") {
            if !cluster.state.down_nodes.contains(meta::name(&node)) {
                kubelets.power_on(meta::name(&node));
            }
        }
        kubelets
    }

    pub fn power_on(&mut self, name: &str) {
        self.last_number = self.last_number % MAX_NODE_NUMBER + 1;
        let script = NodeScript {
            name: name.to_owned(),
            capacity: BTreeMap::new(),
            labels: BTreeMap::new(),
            start: start_times::DEFAULT,
            stop: STOP_TIME,
            number: self.last_number,
        };

        let times = self.cluster.start_times.clone();
        let held = self.held.clone();
        let start_times: hollow_node::StartTimes = Arc::new(move |pod| {
            let time = times.of_pod(pod)?;
            let key = resource_key("pods", pod.metadata.namespace.as_deref()?, pod.metadata.name.as_deref()?);
            if held.lock().contains_key(key.as_str()) { None } else { Some(time) }
        });
        self.nodes.insert(name.to_owned(), HollowNode::adopt(self.context.clone(), script, start_times));
    }

    pub fn power_off(&mut self, name: &str) {
        self.nodes.remove(name);
    }

    pub fn held_pods(&self) -> HeldPods {
        self.held.lock().clone()
    }

    /// Holds a pod that has been bound and cannot start, or releases one that now can. No pod starts at once, so this comes in time.
    pub fn examine(&self, state: &State, key: &Arc<str>, pod: &Value) {
        let facts = &state.pods[key];
        let mut held = self.held.lock();
        let obstacle = startup::obstacle(&self.cluster, &state.objects, &facts.workload, pod)
            .or_else(|| startup::attached_elsewhere(state, pod, &|other| held.contains_key(other)));

        if let Some(obstacle) = obstacle {
            held.insert(key.clone(), obstacle);
        } else if held.remove(key).is_some()
            && let Some(node) = self.nodes.get(&facts.node)
        {
            node.set_ready(&ObjectKey::new(meta::namespace(pod), meta::name(pod)), true);
        }
    }

    /// Examines the held pods again, after a change to something that they may wait for.
    pub fn retry(&self, state: &State) {
        for key in self.held_pods().into_keys() {
            match state.objects.at(&key) {
                Some(pod) => self.examine(state, &key, &pod),
                None => self.forget(&key),
            }
        }
    }

    pub fn forget(&self, key: &str) {
        self.held.lock().remove(key);
    }
}
