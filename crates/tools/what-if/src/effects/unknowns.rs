//! What is not in the copy and could decide the outcome: operators, autoscalers, other schedulers and unread resources.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Unread;
use pod_rules::local_path;
use pod_rules::volumes::{NO_PROVISIONER, PROVISIONER, ephemeral_name};
use serde_json::Value;
use small_code::StableSort;
use why::{Quoted, Text, text};

use super::comparison::{Comparison, workload_object};
use crate::change::{Change, abbreviate};
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::pods::is_custom_resource;
use crate::prepare::{runaway, webhooks};
use crate::state::State;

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

pub fn describe(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    // A budget may wait only for a pod that the copy cannot start, and an operator may create a missing Secret.
    let has_doubtful_pods = !outcome.unknowns.is_empty();
    let writes_custom_resource = comparison.log.written.iter().any(is_custom_resource);
    for finding in &mut outcome.findings {
        if finding.subject.kind == "PodDisruptionBudget" && finding.category == Category::Blocked {
            let operator = operator_of_budget(comparison.after, finding);
            finding.is_certain &= !has_doubtful_pods && operator.is_none();
            outcome.unknowns.extend(operator);
        } else if finding.category == Category::Unavailable && writes_custom_resource {
            finding.is_certain = false;
        }

        if finding.reasons.iter().any(|reason| reason.contains(runaway::QUOTA)) {
            finding.is_certain = false;
            outcome.unknowns.push(text!(
                "Only the copy has the quota {}, which holds back {}.",
                runaway::QUOTA,
                finding.subject
            ));
        }
    }

    for object in &comparison.log.written {
        outcome.unknowns.extend(of_written_object(comparison, object));
    }
    describe_pod_autoscalers(comparison, outcome);
    describe_unread(comparison, outcome);

    let before = comparison.before;
    let unready = before.pods.values().filter(|pod| before.is_running(pod) && !pod.is_ready);
    let unready = Vec::from_iter(unready.map(|pod| pod.name.clone()));
    if !unready.is_empty() {
        outcome.assumptions.push(text!("Pods that are not ready today stay so: {}.", abbreviate(&unready)));
    }
    if matches!(comparison.change, Change::Delete(_)) {
        outcome
            .assumptions
            .push("No deleted object owns a Secret; of Secrets, only the names are read.".into());
    }
    if ["cronjobs.batch", "jobs.batch"]
        .iter()
        .any(|resource| comparison.after.objects.entries(resource).next().is_some())
    {
        outcome.assumptions.push("No CronJob starts and no Job finishes meanwhile.".into());
    }
}

/// Database operators move their primary off a cordoned node, which frees its budget.
fn operator_of_budget(state: &State, finding: &Finding) -> Option<Text> {
    let subject = &finding.subject;
    let budget = state.objects.get("poddisruptionbudgets.policy", &subject.namespace, &subject.name)?;
    let owner = meta::controller(&budget).filter(|owner| is_custom_resource(owner))?;
    Some(text!("The operator of {} {} may free {}.", meta::kind(owner), owner.str_field("name"), subject))
}

fn of_written_object(comparison: &Comparison<'_>, object: &Value) -> Option<Text> {
    let subject = Subject::of(object);
    if is_custom_resource(object) {
        return Some(text!("What the operator of {} does is not simulated.", subject));
    }
    if let Some(owner) = meta::owner_references(object).iter().find(|owner| is_custom_resource(owner)) {
        return Some(text!(
            "The operator of {} {} may undo the change to {}.",
            meta::kind(owner),
            owner.str_field("name"),
            subject
        ));
    }

    if let Some(addon) = meta::annotation(object, "skiff.dev/addon") {
        return Some(text!("The manifest {} on the servers may undo the change to {}.", addon, subject));
    }

    let is_deleted = matches!(comparison.change, Change::Delete(_));
    let has_webhooks = !webhooks::untrusted(object, &comparison.cluster.options.trusted_webhooks).is_empty();
    (has_webhooks && !is_deleted)
        .then(|| text!("The webhooks of {} may change or refuse later requests.", subject))
}

/// The copy has no metrics, so an autoscaler keeps only its minimum and maximum there.
fn describe_pod_autoscalers(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    let mut idle = Vec::new();
    for autoscaler in comparison.after.objects.list("horizontalpodautoscalers.autoscaling") {
        let reference = &autoscaler["spec"]["scaleTargetRef"];
        let target =
            Subject::new(meta::kind(reference), meta::namespace(&autoscaler), reference.str_field("name"));
        let Some(written) = comparison.log.written.iter().find(|object| Subject::of(object) == target) else {
            idle.push(meta::name(&autoscaler).to_owned());
            continue;
        };

        let old = workload_object(comparison.before, &target);
        let sets_replicas = !old.is_null() && old["spec"]["replicas"] != written["spec"]["replicas"];
        if sets_replicas || matches!(comparison.change, Change::Scale(..)) {
            outcome.unknowns.push(text!(
                "{} sets the replicas of {} by its load.",
                Subject::of(&autoscaler),
                target
            ));
        } else {
            idle.push(meta::name(&autoscaler).to_owned());
        }
    }
    if !idle.is_empty() {
        outcome.assumptions.push(text!("No HorizontalPodAutoscaler reacts to load: {}.", abbreviate(&idle)));
    }
}

fn describe_unread(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    // Any object may be a dependent of a deleted one, or the earlier version of a written one.
    let is_deletion = matches!(comparison.change, Change::Delete(_));
    let is_decisive = |resource: &str| {
        let group = resource.split_once('.').map_or("", |(_, group)| group);
        let is_written = comparison
            .log
            .written
            .iter()
            .any(|object| meta::api_version(object).split('/').next() == Some(group));
        let is_custom = comparison.before.objects.contains(
            "customresourcedefinitions.apiextensions.k8s.io",
            "",
            resource,
        );
        resource != "secrets"
            && (is_deletion || is_written || !(is_custom || UNRELATED_GROUPS.contains(&group)))
    };

    let (decisive, others): (Vec<_>, Vec<_>) =
        comparison.cluster.unread.iter().partition(|unread| is_decisive(&unread.resource));
    if !others.is_empty() {
        outcome
            .assumptions
            .push(text!("What could not be read of these makes no difference: {}.", name_resources(&others)));
    }
    let Some(first) = decisive.first() else { return };
    outcome.unknowns.push(text!(
        "Not all of these could be read: {}. The first error was: {}",
        name_resources(&decisive),
        Quoted::new(&first.reason)
    ));

    // A missing node, volume or class makes pods fail in the copy alone. A quota that was read is real.
    for finding in &mut outcome.findings {
        let is_real = |reason: &Text| reason.contains("exceeded quota") || reason.contains(" is invalid: ");
        let is_shortfall =
            matches!(finding.category, Category::Pending | Category::Unavailable | Category::Blocked);
        finding.is_certain &= !is_shortfall || finding.reasons.iter().any(is_real);
    }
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

/// The program that adds nodes for Pending pods. A cloud that runs it outside the cluster still leaves its status or its CRDs.
pub fn node_autoscaler(state: &State) -> Option<String> {
    let signs = ["configmaps", "customresourcedefinitions.apiextensions.k8s.io", "deployments.apps"];
    let mut keys = signs.iter().flat_map(|resource| state.objects.entries(resource));
    keys.find_map(|(key, _)| ["cluster-autoscaler", "karpenter"].into_iter().find(|name| key.contains(name)))
        .map(str::to_owned)
}

/// Why a pod that does not start in the copy could start in the cluster, as the predicate of a sentence. The pod may be null.
pub fn of_stuck_pod(state: &State, pod: &Value, autoscaler: Option<&str>) -> Option<Text> {
    let spec = pod.get("spec")?;
    if spec["nodeName"].is_string() {
        let gate = spec["readinessGates"][0]["conditionType"].as_str()?;
        return Some(text!("waits for the controller of the readiness gate {}", gate));
    }
    if spec["schedulerName"] != "default-scheduler" {
        return Some(text!("uses the scheduler {}, which is not simulated", spec.str_field("schedulerName")));
    }
    if let Some(gate) = spec["schedulingGates"][0]["name"].as_str() {
        return Some(text!("waits for the controller of the scheduling gate {}", gate));
    }

    for volume in spec.array_field("volumes") {
        let named = volume["persistentVolumeClaim"]["claimName"].as_str().map(str::to_owned);
        let name = named.unwrap_or_else(|| ephemeral_name(meta::name(pod), volume.str_field("name")));
        let pvc =
            state.objects.get("persistentvolumeclaims", meta::namespace(pod), &name).unwrap_or_default();
        if let Some(provisioner) = meta::annotation(&pvc, PROVISIONER)
            && pvc["status"]["phase"] == "Pending"
            && ![local_path::PROVISIONER, NO_PROVISIONER].contains(&provisioner)
        {
            return Some(text!("needs a new volume from {}, which is not simulated", provisioner));
        }
    }
    autoscaler.map(|name| text!("may get a new node from the autoscaler {}; try that with --add-node", name))
}
