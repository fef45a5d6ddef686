//! What is not in the copy and could decide the outcome: operators, and the load that autoscalers see.

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use pod_rules::volume_status;
use why::{Text, text};

use super::comparison::Comparison;
use crate::change::{Change, abbreviate};
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::objects::{has_any, is_custom_resource};
use crate::prepare::runaway;
use crate::state::State;

pub fn describe(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    // A budget may wait only for a pod that the copy cannot start, and an operator may create a missing Secret.
    let has_doubtful_pods = !outcome.unknowns.is_empty();
    let writes_custom_resource = comparison.changes_custom_resource();
    for finding in &mut outcome.findings {
        if finding.subject.kind == "PodDisruptionBudget" && finding.category == Category::Blocked {
            let operator = operator_of_budget(comparison.after, finding);
            finding.is_certain &= !has_doubtful_pods && operator.is_none();
            outcome.unknowns.extend(operator);
        } else if finding.effect == "block the release".into() {
            finding.is_certain &= !has_doubtful_pods;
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

    for edit in comparison.edits.iter().filter(|edit| edit.subject.kind == "PersistentVolumeClaim") {
        if meta::annotation(&edit.new, volume_status::REQUEST).is_some() {
            outcome.unknowns.push(text!(
                "{} has the annotation {}, which orders a backup, restore or move each time that it is applied.",
                edit.subject,
                volume_status::REQUEST
            ));
        }
    }

    describe_pod_autoscalers(comparison, outcome);

    let before = comparison.before;
    let unready = before.pods.values().filter(|pod| before.is_running(pod) && !pod.is_ready);
    let unready = Vec::from_iter(unready.map(|pod| pod.name.clone()));
    if !unready.is_empty() {
        outcome.assumptions.push(text!("Pods that are not ready today stay so: {}.", abbreviate(&unready)));
    }
    if comparison.edits.iter().any(|edit| edit.new.is_null()) {
        outcome
            .assumptions
            .push("No deleted object owns a Secret; of Secrets, only the names are read.".into());
    }
    if has_any(&comparison.after.objects, "cronjobs.batch")
        || has_any(&comparison.after.objects, "jobs.batch")
    {
        outcome.assumptions.push("No CronJob starts and no running Job finishes meanwhile.".into());
    }
}

/// Database operators move their primary off a cordoned node, which frees its budget.
fn operator_of_budget(state: &State, finding: &Finding) -> Option<Text> {
    let subject = &finding.subject;
    let budget = state.objects.get("poddisruptionbudgets.policy", &subject.namespace, &subject.name)?;
    let owner = meta::controller(&budget).filter(|owner| is_custom_resource(owner))?;
    Some(text!("The operator of {} {} may free {}.", meta::kind(owner), owner.str_field("name"), subject))
}

/// The copy has no metrics, so an autoscaler keeps only its minimum and maximum there.
fn describe_pod_autoscalers(comparison: &Comparison<'_>, outcome: &mut Outcome) {
    let mut idle = Vec::new();
    for autoscaler in comparison.after.objects.list("horizontalpodautoscalers.autoscaling") {
        let reference = &autoscaler["spec"]["scaleTargetRef"];
        let target =
            Subject::new(meta::kind(reference), meta::namespace(&autoscaler), reference.str_field("name"));
        let replicas = |state: &State| state.workload(&target)["spec"]["replicas"].as_u64();
        if comparison.writes("HorizontalPodAutoscaler")
            && replicas(comparison.after) < replicas(comparison.before)
        {
            outcome.unknowns.push(text!("{} gets fewer replicas than its load needs today.", target));
        }

        let Some(written) = comparison.log.written.iter().find(|object| Subject::of(object) == target) else {
            idle.push(meta::name(&autoscaler).to_owned());
            continue;
        };

        let old = comparison.before.workload(&target);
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
