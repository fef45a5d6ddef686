//! RBAC permissions that are taken away. The API does not show which are used, so each leaves the outcome open.

use std::collections::BTreeMap;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::Value;
use why::{Text, text};

use super::comparison::Comparison;
use crate::change::abbreviate;
use crate::finding::{Outcome, Subject};

/// Policy rules by their namespace. That of cluster-wide ones is empty.
type Rules = BTreeMap<String, Vec<Value>>;

/// The rules that are bound to each user, group and ServiceAccount.
struct Grants(BTreeMap<Subject, Rules>);

impl Grants {
    fn of(objects: &Objects) -> Grants {
        let mut grants = BTreeMap::<Subject, Rules>::new();
        let bindings = objects
            .list("clusterrolebindings.rbac.authorization.k8s.io")
            .chain(objects.list("rolebindings.rbac.authorization.k8s.io"));
        for binding in bindings {
            let namespace = meta::namespace(&binding);
            let role_name = binding.str_at("/roleRef/name");
            let role = match binding.str_at("/roleRef/kind") {
                "Role" => objects.get("roles.rbac.authorization.k8s.io", namespace, role_name),
                _ => objects.get("clusterroles.rbac.authorization.k8s.io", "", role_name),
            };
            let Some(role) = role else { continue };

            for subject in binding.array_field("subjects") {
                let kind = subject.str_field("kind");
                let home = if kind == "ServiceAccount" {
                    subject["namespace"].as_str().unwrap_or(namespace)
                } else {
                    ""
                };
                let rules = grants.entry(Subject::new(kind, home, subject.str_field("name"))).or_default();
                rules.entry(namespace.to_owned()).or_default().extend_from_slice(role.array_field("rules"));
            }
        }
        Grants(grants)
    }
}

pub fn describe(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    let Comparison { before, after, .. } = comparison;
    let old_grants = Grants::of(&before.objects);
    let new_grants = Grants::of(&after.objects);

    for (workload, old_pod) in &comparison.old_pods {
        let Some(old) = account_of(&before.objects, old_pod).and_then(|account| old_grants.0.get(&account))
        else {
            continue;
        };
        let Some(new_pod) = comparison.new_pods.get(workload) else {
            let acts_on_others =
                old.keys().any(|scope| scope.is_empty() || after.objects.contains("namespaces", "", scope));
            if acts_on_others && !matches!(workload.kind.as_str(), "Job" | "Pod") {
                outcome.unknowns.push(text!(
                    "{} stops, and has permissions as a controller does, so others may depend on its work.",
                    workload
                ));
            }
            continue;
        };

        let new = account_of(&after.objects, new_pod).and_then(|account| new_grants.0.get(&account));
        outcome.unknowns.extend(describe_loss(&after.objects, workload, old, new));
    }

    for (subject, old) in old_grants.0.iter().filter(|(subject, _)| subject.kind != "ServiceAccount") {
        outcome.unknowns.extend(describe_loss(&after.objects, subject, old, new_grants.0.get(subject)));
    }

    let rbac_kinds = ["Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding", "ServiceAccount"];
    if rbac_kinds.iter().any(|kind| comparison.writes(kind)) {
        outcome
            .assumptions
            .push("Nothing outside the cluster uses a ServiceAccount that no pod uses.".into());
    }
}

/// `None` if the next pod like this one would have no token.
fn account_of(objects: &Objects, pod: &Value) -> Option<Subject> {
    let spec = &pod["spec"];
    let name = spec["serviceAccountName"].as_str().unwrap_or("default");
    let account = objects.get("serviceaccounts", meta::namespace(pod), name)?;

    // The pod's setting overrides the ServiceAccount's, as in upstream's `shouldAutomount`.
    let automount =
        spec.get("automountServiceAccountToken").unwrap_or(&account["automountServiceAccountToken"]);
    let is_automounted = *automount != false;
    let mut own_volumes = spec
        .array_field("volumes")
        .iter()
        .filter(|volume| !volume.str_field("name").starts_with("kube-api-access-"));
    let is_projected = own_volumes.any(|volume| {
        volume.array_at("/projected/sources").iter().any(|source| source["serviceAccountToken"].is_object())
    });
    (is_automounted || is_projected).then(|| Subject::of(&account))
}

fn describe_loss(after: &Objects, holder: &Subject, old: &Rules, new: Option<&Rules>) -> Option<Text> {
    let new_in = |namespace: &str| new.and_then(|rules| rules.get(namespace)).map_or(&[][..], Vec::as_slice);
    for (namespace, rules) in old {
        if rules == new_in(namespace)
            || (!namespace.is_empty() && !after.contains("namespaces", "", namespace))
        {
            continue;
        }

        let lost = apiserver::lost_permissions(rules, &[new_in(namespace), new_in("")].concat());
        if !lost.is_empty() {
            let scope = if namespace.is_empty() {
                "the whole cluster".into()
            } else {
                text!("namespace {}", namespace)
            };
            return Some(text!(
                "{} loses permissions in {}, and may use them: {}.",
                holder,
                scope,
                abbreviate(&lost)
            ));
        }
    }
    None
}
