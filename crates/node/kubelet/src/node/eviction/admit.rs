//! Admission under node pressure. Pure.

use k8s_openapi::api::core::v1::{Pod, Taint};
use pod_rules::taints;

use super::{Condition, Conditions};
use crate::rules::lifecycle::EVICTED;
use crate::rules::pod::is_critical;
use crate::rules::podspec::qos_class;
use crate::shared::worker_registry::Eviction;

/// The rejection of a pod that has not started yet, if the conditions call for one.
pub(crate) fn pressure_rejection(conditions: &Conditions, pod: &Pod) -> Option<Eviction> {
    let has_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
    if conditions.is_empty() || has_started || is_critical(pod) {
        return None;
    }
    if conditions.iter().eq([&Condition::MemoryPressure]) && is_admitted_under_memory_pressure(pod) {
        return None;
    }

    let names: Vec<_> = conditions.iter().map(|condition| condition.name()).collect();
    let message = format!("The node had condition: [{}]. ", names.join(" "));
    Some(Eviction::rejection(EVICTED, &message))
}

/// As in the `Admit` of upstream's eviction manager, memory pressure rejects only BestEffort pods that do not tolerate its taint.
fn is_admitted_under_memory_pressure(pod: &Pod) -> bool {
    if qos_class(pod) != "BestEffort" {
        return true;
    }

    let taint = Taint {
        key: "node.kubernetes.io/memory-pressure".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    taints::tolerations(pod).iter().any(|toleration| taints::tolerates(toleration, &taint))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn admission_under_node_pressure() {
        let memory = json!({"requests": {"memory": "1Mi"}});
        let pod = |resources: &Value, more: Value, status: Value| -> Pod {
            let mut spec = json!({"containers": [{"name": "c", "resources": resources}]});
            spec.as_object_mut().expect("a map").extend(more.as_object().expect("a map").clone());
            serde_json::from_value(json!({"spec": spec, "status": status})).expect("a pod")
        };
        let tolerant =
            json!({"tolerations": [{"key": "node.kubernetes.io/memory-pressure", "operator": "Exists"}]});
        let started = json!({"startTime": "2026-01-01T00:00:00Z"});
        let cases = [
            (pod(&json!({}), json!({}), json!({})), [false, true, true]),
            (pod(&memory, json!({}), json!({})), [false, false, true]),
            (pod(&json!({}), tolerant, json!({})), [false, false, true]),
            (pod(&json!({}), json!({"priority": 2_000_000_000}), json!({})), [false; 3]),
            (pod(&json!({}), json!({}), started), [false; 3]),
        ];
        let states = [
            Conditions::new(),
            [Condition::MemoryPressure].into(),
            [Condition::DiskPressure, Condition::MemoryPressure].into(),
        ];
        for (pod, expected) in cases {
            let found = states.each_ref().map(|conditions| pressure_rejection(conditions, &pod).is_some());
            assert_eq!(found, expected, "{pod:?}");
        }
        let detail =
            pressure_rejection(&states[2], &pod(&json!({}), json!({}), json!({}))).expect("refused").message;
        assert_eq!(detail, "Pod was rejected: The node had condition: [DiskPressure MemoryPressure]. ");
    }
}
