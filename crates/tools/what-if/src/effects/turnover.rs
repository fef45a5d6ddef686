//! Pods that are preempted, replaced or stopped, and what was assumed of the new ones.

use api_machinery::table::human_duration;
use why::{Text, text};

use super::comparison::{Comparison, Pods, Workloads};
use crate::change::{Change, abbreviate, count};
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::pods::PodFacts;
use crate::sandbox::STOP_TIME;
use crate::start_times;
use crate::state::State;

pub fn describe(comparison: &Comparison<'_>, workloads: &Workloads<'_>, outcome: &mut Outcome) {
    for (subject, pods) in workloads {
        let (preempted, mut stopped): (Vec<&PodFacts>, Vec<&PodFacts>) =
            pods.stopped.iter().partition(|pod| comparison.preempted.contains(&pod.uid));
        if let Some(first) = preempted.first() {
            let effect = text!("have {} preempted", count(preempted.len(), "pod"));
            let finding = Finding::harm(Category::Preempted, subject.clone(), effect);
            let reason = text!("a pod of a higher priority needs the capacity of {}", first.node);
            outcome.findings.push(with_pods(finding.because(reason), &preempted));
        }

        stopped.retain(|pod| !(pod.belongs_to_node() && comparison.after.down_nodes.contains(&pod.node)));
        let Some(first) = stopped.first() else { continue };
        if first.has_operator {
            outcome.unknowns.push(text!("Only the operator of {} can replace its pods.", subject));
        }

        // Pods that no others replace belong to the finding that says why.
        let shortfall =
            outcome.findings.iter().position(|known| known.subject == *subject && known.pods.is_empty());
        let finding = match shortfall {
            Some(position) if pods.started.is_empty() => outcome.findings.swap_remove(position),
            _ => describe_stopped(comparison, subject, pods, &stopped),
        };
        outcome.findings.push(with_pods(finding, &stopped));
    }

    outcome.assumptions.extend(assumed_times(comparison, workloads));
}

fn describe_stopped(
    comparison: &Comparison<'_>,
    subject: &Subject,
    pods: &Pods<'_>,
    stopped: &[&PodFacts],
) -> Finding {
    if subject.kind == "Pod" {
        let written = &comparison.log.written;
        let is_named = |kind, namespace, name| {
            written.iter().any(|object| Subject::of(object) == Subject::new(kind, namespace, name))
        };
        let is_intended = is_named("Pod", &subject.namespace, &subject.name)
            || is_named("Namespace", "", &subject.namespace);
        let finding = Finding::harm(Category::Deleted, subject.clone(), "be deleted")
            .because("no controller replaces it");
        return Finding { is_harmful: !is_intended, ..finding };
    }

    let number = count(stopped.len(), "pod");
    if pods.started.is_empty() {
        return Finding::note(Category::Stopped, subject.clone(), text!("lose {}", number));
    }

    let template = |state: &State| state.workload(subject)["spec"]["template"].take();
    let reason = match comparison.change {
        Change::Drain(_) | Change::UpgradeNodes { .. } => "evicted by the drain",
        Change::Lose(_) => "replaced after the node's grace period and the pods' tolerations",
        _ if template(comparison.before) != template(comparison.after) => "its pod template changes",
        _ => "deleted, and replaced by its controller",
    };
    Finding::note(Category::Restarted, subject.clone(), text!("restart {}", number)).because(reason)
}

fn with_pods(mut finding: Finding, pods: &[&PodFacts]) -> Finding {
    finding.pods = pods.iter().map(|pod| pod.name.clone()).collect();
    if pods.iter().any(|pod| pod.has_empty_dir) {
        finding.reasons.push("the files in its emptyDir volumes are lost".into());
    }
    finding
}

fn assumed_times(comparison: &Comparison<'_>, workloads: &Workloads<'_>) -> Vec<Text> {
    let mut measured = Vec::new();
    let mut guessed = Vec::new();
    for (subject, _) in workloads.iter().filter(|(_, pods)| !pods.started.is_empty()) {
        match comparison.cluster.start_times.known(subject) {
            Some(time) => {
                measured.push(text!("{} for {}", human_duration(time.as_secs() as i64), subject.name))
            }
            None => guessed.push(subject.name.clone()),
        }
    }

    let mut assumptions = Vec::new();
    if !measured.is_empty() {
        assumptions.push(text!("New pods take as long to start as today's did: {}.", abbreviate(&measured)));
    }
    if !guessed.is_empty() {
        assumptions.push(text!(
            "Pods without a known start time take {}s: {}.",
            start_times::DEFAULT.as_secs(),
            abbreviate(&guessed)
        ));
    }
    if !assumptions.is_empty() {
        assumptions.push(text!(
            "Images can be pulled, their programs work, volumes attach at once, and pods exit in {}s.",
            STOP_TIME.as_secs()
        ));
    }
    assumptions
}
