//! How long new pods take to become ready, going by the existing pods of their workload.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use pod_rules::partial::PartialPod;
use small_code::StableSort;

use crate::finding::Subject;
use crate::pods::REVISION_LABELS;
use crate::state::State;

/// For a workload without ready pods.
pub const DEFAULT: Duration = Duration::from_secs(10);
/// Timestamps have whole seconds, so a quick start shows as none.
const SHORTEST: Duration = Duration::from_secs(1);
/// A pod that became ready later than this has probably failed its probe in between.
const LONGEST: Duration = Duration::from_secs(1800);

#[derive(Debug, Default)]
pub struct StartTimes {
    workloads: BTreeMap<Subject, History>,
    /// The UIDs of the pods that were on a node when the cluster was copied.
    existing: BTreeSet<String>,
}

#[derive(Debug, Default)]
struct History {
    /// Sorted.
    samples: Vec<Duration>,
    /// The versions of the template that have a pod on a working node, and those that have a ready one.
    tried: BTreeSet<String>,
    working: BTreeSet<String>,
}

impl StartTimes {
    pub fn learn(state: &State) -> StartTimes {
        let mut times = StartTimes::default();
        for pod in state.pods.values().filter(|pod| !pod.node.is_empty()) {
            times.existing.insert(pod.uid.clone());
            if !state.is_running(pod) {
                continue;
            }

            let history = times.workloads.entry(pod.workload.clone()).or_default();
            history.samples.extend(pod.start_time.filter(|time| *time <= LONGEST));
            history.tried.insert(pod.revision.clone());
            if pod.is_ready {
                history.working.insert(pod.revision.clone());
            }
        }

        for history in times.workloads.values_mut() {
            history.samples.stable_sort();
        }
        times
    }

    /// For a copy in which all pods start again. Only those that are ready today become ready.
    pub fn for_restart(today: &State) -> StartTimes {
        let mut times = StartTimes::learn(today);
        for pod in today.pods.values().filter(|pod| pod.is_ready) {
            times.existing.remove(&pod.uid);
        }
        times
    }

    /// The median for a workload that has ready pods.
    pub fn known(&self, workload: &Subject) -> Option<Duration> {
        let samples = &self.workloads.get(workload)?.samples;
        samples.get(samples.len() / 2).map(|median| SHORTEST.max(*median))
    }

    /// Whether this version of the workload has pods, and none of them is ready.
    pub fn is_broken(&self, workload: &Subject, revision: &str) -> bool {
        self.workloads
            .get(workload)
            .is_some_and(|history| history.tried.contains(revision) && !history.working.contains(revision))
    }

    /// `None` if the pod's status stays as it is.
    pub fn of_pod(&self, pod: &PartialPod) -> Option<Duration> {
        let metadata = &pod.metadata;
        if self.existing.contains(metadata.uid.as_deref()?) {
            return None;
        }
        let Some(owner) =
            metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
        else {
            return Some(DEFAULT);
        };

        // The ReplicaSet of a rollout is new, but is named after its Deployment.
        let namespace = metadata.namespace.as_deref()?;
        let revision = REVISION_LABELS.iter().find_map(|label| metadata.labels.as_ref()?.get(*label));
        let revision = revision.map_or("", String::as_str);
        let mut workload = Subject::new(&owner.kind, namespace, &owner.name);
        if !self.workloads.contains_key(&workload)
            && let Some(deployment) = owner.name.strip_suffix(&format!("-{revision}"))
        {
            workload = Subject::new("Deployment", namespace, deployment);
        }

        if self.is_broken(&workload, revision) {
            return None;
        }
        Some(self.known(&workload).unwrap_or(DEFAULT))
    }
}
