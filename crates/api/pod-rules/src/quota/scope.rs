//! Quota scopes: which pods and PVCs a ResourceQuota covers.

use api_machinery::value_ext::ValueExt;
use serde::Deserialize;
use serde_json::Value;

/// One requirement of `scopes` or `scopeSelector`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scope {
    #[serde(rename = "scopeName")]
    pub(super) name: String,
    #[serde(default)]
    operator: String,
    #[serde(default)]
    values: Vec<String>,
}

/// As Go prints it in upstream's messages.
impl std::fmt::Display for Scope {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{{{} {} [{}]}}", self.name, self.operator, self.values.join(" "))
    }
}

impl Scope {
    pub(super) fn of(quota: &Value) -> Vec<Scope> {
        let plain = quota.array_at("/spec/scopes").iter().map(|scope| Scope {
            name: scope.as_str().unwrap_or_default().to_owned(),
            operator: "Exists".to_owned(),
            values: Vec::new(),
        });
        let selected =
            quota.array_at("/spec/scopeSelector/matchExpressions").iter().map(Scope::from_requirement);
        plain.chain(selected).collect()
    }

    fn from_requirement(requirement: &Value) -> Scope {
        let values = requirement.array_field("values").iter().filter_map(Value::as_str);
        Scope {
            name: requirement.str_field("scopeName").to_owned(),
            operator: requirement.str_field("operator").to_owned(),
            values: values.map(str::to_owned).collect(),
        }
    }

    /// Whether an object with these values matches: pods have at most one, PVCs that are being modified several.
    fn matches_values(&self, found: &[&str]) -> bool {
        let is_listed = |value: &&str| self.values.iter().any(|wanted| wanted == value);
        match self.operator.as_str() {
            "Exists" => !found.is_empty(),
            "DoesNotExist" => found.is_empty(),
            "In" => found.iter().any(is_listed),
            // One value that matches suffices, so a PVC between two classes is charged to the quotas of both.
            "NotIn" => found.is_empty() || !found.iter().all(is_listed),
            _ => false,
        }
    }

    pub(super) fn matches_pod(&self, pod: &Value) -> bool {
        match self.name.as_str() {
            "Terminating" => has_active_deadline(pod),
            "NotTerminating" => !has_active_deadline(pod),
            "BestEffort" => is_best_effort(pod),
            "NotBestEffort" => !is_best_effort(pod),
            "CrossNamespacePodAffinity" => has_cross_namespace_affinity(pod),
            "PriorityClass" => {
                let class = pod.str_at("/spec/priorityClassName");
                self.matches_values(if class.is_empty() { &[] } else { std::slice::from_ref(&class) })
            }
            _ => false,
        }
    }

    pub(super) fn matches_pvc(&self, claim: &Value) -> bool {
        const CLASSES: [&str; 3] = [
            "/spec/volumeAttributesClassName",
            "/status/currentVolumeAttributesClassName",
            "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
        ];

        let classes =
            CLASSES.map(|pointer| claim.str_at(pointer)).into_iter().filter(|class| !class.is_empty());
        self.name == "VolumeAttributesClass" && self.matches_values(&classes.collect::<Vec<_>>())
    }
}

/// Upstream's `IsTerminating`: despite its name, the scope has nothing to do with deletion.
fn has_active_deadline(pod: &Value) -> bool {
    pod["spec"]["activeDeadlineSeconds"].as_i64().is_some_and(|seconds| seconds >= 0)
}

fn is_best_effort(pod: &Value) -> bool {
    pod.str_at("/status/qosClass") == "BestEffort"
}

/// Whether the pod has cross-namespace affinity or anti-affinity, as in upstream's `usesCrossNamespacePodAffinity`.
fn has_cross_namespace_affinity(pod: &Value) -> bool {
    ["podAffinity", "podAntiAffinity"].into_iter().any(|kind| {
        let affinity = &pod["spec"]["affinity"][kind];
        let required = affinity.array_field("requiredDuringSchedulingIgnoredDuringExecution");
        let preferred = affinity.array_field("preferredDuringSchedulingIgnoredDuringExecution");

        required.iter().any(selects_namespaces)
            || preferred.iter().any(|weighted| selects_namespaces(&weighted["podAffinityTerm"]))
    })
}

fn selects_namespaces(term: &Value) -> bool {
    !term.array_field("namespaces").is_empty() || !term["namespaceSelector"].is_null()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn scoped(scope: &str) -> Scope {
        let quota = json!({"spec": {"scopes": [scope]}});
        Scope::of(&quota).remove(0)
    }

    #[test]
    fn pods() {
        let plain = json!({"status": {"qosClass": "BestEffort"}});
        let burstable = json!({"status": {"qosClass": "Burstable"}});
        let ends = json!({"spec": {"activeDeadlineSeconds": 5}});
        let ranked = json!({"spec": {"priorityClassName": "high"}});
        let term = |term: Value| {
            json!({"spec": {"affinity": {"podAntiAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1, "podAffinityTerm": term}]}}}})
        };
        let table = [
            ("Terminating", &ends, true),
            ("Terminating", &plain, false),
            ("NotTerminating", &plain, true),
            ("NotTerminating", &ends, false),
            ("BestEffort", &plain, true),
            ("BestEffort", &burstable, false),
            ("NotBestEffort", &burstable, true),
            ("NotBestEffort", &plain, false),
            ("PriorityClass", &ranked, true),
            ("PriorityClass", &plain, false),
            ("CrossNamespacePodAffinity", &plain, false),
            ("CrossNamespacePodAffinity", &term(json!({"topologyKey": "a"})), false),
            ("CrossNamespacePodAffinity", &term(json!({"namespaces": ["b"]})), true),
            ("CrossNamespacePodAffinity", &term(json!({"namespaceSelector": {}})), true),
            ("VolumeAttributesClass", &plain, false),
        ];
        for (scope, pod, want) in table {
            assert_eq!(scoped(scope).matches_pod(pod), want, "{scope} {pod}");
        }
    }

    #[test]
    fn selectors() {
        let table = [
            ("Exists", json!([]), [true, false]),
            ("DoesNotExist", json!([]), [false, true]),
            ("In", json!(["high"]), [true, false]),
            ("In", json!(["low"]), [false, false]),
            ("NotIn", json!(["high"]), [false, true]),
            ("NotIn", json!(["low"]), [true, true]),
        ];
        for (operator, values, want) in table {
            let requirement = |name: &str| {
                let expression = json!({"scopeName": name, "operator": operator, "values": values});
                Scope::of(&json!({"spec": {"scopeSelector": {"matchExpressions": [expression]}}})).remove(0)
            };
            let pods = [json!({"spec": {"priorityClassName": "high"}}), json!({"spec": {}})];
            let claims =
                [json!({"status": {"currentVolumeAttributesClassName": "high"}}), json!({"spec": {}})];
            assert_eq!(
                pods.map(|pod| requirement("PriorityClass").matches_pod(&pod)),
                want,
                "{operator} {values}"
            );
            assert_eq!(claims.map(|claim| requirement("VolumeAttributesClass").matches_pvc(&claim)), want);
        }
    }
}
