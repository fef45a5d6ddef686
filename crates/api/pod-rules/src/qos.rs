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

/// The class that the pod's spec gives it, as in upstream's `ComputePodQOS`. Only CPU and memory count, and pod-level
/// resources replace those of the containers.
pub fn class(pod: &Pod) -> QosClass {
    let Some(spec) = &pod.spec else { return QosClass::BestEffort };
    let holders: Vec<Option<&ResourceRequirements>> = match &spec.resources {
        Some(pod_level) if !is_empty(pod_level) => vec![Some(pod_level)],
        _ => {
            let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
            containers.map(|container| container.resources.as_ref()).collect()
        }
    };

    let mut requests = Sums::new();
    let mut limits = Sums::new();
    let mut all_limited = true;
    for holder in holders {
        for name in ["cpu", "memory"] {
            let request = positive_quantity(holder.and_then(|holder| holder.requests.as_ref()), name);
            let limit = positive_quantity(holder.and_then(|holder| holder.limits.as_ref()), name);
            all_limited &= limit.is_some();
            add_to_sum(&mut requests, name, request);
            add_to_sum(&mut limits, name, limit);
        }
    }

    if requests.is_empty() && limits.is_empty() {
        return QosClass::BestEffort;
    }
    if all_limited && requests == limits { QosClass::Guaranteed } else { QosClass::Burstable }
}

/// A request or limit of zero counts as none.
fn positive_quantity(list: Option<&crate::resources::ResourceList>, name: &str) -> Option<Quantity> {
    Quantity::parse(&list?.get(name)?.0).ok().filter(|quantity| *quantity > Quantity::ZERO)
}

fn add_to_sum(sums: &mut Sums, name: &'static str, quantity: Option<Quantity>) {
    if let Some(quantity) = quantity {
        let sum = sums.entry(name).or_insert(Quantity::ZERO);
        *sum = sum.plus(quantity);
    }
}

fn is_empty(resources: &ResourceRequirements) -> bool {
    resources.requests.as_ref().is_none_or(BTreeMap::is_empty)
        && resources.limits.as_ref().is_none_or(BTreeMap::is_empty)
}
