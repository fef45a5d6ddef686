//! A pod's QoS class, from its requests and limits.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};

/// A QoS class. Later variants are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QosClass {
    /// Every container has CPU and memory limits equal to its requests.
    Guaranteed,
    /// Some requests or limits.
    Burstable,
    /// No requests or limits.
    BestEffort,
}

impl QosClass {
    /// The name in `status.qosClass`.
    pub fn name(self) -> &'static str {
        match self {
            QosClass::Guaranteed => "Guaranteed",
            QosClass::Burstable => "Burstable",
            QosClass::BestEffort => "BestEffort",
        }
    }
}

type Sums = BTreeMap<&'static str, Quantity>;

/// The class that the pod's spec gives it. Only CPU and memory count; pod-level resources count alone where there are any.
pub fn class(pod: &Pod) -> QosClass {
    let Some(spec) = &pod.spec else { return QosClass::BestEffort };
    let mut requests = Sums::new();
    let mut limits = Sums::new();
    let mut all_limited = true;
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let per_container = containers.map(|container| container.resources.as_ref());
    let whole = spec.resources.as_ref().filter(|resources| !is_empty(resources));
    let holders: Vec<Option<&ResourceRequirements>> = match whole {
        Some(whole) => vec![Some(whole)],
        None => per_container.collect(),
    };
    for holder in holders {
        for name in ["cpu", "memory"] {
            let of = |list: Option<&crate::resources::List>| {
                let text = list.and_then(|list| list.get(name))?;
                Quantity::parse(&text.0).ok().filter(|quantity| *quantity > Quantity::ZERO)
            };
            let limit = of(holder.and_then(|holder| holder.limits.as_ref()));
            all_limited &= limit.is_some();
            for (sums, quantity) in [
                (&mut requests, of(holder.and_then(|holder| holder.requests.as_ref()))),
                (&mut limits, limit),
            ] {
                if let Some(quantity) = quantity {
                    let sum = sums.entry(name).or_insert(Quantity::ZERO);
                    *sum = sum.plus(quantity);
                }
            }
        }
    }
    if requests.is_empty() && limits.is_empty() {
        return QosClass::BestEffort;
    }
    if all_limited && requests == limits { QosClass::Guaranteed } else { QosClass::Burstable }
}

fn is_empty(resources: &ResourceRequirements) -> bool {
    let empty = |list: &Option<crate::resources::List>| list.as_ref().is_none_or(BTreeMap::is_empty);
    empty(&resources.requests) && empty(&resources.limits)
}
