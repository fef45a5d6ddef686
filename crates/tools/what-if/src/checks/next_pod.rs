//! Whether each workload could still start a pod. Its running pods hide a missing ServiceAccount or a new policy until they restart.

use anyhow::Result;
use api_machinery::meta;
use api_machinery::quantity::Quantity;
use api_machinery::value_ext::ValueExt;
use http::Method;
use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use why::{Quoted, Text, text};

use super::copies::Copies;
use crate::change::{abbreviate, count};
use crate::effects::{Comparison, NodeAutoscaler};
use crate::finding::{Category, Finding, Outcome, Subject};
use crate::objects::{containers, fields, next_pod, pvc_names, same_container};
use crate::prepare::{PreparedCluster, runaway};
use crate::requests::{JSON, MERGE_PATCH, Response, send};
use crate::sandbox::{ControlPlane, WebhookCalls};
use crate::startup;
use crate::state::State;

/// A state in which pods are tried.
struct Trial<'a> {
    cluster: &'a PreparedCluster,
    state: &'a State,
    nodes: Vec<Node>,
}

/// What became of a pod.
#[derive(Default)]
struct Attempt {
    /// As admission has left it.
    pod: Value,
    failure: Option<(Failure, Text)>,
    webhooks: WebhookCalls,
}

/// From the mildest to the worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Failure {
    /// A quota admits a pod only once another is gone.
    QuotaIsFull,
    /// Its pods could restart, but the workload could not be updated.
    WorkloadIsRefused,
    FitsNoNode,
    CannotStart,
}

pub async fn check(
    comparison: &Comparison<'_>,
    copies: &mut Copies<'_>,
    outcome: &mut Outcome,
) -> Result<()> {
    let mut workloads = affected_workloads(comparison);
    workloads.retain(|workload| !outcome.harms(workload));
    if workloads.is_empty() {
        return Ok(());
    }
    outcome.checked.push(text!("Whether {} could still start a pod.", count(workloads.len(), "workload")));

    let cluster = comparison.cluster;
    let [before, after] = [comparison.before, comparison.after].map(|state| Trial {
        cluster,
        state,
        nodes: startup::working_nodes(state),
    });
    let writes_policy = comparison.writes("ValidatingAdmissionPolicy")
        || comparison.writes("ValidatingAdmissionPolicyBinding");

    for workload in workloads {
        let new =
            after.attempt(copies.after, workload, &comparison.new_pods[workload], writes_policy).await?;
        if new.failure.is_none()
            && new.webhooks.unknowns.is_empty()
            && !cluster.precedents.webhooks.iter().any(|webhook| webhook.is_mutating)
        {
            continue;
        }

        let old = match comparison.old_pods.get(workload) {
            Some(pod) => before.attempt(copies.before().await?, workload, pod, writes_policy).await?,
            None => Attempt::default(),
        };
        outcome.unknowns.extend(new.webhooks.unknowns.difference(&old.webhooks.unknowns).cloned());
        outcome.unknowns.extend(changed_mutation(comparison, workload, &old, &new));
        if let Some(finding) = new_failure(comparison, workload, &old, &new) {
            outcome.add(finding);
        }
    }
    Ok(())
}

fn affected_workloads<'a>(comparison: &'a Comparison<'_>) -> Vec<&'a Subject> {
    let namespaces = comparison.namespaces();
    let mut webhooks = comparison.cluster.precedents.webhooks.iter();
    let concerns_webhook = webhooks.any(|webhook| namespaces.contains(webhook.namespace.as_str()));
    let concerns_all = concerns_webhook || comparison.is_cluster_wide();

    let mut workloads = Vec::from_iter(comparison.new_pods.keys());
    workloads.retain(|workload| concerns_all || namespaces.contains(workload.namespace.as_str()));
    // The simulation has shown where all other pods can go.
    if comparison.change.only_moves_pods() && !concerns_webhook {
        workloads.retain(|workload| workload.kind == "CronJob");
    }
    workloads
}

impl Trial<'_> {
    /// `running` is a pod that the workload has.
    async fn attempt(
        &self,
        control_plane: &ControlPlane,
        workload: &Subject,
        running: &Value,
        tries_update: bool,
    ) -> Result<Attempt> {
        let object = self.state.workload(workload);
        let Some(pod) = next_pod(&object) else {
            // Only its operator knows the next pod, but the containers of this one restart too.
            let failure = self.missing_object(workload, running).map(|reason| (Failure::CannotStart, reason));
            return Ok(Attempt { failure, ..Attempt::default() });
        };

        let client = control_plane.direct_client();
        let path = api_client::path::collection("v1", Some(&workload.namespace), "pods")? + "?dryRun=All";
        control_plane.webhooks.take_calls();
        let response = send(&client, Method::POST, &path, JSON, &pod).await?;
        let mut attempt = Attempt { pod, failure: None, webhooks: control_plane.webhooks.take_calls() };

        let mut failures = Vec::new();
        if response.is_success() {
            attempt.pod = response.body;
        } else {
            failures.extend(self.refusal(workload, &response));
        }
        if let Some(reason) = self.missing_object(workload, &attempt.pod) {
            failures.push((Failure::CannotStart, reason));
        }

        // The controller of a DaemonSet adds tolerations, and has already removed its pods from nodes that do not match.
        let is_scheduled = workload.kind != "DaemonSet" && attempt.pod["spec"]["nodeName"].is_null();
        if is_scheduled && !startup::fits_an_empty_node(&attempt.pod, &self.nodes) {
            failures.push((
                Failure::FitsNoNode,
                "no node has its labels, only taints that it tolerates, and enough capacity".into(),
            ));
        }

        if tries_update {
            let plural = workload.kind.to_lowercase() + "s";
            let path = api_client::path::object(
                meta::api_version(&object),
                Some(&workload.namespace),
                &plural,
                &workload.name,
            )?;
            let response =
                send(&client, Method::PATCH, &(path + "?dryRun=All"), MERGE_PATCH, &json!({})).await?;
            if !response.is_success() {
                failures.push((Failure::WorkloadIsRefused, Quoted::new(response.message()).into()));
            }
        }

        attempt.failure = failures.into_iter().max();
        Ok(attempt)
    }

    fn refusal(&self, workload: &Subject, response: &Response) -> Option<(Failure, Text)> {
        // The start of the message names a pod that never existed.
        let message =
            response.message().split_once(" is forbidden: ").map_or(response.message(), |(_, reason)| reason);
        let failure = match message.strip_prefix("exceeded quota: ").and_then(|rest| rest.split(',').next()) {
            Some(runaway::QUOTA) => return None,
            Some(quota) if workload.kind != "CronJob" && !self.is_overdrawn(&workload.namespace, quota) => {
                Failure::QuotaIsFull
            }
            _ => Failure::CannotStart,
        };
        Some((failure, Quoted::new(message).into()))
    }

    fn is_overdrawn(&self, namespace: &str, quota: &str) -> bool {
        let quota = self.state.objects.get("resourcequotas", namespace, quota).unwrap_or_default();
        fields(&quota["status"]["hard"]).any(|(resource, hard)| {
            Quantity::from_json(&quota["status"]["used"][resource]) > Quantity::from_json(hard)
        })
    }

    fn missing_object(&self, workload: &Subject, pod: &Value) -> Option<Text> {
        let objects = &self.state.objects;
        let namespace = &workload.namespace;
        let is_missing = |resource, name| {
            self.cluster.has_read(resource, namespace) && !objects.contains(resource, namespace, name)
        };

        if let Some(pvc) = pvc_names(pod).into_iter().find(|pvc| is_missing("persistentvolumeclaims", pvc)) {
            return Some(text!("there is no PVC {}", pvc));
        }
        if let Some(account) = pod["spec"]["serviceAccountName"].as_str()
            && is_missing("serviceaccounts", account)
        {
            return Some(text!("there is no ServiceAccount {}", account));
        }
        startup::obstacle(self.cluster, objects, workload, pod)
    }
}

fn new_failure(
    comparison: &Comparison<'_>,
    workload: &Subject,
    old: &Attempt,
    new: &Attempt,
) -> Option<Finding> {
    let (failure, reason) = new.failure.clone()?;
    if old.failure.as_ref().is_some_and(|(known, _)| *known >= failure) {
        return None;
    }

    let effect = match failure {
        Failure::QuotaIsFull
            if !comparison.writes("ResourceQuota") || !needs_surge(&comparison.after.workload(workload)) =>
        {
            return None;
        }
        Failure::QuotaIsFull | Failure::WorkloadIsRefused => {
            "keep running, but its next rollout would be blocked"
        }
        _ if workload.kind == "CronJob" => "not be able to start its next Job",
        _ => "keep running, but could start no new pod",
    };

    let may_be_helped = match failure {
        Failure::FitsNoNode => {
            !comparison.cluster.has_read("nodes", "")
                || NodeAutoscaler::find(comparison.after)
                    .is_some_and(|autoscaler| autoscaler.could_help(comparison.after, &new.pod))
        }
        _ => comparison.changes_custom_resource(),
    };
    Some(Finding {
        is_certain: !may_be_helped,
        ..Finding::harm(Category::Unavailable, workload.clone(), effect).because(reason)
    })
}

/// Whether a Deployment may stop no pod before it has a new one.
fn needs_surge(workload: &Value) -> bool {
    let rolling_update = &workload["spec"]["strategy"]["rollingUpdate"];
    let replicas = workload["spec"]["replicas"].as_u64().unwrap_or(1);
    let percent = rolling_update.str_field("maxUnavailable").trim_end_matches('%').parse::<u64>();
    let unavailable = match percent {
        Ok(percent) => Some(replicas * percent / 100),
        Err(_) => rolling_update["maxUnavailable"].as_u64(),
    };
    unavailable == Some(0) && rolling_update["maxSurge"] != 0
}

/// A label, or the webhook's own configuration, decides whether a pod is mutated.
fn changed_mutation(
    comparison: &Comparison<'_>,
    workload: &Subject,
    old: &Attempt,
    new: &Attempt,
) -> Option<Text> {
    if old.pod.is_null() || new.failure.is_some() {
        return None;
    }
    if let Some(webhook) = old.webhooks.mutating.difference(&new.webhooks.mutating).next() {
        return Some(text!(
            "The next pod of {} would lack whatever the webhook {} adds today.",
            workload,
            webhook
        ));
    }

    // The simulation has scheduled the pods that were replaced, with their sidecars.
    let running = &comparison.new_pods[workload];
    let mut added = containers(&new.pod);
    added.retain(|container| {
        same_container(&old.pod, container).is_none() && same_container(running, container).is_none()
    });
    if added.is_empty() {
        return None;
    }

    let names = Vec::from_iter(added.iter().map(|container| container.str_field("name")));
    Some(text!(
        "The next pod of {} would get containers with which it has not run: {}.",
        workload,
        abbreviate(&names)
    ))
}
