//! Why the API server refuses a pod's requests, and RoleBindings that grant nothing.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::advice::{Name, advice};
use crate::explanation::similar;
use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, PROBLEM};
use crate::general::log_lines::mentions;
use crate::general::logs::Failure;
use crate::general::sources::{self, Kind, SERVICE_ACCOUNT};
use crate::general::subject::ContainerSubject;
use crate::snapshot::evidence::Request;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};
use crate::text::Text;

const ROLE: Kind = Kind { name: "Role", resource: "rbac.authorization.k8s.io/v1/roles" };
const CLUSTER_ROLE: Kind =
    Kind { name: "ClusterRole", resource: "rbac.authorization.k8s.io/v1/clusterroles" };

/// The role that a binding grants.
struct RoleRef<'a> {
    kind: Kind,
    /// Empty for a ClusterRole.
    namespace: &'a str,
    name: &'a str,
}

fn role_of(binding: &Value) -> RoleRef<'_> {
    let name = binding.str_at("/roleRef/name");
    if binding["roleRef"]["kind"] == "Role" {
        RoleRef { kind: ROLE, namespace: binding.str_at("/metadata/namespace"), name }
    } else {
        RoleRef { kind: CLUSTER_ROLE, namespace: "", name }
    }
}

/// The namespace and name of each ServiceAccount of a binding.
fn accounts_of(binding: &Value) -> Vec<(&str, &str)> {
    let own = binding.str_at("/metadata/namespace");
    let accounts =
        binding.array_field("subjects").iter().filter(|subject| subject["kind"] == "ServiceAccount");
    accounts
        .map(|subject| (subject["namespace"].as_str().unwrap_or(own), subject.str_field("name")))
        .collect()
}

pub fn diagnose_binding(snapshot: &ClusterSnapshot, binding: &Value) -> Diagnosis {
    // The built-in ones name the accounts of controllers that need not run.
    if !binding["metadata"]["labels"]["kubernetes.io/bootstrapping"].is_null() {
        return (NO_PROBLEM.into(), Vec::new());
    }

    let mut causes = Vec::new();
    let RoleRef { kind, namespace, name } = role_of(binding);
    if kind.is_missing(snapshot, namespace, name) {
        causes.push(
            Cause::new("it grants nothing").because(vec![sources::missing(snapshot, namespace, kind, name)]),
        );
    }

    // An account may be created later. It is a mistake if the right one is already there.
    let own = binding.str_at("/metadata/namespace");
    for (namespace, name) in accounts_of(binding).into_iter().take(MAX_PARTS) {
        if !SERVICE_ACCOUNT.is_missing(snapshot, namespace, name) {
            continue;
        }

        let accounts = SERVICE_ACCOUNT.list(snapshot, own).unwrap_or_default();
        let accounts = similar::item_names(&accounts);
        let cause = Cause::new(text!("its subject ServiceAccount {}/{} does not exist", namespace, name));
        let intended = if accounts.contains(&name) { Some(name) } else { similar::closest(name, &accounts) };
        causes.push(match intended {
            Some(intended) => cause.fix(advice!(
                "Correct the subject: {}/{} was probably meant.",
                Name::new(own),
                Name::new(intended)
            )),
            None => cause.note(),
        });
    }

    let state = if causes.iter().any(Cause::is_problem) { PROBLEM } else { NO_PROBLEM };
    (state.into(), causes)
}

/// Explains a line of a log in which the API server refuses the pod, or the pod lacks its token.
pub fn refusal(container: &ContainerSubject<'_>, error: Failure<'_>) -> Option<Cause> {
    let line = error.text;
    let pod = container.pod;
    let account = pod.spec()["serviceAccountName"].as_str().unwrap_or("default");

    let mut mounts = container.spec.array_field("volumeMounts").iter();
    let has_token = mounts.any(|mount| mount.str_field("mountPath").contains("/serviceaccount"));
    if !has_token && mentions(line, &["/serviceaccount/", "in-cluster config", "system:anonymous"]) {
        let place = if pod.spec()["automountServiceAccountToken"] == false {
            "the pod".into()
        } else {
            text!("ServiceAccount {}", account)
        };
        let cause = Cause::new(text!(
            "it has no service account token: automountServiceAccountToken is false in {}",
            place
        ));
        return Some(cause.fix("Set automountServiceAccountToken to true in the pod."));
    }

    // A dashboard or a proxy also logs the refusals of its users.
    if !line.contains(&format!("system:serviceaccount:{}:{account}", pod.namespace()))
        || !line.contains(" cannot ")
    {
        return None;
    }

    let because = related_bindings(pod.snapshot, pod.namespace(), account, line);
    let cause =
        Cause::new(text!("its ServiceAccount {} lacks that RBAC permission", account)).because(because);
    Some(cause.fix(if account == "default" {
        "If it should have it, give the pod a ServiceAccount of its own, and bind a role with only that permission to \
         it. Other pods share the account default."
    } else {
        "If it should have it, bind a role with only that permission to this account, or set the pod's \
         serviceAccountName to one that has it."
    }))
}

/// What the RoleBindings of a ServiceAccount grant, and those that were probably meant for it.
fn related_bindings(snapshot: &ClusterSnapshot, namespace: &str, account: &str, refusal: &str) -> Vec<Cause> {
    let request =
        Request::list("rbac.authorization.k8s.io/v1/rolebindings", namespace).needed_as("rolebindings");
    let Some(bindings) = snapshot.evidence.get(request) else { return Vec::new() };
    let may_be_intended =
        |name: &str| account == "default" || name == account || similar::is_similar(name, account);

    let mut causes = Vec::new();
    for binding in bindings.array_field("items").iter().take_while(|_| snapshot.has_time()) {
        let accounts = accounts_of(binding);
        let label = text!("RoleBinding {}", binding.str_at("/metadata/name"));
        if accounts.contains(&(namespace, account)) {
            causes.extend(describe_grant(snapshot, binding, refusal).map(|cause| cause.about(label)));
        } else if let Some((other, name)) = accounts.iter().find(|(_, name)| may_be_intended(name)) {
            let what = text!(
                "is for ServiceAccount {}/{}, and the pod runs as {}/{}",
                other,
                name,
                namespace,
                account
            );
            causes.push(Cause::new(what).about(label));
        }
    }

    if causes.is_empty() {
        causes.push(Cause::new("no RoleBinding of the namespace names it"));
    }
    causes
}

fn describe_grant(snapshot: &ClusterSnapshot, binding: &Value, refusal: &str) -> Option<Cause> {
    let RoleRef { kind, namespace, name } = role_of(binding);
    if kind.is_missing(snapshot, namespace, name) {
        return Some(sources::missing(snapshot, namespace, kind, name));
    }
    if refusal.contains("cluster scope") {
        return Some(Cause::new(
            "applies only in its namespace; a request at the cluster scope needs a ClusterRoleBinding",
        ));
    }

    let role = kind.get(snapshot, namespace, name)?;
    let describe =
        |rule: &Value| text!("{} on {} in apiGroups {}", rule["verbs"], rule["resources"], rule["apiGroups"]);
    let rules: Vec<Text> = role.array_field("rules").iter().map(describe).collect();
    Some(Cause::new(text!("grants {} {}, which allows only {}", kind.name, name, similar::list(&rules))))
}
