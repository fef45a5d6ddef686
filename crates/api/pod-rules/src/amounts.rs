//! Exact resource quantities, read from JSON objects, for ResourceQuotas and LimitRanges.
//!
//! Unlike [`crate::resources`], nothing is rounded to a node's units, and quantities keep their notation.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::CollectBTree;

use crate::resources::is_pod_level;

/// Quantities by resource name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Parses a resource list. Invalid quantities, which the API server rejects, are skipped.
pub fn read(list: Option<&Value>) -> Amounts {
    let entries = list.and_then(Value::as_object).into_iter().flatten();
    entries.filter_map(|(name, value)| Some((name.clone(), Quantity::from_json(value)?))).collect_btree()
}

/// Formats a resource list.
pub fn write(amounts: &Amounts) -> Value {
    amounts.iter().map(|(name, amount)| (name.clone(), Value::from(amount.to_string()))).collect()
}

/// Adds amounts to others.
pub fn add(to: &mut Amounts, more: &Amounts) {
    for (name, amount) in more {
        let sum = to.entry(name.clone()).or_insert(Quantity::ZERO);
        *sum = sum.plus(*amount);
    }
}

/// Takes the maximum of two lists, resource by resource.
pub fn raise_to(to: &mut Amounts, other: &Amounts) {
    for (name, amount) in other {
        let largest = to.entry(name.clone()).or_insert(*amount);
        if *amount > *largest {
            *largest = *amount;
        }
    }
}

/// Requests or limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// `resources.requests`.
    Requests,
    /// `resources.limits`.
    Limits,
}

impl Side {
    fn field(self) -> &'static str {
        match self {
            Side::Requests => "requests",
            Side::Limits => "limits",
        }
    }

    /// One side of `resources`.
    pub fn of(self, holder: &Value) -> Amounts {
        read(holder.get("resources").and_then(|resources| resources.get(self.field())))
    }
}

/// A pod's effective requests or limits: containers run together, init containers in sequence and sidecars beside both;
/// pod-level amounts replace the sums; overhead is added. During a resize the larger of the desired and the actual
/// amount counts, unless the resize is infeasible. See upstream's `PodRequests` and `PodLimits`.
pub fn of_pod(pod: &Value, side: Side) -> Amounts {
    let Some(spec) = pod.get("spec") else { return Amounts::new() };

    let mut running = Amounts::new();
    for container in spec.array_field("containers") {
        add(&mut running, &of_container(pod, container, "containerStatuses", side));
    }

    let mut sidecars = Amounts::new();
    let mut init_peak = Amounts::new();
    for container in spec.array_field("initContainers") {
        let own = of_container(pod, container, "initContainerStatuses", side);
        if container.get("restartPolicy").is_some_and(|policy| policy == "Always") {
            add(&mut running, &own);
            add(&mut sidecars, &own);
            raise_to(&mut init_peak, &sidecars);
        } else {
            let mut with_sidecars = sidecars.clone();
            add(&mut with_sidecars, &own);
            raise_to(&mut init_peak, &with_sidecars);
        }
    }
    raise_to(&mut running, &init_peak);

    running.extend(side.of(spec).into_iter().filter(|(name, _)| is_pod_level(name)));

    let mut overhead = read(spec.get("overhead"));
    if side == Side::Limits {
        // Overhead does not limit an unlimited resource.
        overhead.retain(|name, _| running.get(name).is_some_and(|limit| !limit.is_zero()));
    }
    add(&mut running, &overhead);
    running
}

fn of_container(pod: &Value, container: &Value, statuses: &str, side: Side) -> Amounts {
    let mut own = side.of(container);
    let statuses = pod["status"].array_field(statuses);
    let Some(status) = statuses.iter().find(|status| status.get("name") == container.get("name")) else {
        return own;
    };

    if is_resize_infeasible(pod) && status.get("resources").is_some() {
        own.clear();
    }
    if side == Side::Requests {
        raise_to(&mut own, &read(status.get("allocatedResources")));
    }
    raise_to(&mut own, &side.of(status));
    own
}

fn is_resize_infeasible(pod: &Value) -> bool {
    let conditions = pod["status"].array_field("conditions");
    conditions
        .iter()
        .any(|condition| condition["type"] == "PodResizePending" && condition["reason"] == "Infeasible")
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pods_as_a_whole() {
        let container =
            |cpu: &str| json!({"name": cpu, "resources": {"requests": {"cpu": cpu}, "limits": {"cpu": cpu}}});
        let sidecar =
            json!({"name": "s", "restartPolicy": "Always", "resources": {"requests": {"cpu": "1"}}});
        let table = [
            (json!({"containers": [container("100m"), container("200m")]}), "300m", "300m"),
            (
                json!({"containers": [container("1")], "initContainers": [container("3"), container("2")]}),
                "3",
                "3",
            ),
            (
                json!({"containers": [container("1")], "initContainers": [sidecar.clone(), container("3")]}),
                "4",
                "3",
            ),
            (
                json!({"containers": [container("1")], "initContainers": [sidecar, container("100m")]}),
                "2",
                "1",
            ),
            (
                json!({"containers": [container("1")], "overhead": {"cpu": "10m", "memory": "1Mi"}}),
                "1010m",
                "1010m",
            ),
            (json!({"containers": [container("1")], "resources": {"requests": {"cpu": "5"}}}), "5", "1"),
        ];
        for (spec, requests, limits) in table {
            let pod = json!({"spec": spec});
            for (side, want) in [(Side::Requests, requests), (Side::Limits, limits)] {
                assert_eq!(of_pod(&pod, side)["cpu"].to_string(), want, "{side:?} of {pod}");
            }
        }
        let limits = of_pod(
            &json!({"spec": {"overhead": {"memory": "1Mi"}, "containers": [{"name": "c"}]}}),
            Side::Limits,
        );
        assert!(limits.is_empty(), "{limits:?}");
    }

    #[test]
    fn a_shrinking_container_counts_its_current_resources() {
        let mut pod = json!({
            "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "1"}}}]},
            "status": {"containerStatuses": [{"name": "c", "allocatedResources": {"cpu": "2"},
                "resources": {"requests": {"cpu": "3"}, "limits": {"cpu": "4"}}}]},
        });
        assert_eq!(of_pod(&pod, Side::Requests)["cpu"].to_string(), "3");
        assert_eq!(of_pod(&pod, Side::Limits)["cpu"].to_string(), "4");
        pod["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("100");
        assert_eq!(of_pod(&pod, Side::Requests)["cpu"].to_string(), "100");
        pod["status"]["conditions"] = json!([{"type": "PodResizePending", "reason": "Infeasible"}]);
        assert_eq!(of_pod(&pod, Side::Requests)["cpu"].to_string(), "3", "its node will never give that");
    }
}
