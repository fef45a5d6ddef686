//! Chooses the pods to terminate so that a critical pod fits: few of them, and from the lowest QoS classes that suffice. Pure.

use std::sync::Arc;

use anyhow::bail;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::qos::{QosClass, class};

use super::resources::{AdmittedPod, Shortage, resource_amount};
use crate::rules::pod::{is_critical, spec};

/// The victims, or upstream's error if terminating every candidate would not be enough.
pub(super) fn select_victims(
    pod: &Pod,
    others: &[AdmittedPod],
    shortages: &[Shortage],
) -> anyhow::Result<Vec<Arc<Pod>>> {
    let mut candidates: Vec<_> = others.iter().filter(|other| may_preempt(pod, &other.pod)).collect();
    let unmet = shortages_after_removing(shortages, candidates.iter().copied());
    if !unmet.is_empty() {
        let list: String =
            unmet.iter().map(|(name, amount)| format!("(res: {name}, q: {amount}), ")).collect();
        bail!(
            "preemption: error finding a set of pods to preempt: no set of running pods found to reclaim resources: [{list}]"
        );
    }

    let mut victims = Vec::new();
    // As in upstream's `getPodsToPreempt`, each class gives only what all pods of the lower classes together cannot.
    for qos in [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort] {
        let mut of_class: Vec<_> = candidates.extract_if(.., |other| class(&other.pod) == qos).collect();
        loop {
            let needed = shortages_after_removing(shortages, victims.iter().chain(&candidates).copied());
            if needed.is_empty() {
                break;
            }
            let Some(index) = best_victim(&of_class, &needed) else { break };
            victims.push(of_class.remove(index));
        }
    }
    Ok(victims.into_iter().map(|victim| victim.pod.clone()).collect())
}

/// Upstream's `Preemptable`: a critical pod displaces any other, but another critical one only if that has a lower priority.
fn may_preempt(critical: &Pod, other: &Pod) -> bool {
    let priorities = spec(critical).priority.zip(spec(other).priority);
    !is_critical(other) || priorities.is_some_and(|(own, other)| own > other)
}

/// The index of the pod that comes closest to meeting the needs. Among equals, that is the smallest.
fn best_victim(candidates: &[&AdmittedPod], needed: &[(&str, i64)]) -> Option<usize> {
    let size = |pod: &AdmittedPod| (pod.requests.memory, pod.requests.milli_cpu);
    let (index, _) = candidates.iter().enumerate().min_by(|(_, one), (_, other)| {
        let by_distance = distance_from_needs(needed, one).total_cmp(&distance_from_needs(needed, other));
        by_distance.then(size(one).cmp(&size(other)))
    })?;
    Some(index)
}

/// What would still be missing without these pods.
fn shortages_after_removing<'s, 'p>(
    shortages: &'s [Shortage],
    pods: impl Iterator<Item = &'p AdmittedPod> + Clone,
) -> Vec<(&'s str, i64)> {
    let mut remaining = Vec::new();
    for shortage in shortages {
        let freed = pods.clone().map(|pod| resource_amount(&pod.requests, &shortage.resource));
        let missing = freed.fold(shortage.missing(), i64::saturating_sub);
        if missing > 0 {
            remaining.push((shortage.resource.as_str(), missing));
        }
    }
    remaining
}

/// The sum of the squared shares of each need that the pod leaves unmet.
fn distance_from_needs(needed: &[(&str, i64)], pod: &AdmittedPod) -> f64 {
    let unmet = |(resource, missing): &(&str, i64)| {
        (missing - resource_amount(&pod.requests, resource)).max(0) as f64 / *missing as f64
    };
    needed.iter().map(|need| unmet(need).powi(2)).sum()
}
