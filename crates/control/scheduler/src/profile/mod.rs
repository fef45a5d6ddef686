//! Scheduler profiles: the plugins and arguments used for pods with a given `schedulerName`. [`config`] parses them.
//!
//! Source: the API's documentation of `KubeSchedulerProfile`, KEP 1451. Out-of-tree plugins and extenders are not
//! supported.

pub mod config;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeAffinity};
use pod_rules::{affinity, resources};
use serde::Deserialize;

use crate::constraints::Spread;

/// The default `schedulerName`.
pub const NAME: &str = "default-scheduler";
/// The highest score that one plugin gives a node.
pub const MAX_SCORE: i64 = 100;

/// Upstream's in-tree plugins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[allow(missing_docs)] // The names are self-explanatory.
pub enum Plugin {
    SchedulingGates,
    PrioritySort,
    NodeUnschedulable,
    NodeName,
    TaintToleration,
    NodeAffinity,
    NodePorts,
    NodeResourcesFit,
    VolumeRestrictions,
    NodeVolumeLimits,
    VolumeBinding,
    VolumeZone,
    PodTopologySpread,
    InterPodAffinity,
    DynamicResources,
    DefaultPreemption,
    NodeResourcesBalancedAllocation,
    ImageLocality,
    DefaultBinder,
    NodeDeclaredFeatures,
}

/// The filter plugins.
const FILTERS: [Plugin; 14] = [
    Plugin::NodeUnschedulable,
    Plugin::NodeName,
    Plugin::TaintToleration,
    Plugin::NodeAffinity,
    Plugin::NodePorts,
    Plugin::NodeResourcesFit,
    Plugin::VolumeRestrictions,
    Plugin::NodeVolumeLimits,
    Plugin::VolumeBinding,
    Plugin::VolumeZone,
    Plugin::PodTopologySpread,
    Plugin::InterPodAffinity,
    Plugin::DynamicResources,
    Plugin::NodeDeclaredFeatures,
];

/// The score plugins, with their default weights.
const SCORES: [(Plugin, i64); 9] = [
    (Plugin::TaintToleration, 3),
    (Plugin::NodeAffinity, 2),
    (Plugin::PodTopologySpread, 2),
    (Plugin::InterPodAffinity, 2),
    (Plugin::DynamicResources, 2),
    (Plugin::NodeResourcesFit, 1),
    (Plugin::NodeResourcesBalancedAllocation, 1),
    (Plugin::ImageLocality, 1),
    (Plugin::VolumeBinding, 1),
];

/// A resource and its weight in scoring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weighted {
    /// Its name.
    pub resource: String,
    /// 1 to 100.
    pub weight: i64,
}

/// The scoring strategy of NodeResourcesFit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// Prefer the emptiest node.
    LeastAllocated,
    /// Prefer the fullest node.
    MostAllocated,
    /// `RequestedToCapacityRatio`: (utilization in percent, score from 0 to 100), interpolated linearly.
    Ratio(Vec<(i64, i64)>),
}

/// One profile.
#[derive(Debug)]
pub struct Profile {
    /// `schedulerName`.
    pub name: String,
    /// One bit per enabled filter.
    filters: u32,
    weights: BTreeMap<Plugin, i64>,
    /// Whether preemption is enabled.
    pub preempts: bool,
    /// The resource scoring strategy.
    pub strategy: Strategy,
    /// The resources that it scores.
    pub resources: Vec<Weighted>,
    /// The resources of NodeResourcesBalancedAllocation.
    pub balanced: Vec<String>,
    /// Resources that the filter ignores; `example.com/*` is a whole group.
    ignored: BTreeSet<String>,
    /// The default hard spread constraints.
    pub spread: Vec<Spread>,
    /// The default soft spread constraints.
    pub soft_spread: Vec<Spread>,
    /// `hardPodAffinityWeight`.
    pub hard_affinity_weight: i64,
    /// `ignorePreferredTermsOfExistingPods`.
    pub ignores_preferred: bool,
    /// `addedAffinity`: node affinity for all pods of the profile.
    pub added_affinity: Option<NodeAffinity>,
    /// `minCandidateNodesPercentage` of preemption.
    pub min_candidate_percentage: usize,
    /// `minCandidateNodesAbsolute` of preemption.
    pub min_candidates: usize,
    /// `percentageOfNodesToScore`; 0 if the scheduler chooses.
    pub percentage_to_score: usize,
    /// `bindTimeoutSeconds` of VolumeBinding.
    pub bind_timeout: Duration,
    /// `shape` of VolumeBinding, in the form of [`Strategy::Ratio`].
    pub storage_shape: Vec<(i64, i64)>,
}

impl Profile {
    /// Upstream's default profile with this name.
    pub fn new(name: &str) -> Profile {
        let resource = |name: &str| Weighted { resource: name.to_owned(), weight: 1 };
        let soft_spread = [("kubernetes.io/hostname", 3), ("topology.kubernetes.io/zone", 5)];

        Profile {
            name: name.to_owned(),
            filters: FILTERS.iter().fold(0, |all, filter| all | bit(*filter)),
            weights: SCORES.into(),
            preempts: true,
            strategy: Strategy::LeastAllocated,
            resources: vec![resource("cpu"), resource("memory")],
            balanced: vec!["cpu".to_owned(), "memory".to_owned()],
            ignored: BTreeSet::new(),
            spread: Vec::new(),
            soft_spread: soft_spread
                .into_iter()
                .map(|(topology, skew)| Spread::system_default(topology, skew))
                .collect(),
            hard_affinity_weight: 1,
            ignores_preferred: false,
            added_affinity: None,
            min_candidate_percentage: 10,
            min_candidates: 100,
            percentage_to_score: 0,
            bind_timeout: Duration::from_secs(600),
            storage_shape: vec![(0, MAX_SCORE), (100, 0)],
        }
    }

    /// Whether a filter is enabled.
    pub fn has_filter(&self, filter: Plugin) -> bool {
        self.filters & bit(filter) != 0
    }

    /// The weight of a score plugin; 0 if it is disabled.
    pub fn weight(&self, plugin: Plugin) -> i64 {
        self.weights.get(&plugin).copied().unwrap_or(0)
    }

    /// Whether the filter ignores a resource. Only extended resources can be ignored, not huge pages.
    pub fn ignores(&self, resource: &str) -> bool {
        if self.ignored.is_empty() || !resources::is_extended(resource) {
            return false;
        }

        self.ignored.contains(resource)
            || resource.split_once('/').is_some_and(|(group, _)| self.ignored.contains(&format!("{group}/*")))
    }

    /// Whether a node matches the required part of `addedAffinity`.
    pub fn allows(&self, node: &Node) -> bool {
        let added = self.added_affinity.as_ref();
        let required =
            added.and_then(|added| added.required_during_scheduling_ignored_during_execution.as_ref());
        required.is_none_or(|required| affinity::matches_selector(required, node))
    }
}

fn bit(plugin: Plugin) -> u32 {
    1 << plugin as u32
}

/// All profiles by name.
#[derive(Clone, Debug)]
pub struct Profiles(BTreeMap<String, Arc<Profile>>);

impl Default for Profiles {
    fn default() -> Self {
        Self([(NAME.to_owned(), Arc::new(Profile::new(NAME)))].into())
    }
}

impl Profiles {
    /// The profile for a `schedulerName`; empty means the default.
    pub fn get(&self, name: &str) -> Option<&Arc<Profile>> {
        self.0.get(if name.is_empty() { NAME } else { name })
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Profile>> {
        self.0.values()
    }
}
