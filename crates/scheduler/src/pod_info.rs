//! A pod's requests and constraints, computed once per pod instead of once per node.

use std::sync::Arc;

use component::ObjectKey;
use jiff::Timestamp;
use pod_rules::partial::PartialPod;
use pod_rules::ports::{HostPort, host_ports};
use pod_rules::resources::{self, Resources};
use pod_rules::{affinity, resource_claims, status, taints, volumes};

use crate::constraints::{PodConstraints, PodIdentity, Spread};
use crate::images;
use crate::profile::{Plugin, Profile};

/// A PVC that a pod uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PvcReference {
    /// The PVC's namespace and name.
    pub key: ObjectKey,
    /// Whether it belongs to a generic ephemeral volume.
    pub ephemeral: bool,
}

fn claims(pod: &PartialPod) -> Vec<PvcReference> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let claim = |used: volumes::PvcUse| PvcReference {
        key: ObjectKey::new(namespace, used.claim),
        ephemeral: used.ephemeral,
    };
    volumes::uses(pod).into_iter().map(claim).collect()
}

/// The requests and constraints of a pod, pending or scheduled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodInfo {
    /// Resource requests.
    pub requests: Resources,
    /// Millicores used for scoring, with a default for containers without a request.
    pub counted_cpu: i64,
    /// Bytes of memory used for scoring, with the same kind of default.
    pub counted_memory: i64,
    /// Host ports.
    pub ports: Vec<HostPort>,
    /// Priority.
    pub priority: i32,
    /// Creation time.
    pub created: Option<Timestamp>,
    /// PVCs.
    pub claims: Vec<PvcReference>,
    /// The fields that other pods' selectors match.
    pub identity: Arc<PodIdentity>,
    /// Inter-pod affinity and topology spread constraints.
    pub constraints: Option<Arc<PodConstraints>>,
}

impl PodInfo {
    /// Computes it from a pod.
    pub fn of(pod: &PartialPod) -> PodInfo {
        let counted = resources::nonzero_requests(pod);
        let identity = PodIdentity::of(pod);
        PodInfo {
            requests: resources::requests(pod),
            counted_cpu: counted.milli_cpu,
            counted_memory: counted.memory,
            ports: host_ports(pod),
            priority: pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0),
            created: pod.metadata.creation_timestamp.as_ref().map(|time| time.0),
            claims: claims(pod),
            constraints: PodConstraints::of(pod, &identity),
            identity: Arc::new(identity),
        }
    }
}

/// Whether an update of a pod may matter to the scheduler. Most updates of a bound pod's status do not.
pub fn update_matters(old: &PartialPod, new: &PartialPod) -> bool {
    fn identity(pod: &PartialPod) -> impl PartialEq {
        let metadata = &pod.metadata;
        let ending = (status::is_deleting(pod), status::is_terminal(pod));
        (&metadata.uid, &metadata.labels, &metadata.owner_references, ending)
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
    pub usage: PodInfo,
    /// The only nodes that can match, if the pod names them.
    pub named: Option<Vec<String>>,
    /// Whether it has a node selector or node affinity.
    pub selective: bool,
    /// Whether it has preferred node affinity.
    pub preferring: bool,
    /// Whether it has ResourceClaims, and its profile allocates them.
    pub claims_devices: bool,
    /// Its images.
    pub images: Vec<String>,
}

impl PendingPod {
    /// Prepares a pod for scheduling.
    pub fn of(pod: Arc<PartialPod>, profile: Arc<Profile>) -> PendingPod {
        let named = affinity::named_nodes(&pod);
        let named = named.map(|names| names.into_iter().map(str::to_owned).collect());
        let spec = pod.spec.as_ref();
        let selective = spec.is_some_and(|spec| {
            spec.node_selector.as_ref().is_some_and(|selector| !selector.is_empty())
                || spec.affinity.as_ref().is_some_and(|affinity| affinity.node_affinity.is_some())
        });
        let preferring = affinity::has_preference(&pod);
        let claims = spec.and_then(|spec| spec.resource_claims.as_deref()).unwrap_or_default();
        let claims_devices = !claims.is_empty() && profile.has_filter(Plugin::DynamicResources);
        let images = images::of(&pod);
        PendingPod {
            usage: PodInfo::of(&pod),
            named,
            selective,
            preferring,
            claims_devices,
            images,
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
        let constraints = self.usage.constraints.as_deref();
        constraints.is_some_and(|constraints| {
            !(constraints.affinity_terms.is_empty() && constraints.anti_affinity.is_empty())
        }) || !self.spreads().0.is_empty()
    }

    /// Its hard and soft spread constraints. A pod that has none but has a controller gets the profile's defaults.
    pub fn spreads(&self) -> (&[Spread], &[Spread]) {
        match self.usage.constraints.as_deref() {
            Some(own) if !(own.spread.is_empty() && own.soft_spread.is_empty()) => {
                (&own.spread, &own.soft_spread)
            }
            _ if self.usage.identity.owner.is_empty() => (&[], &[]),
            _ => (&self.profile.spread, &self.profile.soft_spread),
        }
    }

    /// The topology keys of its constraints.
    pub fn topologies(&self) -> Vec<&str> {
        let (hard, soft) = self.spreads();
        let terms = self.usage.constraints.iter().flat_map(|own| own.terms());
        let spreads = hard.iter().chain(soft).map(|spread| spread.topology.as_str());
        terms.map(|term| term.topology.as_str()).chain(spreads).collect()
    }

    /// `status.nominatedNodeName`, which preemption sets.
    pub fn nominated(&self) -> Option<&str> {
        let node = self.pod.status.as_ref()?.nominated_node_name.as_deref()?;
        Some(node).filter(|node| !node.is_empty())
    }

    /// Whether an update of the pod changes how it is scheduled.
    pub fn differs(&self, later: &PartialPod) -> bool {
        self.pod.spec != later.spec
            || self.pod.metadata.labels != later.metadata.labels
            || !resource_claims::references(&self.pod).eq(resource_claims::references(later))
    }

    /// The number of `PreferNoSchedule` taints that the pod does not tolerate.
    pub fn soft_taints(&self, found: &[k8s_openapi::api::core::v1::Taint]) -> i64 {
        let untolerated = found.iter().filter(|taint| {
            taint.effect == taints::PREFER_NO_SCHEDULE
                && !taints::tolerations(&self.pod)
                    .iter()
                    .any(|toleration| taints::tolerates(toleration, taint))
        });
        i64::try_from(untolerated.count()).unwrap_or(i64::MAX)
    }
}
