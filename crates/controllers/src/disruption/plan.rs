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
    /// Its controller is of an unsupported kind or does not exist.
    Unknown,
    /// The controller's UID and replicas.
    Owner(String, i32),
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
    pub failure: Option<String>,
}

/// Evaluates a PDB against its pods.
pub(crate) fn plan(budget: &PodDisruptionBudget, pods: &[SelectedPod], now: Timestamp) -> Plan {
    let (disrupted, recheck, not_deleted) = disrupted(budget, pods, now);
    let (numbers, unmanaged) = match numbers(budget, pods) {
        Ok(found) => found,
        Err(failure) => return failed(budget, failure, now),
    };
    let healthy = pods.iter().filter(|guarded| {
        let pod = &guarded.pod;
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        !status::is_deleting(pod) && !disrupted.contains_key(name) && status::is_ready(pod)
    });
    let healthy = whole(healthy.count());
    let spare = healthy.saturating_sub(numbers.desired);
    let allowed = if numbers.expected <= 0 { 0 } else { spare.max(0) };
    let reason = if allowed > 0 { "SufficientPods" } else { "InsufficientPods" };
    let status = PodDisruptionBudgetStatus {
        current_healthy: Some(healthy),
        desired_healthy: Some(numbers.desired),
        expected_pods: Some(numbers.expected),
        disruptions_allowed: Some(allowed),
        disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
        observed_generation: budget.metadata.generation,
        conditions: Some(conditions(budget, allowed > 0, reason, "", now)),
    };
    Plan { status, recheck, unmanaged, not_deleted, failure: None }
}

/// The previous status with no disruptions allowed: fail safe.
fn failed(budget: &PodDisruptionBudget, failure: String, now: Timestamp) -> Plan {
    let mut status = budget.status.clone().unwrap_or_default();
    status.disruptions_allowed = Some(0);
    status.observed_generation = budget.metadata.generation;
    status.conditions = Some(conditions(budget, false, "SyncFailed", &failure, now));
    Plan { status, recheck: None, unmanaged: false, not_deleted: Vec::new(), failure: Some(failure) }
}

#[derive(Debug, PartialEq, Eq)]
struct Numbers {
    expected: i32,
    desired: i32,
}

/// How many pods there should be and how many of them must be healthy; and whether some do not count.
fn numbers(budget: &PodDisruptionBudget, pods: &[SelectedPod]) -> Result<(Numbers, bool), String> {
    let spec = budget.spec.clone().unwrap_or_default();
    match (spec.max_unavailable, spec.min_available) {
        (Some(most), _) => {
            let (expected, unmanaged) = wanted(pods)?;
            let most = resolve(&most, expected)?;
            Ok((Numbers { expected, desired: expected.saturating_sub(most).max(0) }, unmanaged))
        }
        (None, Some(IntOrString::Int(desired))) => {
            Ok((Numbers { expected: whole(pods.len()), desired }, false))
        }
        (None, Some(share)) => {
            let (expected, unmanaged) = wanted(pods)?;
            Ok((Numbers { expected, desired: resolve(&share, expected)? }, unmanaged))
        }
        (None, None) => Ok((Numbers { expected: 0, desired: 0 }, false)),
    }
}

fn wanted(pods: &[SelectedPod]) -> Result<(i32, bool), String> {
    let mut owners: BTreeMap<&str, i32> = BTreeMap::new();
    let mut unmanaged = false;
    for guarded in pods {
        match &guarded.owner_scale {
            OwnerScale::Unmanaged => unmanaged = true,
            OwnerScale::Unknown => {
                let name = guarded.pod.metadata.name.as_deref().unwrap_or_default();
                return Err(format!("found no controllers for pod {name:?}"));
            }
            OwnerScale::Owner(uid, replicas) => drop(owners.insert(uid, *replicas)),
        }
    }
    Ok((owners.values().fold(0_i32, |sum, replicas| sum.saturating_add(*replicas)), unmanaged))
}

/// A number, or a percentage of `whole`, rounded up.
fn resolve(value: &IntOrString, whole: i32) -> Result<i32, String> {
    match value {
        IntOrString::Int(number) => Ok(*number),
        IntOrString::String(text) => {
            let percent: Option<i64> = text.strip_suffix('%').and_then(|number| number.parse().ok());
            let percent = percent.ok_or_else(|| format!("invalid value for IntOrString: {text:?}"))?;
            let up = (percent.saturating_mul(i64::from(whole)).saturating_add(99)).div_euclid(100);
            Ok(i32::try_from(up).unwrap_or(i32::MAX))
        }
    }
}

type Disrupted = (BTreeMap<String, Time>, Option<Timestamp>, Vec<Arc<PartialPod>>);

/// The evictions that are allowed but not yet observed, their next timeout, and those that timed out.
fn disrupted(budget: &PodDisruptionBudget, pods: &[SelectedPod], now: Timestamp) -> Disrupted {
    let reported = budget.status.as_ref().and_then(|status| status.disrupted_pods.as_ref());
    let (mut open, mut recheck, mut not_deleted) = (BTreeMap::new(), None::<Timestamp>, Vec::new());
    for pod in pods.iter().map(|guarded| &guarded.pod).filter(|pod| !status::is_deleting(pod)) {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let Some(time) = reported.and_then(|reported| reported.get(name)) else { continue };
        let until = time.0.saturating_add(DELETION_TIMEOUT).unwrap_or(Timestamp::MAX);
        if until <= now {
            not_deleted.push(pod.clone());
        } else {
            recheck = Some(recheck.map_or(until, |recheck| recheck.min(until)));
            open.insert(name.to_owned(), time.clone());
        }
    }
    (open, recheck, not_deleted)
}

fn conditions(
    budget: &PodDisruptionBudget,
    allowed: bool,
    reason: &str,
    message: &str,
    now: Timestamp,
) -> Vec<Condition> {
    let mut all = budget.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let state = if allowed { "True" } else { "False" };
    let old = all.iter().find(|condition| condition.type_ == ALLOWED);
    let since =
        old.filter(|old| old.status == state).map_or(Time(now), |old| old.last_transition_time.clone());
    let condition = Condition {
        type_: ALLOWED.to_owned(),
        status: state.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: budget.metadata.generation,
        last_transition_time: since,
    };
    match all.iter_mut().find(|condition| condition.type_ == ALLOWED) {
        Some(old) => *old = condition,
        None => all.push(condition),
    }
    all
}

fn whole(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

/// Whether a changed status must be written at once: the old one permits evictions that the new one does not, or all of
/// the `selected` pods are healthy and no more are expected. Otherwise the old status is at least as strict.
pub(crate) fn is_urgent(
    old: Option<&PodDisruptionBudgetStatus>,
    new: &PodDisruptionBudgetStatus,
    selected: usize,
) -> bool {
    let allowed = |status: &PodDisruptionBudgetStatus| status.disruptions_allowed.unwrap_or(0);
    // The eviction API lets pods that are not ready go while this holds.
    let is_met = |status: &PodDisruptionBudgetStatus| {
        let desired = status.desired_healthy.unwrap_or(0);
        desired > 0 && status.current_healthy.unwrap_or(0) >= desired
    };
    // It also refuses all evictions until an edit is observed.
    let is_edited = |old: &PodDisruptionBudgetStatus| {
        old.observed_generation > Some(0) && old.observed_generation != new.observed_generation
    };
    let all = Some(whole(selected));
    old.is_some_and(|old| allowed(new) < allowed(old) || is_edited(old) || (is_met(old) && !is_met(new)))
        || (selected > 0 && new.current_healthy == all && new.expected_pods == all)
}

pub(crate) fn differs(old: Option<&PodDisruptionBudgetStatus>, new: &PodDisruptionBudgetStatus) -> bool {
    let pods = |status: &PodDisruptionBudgetStatus| status.disrupted_pods.clone().unwrap_or_default();
    old.is_none_or(|old| {
        pods(old) != pods(new)
            || PodDisruptionBudgetStatus { disrupted_pods: None, ..old.clone() }
                != PodDisruptionBudgetStatus { disrupted_pods: None, ..new.clone() }
    })
}
