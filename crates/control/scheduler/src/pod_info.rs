//! A pod's requests and constraints, computed once per pod instead of once per node.

use std::sync::Arc;

use api_client::ObjectKey;
use jiff::Timestamp;
use pod_rules::partial::PartialPod;
use pod_rules::ports::{HostPort, host_ports};
use pod_rules::resources::{self, Resources};
use pod_rules::{affinity, declared_features, resource_claims, status, taints, volumes};

use crate::constraints::{PodConstraints, PodIdentity, Spread};
use crate::images;
use crate::inline_disks::InlineDisk;
use crate::profile::{Plugin, Profile};

/// The reason of a victim's `DisruptionTarget` condition.
pub(crate) const PREEMPTION_REASON: &str = "PreemptionByScheduler";

/// A PVC that a pod uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PvcReference {
    /// The PVC's namespace and name.
    pub key: ObjectKey,
    /// Whether it belongs to a generic ephemeral volume.
    pub ephemeral: bool,
}

fn pvc_references(pod: &PartialPod) -> Vec<PvcReference> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let claim = |used: volumes::PvcUse| PvcReference {
        key: ObjectKey::new(namespace, used.claim),
        ephemeral: used.ephemeral,
    };
    volumes::pvcs_of(pod).into_iter().map(claim).collect()
}

/// The requests and constraints of a pod, pending or scheduled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodInfo {
    /// Resource requests.
    pub requests: Resources,
    /// Millicores used for scoring, with a default for containers without a request.
    pub nonzero_cpu: i64,
    /// Bytes of memory used for scoring, with the same kind of default.
    pub nonzero_memory: i64,
    /// Host ports.
    pub ports: Vec<HostPort>,
    /// Priority.
    pub priority: i32,
    /// Creation time.
    pub created: Option<Timestamp>,
    /// `status.startTime`.
    pub started: Option<Timestamp>,
    /// Whether it is terminating because a scheduler preempted it.
    pub is_preempted: bool,
    /// PVCs.
    pub claims: Vec<PvcReference>,
    /// The network disks that it mounts without a PVC.
    pub disks: Box<[InlineDisk]>,
    /// The fields that other pods' selectors match.
    pub identity: Arc<PodIdentity>,
    /// Inter-pod affinity and topology spread constraints.
    pub constraints: Option<Arc<PodConstraints>>,
}

impl PodInfo {
    /// Computes it from a pod.
    pub fn of(pod: &PartialPod) -> PodInfo {
        let nonzero = resources::nonzero_requests(pod);
        let identity = PodIdentity::of(pod);

        PodInfo {
            requests: resources::requests(pod),
            nonzero_cpu: nonzero.milli_cpu,
            nonzero_memory: nonzero.memory,
            ports: host_ports(pod),
            priority: pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0),
            created: pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
            started: start_time(pod),
            is_preempted: is_preempted(pod),
            claims: pvc_references(pod),
            disks: InlineDisk::all_of(pod),
            constraints: PodConstraints::of(pod, &identity),
            identity: Arc::new(identity),
        }
    }

    /// Whether the pod requests less of any resource than it did before.
    pub(crate) fn has_shrunk_from(&self, before: &PodInfo) -> bool {
        let mut larger = self.requests.clone();
        larger.raise_to(&before.requests);
        larger != self.requests
    }
}

fn start_time(pod: &PartialPod) -> Option<Timestamp> {
    Some(pod.status.as_ref()?.start_time.as_ref()?.0)
}

fn is_preempted(pod: &PartialPod) -> bool {
    status::is_deleting(pod)
        && status::condition(pod, "DisruptionTarget").is_some_and(|target| {
            target.status == "True" && target.reason.as_deref() == Some(PREEMPTION_REASON)
        })
}

/// The only nodes that the pod's required node affinity can match, if it names them.
fn named_nodes(pod: &PartialPod) -> Option<Vec<String>> {
    let names = affinity::named_nodes(pod)?;
    let node_affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms =
        &node_affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;

    // A term that requires two different names matches neither.
    let is_possible = |name: &String| {
        terms.iter().any(|term| {
            let mut required = term.match_fields.iter().flatten().filter(|field| field.operator == "In");
            required.all(|field| field.values.iter().flatten().any(|value| value == name))
        })
    };
    Some(names.into_iter().map(str::to_owned).filter(is_possible).collect())
}

fn required_features(pod: &PartialPod) -> Vec<&'static str> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut rules =
        containers.flat_map(|container| container.restart_policy_rules.as_deref().unwrap_or_default());
    if rules.any(|rule| rule.action == "RestartAllContainers") {
        vec![declared_features::RESTART_ALL_CONTAINERS]
    } else {
        Vec::new()
    }
}

/// Whether an update of a pod may matter to the scheduler. Most updates of a bound pod's status do not.
pub fn update_matters(old: &PartialPod, new: &PartialPod) -> bool {
    fn identity(pod: &PartialPod) -> impl PartialEq {
        let metadata = &pod.metadata;
        let ending = (status::is_deleting(pod), status::is_terminal(pod), is_preempted(pod));
        (&metadata.uid, &metadata.labels, &metadata.owner_references, start_time(pod), ending)
    }

    status::node_name(new).is_empty()
        || identity(old) != identity(new)
        || old.spec != new.spec
        || resources::requests(old) != resources::requests(new)
        || resources::nonzero_requests(old) != resources::nonzero_requests(new)
}

/// A pod that waits to be scheduled.
#[derive(Clone, Debug)]
pub struct PendingPod {
    /// The pod as it was last seen.
    pub pod: Arc<PartialPod>,
    /// Its scheduler profile.
    pub profile: Arc<Profile>,
    /// Its requests and constraints.
    pub info: PodInfo,
    /// The only nodes that can match, if the pod names them.
    pub node_names: Option<Vec<String>>,
    /// Whether it has a node selector or node affinity.
    pub has_node_constraints: bool,
    /// Whether it has preferred node affinity.
    pub has_node_preference: bool,
    /// Whether it has ResourceClaims, and its profile allocates them.
    pub claims_devices: bool,
    /// The features that its node must declare.
    pub required_features: Vec<&'static str>,
    /// Its images.
    pub images: Vec<String>,
}

impl PendingPod {
    /// Prepares a pod for scheduling.
    pub fn of(pod: Arc<PartialPod>, profile: Arc<Profile>) -> PendingPod {
        let spec = pod.spec.as_ref();
        let has_node_constraints = spec.is_some_and(|spec| {
            spec.node_selector.as_ref().is_some_and(|selector| !selector.is_empty())
                || spec.affinity.as_ref().is_some_and(|affinity| affinity.node_affinity.is_some())
        });
        let has_claims = resource_claims::references(&pod).next().is_some();

        PendingPod {
            info: PodInfo::of(&pod),
            node_names: named_nodes(&pod),
            has_node_constraints,
            has_node_preference: affinity::has_preference(&pod),
            claims_devices: has_claims && profile.has_filter(Plugin::DynamicResources),
            required_features: required_features(&pod),
            images: images::of(&pod),
            profile,
            pod,
        }
    }

    /// The pod's UID.
    pub fn uid(&self) -> &str {
        self.pod.metadata.uid.as_deref().unwrap_or("")
    }

    /// Whether it has required inter-pod affinity, anti-affinity or spread constraints.
    pub fn is_relational(&self) -> bool {
        let constraints = self.info.constraints.as_deref();
        let has_required_terms =
            constraints.is_some_and(|own| !own.affinity_terms.is_empty() || !own.anti_affinity.is_empty());
        has_required_terms || !self.hard_spreads().is_empty()
    }

    /// Its constraints, if they include topology spread. Any such constraint replaces all of the profile's defaults.
    fn own_spreads(&self) -> Option<&PodConstraints> {
        let constraints = self.info.constraints.as_deref();
        constraints.filter(|own| !(own.spread.is_empty() && own.soft_spread.is_empty()))
    }

    /// Its `DoNotSchedule` spread constraints.
    pub fn hard_spreads(&self) -> &[Spread] {
        self.own_spreads().map_or(&self.profile.spread, |own| &own.spread)
    }

    /// Its `ScheduleAnyway` spread constraints.
    pub fn soft_spreads(&self) -> &[Spread] {
        self.own_spreads().map_or(&self.profile.soft_spread, |own| &own.soft_spread)
    }

    /// The topology keys of its constraints.
    pub fn topology_keys(&self) -> Vec<&str> {
        let terms = self.info.constraints.iter().flat_map(|own| own.terms());
        let spreads =
            self.hard_spreads().iter().chain(self.soft_spreads()).map(|spread| spread.topology.as_str());
        terms.map(|term| term.topology.as_str()).chain(spreads).collect()
    }

    /// `status.nominatedNodeName`, which preemption and slow bindings set.
    pub fn nominated_node(&self) -> Option<&str> {
        let node = self.pod.status.as_ref()?.nominated_node_name.as_deref()?;
        Some(node).filter(|node| !node.is_empty())
    }

    /// Whether an update of the pod changes how it is scheduled.
    pub fn is_changed_by(&self, later: &PartialPod) -> bool {
        self.pod.spec != later.spec
            || self.pod.metadata.labels != later.metadata.labels
            || !resource_claims::references(&self.pod).eq(resource_claims::references(later))
    }

    /// The number of `PreferNoSchedule` taints that the pod does not tolerate.
    pub fn soft_taints(&self, node_taints: &[k8s_openapi::api::core::v1::Taint]) -> i64 {
        let tolerations = taints::tolerations(&self.pod);
        let soft = node_taints.iter().filter(|taint| taint.effect == taints::PREFER_NO_SCHEDULE);
        let untolerated =
            soft.filter(|taint| !tolerations.iter().any(|toleration| taints::tolerates(toleration, taint)));
        i64::try_from(untolerated.count()).unwrap_or(i64::MAX)
    }
}
