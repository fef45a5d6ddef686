//! DefaultTolerationSeconds: by default a pod tolerates a not-ready or unreachable node for five minutes.

use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use super::{is_core_resource, list_mut};
use crate::types::{AdmissionRequest, Operation};

const KEYS: [&str; 2] = ["node.kubernetes.io/not-ready", "node.kubernetes.io/unreachable"];

/// `seconds` has one entry for each of `KEYS`.
pub fn admit(seconds: [i64; 2], request: &mut AdmissionRequest<'_>) {
    if !is_core_resource(request, "pods", "")
        || !matches!(request.operation, Operation::Create | Operation::Update)
    {
        return;
    }
    let Some(spec) = request.object.as_deref_mut().and_then(|pod| pod.get_mut("spec")) else { return };
    let Some(tolerations) = list_mut(spec, "tolerations") else { return };

    for (key, seconds) in KEYS.into_iter().zip(seconds) {
        if !tolerations.iter().any(|toleration| tolerates(toleration, key)) {
            tolerations.push(json!({"key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds}));
        }
    }
}

fn tolerates(toleration: &Value, key: &str) -> bool {
    let is_empty_or = |field: &str, value: &str| {
        let found = toleration.str_field(field);
        found.is_empty() || found == value
    };
    is_empty_or("key", key) && is_empty_or("effect", "NoExecute")
}

#[cfg(test)]
mod tests {
    use super::super::testing::{Write, resource};
    use super::*;
    use api_machinery::resource::Scope;

    #[test]
    fn only_missing_tolerations_are_added() {
        let not_ready =
            json!({"key": KEYS[0], "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
        let unreachable =
            json!({"key": KEYS[1], "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300});
        let own =
            json!({"key": KEYS[0], "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5});
        let scheduling = json!({"key": KEYS[0], "operator": "Exists", "effect": "NoSchedule"});
        let table = [
            (json!({}), json!([not_ready, unreachable])),
            (json!({"tolerations": null}), json!([not_ready, unreachable])),
            (json!({"tolerations": [own]}), json!([own, unreachable])),
            (json!({"tolerations": [scheduling]}), json!([scheduling, not_ready, unreachable])),
            (json!({"tolerations": [{"operator": "Exists"}]}), json!([{"operator": "Exists"}])),
        ];
        for (spec, want) in table {
            let pod = json!({"spec": spec});
            let pods = resource("", "Pod", "pods", Scope::Namespaced);
            let mut write = Write::new(Operation::Create, pods, "a", Some(pod), None);
            admit([300; 2], &mut write.request());
            assert_eq!(write.object.expect("still there")["spec"]["tolerations"], want);
        }
    }
}
