//! A pod's QoS class.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::CollectBTree;

/// `Guaranteed`, `Burstable` or `BestEffort`, from the CPU and memory of containers.
/// Follows upstream's `ComputePodQOS`.
pub fn qos_class(spec: &Value) -> &'static str {
    let pod_level = &spec["resources"];
    let has_entries = |list: &Value| list.as_object().is_some_and(|list| !list.is_empty());
    if has_entries(&pod_level["requests"]) || has_entries(&pod_level["limits"]) {
        return class_of(std::iter::once(pod_level));
    }

    let containers =
        spec["initContainers"].array_or_empty().iter().chain(spec["containers"].array_or_empty());
    class_of(containers.map(|container| &container["resources"]))
}

/// CPU and memory that are not zero.
fn positive_cpu_and_memory(list: &Value) -> impl Iterator<Item = (&str, Quantity)> {
    let list = list.as_object().into_iter().flatten();
    list.filter(|(name, _)| matches!(name.as_str(), "cpu" | "memory"))
        .filter_map(|(name, value)| Some((name.as_str(), Quantity::from_json(value)?)))
        .filter(|(_, quantity)| !quantity.is_zero() && !quantity.is_negative())
}

fn class_of<'a>(requirements: impl Iterator<Item = &'a Value>) -> &'static str {
    let mut has_resources = false;
    let mut guaranteed = true;
    for resources in requirements {
        let requests: BTreeMap<&str, Quantity> =
            positive_cpu_and_memory(&resources["requests"]).collect_btree();
        let limits: BTreeMap<&str, Quantity> = positive_cpu_and_memory(&resources["limits"]).collect_btree();

        has_resources |= !requests.is_empty() || !limits.is_empty();
        // A missing request defaults to the limit, but one of zero does not.
        guaranteed &= limits.len() == 2
            && limits.iter().all(|(name, limit)| {
                resources["requests"][*name].is_null() || requests.get(name) == Some(limit)
            });
    }

    match (has_resources, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

#[cfg(test)]
mod tests {
    use super::qos_class;
    use serde_json::json;

    #[test]
    fn classes() {
        let spec = |resources| json!({"containers": [{"resources": resources}]});
        let exact =
            json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1000m", "memory": "1Gi"}});
        assert_eq!(qos_class(&spec(exact.clone())), "Guaranteed");
        assert_eq!(qos_class(&spec(json!({"limits": {"cpu": 1, "memory": "1Gi"}}))), "Guaranteed");
        assert_eq!(qos_class(&spec(json!({"requests": {"cpu": "1"}}))), "Burstable");
        assert_eq!(qos_class(&spec(json!({"requests": {"cpu": "0"}}))), "BestEffort");
        assert_eq!(qos_class(&spec(json!({"requests": {"example.com/gpu": "1"}}))), "BestEffort");
        let two = json!({"containers": [{"resources": exact}, {}]});
        assert_eq!(qos_class(&two), "Burstable");
        let zero_request = json!({"requests": {"cpu": "0"}, "limits": {"cpu": "1", "memory": "1Gi"}});
        assert_eq!(qos_class(&spec(zero_request)), "Burstable");
    }
}
