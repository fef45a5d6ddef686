//! Computes the status of a PodDisruptionBudget: healthy, desired and disruptable pods. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use pod_rules::partial::PartialPod;
use pod_rules::status;

/// An evicted pod whose deletion is not observed within this time counts as healthy again.
const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);
const ALLOWED: &str = "DisruptionAllowed";

/// The scale of a pod's controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OwnerScale {
    /// The pod has no controller.
    Unmanaged,
    /// Its controller does not exist.
    Missing,
    Unreadable(SyncFailure),
    /// Pods with the same `uid` share these replicas.
    Known {
        uid: String,
        replicas: i32,
    },
}

/// Why the status of a PDB could not be computed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SyncFailure {
    #[error("{0}")]
    Selector(String),
    #[error("found no controllers for pod {0:?}")]
    NoController(String),
    #[error("{0} does not implement the scale subresource")]
    NoScale(String),
    #[error("{0}")]
    Lookup(String),
    #[error("timed out reading the scale of {kind} {name:?}")]
    Timeout { kind: String, name: String },
    #[error("invalid value for IntOrString: {0:?}")]
    InvalidPercentage(String),
}

/// A pod that the PDB selects.
#[derive(Clone, Debug)]
pub(crate) struct SelectedPod {
    pub pod: Arc<PartialPod>,
    pub owner_scale: OwnerScale,
}

/// The result of one reconcile.
#[derive(Debug, PartialEq)]
pub(crate) struct Plan {
    pub status: PodDisruptionBudgetStatus,
    /// When the next unobserved eviction times out.
    pub recheck: Option<Timestamp>,
    /// Whether some pods have no controller although the PDB depends on the scale.
    pub unmanaged: bool,
    /// Pods that were to be deleted and were not.
    pub not_deleted: Vec<Arc<PartialPod>>,
    /// Why no disruption is allowed.
    pub failure: Option<SyncFailure>,
}

/// Whether the PDB is relative to the number of pods that should exist, rather than to those that do.
pub(crate) fn depends_on_scale(budget: &PodDisruptionBudget) -> bool {
    budget.spec.as_ref().is_some_and(|spec| {
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
    })
}

/// Evaluates a PDB against its pods.
pub(crate) fn plan(budget: &PodDisruptionBudget, pods: &[SelectedPod], now: Timestamp) -> Plan {
    let counts = match required_counts(budget, pods) {
        Ok(counts) => counts,
        Err(failure) => return fail_safe(budget, failure, now),
    };

    let Evictions { pending, recheck, not_deleted } = unobserved_evictions(budget, pods, now);
    let healthy_pods = pods.iter().map(|selected| &selected.pod).filter(|pod| {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        !status::is_deleting(pod) && !pending.contains_key(name) && status::is_ready(pod)
    });
    let healthy = saturating_count(healthy_pods.count());

    // A PDB that expects no pods yet must be safe when its first pods appear (upstream's `updatePdbStatus`).
    let spare = healthy.saturating_sub(counts.desired_healthy);
    let allowed = if counts.expected <= 0 { 0 } else { spare.max(0) };

    let condition = Condition {
        type_: ALLOWED.to_owned(),
        status: if allowed > 0 { "True" } else { "False" }.to_owned(),
        reason: if allowed > 0 { "SufficientPods" } else { "InsufficientPods" }.to_owned(),
        message: String::new(),
        observed_generation: budget.metadata.generation,
        last_transition_time: Time(now),
    };
    let status = PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(counts.desired_healthy),
        expected_pods: Some(counts.expected),
        disruptions_allowed: Some(allowed),
        disrupted_pods: (!pending.is_empty()).then_some(pending),
        observed_generation: budget.metadata.generation,
        conditions: Some(conditions_with(budget, condition)),
    };

    let has_unmanaged = pods.iter().any(|selected| selected.owner_scale == OwnerScale::Unmanaged);
    Plan { status, recheck, unmanaged: has_unmanaged && depends_on_scale(budget), not_deleted, failure: None }
}

/// The previous status with no disruptions allowed. Its counts are not those of a new spec, so `observedGeneration`
/// stays too.
pub(crate) fn fail_safe(budget: &PodDisruptionBudget, failure: SyncFailure, now: Timestamp) -> Plan {
    let mut status = budget.status.clone().unwrap_or_default();
    let condition = Condition {
        type_: ALLOWED.to_owned(),
        status: "False".to_owned(),
        reason: "SyncFailed".to_owned(),
        message: failure.to_string(),
        observed_generation: status.observed_generation,
        last_transition_time: Time(now),
    };

    status.disruptions_allowed = Some(0);
    status.conditions = Some(conditions_with(budget, condition));
    Plan { status, recheck: None, unmanaged: false, not_deleted: Vec::new(), failure: Some(failure) }
}

struct RequiredCounts {
    expected: i32,
    desired_healthy: i32,
}

fn required_counts(
    budget: &PodDisruptionBudget,
    pods: &[SelectedPod],
) -> Result<RequiredCounts, SyncFailure> {
    let spec = budget.spec.clone().unwrap_or_default();
    match (spec.max_unavailable, spec.min_available) {
        (Some(max_unavailable), _) => {
            let expected = total_scale(pods)?;
            let max_unavailable = resolve_rounding_up(&max_unavailable, expected)?;
            Ok(RequiredCounts { expected, desired_healthy: expected.saturating_sub(max_unavailable).max(0) })
        }
        (None, Some(IntOrString::Int(desired_healthy))) => {
            Ok(RequiredCounts { expected: saturating_count(pods.len()), desired_healthy })
        }
        (None, Some(percentage)) => {
            let expected = total_scale(pods)?;
            Ok(RequiredCounts { expected, desired_healthy: resolve_rounding_up(&percentage, expected)? })
        }
        (None, None) => Ok(RequiredCounts { expected: 0, desired_healthy: 0 }),
    }
}

/// The replicas of the pods' controllers, each counted once.
fn total_scale(pods: &[SelectedPod]) -> Result<i32, SyncFailure> {
    let mut replicas_by_owner: BTreeMap<&str, i32> = BTreeMap::new();
    for selected in pods {
        match &selected.owner_scale {
            OwnerScale::Unmanaged => {}
            OwnerScale::Missing => {
                return Err(SyncFailure::NoController(
                    selected.pod.metadata.name.clone().unwrap_or_default(),
                ));
            }
            OwnerScale::Unreadable(failure) => return Err(failure.clone()),
            OwnerScale::Known { uid, replicas } => {
                replicas_by_owner.insert(uid, *replicas);
            }
        }
    }
    Ok(replicas_by_owner.into_values().fold(0, i32::saturating_add))
}

/// A number, or a percentage of `total`.
fn resolve_rounding_up(value: &IntOrString, total: i32) -> Result<i32, SyncFailure> {
    match value {
        IntOrString::Int(number) => Ok(*number),
        IntOrString::String(text) => {
            let percent: Option<i64> = text.strip_suffix('%').and_then(|number| number.parse().ok());
            let percent = percent.ok_or_else(|| SyncFailure::InvalidPercentage(text.clone()))?;
            let rounded = (percent.saturating_mul(i64::from(total)).saturating_add(99)).div_euclid(100);
            Ok(i32::try_from(rounded).unwrap_or(i32::MAX))
        }
    }
}

/// The evictions that the API server has allowed, and whose pods are not terminating in the cache.
#[derive(Default)]
struct Evictions {
    pending: BTreeMap<String, Time>,
    /// When the first pending one times out.
    recheck: Option<Timestamp>,
    /// The pods of those that timed out.
    not_deleted: Vec<Arc<PartialPod>>,
}

fn unobserved_evictions(budget: &PodDisruptionBudget, pods: &[SelectedPod], now: Timestamp) -> Evictions {
    let reported = budget.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
    let mut evictions = Evictions::default();
    for pod in pods.iter().map(|selected| &selected.pod).filter(|pod| !status::is_deleting(pod)) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let Some(time) = reported.and_then(|reported| reported.get(name)) else { continue };

        let until = time.0.saturating_add(DELETION_TIMEOUT).unwrap_or(Timestamp::MAX);
        if until <= now {
            evictions.not_deleted.push(pod.clone());
        } else {
            evictions.recheck = Some(evictions.recheck.map_or(until, |recheck| recheck.min(until)));
            evictions.pending.insert(name.to_owned(), time.clone());
        }
    }
    evictions
}

/// The PDB's conditions with this one set. Its transition time changes only with its status.
fn conditions_with(budget: &PodDisruptionBudget, mut condition: Condition) -> Vec<Condition> {
    let mut all = budget.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    match all.iter_mut().find(|old| old.type_ == condition.type_) {
        Some(old) => {
            if old.status == condition.status {
                condition.last_transition_time = old.last_transition_time.clone();
            }
            *old = condition;
        }
        None => all.push(condition),
    }
    all
}

fn saturating_count(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Whether a changed status must be written at once: the old one permits evictions that the new one does not, or all of
/// the `selected` pods are healthy and no more are expected. Otherwise the old status is at least as strict.
pub(crate) fn is_urgent(
    old: Option<&PodDisruptionBudgetStatus>,
    new: &PodDisruptionBudgetStatus,
    selected: usize,
) -> bool {
    let all = Some(saturating_count(selected));
    if selected > 0 && new.current_healthy == all && new.expected_pods == all {
        return true;
    }
    let Some(old) = old else { return false };

    let allows_fewer = new.disruptions_allowed.unwrap_or(0) < old.disruptions_allowed.unwrap_or(0);
    // The eviction API refuses all evictions until an edit is observed.
    let is_edited = old.observed_generation > Some(0) && old.observed_generation != new.observed_generation;
    allows_fewer || is_edited || (has_enough_healthy_pods(old) && !has_enough_healthy_pods(new))
}

/// While this holds, the eviction API allows the eviction of pods that are not ready.
fn has_enough_healthy_pods(status: &PodDisruptionBudgetStatus) -> bool {
    let desired = status.desired_healthy.unwrap_or(0);
    desired > 0 && status.current_healthy.unwrap_or(0) >= desired
}

pub(crate) fn status_differs(
    old: Option<&PodDisruptionBudgetStatus>,
    new: &PodDisruptionBudgetStatus,
) -> bool {
    let Some(old) = old else { return true };

    let pods = |status: &PodDisruptionBudgetStatus| status.disrupted_pods.clone().unwrap_or_default();
    pods(old) != pods(new)
        || PodDisruptionBudgetStatus { disrupted_pods: None, ..old.clone() }
            != PodDisruptionBudgetStatus { disrupted_pods: None, ..new.clone() }
}
