//! Chooses the pods to terminate so that a critical pod fits: few of them, and from the lowest QoS classes that suffice. Pure.

use std::sync::Arc;

use anyhow::bail;
use k8s_openapi::api::core::v1::Pod;
use pod_rules::qos::{QosClass, class};

use super::resources::{AdmittedPod, Shortage, resource_amount};
use crate::pod::{is_critical, spec};

/// The victims, or upstream's error if terminating every candidate would not be enough.
pub(super) fn select_victims(
    pod: &Pod,
    others: &[AdmittedPod],
    shortages: &[Shortage],
) -> anyhow::Result<Vec<Arc<Pod>>> {
    let outranks =
        |other: &Pod| spec(pod).priority.zip(spec(other).priority).is_some_and(|(own, other)| own > other);
    let mut candidates: Vec<_> =
        others.iter().filter(|other| !is_critical(&other.pod) || outranks(&other.pod)).collect();
    let unmet = shortages_after_removing(shortages, candidates.iter().copied());
    if !unmet.is_empty() {
        let list: String =
            unmet.iter().map(|(name, amount)| format!("(res: {name}, q: {amount}), ")).collect();
        bail!(
            "preemption: error finding a set of pods to preempt: no set of running pods found to reclaim resources: [{list}]"
        );
    }
    let mut victims = Vec::new();
    // Each class gives only what all pods of the lower classes together cannot.
    for qos in [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort] {
        let mut of_class: Vec<_> = candidates.extract_if(.., |other| class(&other.pod) == qos).collect();
        loop {
            let needed = shortages_after_removing(shortages, victims.iter().chain(&candidates).copied());
            let best = of_class.iter().enumerate().min_by(|(_, one), (_, other)| {
                let size = |pod: &AdmittedPod| (pod.requests.memory, pod.requests.milli_cpu);
                distance_from_needs(&needed, one)
                    .total_cmp(&distance_from_needs(&needed, other))
                    .then(size(one).cmp(&size(other)))
            });
            match best {
                Some((index, _)) if !needed.is_empty() => victims.push(of_class.remove(index)),
                _ => break,
            }
        }
    }
    Ok(victims.into_iter().map(|victim| victim.pod.clone()).collect())
}

/// What would still be missing without these pods.
fn shortages_after_removing<'s, 'p>(
    shortages: &'s [Shortage],
    pods: impl Iterator<Item = &'p AdmittedPod> + Clone,
) -> Vec<(&'s str, i64)> {
    let all = shortages.iter().map(|shortage| {
        let freed = pods.clone().map(|pod| resource_amount(&pod.requests, &shortage.resource));
        (shortage.resource.as_str(), freed.fold(shortage.missing(), i64::saturating_sub))
    });
    all.filter(|(_, missing)| *missing > 0).collect()
}

/// The sum of the squared shares of each need that the pod leaves unmet.
fn distance_from_needs(needed: &[(&str, i64)], pod: &AdmittedPod) -> f64 {
    let unmet = |(resource, missing): &(&str, i64)| {
        (missing - resource_amount(&pod.requests, resource)).max(0) as f64 / *missing as f64
    };
    needed.iter().map(|need| unmet(need).powi(2)).sum()
}
