//! Profiles: by which rules pods get their nodes that ask for a scheduler of this name. What a file may say about them is in
//! [`config`].
//!
//! Source: the API's documentation of `KubeSchedulerProfile`, KEP 1451. Deliberately absent: plugins that are not in this
//! binary, and extenders.

pub mod config;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeAffinity};
use pod_rules::affinity;
use serde::Deserialize;

use crate::relations::Spread;

/// The name by which pods ask for this scheduler if they do not say another.
pub const NAME: &str = "default-scheduler";
/// The highest score that one plugin gives a node.
pub const POINTS: i64 = 100;

/// Parts of a decision that have a name upstream. Those that only say no, or only give points, are in one list with those that do
/// both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[allow(missing_docs)] // The names say it.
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
}

/// Those that say no to nodes.
const FILTERS: [Plugin; 13] = [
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
];

/// Those that give nodes points, and what these weigh.
const SCORES: [(Plugin, i64); 8] = [
    (Plugin::TaintToleration, 3),
    (Plugin::NodeAffinity, 2),
    (Plugin::PodTopologySpread, 2),
    (Plugin::InterPodAffinity, 2),
    (Plugin::DynamicResources, 2),
    (Plugin::NodeResourcesFit, 1),
    (Plugin::NodeResourcesBalancedAllocation, 1),
    (Plugin::ImageLocality, 1),
];

/// A resource and what it weighs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Weighted {
    /// Its name.
    pub resource: String,
    /// 1 to 100.
    pub weight: i64,
}

/// Which nodes have the best room.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Strategy {
    /// The emptiest.
    LeastAllocated,
    /// The fullest.
    MostAllocated,
    /// Points (0 to 100) by how much is used, in percent; straight lines between.
    Ratio(Vec<(i64, i64)>),
}

/// One profile.
#[derive(Debug)]
pub struct Profile {
    /// By which pods ask for it.
    pub name: String,
    /// A bit for each filter that is asked.
    filters: u32,
    weights: BTreeMap<Plugin, i64>,
    /// Whether pods of lower priority make room.
    pub preempts: bool,
    /// How much of nodes is to be used.
    pub strategy: Strategy,
    /// Of which resources.
    pub resources: Vec<Weighted>,
    /// The resources of which equal parts are to be used.
    pub balanced: Vec<String>,
    /// Resources that nodes need not have, though pods ask for them; `example.com/*` for all of a group.
    ignored: BTreeSet<String>,
    /// How pods must be spread that do not say it themselves.
    pub spread: Vec<Spread>,
    /// How they would best be.
    pub even: Vec<Spread>,
    /// How much a pod attracts others that it must be near to.
    pub hard_affinity: i64,
    /// Whether it does not count what pods on nodes would like.
    pub ignores_likes: bool,
    /// What holds for all pods, beside what they say.
    pub added_affinity: Option<NodeAffinity>,
    /// Nodes on which room is looked for by preemption: this part of them in percent, and no fewer than that.
    pub candidates: (usize, usize),
    /// How long volumes may take to be made.
    pub volume_patience: Duration,
}

impl Profile {
    /// Upstream's rules, under a name.
    pub fn new(name: &str) -> Profile {
        let resource = |name: &str| Weighted { resource: name.to_owned(), weight: 1 };
        let even = [("kubernetes.io/hostname", 3), ("topology.kubernetes.io/zone", 5)];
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
            even: even.into_iter().map(|(topology, skew)| Spread::of_siblings(topology, skew)).collect(),
            hard_affinity: 1,
            ignores_likes: false,
            added_affinity: None,
            candidates: (10, 100),
            volume_patience: Duration::from_secs(600),
        }
    }

    /// Whether a filter is asked.
    pub fn asks(&self, filter: Plugin) -> bool {
        self.filters & bit(filter) != 0
    }

    /// What the points of a plugin weigh; 0 if nobody asks for them.
    pub fn weight(&self, plugin: Plugin) -> i64 {
        self.weights.get(&plugin).copied().unwrap_or(0)
    }

    /// Whether a node need not have a resource that a pod asks for.
    pub fn ignores(&self, resource: &str) -> bool {
        let group = || resource.split_once('/').map(|(group, _)| format!("{group}/*"));
        !self.ignored.is_empty()
            && (self.ignored.contains(resource) || group().is_some_and(|group| self.ignored.contains(&group)))
    }

    /// Whether a node is one that pods of this profile may run on.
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
    /// The one that pods ask for by this name; an empty one is the default's.
    pub fn get(&self, name: &str) -> Option<&Arc<Profile>> {
        self.0.get(if name.is_empty() { NAME } else { name })
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Profile>> {
        self.0.values()
    }
}
