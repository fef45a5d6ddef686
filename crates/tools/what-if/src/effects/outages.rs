//! Services without a ready endpoint, and a control plane without a quorum.

use std::time::Duration;

use api_machinery::meta;
use api_machinery::table::human_duration;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use why::text;

use super::comparison::Comparison;
use crate::finding::{Category, Choice, Finding, Outcome, Subject};
use crate::objects::selects;
use crate::prepare::nodes;

/// A shorter gap is only the order of two writes, as when endpoints move to another slice.
const SHORTEST_OUTAGE: Duration = Duration::from_millis(100);

/// Comes after the unknowns that could keep pods from starting.
pub fn describe(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    for (subject, availability) in &comparison.outages.0 {
        let is_down = availability.down_since.is_some();
        if !is_down && availability.downtime < SHORTEST_OUTAGE {
            continue;
        }
        let service = comparison.after.objects.get("services", &subject.namespace, &subject.name);
        let Some(service) = service.filter(|service| service["spec"]["type"] != "ExternalName") else {
            continue;
        };

        let mut finding =
            Finding::harm(Category::Outage, subject.clone(), "have no ready endpoint from then on");
        if !is_down {
            let seconds = availability.downtime.as_secs_f64().ceil() as u64;
            finding.seconds = Some(seconds);
            finding.choice = is_gap_of_rollout(comparison, &service).then_some(Choice::Gaps);
            finding.effect = text!("have no ready endpoint for about {}", human_duration(seconds as i64));
        }
        outcome.findings.push(finding);
    }

    for service in
        comparison.changed("services").iter().filter(|service| service["spec"]["selector"].is_object())
    {
        let subject = Subject::of(service);
        let is_new = !comparison.before.objects.contains("services", &subject.namespace, &subject.name);
        if is_new && !comparison.outages.0.contains_key(&subject) {
            // Its pods may be those that the copy cannot create or start.
            let is_certain = outcome.unknowns.is_empty();
            outcome.findings.push(Finding {
                is_certain,
                ..Finding::harm(Category::Outage, subject, "never get a ready endpoint")
            });
        }
    }

    outcome.findings.extend(lost_control_plane(comparison));
}

/// Whether the Service has the same workloads as before, and each is rolled out in a way that stops its last pod first.
fn is_gap_of_rollout(comparison: &Comparison<'_>, service: &Value) -> bool {
    let Comparison { before, after, old_pods, new_pods, .. } = comparison;
    let old_service =
        before.objects.get("services", meta::namespace(service), meta::name(service)).unwrap_or_default();
    let [old, new] = [(old_pods, &old_service), (new_pods, service)].map(|(pods, service)| {
        Vec::from_iter(pods.iter().filter(|(_, pod)| selects(service, pod)).map(|(workload, _)| workload))
    });

    let stops_last_pod = |workload: &&Subject| {
        let [old, new] = [before, after].map(|state| state.workload(workload));
        let is_single = |object: &Value| {
            object["spec"]["replicas"] == 1 || object["status"]["desiredNumberScheduled"] == 1
        };
        comparison.edits_object(workload)
            && old["spec"]["template"] != new["spec"]["template"]
            && (new["spec"]["strategy"]["type"] == "Recreate" || (is_single(&old) && is_single(&new)))
    };
    old == new
        && !new.is_empty()
        && old_service["spec"]["selector"] == service["spec"]["selector"]
        && new.iter().all(stops_last_pod)
}

/// The copy's own control plane outlives every node, so this is read from the nodes' roles.
fn lost_control_plane(comparison: &Comparison<'_>) -> Option<Finding> {
    let Comparison { before, after, .. } = comparison;
    let api_servers = before.objects.get("endpoints", "default", "kubernetes").unwrap_or_default();
    let api_servers = api_servers.array_at("/subsets/0/addresses");
    let is_server = |node: &Value| {
        let addresses = node.array_at("/status/addresses");
        meta::label(node, "node-role.kubernetes.io/control-plane").is_some()
            || api_servers.iter().any(|server| addresses.iter().any(|own| own["address"] == server["ip"]))
    };

    let server_nodes = before.objects.list("nodes").filter(nodes::is_real).filter(is_server);
    let servers = Vec::from_iter(server_nodes.map(|node| meta::name(&node).to_owned()));
    let down = Vec::from_iter(servers.iter().filter(|name| after.down_nodes.contains(*name)));
    let lost = down
        .iter()
        .find(|name| !before.down_nodes.contains(**name) && after.objects.contains("nodes", "", name))?;
    let total = servers.len().max(api_servers.len());
    if down.len() * 2 < total {
        return None;
    }

    let reason = text!(
        "{} of {} servers would be down; without a quorum no pod is replaced, whatever else is listed here",
        down.len(),
        total
    );
    let finding =
        Finding::harm(Category::Outage, Subject::new("Node", "", lost), "take the control plane down");
    // One API server is enough if etcd runs elsewhere.
    Some(Finding { is_certain: down.len() == total, ..finding.because(reason) })
}
