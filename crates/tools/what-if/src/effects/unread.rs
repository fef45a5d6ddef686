//! Whether the outcome depends on resources that the user may not read.

use api_machinery::value_ext::ValueExt;
use import::copy::Unread;
use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;
use small_code::StableSort;
use why::{Quoted, Text, text};

use super::comparison::{Comparison, Edit, Pods, Workloads};
use crate::change::{Change, abbreviate};
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::objects::{CRDS, INGRESSES, containers, custom_resources_with, pvc_names};
use crate::state::WORKLOADS;

/// The groups whose objects neither admit nor schedule pods.
const UNRELATED_GROUPS: [&str; 7] = [
    "apiregistration.k8s.io",
    "certificates.k8s.io",
    "coordination.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "networking.k8s.io",
    "rbac.authorization.k8s.io",
    "storagemigration.k8s.io",
];

/// What decides whether a pod finds a node.
const CAPACITY: [&str; 2] = ["nodes", "pods"];

pub fn describe(comparison: &Comparison<'_>, workloads: &Workloads<'_>, outcome: &mut Outcome) {
    let cluster = comparison.cluster;
    if cluster.unread.is_empty() {
        return;
    }

    describe_pruned(comparison, outcome);

    let mut needed = Needed::default();
    for edit in &comparison.edits {
        needed.add_for_edit(edit);
    }
    for (subject, pods) in workloads.iter().filter(|(_, pods)| !pods.started.is_empty()) {
        needed.add(&["limitranges", "resourcequotas"], &subject.namespace);
        if !takes_the_place_of_old_pods(comparison, subject, pods) {
            needed.add(&CAPACITY, "");
        } else if !CAPACITY.iter().all(|resource| cluster.has_read(resource, "")) {
            outcome.assumptions.push(text!(
                "The nodes have capacity for the rollout of {}, whose pods do not grow.",
                subject
            ));
        }
    }

    // A missing node, volume, class or CRD makes things fail in the copy alone.
    let is_doubtful = |finding: &Finding| may_be_due_to_unread(comparison, finding);
    let depends_on_cluster = comparison.is_cluster_wide() || outcome.findings.iter().any(is_doubtful);
    let deletes_container = comparison
        .edits
        .iter()
        .any(|edit| edit.new.is_null() && (edit.resource == "namespaces" || edit.resource == CRDS));
    let is_decisive = |resource: &str| {
        let is_needed =
            needed.namespaces_of(resource).any(|namespace| !cluster.has_read(resource, namespace));
        resource != "secrets"
            && (is_needed || deletes_container || (depends_on_cluster && concerns_pods(comparison, resource)))
    };

    let (decisive, others): (Vec<_>, Vec<_>) =
        cluster.unread.iter().partition(|unread| is_decisive(&unread.resource));
    if !cluster.has_read("nodes", "") {
        outcome.assumptions.push(
            "In place of the nodes, the copy has those that pods name and one more, all of any size.".into(),
        );
    }
    if !others.is_empty() {
        outcome.assumptions.push(text!(
            "What could not be read of these, here or in other namespaces, makes no difference: {}.",
            name_resources(&others)
        ));
    }

    let Some(first) = decisive.iter().min_by_key(|unread| unread.resource != "nodes") else { return };
    outcome.unknowns.push(text!(
        "Not all of these could be read: {}. One error was: {}",
        name_resources(&decisive),
        Quoted::new(&first.reason)
    ));
    for finding in &mut outcome.findings {
        finding.is_certain &= !is_doubtful(finding);
    }
}

/// The copy cannot show what the loss of an object does that it never had.
fn describe_pruned(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    let Change::Sync(sync) = comparison.change else { return };
    let objects = &comparison.after.objects;

    for subject in sync.unread.iter().map(Subject::of) {
        let name = format!("\"{}\"", subject.name);
        let users = ["serviceaccounts", "cronjobs.batch", INGRESSES]
            .iter()
            .flat_map(|resource| objects.list_in(resource, &subject.namespace));
        let pods = comparison.new_pods.iter().filter(|(workload, _)| workload.namespace == subject.namespace);
        let is_used = users
            .map(|user| [&user["spec"], &user["imagePullSecrets"]].map(Value::to_string).concat())
            .chain(pods.map(|(_, pod)| secret_references(pod)))
            .any(|references| references.contains(&name))
            || !custom_resources_with(objects, &name).is_empty();

        if subject.kind != "Secret" || is_used {
            outcome
                .unknowns
                .push(text!("{} is pruned, could not be read, and may still be needed.", subject));
        } else {
            outcome.add(Finding::note(Category::Deleted, subject, "be deleted"));
        }
    }
}

/// The names of the Secrets that a pod refers to, as JSON.
fn secret_references(pod: &Value) -> String {
    let sources = why::pod_sources(&pod["spec"]).into_iter().filter(|source| source.kind == "Secret");
    serde_json::json!([Value::from_iter(sources.map(|source| source.name)), pod["spec"]["imagePullSecrets"]])
        .to_string()
}

/// Resources, each with the namespace in which it matters; an empty one stands for all.
#[derive(Default)]
struct Needed<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Needed<'a> {
    fn add(&mut self, resources: &[&'a str], namespace: &'a str) {
        self.0.extend(resources.iter().map(|resource| (*resource, namespace)));
    }

    fn namespaces_of(&self, resource: &str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(needed, _)| *needed == resource).map(|(_, namespace)| *namespace)
    }

    fn add_for_edit(&mut self, edit: &'a Edit) {
        let namespace = edit.subject.namespace.as_str();
        self.add(&[&edit.resource], namespace);

        let is_inert = edit.old.is_null()
            && matches!(edit.resource.as_str(), "configmaps" | "secrets" | "serviceaccounts");
        if !is_inert {
            self.add(&WORKLOADS.map(|(resource, _)| resource), namespace);
            self.add(
                &[
                    "pods",
                    "cronjobs.batch",
                    "services",
                    "endpointslices.discovery.k8s.io",
                    "networkpolicies.networking.k8s.io",
                    INGRESSES,
                ],
                namespace,
            );
        }

        let account = |object: &'a Value| object.str_at("/spec/template/spec/serviceAccountName");
        let changes_permissions = matches!(edit.subject.kind.as_str(), "Role" | "RoleBinding")
            && !edit.old.is_null()
            && edit.changes_contents();
        if changes_permissions || (edit.is_update() && account(&edit.old) != account(&edit.new)) {
            self.add(
                &["roles.rbac.authorization.k8s.io", "rolebindings.rbac.authorization.k8s.io"],
                namespace,
            );
            if edit.subject.kind != "Role" {
                self.add(&["clusterroles.rbac.authorization.k8s.io"], "");
            }
        }

        // Clients may be in any namespace.
        let cuts_clients = match edit.subject.kind.as_str() {
            "Service" => edit.new.is_null(),
            "NetworkPolicy" => edit.changes_contents(),
            _ => false,
        };
        if cuts_clients {
            self.add(&["pods"], "");
        }
    }
}

/// Whether the new pods are no more and no larger than the old ones, and can run beside them on the same nodes.
fn takes_the_place_of_old_pods(comparison: &Comparison<'_>, workload: &Subject, pods: &Pods<'_>) -> bool {
    let Some((old, new)) = comparison.old_pods.get(workload).zip(comparison.new_pods.get(workload)) else {
        return false;
    };
    let requests =
        |pod| why::decode_as::<Pod>(pod).map(|pod| pod_rules::resources::requests(&pod)).unwrap_or_default();
    let mut larger = requests(new);
    larger.raise_to(&requests(old));

    let has_same_constraints = ["nodeSelector", "affinity", "tolerations", "topologySpreadConstraints"]
        .iter()
        .all(|field| old["spec"][field] == new["spec"][field]);
    let has_surge = comparison.after.workload(workload)["spec"]["strategy"]["type"] == "RollingUpdate";

    pods.started.len() <= pods.stopped.len()
        && larger == requests(old)
        && has_same_constraints
        && !(has_surge && may_exclude_old_pod(new))
}

/// Whether a pod may be unable to run beside its predecessor.
fn may_exclude_old_pod(pod: &Value) -> bool {
    let anti_affinity = &pod["spec"]["affinity"]["podAntiAffinity"];
    let mut ports = containers(pod).into_iter().flat_map(|container| container.array_field("ports"));
    anti_affinity["requiredDuringSchedulingIgnoredDuringExecution"].is_array()
        || ports.any(|port| port["hostPort"].is_u64())
        || !pvc_names(pod).is_empty()
}

fn may_be_due_to_unread(comparison: &Comparison<'_>, finding: &Finding) -> bool {
    let is_real = |reason: &Text| {
        reason.contains("exceeded quota")
            || reason.contains(" is invalid: ")
            || comparison.held.values().any(|obstacle| obstacle == reason)
    };
    match finding.category {
        Category::Pending | Category::Unavailable | Category::Blocked => !finding.reasons.iter().any(is_real),
        Category::DeletedVolume => {
            finding.is_harmful && !comparison.cluster.has_read("persistentvolumes", "")
        }
        _ => false,
    }
}

fn concerns_pods(comparison: &Comparison<'_>, resource: &str) -> bool {
    let group = resource.split_once('.').map_or("", |(_, group)| group);
    !comparison.before.objects.contains(CRDS, "", resource) && !UNRELATED_GROUPS.contains(&group)
}

/// A user of one namespace lacks dozens of resources, so a long list has only those that matter most.
fn name_resources(unread: &[&Unread]) -> Text {
    const MAX_NAMES: usize = 12;
    const FIRST: [&str; 4] = ["nodes", "persistentvolumes", "poddisruptionbudgets", "pods"];

    let mut names =
        Vec::from_iter(unread.iter().filter_map(|one| one.resource.split('.').next().map(str::to_owned)));
    if names.len() <= MAX_NAMES {
        return Text::join(&names, ", ");
    }
    names.stable_sort_by_key(|name| !FIRST.contains(&name.as_str()));
    abbreviate(&names)
}
