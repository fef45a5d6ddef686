//! Plans a ReplicaSet: the pods to create or delete, and the status. Pure.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::selector::LabelSelector;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use pod_rules::partial::{PartialContainerStatus, PartialPod};
use pod_rules::status;
use pod_rules::view::{ContainerRole, PodView};
use small_code::StableSort;

use crate::framework::controller_ref::{self, OwnershipGroups};
use crate::framework::pod_control::Failure;

/// The most pods created or deleted in one reconcile.
pub(crate) const BURST: usize = 500;
/// How cheap a pod is to delete, relative to others of its set.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const MAX_NAME_LENGTH: usize = 253;
const REPLICA_FAILURE: &str = "ReplicaFailure";
/// Besides one for each replica, so many pods may be rejected by their nodes before replacements are delayed.
const FREE_REJECTIONS: usize = 10;
/// Pods that were created longer ago do not count as rejected.
const REJECTION_WINDOW: SignedDuration = SignedDuration::from_mins(30);
const MAX_REJECTION_BACKOFF_SECONDS: i64 = 60;

/// Groups pods by ownership. Terminal and terminating pods are neither counted, adopted nor released.
pub(crate) fn group_pods(
    set: &ReplicaSet,
    selector: &LabelSelector,
    pods: &[Arc<PartialPod>],
) -> OwnershipGroups<PartialPod> {
    controller_ref::group_by_ownership(&set.metadata, selector, pods.iter().filter(status::is_active))
}

pub(crate) fn count_terminating(
    set: &ReplicaSet,
    selector: &LabelSelector,
    pods: &[Arc<PartialPod>],
) -> usize {
    let terminating = pods.iter().filter(|pod| status::is_deleting(pod) && !status::is_terminal(pod));
    controller_ref::group_by_ownership(&set.metadata, selector, terminating).owned.len()
}

/// The creations or deletions that bring a ReplicaSet to its size.
#[derive(Debug, PartialEq)]
pub(crate) enum Scale {
    Nothing,
    /// Create this many pods.
    Create(usize),
    /// Delete these, in this order.
    Delete(Vec<Arc<PartialPod>>),
}

/// Compares the set's size with its pods. `related` gives the pods of all sets of the same owner: of pods that are
/// otherwise equal, those go first that share their node with most of them.
pub(crate) fn scale(
    set: &ReplicaSet,
    owned: Vec<Arc<PartialPod>>,
    related: impl FnOnce() -> Vec<Arc<PartialPod>>,
    now: Timestamp,
) -> Scale {
    if set.metadata.deletion_timestamp.is_some() {
        return Scale::Nothing;
    }

    let wanted = usize::try_from(replicas(set)).unwrap_or(0);
    match owned.len().cmp(&wanted) {
        Ordering::Equal => Scale::Nothing,
        Ordering::Less => Scale::Create((wanted - owned.len()).min(BURST)),
        Ordering::Greater => {
            let surplus = owned.len() - wanted;
            let related = related();
            let mut pods_per_node: BTreeMap<&str, usize> = BTreeMap::new();
            for pod in related.iter().filter(status::is_active) {
                *pods_per_node.entry(status::node_name(pod)).or_default() += 1;
            }

            let mut victims = deletion_order(owned, &pods_per_node, now);
            victims.truncate(surplus.min(BURST));
            Scale::Delete(victims)
        }
    }
}

/// How long new pods must wait because nodes keep failing the set's pods, as for a forbidden sysctl.
///
/// Upstream has such a backoff only for DaemonSets. Its ReplicaSets create pods as fast as they are rejected, until the store holds
/// thousands (kubernetes/kubernetes#72593).
pub(crate) fn rejection_backoff(
    set: &ReplicaSet,
    pods: &[Arc<PartialPod>],
    now: Timestamp,
) -> Option<SignedDuration> {
    let mut creations = Vec::new();
    for pod in pods {
        let has_reason = pod.status.as_ref().is_some_and(|status| status.reason.is_some());
        if status::phase(pod) == "Failed"
            && has_reason
            && controller_ref::controller_of(&pod.metadata).map(|owner| &owner.uid)
                == set.metadata.uid.as_ref()
            && let Some(Time(created)) = pod.metadata.creation_timestamp
            && now.duration_since(created) < REJECTION_WINDOW
        {
            creations.push(created);
        }
    }

    // The delay doubles with each further round of replacements.
    let replicas = usize::try_from(replicas(set)).unwrap_or(0).max(1);
    let rounds = creations.len().checked_sub(replicas + FREE_REJECTIONS)? / replicas;
    let delay = SignedDuration::from_secs((1_i64 << rounds.min(16)).min(MAX_REJECTION_BACKOFF_SECONDS));

    // The API server's clock may be ahead of this one.
    let elapsed = now.duration_since(creations.into_iter().max()?).abs();
    if elapsed < delay { Some(delay - elapsed) } else { None }
}

pub(crate) fn replicas(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1).max(0)
}

/// Sorts pods into deletion order. `pods_per_node` has the number of related pods on each node.
fn deletion_order(
    mut pods: Vec<Arc<PartialPod>>,
    pods_per_node: &BTreeMap<&str, usize>,
    now: Timestamp,
) -> Vec<Arc<PartialPod>> {
    pods.stable_sort_by_cached_key(|pod| DeletionRank::of(pod, pods_per_node, now));
    pods
}

/// The lower, the sooner a pod is deleted. Fields are in the order of their weight.
/// Upstream's order is that of `ActivePodsWithRanks`.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DeletionRank {
    assigned: bool,
    phase: u8,
    ready: bool,
    cost: i32,
    colocated: Reverse<usize>,
    /// Ages count by their order of magnitude, so that victims spread over pods of about the same age.
    ready_for: Magnitude,
    restarts: Reverse<Restarts>,
    age: Magnitude,
    uid: String,
}

/// A time span by powers of two; `None`, which is not known yet, is youngest.
type Magnitude = Option<u32>;

impl DeletionRank {
    fn of(pod: &PartialPod, pods_per_node: &BTreeMap<&str, usize>, now: Timestamp) -> Self {
        let node = status::node_name(pod);
        let cost = pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(DELETION_COST));
        let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);

        Self {
            assigned: !node.is_empty(),
            phase: phase_rank(pod),
            ready: status::is_ready(pod),
            cost: cost.and_then(|cost| cost.parse().ok()).unwrap_or(0),
            colocated: Reverse(pods_per_node.get(node).copied().unwrap_or(0)),
            ready_for: magnitude(status::ready_since(pod), now),
            restarts: Reverse(Restarts::of(pod)),
            age: magnitude(created, now),
            uid: pod.metadata.uid.clone().unwrap_or_default(),
        }
    }
}

fn magnitude(since: Option<Timestamp>, now: Timestamp) -> Magnitude {
    let nanoseconds = now.duration_since(since?).as_nanos();
    Some(u128::try_from(nanoseconds).ok().and_then(u128::checked_ilog2).map_or(0, |magnitude| magnitude + 1))
}

/// How far a pod has come.
pub(crate) fn phase_rank(pod: &PartialPod) -> u8 {
    match status::phase(pod) {
        "Running" => 2,
        "Unknown" => 1,
        _ => 0,
    }
}

/// The most restarts of any one container. Init containers that have finished say nothing about a pod's health now.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Restarts {
    regular: i32,
    sidecar: i32,
}

impl Restarts {
    pub(crate) fn of(pod: &PartialPod) -> Self {
        let regular = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        Self {
            regular: regular.map(|container| container.restart_count).max().unwrap_or(0),
            sidecar: sidecar_statuses(pod).map(|container| container.restart_count).max().unwrap_or(0),
        }
    }
}

pub(crate) fn sidecar_statuses(pod: &PartialPod) -> impl Iterator<Item = &PartialContainerStatus> {
    let init = pod.status.iter().flat_map(|status| status.init_container_statuses.iter().flatten());
    init.filter(|status| {
        pod.containers()
            .any(|container| container.name == status.name && container.role == ContainerRole::Sidecar)
    })
}

/// A new pod of the set, which `owner` refers to; the server chooses the end of its name.
pub(crate) fn new_pod(set: &ReplicaSet, owner: OwnerReference) -> Pod {
    let template = set.spec.template.clone().unwrap_or_default();
    let from = template.metadata.unwrap_or_default();
    let name = set.metadata.name.as_deref().unwrap_or_default();
    // The ReplicaSet of a Deployment with a long name has no room for the hyphen. The server shortens the prefix anyway.
    let prefix = if name.len() < MAX_NAME_LENGTH { format!("{name}-") } else { name.to_owned() };

    Pod {
        metadata: ObjectMeta {
            generate_name: Some(prefix),
            namespace: set.metadata.namespace.clone(),
            labels: from.labels,
            annotations: from.annotations,
            finalizers: from.finalizers,
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: template.spec,
        status: None,
    }
}

/// The status, from the active pods before this reconcile's writes.
pub(crate) fn status_of(
    set: &ReplicaSet,
    owned: &[Arc<PartialPod>],
    terminating: usize,
    failure: Option<&Failure>,
    now: Timestamp,
) -> ReplicaSetStatus {
    let wait = min_ready_seconds(set);
    let labels = set.spec.template.as_ref().and_then(|template| template.metadata.as_ref()?.labels.as_ref());
    let labeled = |pod: &Arc<PartialPod>| {
        let own = pod.metadata.labels.as_ref();
        labels.into_iter().flatten().all(|(key, value)| own.and_then(|own| own.get(key)) == Some(value))
    };
    let count = |test: &dyn Fn(&Arc<PartialPod>) -> bool| {
        let matching = status_count(owned.iter().filter(|pod| test(pod)).count());
        (matching > 0).then_some(matching)
    };

    ReplicaSetStatus {
        replicas: status_count(owned.len()),
        fully_labeled_replicas: count(&labeled),
        ready_replicas: count(&|pod| status::is_ready(pod)),
        available_replicas: count(&|pod| status::is_available(pod, wait, now)),
        terminating_replicas: Some(status_count(terminating)),
        observed_generation: set.metadata.generation,
        conditions: conditions(set, failure, now),
    }
}

fn status_count(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

fn min_ready_seconds(set: &ReplicaSet) -> i32 {
    set.spec.min_ready_seconds.unwrap_or(0)
}

/// The `ReplicaFailure` condition keeps its first message until a reconcile succeeds.
fn conditions(
    set: &ReplicaSet,
    failure: Option<&Failure>,
    now: Timestamp,
) -> Option<Vec<ReplicaSetCondition>> {
    let mut conditions = set.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let reported = conditions.iter().any(|condition| condition.type_.as_deref() == Some(REPLICA_FAILURE));
    match failure {
        Some(failure) if !reported => conditions.push(ReplicaSetCondition {
            type_: Some(REPLICA_FAILURE.to_owned()),
            status: Some("True".to_owned()),
            reason: Some(failure.reason.to_owned()),
            message: Some(failure.message.clone()),
            last_transition_time: Some(Time(now)),
        }),
        None => conditions.retain(|condition| condition.type_.as_deref() != Some(REPLICA_FAILURE)),
        Some(_) => {}
    }
    (!conditions.is_empty()).then_some(conditions)
}

/// Whether the status needs a write. Zero and absent are equal.
pub(crate) fn status_differs(old: Option<&ReplicaSetStatus>, new: &ReplicaSetStatus) -> bool {
    let numbers = |status: &ReplicaSetStatus| {
        [
            status.replicas,
            status.fully_labeled_replicas.unwrap_or(0),
            status.ready_replicas.unwrap_or(0),
            status.available_replicas.unwrap_or(0),
            status.terminating_replicas.unwrap_or(-1),
        ]
    };

    old.is_none_or(|old| {
        numbers(old) != numbers(new)
            || old.observed_generation != new.observed_generation
            || old.conditions.as_deref().unwrap_or_default() != new.conditions.as_deref().unwrap_or_default()
    })
}

/// Whether a changed status must be written at once: a condition changes, a pod that should stay is no longer
/// available, or the set has reached its size. A rollout acts on these; other states are soon replaced.
pub(crate) fn is_urgent(set: &ReplicaSet, new: &ReplicaSetStatus) -> bool {
    let nothing = ReplicaSetStatus::default();
    let old = set.status.as_ref().unwrap_or(&nothing);
    let wanted = replicas(set);
    let available = |status: &ReplicaSetStatus| status.available_replicas.unwrap_or(0).min(wanted);
    let is_settled = |status: &ReplicaSetStatus| {
        status.replicas == wanted
            && available(status) == wanted
            && status.observed_generation == set.metadata.generation
    };
    let is_empty = wanted == 0 && new.terminating_replicas.unwrap_or(0) == 0;

    old.conditions.as_deref().unwrap_or_default() != new.conditions.as_deref().unwrap_or_default()
        || available(new) < available(old)
        || (is_settled(new) && (!is_settled(old) || is_empty))
}

/// Whether an update of a pod can change its set's size or status. Most of a starting pod's updates cannot.
pub(crate) fn pod_change_matters(old: &PartialPod, new: &PartialPod) -> bool {
    let counted = |pod: &PartialPod| {
        (status::is_deleting(pod), status::is_terminal(pod), status::is_ready(pod), status::ready_since(pod))
    };
    counted(old) != counted(new)
}

/// How long until the next pod that is ready becomes available; `None` when none is on its way.
pub(crate) fn until_available(
    set: &ReplicaSet,
    owned: &[Arc<PartialPod>],
    now: Timestamp,
) -> Option<SignedDuration> {
    let wait = min_ready_seconds(set);
    let times = owned.iter().filter_map(|pod| status::available_at(pod, wait));
    times.filter(|at| *at > now).min().map(|at| at.duration_since(now))
}
