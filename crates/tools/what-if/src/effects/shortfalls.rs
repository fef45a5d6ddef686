//! Workloads that end up further from their desired state than they were.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::resource_key;
use serde_json::Value;
use why::{Quoted, Text, text};

use super::comparison::{Comparison, Pods, Workloads};
use super::stuck_pods::{self, NodeAutoscaler};
use crate::change::count;
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::pods::{PodFacts, condition, workload_of};
use crate::state::State;

/// Numbers of pods.
#[derive(Default)]
struct Shortfall {
    /// Wanted, and not ready.
    missing: usize,
    /// Not scheduled.
    pending: usize,
    /// Still to be replaced by a rollout.
    outdated: usize,
}

impl Shortfall {
    fn of(state: &State, workload: &Value, pods: &[&PodFacts]) -> Shortfall {
        let number = |pointer: &str| workload.pointer(pointer).and_then(Value::as_u64).unwrap_or(0) as usize;
        let running = pods.iter().filter(|pod| state.is_running(pod)).count();
        let ready = pods.iter().filter(|pod| state.is_running(pod) && pod.is_ready).count();
        let pending = pods.iter().filter(|pod| pod.is_active && pod.node.is_empty()).count();

        let desired = match meta::kind(workload) {
            "" => running + pending,
            // A node that is down needs none of its pods.
            "DaemonSet" => {
                let wanted = number("/status/desiredNumberScheduled");
                running + pending + wanted.saturating_sub(number("/status/currentNumberScheduled"))
            }
            "Job" => desired_of_job(workload),
            _ => number("/spec/replicas"),
        };

        let is_manual =
            workload["spec"]["paused"] == true || workload["spec"]["updateStrategy"]["type"] == "OnDelete";
        let outdated = match meta::kind(workload) {
            _ if is_manual => 0,
            "DaemonSet" => running.saturating_sub(number("/status/updatedNumberScheduled")),
            "Deployment" | "StatefulSet" => {
                let kept = number("/spec/updateStrategy/rollingUpdate/partition");
                (running + pending).saturating_sub(number("/status/updatedReplicas") + kept)
            }
            _ => 0,
        };
        Shortfall { missing: desired.saturating_sub(ready), pending, outdated }
    }
}

fn desired_of_job(job: &Value) -> usize {
    let is_idle = ["Complete", "SuccessCriteriaMet", "Suspended"]
        .iter()
        .any(|name| condition(job, name)["status"] == "True");
    let succeeded = job["status"]["succeeded"].as_u64().unwrap_or(0);
    let remaining = match job["spec"]["completions"].as_u64() {
        _ if is_idle => 0,
        Some(completions) => completions.saturating_sub(succeeded),
        None if succeeded > 0 => 0,
        None => u64::MAX,
    };
    job["spec"]["parallelism"].as_u64().unwrap_or(1).min(remaining) as usize
}

pub fn describe(comparison: &Comparison<'_>, workloads: &Workloads<'_>, outcome: &mut Outcome) {
    let refusals = refused_creations(comparison);
    let autoscaler = NodeAutoscaler::find(comparison.before);

    for (subject, pods) in workloads {
        let object = comparison.after.workload(subject);
        let old_object = comparison.before.workload(subject);
        let before = Shortfall::of(comparison.before, &old_object, &pods.before);
        let after = Shortfall::of(comparison.after, &object, &pods.after);

        // A new template that does not work is the change's doing, even if the old one did not work either.
        let has_new_template = object["spec"]["template"] != old_object["spec"]["template"];
        let before = if has_new_template { Shortfall::default() } else { before };
        if after.missing <= before.missing
            && after.pending <= before.pending
            && after.outdated <= before.outdated
        {
            continue;
        }

        let stuck = find_stuck_pod(comparison.after, subject, pods).unwrap_or_default();
        let effect = match after.missing.saturating_sub(before.missing) {
            0 => "not finish its rollout".into(),
            missing => text!("lack {}", count(missing, "ready pod")),
        };

        let mut finding = Finding::harm(Category::Unavailable, subject.clone(), effect);
        if after.pending > before.pending {
            finding.category = Category::Pending;
            finding.effect = match subject.kind.as_str() {
                "Pod" => "stay Pending".into(),
                _ => text!("have {} stay Pending", count(after.pending - before.pending, "pod")),
            };
        }
        if let Some(message) = condition(&stuck, "PodScheduled")["message"].as_str() {
            finding.reasons.push(Quoted::new(message).into());
        }
        finding.reasons.extend(other_reason(comparison, &object, pods));

        if let Some((_, refusal)) = refusals.iter().rfind(|(workload, _)| workload == subject) {
            finding.reasons.push(refusal.clone());
            if finding.category == Category::Unavailable {
                finding.category = Category::Blocked;
            }
        }

        let help = stuck_pods::secret_from_operator(comparison, &stuck)
            .or_else(|| stuck_pods::outside_help(comparison.after, &stuck, autoscaler.as_ref()));
        if let Some(unknown) = help {
            finding.is_certain = false;
            outcome.unknowns.push(text!("{} {}.", subject, unknown));
        } else if autoscaler.is_some() && finding.category == Category::Pending {
            finding.reasons.push("a new node like today's would not take it either".into());
        }
        outcome.add(finding);
    }
}

/// A pod that is not ready, and preferably one that is not scheduled.
fn find_stuck_pod(state: &State, workload: &Subject, pods: &Pods<'_>) -> Option<Value> {
    let unready = pods.after.iter().filter(|pod| pod.is_active && !pod.is_ready);
    let pod = unready.min_by_key(|pod| !pod.node.is_empty())?;
    state.objects.get("pods", &workload.namespace, &pod.name)
}

/// The workloads whose new pods admission has refused, with its messages.
fn refused_creations(comparison: &Comparison<'_>) -> Vec<(Subject, Text)> {
    let mut refusals = Vec::new();
    for event in comparison.after.objects.list("events").filter(|event| event["reason"] == "FailedCreate") {
        let involved = &event["involvedObject"];
        let controller = Subject::new(
            involved.str_field("kind"),
            involved.str_field("namespace"),
            involved.str_field("name"),
        );

        // The start of the message names a pod that never existed.
        let message = event.str_field("message");
        let message = message.split_once(" is forbidden: ").map_or(message, |(_, reason)| reason);
        refusals.push((workload_of(&comparison.after.objects, controller), Quoted::new(message).into()));
    }
    refusals
}

fn other_reason(comparison: &Comparison<'_>, workload: &Value, pods: &Pods<'_>) -> Option<Text> {
    if let Some(message) = condition(workload, "FailureTarget")["message"].as_str() {
        return Some(text!("it fails: {}", Quoted::new(message)));
    }

    let mut keys = pods.started.iter().map(|pod| resource_key("pods", &pod.workload.namespace, &pod.name));
    if let Some(obstacle) = keys.find_map(|key| comparison.held.get(key.as_str())) {
        return Some(obstacle.clone());
    }

    // Other controllers replace a pod as soon as it is terminating.
    let is_stateful = meta::kind(workload) == "StatefulSet";
    let mut on_lost_nodes = pods.after.iter().filter(|pod| comparison.after.down_nodes.contains(&pod.node));
    if let Some(PodFacts { name, node, is_active, .. }) =
        on_lost_nodes.find(|pod| pod.is_active || is_stateful)
    {
        let state = Text::from(if *is_active { "is not evicted from" } else { "stays Terminating on" });
        return Some(text!(
            "{} {} {}, and is replaced only once it or that Node is deleted",
            name,
            state,
            node
        ));
    }

    let is_broken =
        pods.started.iter().any(|pod| comparison.cluster.start_times.is_broken(&pod.workload, &pod.revision));
    if !is_broken {
        return None;
    }
    Some("none of its pods is ready today, so new ones with the same template are assumed to fail too".into())
}
