//! Decides what the pods that keep failing say about the node. Pure.

use std::io;

use kubelet::pod_evidence::{Blame, PodFailure};
use pod_rules::node_problems::{CONTAINER_PROBLEM, POD_NETWORK_PROBLEM, PODS_CANNOT_START};
use tokio::time::Instant;

use crate::findings::Finding;
use crate::remedies;

const REASON: &str = "PodsKeepFailing";

/// What else can explain that a runtime refuses ordinary sandboxes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Circumstances {
    /// Its CNI plugins are not Skiff's. A taint could keep their own pods from being scheduled.
    pub has_other_network: bool,
    /// Pods have all addresses of the pod CIDR.
    pub is_cidr_full: bool,
    /// Pods have used up the PIDs or the memory.
    pub has_shortage: bool,
}

/// When the node last lacked PIDs, memory or addresses. Pods back off, so their failures outlast such a time.
#[derive(Debug, Default)]
pub struct LastShortage {
    is_ongoing: bool,
    ended_at: Option<Instant>,
}

impl LastShortage {
    /// Removes the refusals from before the end of a shortage, which would otherwise count against a node that has recovered.
    pub fn remove_outdated(
        &mut self,
        failures: &mut Vec<PodFailure>,
        circumstances: Circumstances,
        now: Instant,
    ) {
        let is_ongoing = circumstances.has_shortage || circumstances.is_cidr_full;
        if self.is_ongoing && !is_ongoing {
            self.ended_at = Some(now);
        }
        self.is_ongoing = is_ongoing;

        if let Some(end) = self.ended_at {
            failures.retain(|failure| failure.blame == Blame::Node || failure.failed_at > end);
        }
    }
}

pub fn evaluate(failures: &[PodFailure], circumstances: Circumstances) -> Vec<Finding> {
    // The node can start others, so these taint no node, and the network is not their cause.
    let (of_one_class, failures): (Vec<_>, Vec<_>) =
        failures.iter().partition(|one| one.only_class.is_some());
    let mut findings = evaluate_all_classes(&failures, circumstances);
    let is_blamed = |failure: &&&PodFailure| match failure.blame {
        Blame::Node | Blame::Runtime => true,
        Blame::RuntimeOrNetwork => !circumstances.has_other_network && !circumstances.is_cidr_full,
        Blame::Unknown => false,
    };
    if findings.is_empty()
        && let Some(failure) = of_one_class.iter().find(is_blamed)
    {
        let remedy = "Pods of another QoS class start, so check the limits and the state of this class's cgroup in kubepods.";
        findings.push(finding(CONTAINER_PROBLEM, failure, remedy_for_errno(failure).unwrap_or(remedy)));
    }
    findings
}

fn evaluate_all_classes(failures: &[&PodFailure], circumstances: Circumstances) -> Vec<Finding> {
    if let Some(failure) = failures.iter().find(|failure| failure.blame == Blame::Node) {
        let remedy = remedy_for_errno(failure).unwrap_or(remedies::UNKNOWN);
        return vec![finding(PODS_CANNOT_START, failure, remedy)];
    }

    let may_be_network = circumstances.has_other_network || circumstances.is_cidr_full;
    let mut of_network = Vec::new();
    let mut of_runtime = Vec::new();
    for &failure in failures {
        match failure.blame {
            Blame::RuntimeOrNetwork if may_be_network => of_network.push(failure),
            Blame::RuntimeOrNetwork | Blame::Runtime => of_runtime.push(failure),
            Blame::Node | Blame::Unknown => {}
        }
    }

    let mut findings = Vec::new();
    if let Some(first) = of_runtime.first() {
        // A runtime's error has no type. So in case a spec can cause it after all, one namespace taints no node.
        let is_certain = spans_namespaces(&of_runtime) && !circumstances.has_shortage;
        let condition = if is_certain { PODS_CANNOT_START } else { CONTAINER_PROBLEM };
        findings.push(finding(condition, first, "Read the container runtime's log on the node."));
    }

    if let Some(first) = of_network.first() {
        if circumstances.is_cidr_full {
            let remedy = "The node's pod CIDR has no free address. Lower the kubelet's maxPods to its size.";
            findings.push(finding(POD_NETWORK_PROBLEM, first, remedy));
        } else if spans_namespaces(&of_network) {
            // Other plugins have settings for each namespace, such as address pools.
            findings.push(finding(
                POD_NETWORK_PROBLEM,
                first,
                "Check the pod network's own pod on this node.",
            ));
        }
    }
    findings
}

fn spans_namespaces(failures: &[&PodFailure]) -> bool {
    failures.iter().any(|failure| failure.namespace != failures[0].namespace)
}

fn remedy_for_errno(failure: &PodFailure) -> Option<&'static str> {
    Some(remedies::for_error(&io::Error::from_raw_os_error(failure.errno?)))
}

fn finding(condition: &'static str, example: &PodFailure, remedy: &str) -> Finding {
    let class = example.only_class.map(|class| format!("{class} ")).unwrap_or_default();
    let message = format!("{class}pods keep failing to start, such as {}: {}", example.pod, example.error);
    Finding::new(condition, REASON, &message, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(&(namespace, blame): &(&str, Blame)) -> PodFailure {
        PodFailure {
            namespace: namespace.to_owned(),
            pod: format!("{namespace}/web"),
            blame,
            error: "refused".to_owned(),
            errno: None,
            only_class: None,
            failed_at: Instant::now(),
        }
    }

    fn conditions(failures: &[(&str, Blame)], circumstances: Circumstances) -> Vec<&'static str> {
        let failures: Vec<_> = failures.iter().map(failure).collect();
        evaluate(&failures, circumstances).iter().map(|finding| finding.condition).collect()
    }

    #[test]
    fn the_failures_of_one_qos_class_are_reported_without_a_taint() {
        let failures = [("a", Blame::RuntimeOrNetwork), ("b", Blame::Node)]
            .map(|one| PodFailure { only_class: Some("BestEffort"), ..failure(&one) });

        let [finding] = &evaluate(&failures, Circumstances::default())[..] else { panic!("not one finding") };
        assert_eq!(finding.condition, CONTAINER_PROBLEM);
        assert!(finding.message.starts_with("BestEffort pods keep failing"), "{}", finding.message);
    }

    #[test]
    fn a_full_disk_is_not_blamed_on_the_cgroup_of_a_class() {
        const ENOSPC: i32 = 28;
        let full = PodFailure {
            only_class: Some("BestEffort"),
            errno: Some(ENOSPC),
            ..failure(&("a", Blame::Node))
        };

        let findings = evaluate(&[full], Circumstances::default());
        assert!(findings[0].message.contains("Free space"), "{findings:?}");
    }

    #[test]
    fn refusals_during_a_shortage_taint_no_node_once_it_is_over() {
        let usual = Circumstances::default();
        let start = Instant::now();
        let at = |second| start + std::time::Duration::from_secs(second);

        for short in
            [Circumstances { has_shortage: true, ..usual }, Circumstances { is_cidr_full: true, ..usual }]
        {
            let mut shortage = LastShortage::default();
            let mut poll = |now, failed_at, circumstances| {
                let refusal =
                    |namespace| PodFailure { failed_at, ..failure(&(namespace, Blame::RuntimeOrNetwork)) };
                let mut failures = vec![refusal("a"), refusal("b")];
                shortage.remove_outdated(&mut failures, circumstances, now);
                evaluate(&failures, circumstances).first().map(|finding| finding.condition)
            };

            assert!(poll(at(10), at(5), short).is_some_and(|condition| condition != PODS_CANNOT_START));
            assert_eq!(poll(at(20), at(15), usual), None);
            assert_eq!(poll(at(30), at(15), usual), None);
            assert_eq!(poll(at(40), at(35), usual), Some(PODS_CANNOT_START));
        }
    }

    #[test]
    fn only_the_nodes_own_faults_taint_it() {
        let usual = Circumstances::default();
        assert_eq!(conditions(&[("a", Blame::Node)], usual), [PODS_CANNOT_START]);
        assert!(conditions(&[("a", Blame::Unknown), ("b", Blame::Unknown)], usual).is_empty());

        let one_team = [("a", Blame::RuntimeOrNetwork), ("a", Blame::Runtime), ("b", Blame::Unknown)];
        assert_eq!(conditions(&one_team, usual), [CONTAINER_PROBLEM]);

        let two_teams = [("a", Blame::RuntimeOrNetwork), ("b", Blame::RuntimeOrNetwork)];
        assert_eq!(conditions(&two_teams, usual), [PODS_CANNOT_START]);
        assert_eq!(
            conditions(&two_teams, Circumstances { has_shortage: true, ..usual }),
            [CONTAINER_PROBLEM]
        );
        assert_eq!(
            conditions(&two_teams, Circumstances { is_cidr_full: true, ..usual }),
            [POD_NETWORK_PROBLEM]
        );

        let other_network = Circumstances { has_other_network: true, ..usual };
        assert_eq!(conditions(&two_teams, other_network), [POD_NETWORK_PROBLEM]);
        assert!(conditions(&two_teams[..1], other_network).is_empty());
    }
}
