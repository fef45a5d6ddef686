//! The bootstrap policy: the default roles and bindings, and the two system PriorityClasses.
//!
//! Roles are defined in the text tables in this directory. The aggregated roles `admin`, `edit` and `view` are filled
//! in here; the ClusterRole aggregation controller adds users' rules by the same labels.

mod join;
mod table;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use serde_json::{Value, json};

use self::table::{RoleEntry, Subject};
use super::rbac::GROUP;
use super::rules::Rule;

const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// The union of all controller roles, for a process that runs them under one identity.
const ALL_CONTROLLERS: &str = "skiff:controllers";
pub const CONTROLLER_MANAGER: &str = "system:kube-controller-manager";

/// The rules of the role `system:node`, which the Node authorizer narrows.
pub fn node_rules() -> Vec<Rule> {
    table::cluster_roles()
        .into_iter()
        .find(|entry| entry.name == "system:node")
        .map_or_else(Vec::new, |entry| entry.rules)
}

/// Everything that must exist before the first request is served.
pub fn objects() -> Vec<Value> {
    let mut entries = table::cluster_roles();
    fill_aggregated_roles(&mut entries);
    let controllers = table::controller_roles();
    let all = RoleEntry {
        name: ALL_CONTROLLERS.to_owned(),
        subjects: Some(vec![Subject::User(CONTROLLER_MANAGER.to_owned())]),
        rules: union(controllers.iter().flat_map(|entry| &entry.rules)),
        ..RoleEntry::default()
    };

    let mut objects = Vec::new();
    for entry in entries.iter().chain(&controllers).chain([&all]).chain(&table::namespace_roles()) {
        objects.push(build_role(entry));
        if let Some(subjects) = &entry.subjects {
            objects.push(build_binding(entry, subjects));
        }
    }
    objects.extend(crate::auth::authz::bootstrap_policy::join::objects());
    objects.extend(priority_classes());
    objects
}

fn union<'a>(rules: impl Iterator<Item = &'a Rule>) -> Vec<Rule> {
    let mut union: Vec<Rule> = Vec::new();
    for rule in rules {
        if !union.contains(rule) {
            union.push(rule.clone());
        }
    }
    union
}

/// Fills aggregated roles with the rules of their parts, innermost first.
fn fill_aggregated_roles(entries: &mut [RoleEntry]) {
    for aggregated_role in ["view", "edit", "admin"] {
        let parts = entries.iter().filter(|entry| entry.aggregates_to.as_deref() == Some(aggregated_role));
        let rules = union(parts.flat_map(|entry| &entry.rules));
        if let Some(entry) =
            entries.iter_mut().find(|entry| entry.aggregation_label.as_deref() == Some(aggregated_role))
        {
            entry.rules = rules;
        }
    }
}

fn aggregate_to_label(aggregated_role: &str) -> String {
    format!("rbac.authorization.k8s.io/aggregate-to-{aggregated_role}")
}

fn metadata(entry: &RoleEntry, name: &str) -> Value {
    let mut metadata = json!({
        "name": name,
        "labels": {"kubernetes.io/bootstrapping": "rbac-defaults"},
        "annotations": {AUTOUPDATE: "true"},
    });
    if let Some(namespace) = &entry.namespace {
        metadata["namespace"] = namespace.as_str().into();
    }
    metadata
}

fn build_role(entry: &RoleEntry) -> Value {
    let kind = if entry.namespace.is_some() { "Role" } else { "ClusterRole" };
    let rules: Vec<Value> = entry.rules.iter().map(Rule::to_value).collect();
    let mut role = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": metadata(entry, &entry.name), "rules": rules,
    });

    if let Some(aggregated_role) = &entry.aggregation_label {
        role["aggregationRule"] =
            json!({"clusterRoleSelectors": [{"matchLabels": {aggregate_to_label(aggregated_role): "true"}}]});
    }
    if let Some(aggregated_role) = &entry.aggregates_to {
        role["metadata"]["labels"][aggregate_to_label(aggregated_role)] = "true".into();
    }
    role
}

fn build_binding(entry: &RoleEntry, subjects: &[Subject]) -> Value {
    let prefix = if entry.namespace.is_some() { "" } else { "Cluster" };
    let subjects: Vec<Value> = subjects.iter().map(Subject::to_value).collect();
    let name = entry.binding.as_ref().unwrap_or(&entry.name);
    let mut binding = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": format!("{prefix}RoleBinding"), "metadata": metadata(entry, name),
        "roleRef": {"apiGroup": GROUP, "kind": format!("{prefix}Role"), "name": entry.name},
    });
    if !subjects.is_empty() {
        binding["subjects"] = subjects.into();
    }
    binding
}

fn priority_classes() -> [Value; 2] {
    let class = |name: &str, value: i64, description: &str| {
        json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
            "value": value, "description": description, "preemptionPolicy": "PreemptLowerPriority",
        })
    };
    let cluster = "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.";
    let node = "Used for system critical pods that must not be moved from their current node.";
    [
        class("system-cluster-critical", 2_000_000_000, cluster),
        class("system-node-critical", 2_000_001_000, node),
    ]
}

/// Reconciles an existing role or binding: adds what is missing and keeps users' additions. `autoupdate: "false"` opts
/// out.
pub fn reconcile(desired: &Value, existing: &Value) -> Option<Value> {
    if !meta::api_version(desired).starts_with(GROUP)
        || meta::annotation(existing, AUTOUPDATE) == Some("false")
    {
        return None;
    }

    let mut updated = existing.clone();
    for (key, value) in meta::labels(desired).into_iter().flatten() {
        meta::set_label(&mut updated, key, value.str_or_empty());
    }
    for (key, value) in meta::annotations(desired).into_iter().flatten() {
        if meta::annotation(existing, key).is_none() {
            meta::set_annotation(&mut updated, key, value.str_or_empty());
        }
    }

    if desired.get("roleRef").is_some() {
        // A binding that refers to another role belongs to the user.
        if ["kind", "name"].iter().any(|field| desired["roleRef"][*field] != existing["roleRef"][*field]) {
            return None;
        }
        add_missing(&mut updated, desired, "subjects", |have, want| have == want);
    } else {
        let held = Rule::of_role(existing);
        add_missing(&mut updated, desired, "rules", |_, want| {
            crate::auth::authz::rules::missing_permissions(held.iter(), &[Rule::from_value(want)]).is_empty()
        });
    }

    (updated != *existing).then_some(updated)
}

/// Appends the desired items that no existing one covers.
fn add_missing(updated: &mut Value, desired: &Value, field: &str, covers: impl Fn(&Value, &Value) -> bool) {
    let existing = updated.array_field(field);
    let mut items = existing.to_vec();
    for want in desired.array_field(field) {
        if !existing.iter().any(|have| covers(have, want)) {
            items.push(want.clone());
        }
    }

    if items.len() > existing.len() {
        updated[field] = items.into();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::RequestInfo;

    fn find<'a>(objects: &'a [Value], kind: &str, name: &str) -> &'a Value {
        let found = objects.iter().find(|object| meta::kind(object) == kind && meta::name(object) == name);
        found.unwrap_or_else(|| panic!("{kind} {name} is missing"))
    }

    #[test]
    fn names_are_unique_and_the_roles_of_bindings_exist() {
        let objects = objects();
        let mut seen = std::collections::BTreeSet::new();
        for object in &objects {
            let key = (meta::kind(object), meta::namespace(object), meta::name(object));
            assert!(seen.insert(key), "{key:?} twice");
            if let Some(role) = object.get("roleRef") {
                find(
                    &objects,
                    role["kind"].as_str().unwrap_or_default(),
                    role["name"].as_str().unwrap_or_default(),
                );
            }
        }
        for name in ["cluster-admin", "system:node-proxier", "system:controller:deployment-controller"] {
            find(&objects, "ClusterRole", name);
            find(&objects, "ClusterRoleBinding", name);
        }
        find(&objects, "RoleBinding", "system::extension-apiserver-authentication-reader");
        assert!(find(&objects, "ClusterRoleBinding", "system:node").get("subjects").is_none());
        assert_eq!(find(&objects, "PriorityClass", "system-node-critical")["value"], 2_000_001_000);
    }

    #[test]
    fn aggregated_roles_include_their_parts() {
        let objects = objects();
        let allows = |role: &str, verb: &str, group: &str, resource: &str| {
            let info = RequestInfo {
                verb: verb.into(),
                api_group: group.into(),
                resource: resource.into(),
                is_resource: true,
                ..RequestInfo::default()
            };
            Rule::of_role(find(&objects, "ClusterRole", role)).iter().any(|rule| rule.allows(&info))
        };
        assert!(allows("view", "list", "", "pods") && !allows("view", "get", "", "secrets"));
        assert!(allows("edit", "list", "", "pods") && allows("edit", "get", "", "secrets"));
        assert!(allows("admin", "list", "", "pods") && allows("admin", "create", GROUP, "roles"));
        assert!(!allows("edit", "create", GROUP, "roles") && !allows("admin", "create", "", "namespaces"));
        // The aggregation controller writes rules that it does not hold.
        let controllers = |verb: &str, resource: &str| allows("skiff:controllers", verb, GROUP, resource);
        assert!(allows("skiff:controllers", "create", "", "pods") && controllers("escalate", "clusterroles"));
        assert!(!controllers("bind", "clusterroles") && !controllers("escalate", "roles"));
        assert!(allows("system:controller:job-controller", "patch", "events.k8s.io", "events"));
    }

    #[test]
    fn existing_roles_are_completed() {
        let objects = objects();
        let wanted = find(&objects, "ClusterRole", "system:basic-user");
        assert_eq!(reconcile(wanted, wanted), None);
        let mut less = wanted.clone();
        less["rules"] =
            json!([{"verbs": ["get"], "apiGroups": ["x"], "resources": ["y"]}, wanted["rules"][0]]);
        let updated = reconcile(wanted, &less).expect("a rule is missing");
        assert_eq!(updated["rules"].as_array().map(Vec::len), Some(3));
        less["metadata"]["annotations"][AUTOUPDATE] = "false".into();
        assert_eq!(reconcile(wanted, &less), None);
        let wanted = find(&objects, "ClusterRoleBinding", "cluster-admin");
        let mut other = wanted.clone();
        other["subjects"] = json!([]);
        let updated = reconcile(wanted, &other).expect("the subject is missing");
        assert_eq!(updated["subjects"], wanted["subjects"]);
        other["roleRef"]["name"] = "view".into();
        assert_eq!(reconcile(wanted, &other), None);
        assert_eq!(reconcile(find(&objects, "PriorityClass", "system-node-critical"), &json!({})), None);
    }
}
