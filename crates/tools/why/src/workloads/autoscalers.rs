//! Explains HorizontalPodAutoscalers.

use api_machinery::value_ext::ValueExt;
use serde_json::Value;

use crate::explanation::similar;
use crate::explanation::{Cause, Diagnosis, NO_PROBLEM, PROBLEM, Reference};
use crate::general::conditions::failing_condition;
use crate::snapshot::{ClusterSnapshot, MAX_PARTS};

/// The first metrics of a pod take about this long.
const FIRST_METRICS_SECONDS: i64 = 90;

pub fn diagnose(snapshot: &ClusterSnapshot, autoscaler: &Value) -> Diagnosis {
    let reference = &autoscaler["spec"]["scaleTargetRef"];
    let kind = reference.str_field("kind");
    let name = reference.str_field("name");
    let target = snapshot
        .workloads
        .iter()
        .find(|workload| workload["kind"] == kind && workload["metadata"]["name"] == name);
    let mut causes = Vec::from_iter(target.and_then(|target| missing_request(autoscaler, target)));

    // Its conditions are current; its warnings from before the first metrics are not.
    for condition in autoscaler.array_at("/status/conditions").iter().take(MAX_PARTS) {
        let is_early = snapshot.seconds_since(&condition["lastTransitionTime"]) < FIRST_METRICS_SECONDS;
        causes.extend(match (condition.str_field("reason"), failing_condition(condition)) {
            ("TooManyReplicas", _) => {
                let maximum = &autoscaler["spec"]["maxReplicas"];
                Some(Cause::new(text!("it needs more than its maxReplicas of {}", maximum)).note())
            }
            _ if !causes.is_empty() && condition.str_field("message").contains("missing request") => None,
            ("ScalingDisabled", cause) => cause.map(Cause::note),
            ("FailedGetResourceMetric" | "FailedGetContainerResourceMetric", cause) if is_early => {
                cause.map(Cause::note)
            }
            (_, cause) => cause,
        });
    }
    if !causes.iter().any(Cause::is_problem) {
        return (NO_PROBLEM.into(), causes);
    }

    let group = reference.str_field("apiVersion").rsplit_once('/').map_or("", |(group, _)| group);
    let namespace = autoscaler.str_at("/metadata/namespace");
    causes.push(Reference::object(&format!("{kind}.{group}"), namespace, name));

    let intended = snapshot.workloads.iter().find(|workload| {
        let own = workload.str_at("/metadata/name");
        own == name || similar::is_similar(own, name)
    });
    if let Some(intended) = intended
        && (target.is_none() || group != "apps")
    {
        let cause = Cause::new(text!(
            "{} {} of apps/v1 was meant",
            intended.str_field("kind"),
            intended.str_at("/metadata/name")
        ));
        causes.push(cause.guess().fix("Correct scaleTargetRef."));
    }
    (PROBLEM.into(), causes)
}

/// Utilization is a share of the requests, which the pods may also get from a LimitRange.
fn missing_request(autoscaler: &Value, target: &Value) -> Option<Cause> {
    let mut conditions = autoscaler.array_at("/status/conditions").iter();
    let (_, rest) =
        conditions.find_map(|condition| condition.str_field("message").split_once("missing request for "))?;
    let resource = rest.split(' ').next()?;

    let containers = target.array_at("/spec/template/spec/containers").iter();
    let lacking = containers.filter(|container| {
        ["requests", "limits"].iter().all(|field| container["resources"][field][resource].is_null())
    });
    let names: Vec<&str> = lacking.map(|container| container.str_field("name")).collect();

    let cause = Cause::new(text!(
        "it cannot compute a utilization: these containers have no {} request: {}",
        resource,
        similar::list(&names)
    ));
    Some(cause.fix("Set that request in resources.requests of every container of the pod."))
}
