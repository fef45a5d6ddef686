//! When an object that a deployer waits for is healthy.
//!
//! Argo CD's rules are in `pkg/health` of its gitops-engine, and in its `resource_customizations`. Flux uses kstatus, but
//! waits until a Job has finished.

use std::time::Duration;

use api_machinery::meta;
use api_machinery::value_ext::ValueExt;
use import::copy::Objects;
use serde_json::Value;
use why::{Text, text};

use crate::finding::Subject;
use crate::objects::{CRDS, fields, find, is_custom_resource, is_monitor, locate};
use crate::pods::condition;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Health {
    Healthy,
    /// Also what is paused or suspended, for which Argo CD waits too.
    Progressing,
    /// The deployer gives up.
    Failed,
}

impl Health {
    pub fn once(is_healthy: bool) -> Health {
        if is_healthy { Health::Healthy } else { Health::Progressing }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    Argo,
    Flux,
}

/// The conditions by which operators say that an object works.
const GOOD_CONDITIONS: [&str; 7] =
    ["Accepted", "Available", "Healthy", "Programmed", "Ready", "ResolvedRefs", "Synced"];

impl Rules {
    /// Says so if only a program outside the copy can make the object healthy, and has not done that today.
    /// `today` is null for an object that is created.
    pub fn doubt(self, manifest: &Value, today: &Value, live: &Objects) -> Option<Text> {
        let spec = &manifest["spec"];
        let is_unchanged = |field: &str| is_contained(&spec[field], &today["spec"][field]);
        let has_address = !today.array_at("/status/loadBalancer/ingress").is_empty();

        let is_known = match meta::kind(manifest) {
            _ if is_custom_resource(manifest) => is_custom_resource_healthy(manifest, today, live),
            _ if self == Rules::Flux => true,
            "Ingress" => has_address && is_unchanged("ingressClassName"),
            "Service" => spec["type"] != "LoadBalancer" || has_address,
            "APIService" => spec["service"].is_null() || condition(today, "Available")["status"] == "True",
            "HorizontalPodAutoscaler" => {
                let scaling = condition(today, "ScalingActive");
                (scaling["status"] == "True" || scaling["reason"] == "ScalingDisabled")
                    && is_unchanged("metrics")
                    && is_unchanged("scaleTargetRef")
            }
            _ => true,
        };
        if is_known {
            return None;
        }

        let deployer = Text::from(if self == Rules::Argo { "Argo CD" } else { "Flux" });
        Some(text!(
            "{} waits for {} to be healthy, which the copy cannot show.",
            deployer,
            Subject::of(manifest)
        ))
    }

    /// The health of an object in the copy. What [`Rules::doubt`] deals with counts as healthy.
    pub fn assess(self, object: &Value) -> Health {
        let status = &object["status"];
        let is_true = |name| condition(object, name)["status"] == "True";

        match meta::kind(object) {
            _ if meta::is_deleting(object) => Health::Progressing,
            _ if is_custom_resource(object) => Health::Healthy,
            "Deployment" if self == Rules::Argo && object["spec"]["paused"] == true => Health::Progressing,
            "DaemonSet" | "Deployment" | "ReplicaSet" | "StatefulSet" => self.assess_workload(object),
            "Pod" if !runs_to_completion(object) => Health::once(is_true("Ready")),
            "Job" | "Pod" => assess_completion(object),
            "PersistentVolumeClaim" if status["phase"] == "Lost" => Health::Failed,
            "PersistentVolumeClaim" => Health::once(status["phase"] == "Bound"),
            "CustomResourceDefinition" => Health::once(is_true("Established")),
            "CronJob" if self == Rules::Argo && has_last_run_failed(object) => Health::Failed,
            "PodDisruptionBudget"
                if self == Rules::Argo
                    && condition(object, "DisruptionAllowed")["reason"] == "SyncFailed" =>
            {
                Health::Failed
            }
            _ => Health::Healthy,
        }
    }

    fn assess_workload(self, workload: &Value) -> Health {
        let number = |pointer| workload.pointer(pointer).and_then(Value::as_u64).unwrap_or(0);
        if number("/status/observedGeneration") < number("/metadata/generation") {
            return Health::Progressing;
        }
        if condition(workload, "Progressing")["reason"] == "ProgressDeadlineExceeded" {
            return Health::Failed;
        }

        let replicas = number("/spec/replicas");
        let is_on_delete = workload["spec"]["updateStrategy"]["type"] == "OnDelete";
        Health::once(match meta::kind(workload) {
            "Deployment" => {
                let wanted = replicas.max(number("/status/replicas"));
                number("/status/updatedReplicas") >= wanted && number("/status/availableReplicas") >= wanted
            }
            "StatefulSet" if is_on_delete => {
                self == Rules::Flux || number("/status/readyReplicas") >= replicas
            }
            "StatefulSet" => {
                let partition = number("/spec/updateStrategy/rollingUpdate/partition");
                number("/status/readyReplicas") >= replicas
                    && number("/status/updatedReplicas") + partition >= replicas
            }
            "DaemonSet" if is_on_delete && self == Rules::Argo => true,
            "DaemonSet" => {
                let wanted = number("/status/desiredNumberScheduled");
                number("/status/updatedNumberScheduled") >= wanted
                    && number("/status/numberAvailable") >= wanted
            }
            _ => number("/status/availableReplicas") >= replicas,
        })
    }
}

/// What Flux waits for after it has applied and pruned.
#[derive(Clone, Debug)]
pub struct HealthChecks {
    pub objects: Vec<Value>,
    pub timeout: Duration,
}

impl Default for HealthChecks {
    fn default() -> HealthChecks {
        HealthChecks { objects: Vec::new(), timeout: Duration::MAX }
    }
}

impl HealthChecks {
    /// Returns the object's [`Rules::doubt`].
    pub fn add(&mut self, object: Value, namespace: &str, live: &Objects) -> Option<Text> {
        let today = find(live, &object, namespace).unwrap_or_default();
        let doubt = Rules::Flux.doubt(&object, &today, live);
        self.objects.push(object);
        doubt
    }

    pub fn awaits_completion(&self, object: &Value) -> bool {
        runs_to_completion(object) && self.objects.contains(object)
    }
}

/// Whether it is a Job, or a pod that is not restarted once it has succeeded.
pub fn runs_to_completion(object: &Value) -> bool {
    match meta::kind(object) {
        _ if is_custom_resource(object) => false,
        "Job" => true,
        "Pod" => matches!(object.str_at("/spec/restartPolicy"), "Never" | "OnFailure"),
        _ => false,
    }
}

/// Of a Job or a pod.
pub fn assess_completion(object: &Value) -> Health {
    let has_ended =
        |phase, name| object["status"]["phase"] == phase || condition(object, name)["status"] == "True";
    if has_ended("Failed", "Failed") {
        Health::Failed
    } else {
        Health::once(has_ended("Succeeded", "Complete"))
    }
}

/// Argo CD gives a CronJob that has never succeeded the benefit of the doubt.
fn has_last_run_failed(cron_job: &Value) -> bool {
    let succeeded = cron_job.str_at("/status/lastSuccessfulTime");
    cron_job["spec"]["suspend"] != true
        && cron_job.array_at("/status/active").is_empty()
        && !succeeded.is_empty()
        && succeeded < cron_job.str_at("/status/lastScheduleTime")
}

/// By today's status. A change to its contents is a doubt of its own.
fn is_custom_resource_healthy(manifest: &Value, today: &Value, live: &Objects) -> bool {
    let Some(location) = locate(live, manifest, "") else { return false };
    if is_monitor(&location.resource) {
        return true;
    }
    if today["status"].is_null() {
        let crd = live.get(CRDS, "", &location.resource).unwrap_or_default();
        return crd
            .array_at("/spec/versions")
            .iter()
            .all(|version| version["subresources"]["status"].is_null());
    }

    // A route has conditions for each of its Gateways.
    let status = &today["status"];
    let of_parents = status.array_field("parents").iter().flat_map(|parent| parent.array_field("conditions"));
    let mut conditions = Vec::from_iter(status.array_field("conditions").iter().chain(of_parents));
    conditions.retain(|condition| GOOD_CONDITIONS.contains(&condition.str_field("type")));
    !conditions.is_empty() && conditions.iter().all(|condition| condition["status"] == "True")
}

/// Whether the live value has all that the manifest's has. It may have defaults too.
fn is_contained(manifest: &Value, live: &Value) -> bool {
    match manifest {
        Value::Null => true,
        Value::Object(_) => fields(manifest).all(|(name, value)| is_contained(value, &live[name])),
        Value::Array(items) => {
            items.len() == live.array_or_empty().len()
                && items.iter().zip(live.array_or_empty()).all(|(item, live)| is_contained(item, live))
        }
        _ => manifest == live,
    }
}
