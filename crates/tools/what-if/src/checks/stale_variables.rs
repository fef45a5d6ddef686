//! The variables that a running container keeps although their ConfigMap changes.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use crate::effects::Comparison;
use crate::finding::Subject;
use crate::objects::{containers, fields};

/// The pod with only those variables, as they were. `None` if it has none, or is restarted.
pub fn pod_with_old_values(comparison: &Comparison<'_>, workload: &Subject, pod: &Value) -> Option<Value> {
    let keeps_running = comparison.old_pods.get(workload).is_some_and(|old| meta::uid(old) == meta::uid(pod));
    if !keeps_running || workload.kind == "CronJob" || is_reloaded(&comparison.after.workload(workload)) {
        return None;
    }

    let mut variables = Vec::new();
    let mut add = |map: &Value, wanted: Option<&str>| {
        let [old, new] = [comparison.before, comparison.after].map(|state| {
            state.objects.get("configmaps", &workload.namespace, map.str_field("name")).unwrap_or_default()
        });
        for (key, value) in fields(&old["data"]) {
            if wanted.is_none_or(|wanted| wanted == key) && new["data"][key] != *value {
                variables.push(json!({"name": key, "value": value}));
            }
        }
    };
    for container in containers(pod) {
        for source in container.array_field("envFrom") {
            add(&source["configMapRef"], None);
        }
        for variable in container.array_field("env") {
            let reference = &variable["valueFrom"]["configMapKeyRef"];
            add(reference, Some(reference.str_field("key")));
        }
    }
    if variables.is_empty() {
        return None;
    }

    let mut stale = pod.clone();
    let first = &pod["spec"]["containers"][0];
    stale["spec"]["containers"] = json!([{"name": first["name"], "image": first["image"], "env": variables}]);
    Some(stale)
}

/// Reloader restarts such a workload when its ConfigMaps change.
fn is_reloaded(workload: &Value) -> bool {
    fields(&workload["metadata"]["annotations"])
        .any(|(key, value)| key.contains("reloader.stakater.com/") && value != "false")
}
