//! Runs `why` on the objects and connections that a change may affect, and reports the problems that are new.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use serde_json::Value;
use why::{AddressOrigin, Cause, CauseKind, Connection, Explanation, Survey, text};

use super::causes::{describe, problems};
use super::copies::Copies;
use super::stale_variables::pod_with_old_values;
use crate::change::{abbreviate, count};
use crate::effects::Comparison;
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::objects::{INGRESSES, find, mentions};

/// These depend on other objects, so all of them in the change's namespaces are explained.
const DEPENDENT: [&str; 3] = ["services", INGRESSES, "statefulsets.apps"];
/// Objects of these kinds are explained only if the change writes them.
const WRITTEN: [&str; 8] = [
    "CronJob",
    "DaemonSet",
    "Deployment",
    "NetworkPolicy",
    "PersistentVolumeClaim",
    "Pod",
    "PodDisruptionBudget",
    "RoleBinding",
];

/// By the workload in whose settings they are.
pub type Connections<'a> = BTreeMap<&'a Subject, Vec<Connection>>;

/// Returns the connections that it has followed after the change.
pub async fn check<'a>(
    comparison: &'a Comparison<'_>,
    copies: &mut Copies<'_>,
    outcome: &mut Outcome,
) -> Result<Connections<'a>> {
    let now = copies.after.server.clock().now();
    let client = copies.with_kubelets(copies.after.direct_client(), comparison.after);
    let mut survey = Survey::new(&client, now);

    let objects = affected_objects(comparison);
    let mut troubled = Vec::new();
    for object in objects.iter().filter(|object| !outcome.harms(&Subject::of(object))) {
        let explanation = survey.explain(object).await;
        if !explanation.causes.is_empty() {
            troubled.push((object, explanation));
        }
    }

    let namespaces = namespaces_of_clients(comparison);
    let mut connections = Connections::new();
    for (workload, pod) in
        comparison.new_pods.iter().filter(|(workload, _)| namespaces.contains(&workload.namespace))
    {
        let mut own = survey.connections(pod).await;
        if let Some(stale) = pod_with_old_values(comparison, workload, pod) {
            let mut kept = survey.connections(&stale).await;
            kept.retain(|old| !own.iter().any(|new| new.address == old.address));
            own.extend(kept);
        }
        connections.insert(workload, own);
    }
    connections.retain(|_, own| !own.is_empty());

    note_coverage(comparison, objects.len(), &connections, outcome);
    if troubled.is_empty() && connections.is_empty() {
        return Ok(connections);
    }

    let client = copies.before().await?.direct_client();
    let client = copies.with_kubelets(client, comparison.before);
    let mut survey = Survey::new(&client, now);
    // What follows from a pod that may start after all, or from what an operator may create, is as uncertain.
    let is_certain =
        outcome.findings.iter().all(|finding| finding.is_certain) && !comparison.changes_custom_resource();

    let mut findings = Vec::new();
    for (workload, new) in &connections {
        let old = match comparison.old_pods.get(workload) {
            Some(pod) => survey.connections(pod).await,
            None => Vec::new(),
        };
        findings.extend(new.iter().filter_map(|connection| broken_connection(workload, connection, &old)));
    }
    for (object, explanation) in troubled {
        let old = match find(&comparison.before.objects, object, "") {
            Some(old) => Some(survey.explain(&old).await),
            None => None,
        };
        findings.extend(new_problem(comparison, object, &explanation, old.as_ref()));
    }

    for finding in findings {
        outcome.add(Finding { is_certain: finding.is_certain && is_certain, ..finding });
    }
    Ok(connections)
}

fn affected_objects(comparison: &Comparison<'_>) -> Vec<Value> {
    let mut objects = Vec::new();
    for namespace in comparison.namespaces() {
        objects.extend(
            DEPENDENT.iter().flat_map(|resource| comparison.after.objects.list_in(resource, namespace)),
        );
    }

    let written = comparison
        .edits
        .iter()
        .filter(|edit| !edit.new.is_null() && WRITTEN.contains(&edit.subject.kind.as_str()));
    objects.extend(written.map(|edit| edit.new.clone()));
    objects
}

/// The change's namespaces, and those with settings that may name a Service in one of them.
fn namespaces_of_clients(comparison: &Comparison<'_>) -> BTreeSet<String> {
    let mut namespaces = BTreeSet::new();
    for namespace in comparison.namespaces() {
        namespaces.insert(namespace.to_owned());
        let domain = format!(".{namespace}");
        let settings = ["pods", "cronjobs.batch", "configmaps"]
            .into_iter()
            .flat_map(|resource| comparison.after.objects.entries(resource));
        for (key, _) in settings.filter(|(_, stored)| mentions(stored, &domain)) {
            namespaces.extend(key.rsplit('/').nth(1).map(str::to_owned));
        }
    }
    namespaces
}

fn note_coverage(
    comparison: &Comparison<'_>,
    objects: usize,
    connections: &Connections<'_>,
    outcome: &mut Outcome,
) {
    let namespaces = Vec::from_iter(comparison.namespaces());
    if namespaces.is_empty() {
        return;
    }

    outcome.checked.push(text!(
        "`skiff why` on {} in {}, and on {} in the settings of pods, with the listening ports of {}.",
        count(objects, "object"),
        abbreviate(&namespaces),
        count(connections.values().map(Vec::len).sum(), "connection"),
        count(comparison.cluster.precedents.sockets.len(), "workload")
    ));
}

fn broken_connection(workload: &Subject, connection: &Connection, old: &[Connection]) -> Option<Finding> {
    let effect = text!("not reach {} ({})", connection.address, connection.origin);
    let mut finding = Finding::harm(Category::Outage, workload.clone(), effect);
    let same = old.iter().find(|old| old.address == connection.address);
    if same.is_some_and(|old| !old.obstacles.is_empty()) {
        return None;
    }

    let obstacles = problems(&connection.obstacles);
    if obstacles.is_empty() {
        // Without its namespace, the name reads as one on the internet.
        let is_gone = same.is_some_and(|old| old.service.is_some()) && !connection.is_target_known;
        return is_gone.then(|| finding.because("the name no longer leads to a Service"));
    }

    // Many settings have the address of something optional, and a file has much that only looks like an address.
    let is_in_file = matches!(connection.origin, AddressOrigin::File(_));
    let replaces_working = old
        .iter()
        .any(|old| old.origin == connection.origin && old.is_target_known && old.obstacles.is_empty());
    let is_needed = same.is_some() || replaces_working || connection.service.is_some();
    if !is_needed && (is_in_file || !(connection.is_target_known || connection.address.contains(".svc"))) {
        return None;
    }

    finding.is_certain = is_needed && obstacles.iter().any(|obstacle| !obstacle.is_guess);
    finding.reasons = describe(&obstacles);
    Some(finding)
}

fn new_problem(
    comparison: &Comparison<'_>,
    object: &Value,
    explanation: &Explanation,
    old: Option<&Explanation>,
) -> Option<Finding> {
    let subject = Subject::of(object);
    let old_causes = old.map_or(&[][..], |old| &old.causes);
    let mut found = problems(&explanation.causes);
    // A closed port among several is a note to `why`, since it may be intended. It is not if it was open.
    if subject.kind == "Service" && old.is_some() {
        let notes = explanation.causes.iter().filter(|cause| !cause.is_problem());
        found.extend(notes.filter(|cause| closes_old_port(comparison, object, cause)));
    }

    // Connections are compared one by one.
    found.retain(|cause| !is_among(cause, old_causes) && cause.kind != CauseKind::Unreachable);
    // A Service without a ready endpoint has its own finding, or had none before either.
    let is_idle = subject.kind == "Service" && !comparison.outages.is_serving(&subject);
    if found.is_empty() || (is_idle && object["spec"]["type"] != "ExternalName") {
        return None;
    }

    let is_sure = found.iter().any(|cause| !cause.is_guess);
    let cluster = comparison.cluster;
    let finding = match subject.kind.as_str() {
        "Service" | "Ingress" => {
            let awaits_secret = found.iter().all(|cause| cause.kind == CauseKind::NoCertificate)
                && (object["metadata"]["annotations"].to_string().contains("cert-manager.io/")
                    || !cluster.has_read("secrets", &subject.namespace));
            // That a port is not declared is a guess. That it was declared, and now is not, is evidence.
            Finding {
                is_certain: (is_sure || old.is_some()) && !awaits_secret,
                ..Finding::harm(Category::Outage, subject, "fail requests")
            }
        }
        // One that matches nothing takes nothing away.
        "NetworkPolicy" | "RoleBinding" => Finding::note(Category::Problem, subject, "have a problem"),
        // The copy lacks the Secrets that were not read, so `why` misses them there. `effects` has doubts about new ones.
        _ if !cluster.has_read("secrets", &subject.namespace)
            && old.is_some()
            && found.iter().all(|cause| is_about_missing_secret(cause)) =>
        {
            return None;
        }
        _ => Finding {
            is_certain: is_sure && cluster.unread.is_empty(),
            ..Finding::harm(Category::Problem, subject, "have a problem")
        },
    };
    Some(Finding { reasons: describe(&found), ..finding })
}

fn is_about_missing_secret(cause: &Cause) -> bool {
    cause.kind == CauseKind::MissingSecret || cause.because.iter().any(is_about_missing_secret)
}

fn closes_old_port(comparison: &Comparison<'_>, service: &Value, cause: &Cause) -> bool {
    let old = find(&comparison.before.objects, service, "").unwrap_or_default();
    let mut ports = old["spec"]["ports"].as_array().into_iter().flatten();
    ports.any(|port| matches!(cause.kind, CauseKind::ClosedPort(number) if port["port"] == number))
}

fn is_among(cause: &Cause, old: &[Cause]) -> bool {
    old.iter().any(|old| old.states_same_problem(cause) || is_among(cause, &old.because))
}
