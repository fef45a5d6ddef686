//! The states before and after a change, with their pods grouped by workload.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::meta;
use import::copy::Objects;
use serde_json::Value;

use crate::actions::ActionLog;
use crate::change::Change;
use crate::finding::Subject;
use crate::pods::PodFacts;
use crate::prepare::PreparedCluster;
use crate::sandbox::Outages;
use crate::state::{State, WORKLOADS};

/// Everything that a trial has seen.
pub struct Comparison<'a> {
    pub cluster: &'a PreparedCluster,
    pub change: &'a Change,
    pub before: &'a State,
    pub after: &'a State,
    pub log: &'a ActionLog,
    pub outages: &'a Outages,
    /// The UIDs of pods.
    pub preempted: &'a BTreeSet<String>,
}

/// The pods of one workload.
#[derive(Default)]
pub struct Pods<'a> {
    pub before: Vec<&'a PodFacts>,
    pub after: Vec<&'a PodFacts>,
    /// Those that ran before, and no longer do.
    pub stopped: Vec<&'a PodFacts>,
    /// Those that run, and did not before.
    pub started: Vec<&'a PodFacts>,
}

pub type Workloads<'a> = BTreeMap<Subject, Pods<'a>>;

impl<'a> Comparison<'a> {
    /// The workloads that have pods, or that have changed.
    pub fn workloads(&self) -> Workloads<'a> {
        let Comparison { before, after, .. } = *self;
        let mut workloads = Workloads::new();
        for (key, pod) in &before.pods {
            let pods = workloads.entry(pod.workload.clone()).or_default();
            pods.before.push(pod);
            if before.is_running(pod) && !after.same_pod(key, pod).is_some_and(|now| after.is_running(now)) {
                pods.stopped.push(pod);
            }
        }
        for (key, pod) in &after.pods {
            let pods = workloads.entry(pod.workload.clone()).or_default();
            pods.after.push(pod);
            if after.is_running(pod) && !before.same_pod(key, pod).is_some_and(|then| before.is_running(then))
            {
                pods.started.push(pod);
            }
        }

        for object in WORKLOADS.iter().flat_map(|(resource, _)| self.changed(resource)) {
            if meta::controller(&object).is_none_or(|owner| owner["kind"] != "Deployment") {
                workloads.entry(Subject::of(&object)).or_default();
            }
        }
        workloads
    }

    /// The objects of a resource that are new or different.
    pub fn changed(&self, resource: &str) -> Vec<Value> {
        let entries = self.after.objects.entries(resource);
        let changed = entries.filter(|(key, stored)| self.before.objects.0.get(*key) != Some(stored));
        changed.map(|(_, stored)| Objects::decode(stored)).collect()
    }
}

/// The object of a built-in workload, or null.
pub fn workload_object(state: &State, workload: &Subject) -> Value {
    let resource = WORKLOADS.iter().find(|(_, kind)| *kind == workload.kind);
    resource
        .and_then(|(resource, _)| state.objects.get(resource, &workload.namespace, &workload.name))
        .unwrap_or_default()
}
