//! Explains workloads: whether their pods were created, and why those are not available.
//!
//! This part also owns Jobs, autoscalers, Helm releases, stuck deletions, and which change to suspect. It knows no Service.

pub(crate) mod admission;
pub(crate) mod autoscalers;
pub(crate) mod deletion;
pub(crate) mod helm_charts;
pub(crate) mod helm_releases;
pub(crate) mod jobs;
pub(crate) mod suspects;

use std::sync::Arc;

use api_client::api::to_json_value;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::{Event, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pod_rules::{labels, status};
use serde_json::{Value, json};

use crate::connections::policy_path;
use crate::explanation::culprit::ObjectName;
use crate::explanation::remedy::{self, Effect, Verb};
use crate::explanation::similar;
use crate::explanation::{Cause, Diagnosis, merge_causes};
use crate::general::conditions::condition;
use crate::general::sources::{self, SERVICE};
use crate::general::subject::PodSubject;
use crate::pods::{self, nodes};
use crate::snapshot::ClusterSnapshot;
use crate::snapshot::node_state;
use crate::text::Quoted;

/// A pod that was evicted longer ago has been replaced for good.
const RECENT_EVICTION_SECONDS: i64 = 600;

pub fn number_at(object: &Value, pointer: &str) -> i64 {
    object.pointer(pointer).and_then(Value::as_i64).unwrap_or(0)
}

/// How many pods of a workload are available, and how many should be.
pub struct Availability {
    pub available: i64,
    pub desired: i64,
}

pub fn availability(workload: &Value) -> Availability {
    if workload["kind"] == "DaemonSet" {
        return Availability {
            available: number_at(workload, "/status/numberAvailable"),
            desired: number_at(workload, "/status/desiredNumberScheduled"),
        };
    }
    Availability {
        available: number_at(workload, "/status/availableReplicas"),
        desired: workload["spec"]["replicas"].as_i64().unwrap_or(1),
    }
}

/// Explains a Deployment, ReplicaSet, ReplicationController, StatefulSet or DaemonSet.
pub fn diagnose(snapshot: &ClusterSnapshot, workload: &Value) -> Diagnosis {
    let Availability { available, desired } = availability(workload);
    let state = text!("has {} of {} pods available", available, desired);
    let is_observed =
        number_at(workload, "/status/observedGeneration") >= number_at(workload, "/metadata/generation");
    if desired == 0 && is_observed {
        return (state, vec![no_pods_wanted(snapshot, workload)]);
    }

    // Old pods keep it available while the new ones fail.
    let is_updated = match workload.str_field("kind") {
        "Deployment" => {
            number_at(workload, "/status/updatedReplicas")
                >= desired.max(number_at(workload, "/status/replicas"))
        }
        "DaemonSet" => number_at(workload, "/status/updatedNumberScheduled") >= desired,
        "StatefulSet" => number_at(workload, "/status/updatedReplicas") >= desired,
        _ => true,
    };
    let held = if is_updated { None } else { held_rollout(workload) };

    let is_settled = available >= desired && (is_updated || held.is_some());
    let is_paused = held.is_some() && workload["spec"]["paused"] == true;
    let mut causes = if is_settled || (is_paused && pods_of(snapshot, workload).is_empty()) {
        pods::problems(snapshot, &pods_of(snapshot, workload))
    } else {
        unavailability_causes(snapshot, workload, desired)
    };
    causes.extend(held);
    causes.splice(..0, stuck_rollout(snapshot, workload));
    causes.extend(missing_service(snapshot, workload));

    if !is_observed && !causes.iter().any(Cause::is_problem) {
        let behind = Cause::new("the controller manager has not observed its latest generation yet")
            .fix("If this persists, check that the controller manager is running.");
        let is_overdue = available == 0 && !snapshot.is_new(workload);
        causes = vec![if is_overdue { behind } else { behind.note() }];
    }
    (state, causes)
}

fn no_pods_wanted(snapshot: &ClusterSnapshot, workload: &Value) -> Cause {
    if workload["kind"] != "DaemonSet" {
        let scale = remedy::suggest(Verb::Scale(1), workload);
        let mut cause = Cause::new("it is scaled to 0").dormant().fix("If it is meant to run, start it.");
        if shares_service(snapshot, workload) {
            cause = cause
                .warn("Its pods would get a share of the traffic of a Service that other pods serve now.");
        }
        return cause.edit(workload, Effect::MayFix, scale);
    }

    let selector = &workload["spec"]["template"]["spec"]["nodeSelector"];
    let because = nodes::missing_labels(snapshot, selector);
    let cause = Cause::new("no node matches its nodeSelector, affinity and tolerations");
    let cause = if because.iter().any(|label| !label.because.is_empty()) { cause } else { cause.dormant() };
    cause.because(because).fix("If that is not intended, label a node or change the pod template.")
}

/// Whether a Service that has pods would also select those of this workload.
fn shares_service(snapshot: &ClusterSnapshot, workload: &Value) -> bool {
    let selectors = snapshot.services.iter().filter_map(|service| service.spec.as_ref()?.selector.as_ref());
    selectors.map(|selector| json!(selector)).any(|selector| {
        similar::has_labels(&workload["spec"]["template"]["metadata"]["labels"], &selector)
            && snapshot.pods_with(&selector).iter().any(status::is_active)
    })
}

/// The setting with which a user keeps a new template from the pods.
fn held_rollout(workload: &Value) -> Option<Cause> {
    let spec = &workload["spec"];
    let partition = number_at(spec, "/updateStrategy/rollingUpdate/partition");
    if spec["paused"] == true {
        let cause = Cause::new("its rollout is paused, so its pods do not get its latest template");
        let cause = if availability(workload).available == 0 { cause } else { cause.note() };
        let resume = remedy::suggest(Verb::ResumeRollout, workload);
        Some(cause.fix("If that template is ready to be rolled out, resume it.").edit(
            workload,
            Effect::MayFix,
            resume,
        ))
    } else if spec["updateStrategy"]["type"] == "OnDelete" {
        let what =
            "its updateStrategy is OnDelete, so a pod gets its latest template only when it is deleted";
        Some(Cause::new(what).note())
    } else if partition > 0 {
        let what = text!("its partition keeps the pods below ordinal {} on the old template", partition);
        Some(Cause::new(what).note())
    } else {
        None
    }
}

/// A rollout that waits for something that only the rollout itself would bring about.
fn stuck_rollout(snapshot: &ClusterSnapshot, workload: &Value) -> Option<Cause> {
    let pods = pods_of(snapshot, workload);
    match workload["status"]["updateRevision"].as_str() {
        Some(revision) => stuck_stateful_set(snapshot, workload, &pods, revision),
        None if workload["kind"] == "Deployment" => stuck_deployment(workload, &pods),
        None => None,
    }
}

fn label<'a>(pod: &'a Pod, key: &str) -> Option<&'a String> {
    pod.metadata.labels.as_ref()?.get(key)
}

fn stuck_stateful_set(
    snapshot: &ClusterSnapshot,
    workload: &Value,
    pods: &[Arc<Pod>],
    revision: &str,
) -> Option<Cause> {
    let outdated = pods.iter().find(|pod| {
        status::is_active(*pod)
            && !status::is_ready(*pod)
            && label(pod, "controller-revision-hash").is_some_and(|own| own != revision)
    })?;
    let (_, causes) = pods::diagnose(snapshot, outdated);
    if !causes.iter().any(Cause::is_problem) || held_rollout(workload).is_some() {
        return None;
    }

    let pod = PodSubject::new(snapshot, outdated);
    let cause = Cause::new(text!(
        "Pod {} still has an earlier template, and a StatefulSet does not replace a pod that is not ready",
        pod.name()
    ));
    let cause = pod.warn_of_replacement(cause.pending_change().fix("Delete the pod."), workload);
    Some(cause.command(Effect::MayFix, pod.delete_command()))
}

/// Whether the scheduler reports that other pods keep this one off the nodes.
fn is_excluded_by_pods(pod: &Pod) -> bool {
    let scheduled = status::condition(pod, "PodScheduled");
    let message = scheduled.and_then(|condition| condition.message.as_deref()).unwrap_or_default();
    ["free ports", "anti-affinity", "ReadWriteOncePod"].iter().any(|reason| message.contains(reason))
}

fn stuck_deployment(workload: &Value, pods: &[Arc<Pod>]) -> Option<Cause> {
    let excluded = pods.iter().find(|pod| is_excluded_by_pods(pod));
    let mut serving = pods.iter().filter(|pod| status::is_active(*pod) && status::is_ready(*pod));
    let is_kept_out = excluded.is_some_and(|new| {
        serving.any(|old| label(old, "pod-template-hash") != label(new, "pod-template-hash"))
    });

    let Availability { available, desired } = availability(workload);
    let lacks_quota = available >= desired
        && condition(workload, "ReplicaFailure", "True")
            .is_some_and(|message| message.contains("exceeded quota"));
    if !is_kept_out && !lacks_quota {
        return None;
    }

    let patch = remedy::patch(
        workload,
        &json!({"spec": {"strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}}}),
    );
    let cause = Cause::new("its rolling update waits for a new pod that cannot run beside the old ones");
    let mut cause = cause.guess().pending_change().fix("Let it stop an old pod first.");
    if desired == 1 {
        cause = cause.warn("With one replica, it then serves nothing during each rollout.");
    }
    Some(cause.edit(workload, Effect::MayFix, patch))
}

fn missing_service(snapshot: &ClusterSnapshot, set: &Value) -> Option<Cause> {
    let name = set["spec"]["serviceName"].as_str().filter(|name| !name.is_empty())?;
    if !snapshot.has_listed("services")
        || snapshot.services.iter().any(|service| service.metadata.name.as_deref() == Some(name))
    {
        return None;
    }

    // Many StatefulSets never use these names. A headless Service for its pods shows that this one does.
    let has_other_service =
        snapshot.services.iter().filter_map(|service| service.spec.as_ref()).any(|spec| {
            spec.cluster_ip.as_deref() == Some("None")
                && spec.selector.is_some()
                && similar::has_labels(&set["spec"]["template"]["metadata"]["labels"], &json!(spec.selector))
        });

    let cause = Cause::new(text!(
        "its pods have no DNS names, because there is no Service for its serviceName {}",
        name
    ));
    let cause =
        cause.because(vec![sources::missing(snapshot, set.str_at("/metadata/namespace"), SERVICE, name)]);
    Some(if has_other_service { cause } else { cause.note() })
}

/// Its pods, without those that have ended and were replaced.
fn pods_of(snapshot: &ClusterSnapshot, workload: &Value) -> Vec<Arc<Pod>> {
    let mut pods: Vec<_> =
        snapshot.owners(workload).iter().flat_map(|owner| snapshot.pods_of(owner)).collect();
    let Availability { available, desired } = availability(workload);
    if workload["kind"] != "Job" && available >= desired {
        pods.retain(|pod| !status::is_terminal(pod) || was_evicted_recently(snapshot, pod));
    }
    pods
}

fn was_evicted_recently(snapshot: &ClusterSnapshot, pod: &Pod) -> bool {
    let is_evicted = pod.status.as_ref().is_some_and(|status| status.reason.as_deref() == Some("Evicted"));
    let ended =
        status::condition(pod, "Ready").map(|ready| json!(ready.last_transition_time)).unwrap_or_default();
    is_evicted && snapshot.seconds_since(&ended) < RECENT_EVICTION_SECONDS
}

/// The error of the workload's latest attempt to create a pod, if that has failed.
fn failed_creation<'a>(snapshot: &'a ClusterSnapshot, workload: &Value) -> Option<&'a str> {
    let is_creation = |event: &Event| event.reason.as_ref().is_some_and(|reason| reason.ends_with("Create"));
    let owners = snapshot.owners(workload);
    let attempts = owners.iter().filter_map(|owner| snapshot.latest_event(owner, is_creation));

    let latest = attempts.min_by_key(|event| snapshot.event_age(event))?;
    if latest.reason.as_deref() == Some("FailedCreate") { latest.message.as_deref() } else { None }
}

/// Why pods are missing, and the problems of the existing ones.
pub fn unavailability_causes(snapshot: &ClusterSnapshot, workload: &Value, desired: i64) -> Vec<Cause> {
    let pods = pods_of(snapshot, workload);
    let active = pods.iter().filter(|pod| status::is_active(*pod)).count();
    let lacks_pods = i64::try_from(active).unwrap_or(i64::MAX) < desired;

    // The event outlasts the failure; the condition does not, and also covers a rollout beside old pods.
    let mut message = condition(workload, "ReplicaFailure", "True");
    if message.is_none() && lacks_pods {
        message = failed_creation(snapshot, workload);
    }

    let mut causes = Vec::new();
    if let Some(message) = message {
        let what = if active == 0 {
            "its pods cannot be created".into()
        } else if lacks_pods {
            text!("only {} of its pods could be created", active)
        } else {
            "its new pods cannot be created".into()
        };
        causes.push(Cause::new(what).because(vec![admission::explain_rejection(message)]));
    }
    causes.extend(pod_problems(snapshot, &pods));

    match condition(workload, "Progressing", "False") {
        _ if causes.iter().any(Cause::is_problem) => {}
        Some(message) => causes.push(Cause::new(text!("its rollout has stalled: {}", Quoted::new(message)))),
        None if !snapshot.has_listed("pods") || !snapshot.has_listed("replicasets") => {
            causes.push(Cause::new("its pods could not be examined"))
        }
        None if causes.is_empty() => causes.push(match workload["spec"]["minReadySeconds"].as_i64() {
            Some(seconds @ 1..) => {
                Cause::new(text!("its pods count as available after its minReadySeconds of {}", seconds))
                    .note()
            }
            _ => Cause::new("its pods are starting, with no errors so far").note(),
        }),
        None => {}
    }
    causes
}

/// The problems of pods or, if they have none, what the terminating ones wait for: a successor may wait for them.
pub fn pod_problems(snapshot: &ClusterSnapshot, pods: &[Arc<Pod>]) -> Vec<Cause> {
    let problems = pods::problems(snapshot, pods);
    if problems.iter().any(Cause::is_problem) {
        return problems;
    }

    let terminating = pods.iter().filter(|pod| status::is_deleting(*pod));
    let mut causes = Vec::new();
    for pod in terminating.take_while(|_| snapshot.may_examine()) {
        if let Ok(object) = to_json_value(&**pod)
            && let Some(cause) = deletion::pending_cause(snapshot, &object, &Vec::new)
        {
            let cause = Cause::summary("is being deleted", cause.because).about(pods::pod_label(pod));
            causes.push(cause.blame(ObjectName::of(&object)));
        }
    }

    // Notes about the other pods must not hide a deletion that hangs.
    causes.retain(|cause| problems.is_empty() || cause.is_problem());
    [problems, merge_causes(causes)].concat()
}

/// Why the workloads whose pods would have these labels have none.
pub fn without_pods(snapshot: &ClusterSnapshot, labels: &Value) -> Vec<Cause> {
    let matching = snapshot
        .workloads
        .iter()
        .filter(|workload| similar::has_labels(&workload["spec"]["template"]["metadata"]["labels"], labels));
    let causes = matching.take_while(|_| snapshot.may_examine()).map(|workload| {
        let (state, because) = diagnose(snapshot, workload);
        let label = text!("{} {}", workload.str_field("kind"), workload.str_at("/metadata/name"));
        Cause::summary(state, because).about(label).blame(ObjectName::of(workload))
    });
    causes.collect()
}

/// A budget has a problem if it has fewer healthy pods than it requires, or holds up a drain for good.
pub fn diagnose_disruption_budget(snapshot: &ClusterSnapshot, budget: &PodDisruptionBudget) -> Diagnosis {
    let known = to_json_value(&budget.status).unwrap_or_default();
    let healthy = number_at(&known, "/currentHealthy");
    let desired = number_at(&known, "/desiredHealthy");
    let expected = number_at(&known, "/expectedPods");
    let allowed = number_at(&known, "/disruptionsAllowed");
    let state = text!("allows {} disruptions", allowed);

    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let pods: Vec<_> = snapshot
        .pods
        .iter()
        .filter(|pod| labels::selects(selector, pod.metadata.labels.as_ref()))
        .cloned()
        .collect();

    let requirement = text!("it requires {} healthy pods, and has {}", desired, healthy);
    let cause = if pods.is_empty() && expected == 0 {
        unmatched_selector(snapshot, &json!(selector)["matchLabels"])
    } else if healthy < desired {
        match pod_problems(snapshot, &pods) {
            because if because.is_empty() => Cause::new(requirement)
                .fix("Add replicas, or lower minAvailable if the application works with fewer."),
            because => Cause::summary(requirement, because),
        }
    } else if desired >= expected && allowed == 0 && expected > 0 {
        let cause = Cause::new(text!(
            "it requires all of its {} pods, so it blocks every eviction and drain",
            expected
        ));
        let is_draining = snapshot.nodes.iter().any(|node| {
            node_state::is_cordoned(node)
                && pods.iter().any(|pod| node.metadata.name.as_deref() == Some(status::node_name(pod)))
        });
        let cause = cause.fix("Add a replica. If the application may lose a pod for a while, lower minAvailable or raise maxUnavailable instead.");
        if is_draining { cause } else { cause.note() }
    } else {
        return (state, Vec::new());
    };
    (state, vec![cause])
}

/// Labels that no pod has. That is a problem only if some pod nearly has them: the right ones may come later.
pub fn unmatched_selector(snapshot: &ClusterSnapshot, wanted: &Value) -> Cause {
    let cause = Cause::new(text!("its selector {} matches no pod", similar::format_labels(wanted)));
    let has_template = snapshot
        .workloads
        .iter()
        .any(|workload| similar::has_labels(&workload["spec"]["template"]["metadata"]["labels"], wanted));
    match policy_path::misspelled_labels(snapshot, wanted) {
        Some(labels) if !has_template && snapshot.has_listed("pods") => {
            let intended =
                Cause::new(text!("the pods with the labels {} were meant", similar::format_labels(&labels)));
            cause.because(vec![intended.guess()]).fix("Correct the selector.")
        }
        _ => cause.note(),
    }
}
