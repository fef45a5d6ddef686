//! Explains workloads: whether their pods were created, and why those are not available.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::api::to_json_value;
use api_machinery::shell::ShellCommand;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pod_rules::{labels, status};
use serde_json::Value;

use crate::explanation::{Cause, Diagnosis, merge_causes};
use crate::snapshot::{ClusterSnapshot, owned_by};
use crate::{admission, deletion, pods};

/// A Deployment, ReplicaSet, ReplicationController, StatefulSet, DaemonSet, Job or CronJob.
struct Workload<'a>(&'a Value);

impl Workload<'_> {
    fn number_at(&self, pointer: &str) -> i64 {
        self.0.pointer(pointer).and_then(Value::as_i64).unwrap_or(0)
    }

    fn text(&self, pointer: &str) -> &str {
        self.0.str_at(pointer)
    }

    fn is_true(&self, pointer: &str) -> bool {
        self.0.pointer(pointer) == Some(&Value::Bool(true))
    }

    /// A kubectl command that acts on it as `KIND/NAME`.
    fn command(&self, program: &'static str) -> ShellCommand {
        let object = format!("{}/{}", self.text("/kind").to_lowercase(), self.text("/metadata/name"));
        ShellCommand::new(program).operand(&object).in_namespace(self.text("/metadata/namespace"))
    }

    /// The cause for a suspended Job or CronJob.
    fn suspension(&self) -> Cause {
        let resume = ShellCommand::new("kubectl patch")
            .operand(&self.text("/kind").to_lowercase())
            .operand(self.text("/metadata/name"))
            .in_namespace(self.text("/metadata/namespace"))
            .flag("--type=merge")
            .option("-p", r#"{"spec":{"suspend":false}}"#);
        Cause::new("it is suspended").fix(resume.to_string())
    }

    /// The message of a condition that has this status.
    fn condition(&self, kind: &str, status: &str) -> Option<&str> {
        let conditions = self.0.pointer("/status/conditions").and_then(Value::as_array);
        let found =
            conditions.into_iter().flatten().find(|one| one["type"] == kind && one["status"] == status)?;
        Some(found["message"].str_or_empty())
    }

    /// The UIDs that own its pods: its own, and those of its ReplicaSets or Jobs.
    fn owners(&self, snapshot: &ClusterSnapshot) -> Vec<String> {
        let own = self.text("/metadata/uid");
        let sets = snapshot
            .replica_sets
            .iter()
            .map(|set| &set.metadata)
            .chain(snapshot.jobs.iter().map(|job| &job.metadata));
        let below =
            sets.filter(|metadata| owned_by(metadata, own)).filter_map(|metadata| metadata.uid.clone());
        std::iter::once(own.to_owned()).chain(below).collect()
    }
}

pub fn diagnose(snapshot: &ClusterSnapshot, object: &Value) -> Diagnosis {
    let workload = Workload(object);
    let kind = workload.text("/kind");
    let (desired, available) = match kind {
        "CronJob" => return diagnose_cron_job(snapshot, &workload),
        "Job" => return diagnose_job(snapshot, &workload),
        "DaemonSet" => (
            workload.number_at("/status/desiredNumberScheduled"),
            workload.number_at("/status/numberAvailable"),
        ),
        _ => {
            let desired = object.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(1);
            (desired, workload.number_at("/status/availableReplicas"))
        }
    };
    let state = format!("has {available} of {desired} pods available");
    if kind == "DaemonSet" && desired == 0 && workload.number_at("/status/observedGeneration") > 0 {
        let cause = Cause::new("no node matches its nodeSelector, affinity and tolerations");
        return (state, vec![cause.fix("If that is not intended, label a node or change the pod template.")]);
    }
    let updated = match kind {
        // Old pods keep it available while the new ones fail.
        "Deployment" => {
            workload.number_at("/status/updatedReplicas")
                >= desired.max(workload.number_at("/status/replicas"))
        }
        "DaemonSet" => workload.number_at("/status/updatedNumberScheduled") >= desired,
        _ => true,
    };
    if available >= desired && updated {
        return (state, Vec::new());
    }
    if workload.is_true("/spec/paused") {
        let resume = workload.command("kubectl rollout resume");
        let paused = Cause::new("its rollout is paused").fix(resume.to_string());
        return (state, vec![paused]);
    }
    if workload.number_at("/status/observedGeneration") < workload.number_at("/metadata/generation") {
        let behind = Cause::new("the controller manager has not observed its latest generation yet")
            .fix("If this persists, check that the controller manager is running.");
        return (state, vec![behind]);
    }
    (state, unavailability_causes(snapshot, &workload, desired))
}

/// Why pods are missing, and the problems of the existing ones.
fn unavailability_causes(snapshot: &ClusterSnapshot, workload: &Workload<'_>, desired: i64) -> Vec<Cause> {
    let owners = workload.owners(snapshot);
    let pods: Vec<_> = owners.iter().flat_map(|owner| snapshot.pods_of(owner)).collect();
    let mut causes = Vec::new();
    let active = pods.iter().filter(|pod| status::is_active(*pod)).count();
    let refused =
        owners.iter().find_map(|owner| snapshot.latest_warning(owner, |reason| reason == "FailedCreate"));
    // The event outlasts the failure; the condition does not, and also covers a rollout beside old pods.
    let refused = refused.filter(|_| i64::try_from(active).unwrap_or(i64::MAX) < desired);
    let message = workload.condition("ReplicaFailure", "True").or_else(|| refused?.message.as_deref());
    causes.extend(message.map(|message| {
        let what = if i64::try_from(active).unwrap_or(i64::MAX) < desired {
            format!("only {active} of its pods could be created")
        } else {
            "its new pods cannot be created".to_owned()
        };
        Cause::new(what).because(vec![admission::explain_rejection(message)])
    }));
    causes.extend(pod_problems(snapshot, &pods));
    if causes.is_empty() {
        let stalled = workload
            .condition("Progressing", "False")
            .map(|message| format!("its rollout has stalled: {message}"));
        causes.push(Cause::new(
            stalled.unwrap_or_else(|| "its pods are starting, with no errors so far".to_owned()),
        ));
    }
    causes
}

/// The problems of pods or, if they have none, what the terminating ones wait for: a successor may wait for them.
pub fn pod_problems(snapshot: &ClusterSnapshot, pods: &[Arc<Pod>]) -> Vec<Cause> {
    let problems = pods::problems(snapshot, pods);
    if !problems.is_empty() {
        return problems;
    }
    let terminating = pods.iter().filter(|pod| status::is_deleting(*pod)).filter_map(|pod| {
        let cause = deletion::pending_cause(snapshot, &to_json_value(&**pod).ok()?, &Vec::new)?;
        Some(Cause::new("is being deleted").about(pods::pod_label(pod)).because(cause.because))
    });
    merge_causes(terminating.collect())
}

/// Why the workloads whose pods would have these labels have none.
pub fn without_pods(snapshot: &ClusterSnapshot, labels: &BTreeMap<String, String>) -> Vec<Cause> {
    let matching = snapshot.workloads.iter().filter(|workload| {
        labels.iter().all(|(key, value)| workload["spec"]["template"]["metadata"]["labels"][key] == *value)
    });
    let cause = |object: &Value| {
        let workload = Workload(object);
        let kind = workload.text("/kind");
        let name = workload.text("/metadata/name");
        let cause = if object["spec"]["replicas"] == 0 {
            Cause::new("is scaled to 0")
                .fix(workload.command("kubectl scale").flag("--replicas=1").to_string())
        } else {
            let (state, because) = diagnose(snapshot, object);
            Cause::new(state).because(because)
        };
        cause.about(format!("{kind} {name}"))
    };
    matching.map(cause).collect()
}

/// A budget has a problem if it has fewer healthy pods than it requires.
pub fn diagnose_disruption_budget(snapshot: &ClusterSnapshot, budget: &PodDisruptionBudget) -> Diagnosis {
    let known = to_json_value(&budget.status).unwrap_or_default();
    let number = |field: &str| known[field].as_i64().unwrap_or(0);
    let healthy = number("currentHealthy");
    let desired = number("desiredHealthy");
    let state = format!("allows {} disruptions", number("disruptionsAllowed"));
    if healthy >= desired {
        return (state, Vec::new());
    }
    let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let selected = snapshot.pods.iter().filter(|pod| labels::selects(selector, pod.metadata.labels.as_ref()));
    let because = pod_problems(snapshot, &selected.cloned().collect::<Vec<_>>());
    (
        state,
        vec![Cause::new(format!("it requires {desired} healthy pods, and has {healthy}")).because(because)],
    )
}

fn diagnose_job(snapshot: &ClusterSnapshot, job: &Workload<'_>) -> Diagnosis {
    let state = format!(
        "has {} succeeded and {} failed pods",
        job.number_at("/status/succeeded"),
        job.number_at("/status/failed")
    );
    if job.condition("Complete", "True").is_some() {
        return ("has completed".to_owned(), Vec::new());
    }
    if let Some(message) = job.condition("Failed", "True") {
        let pods: Vec<_> = snapshot.pods_of(job.text("/metadata/uid"));
        let failed = Cause::new(format!("it has failed: {message}")).because(pods::problems(snapshot, &pods));
        return (state, vec![failed]);
    }
    if job.is_true("/spec/suspend") {
        return (state, vec![job.suspension()]);
    }
    let pods = snapshot.pods_of(job.text("/metadata/uid"));
    let has_active_pods = pods.iter().any(status::is_active);
    let causes = if has_active_pods {
        pods::problems(snapshot, &pods)
    } else {
        unavailability_causes(snapshot, job, 1)
    };
    (state, causes)
}

fn diagnose_cron_job(snapshot: &ClusterSnapshot, cron: &Workload<'_>) -> Diagnosis {
    let last = cron.text("/status/lastScheduleTime");
    let state = if last.is_empty() {
        "has not been scheduled yet".to_owned()
    } else {
        format!("was last scheduled at {last}")
    };
    if cron.is_true("/spec/suspend") {
        return (state, vec![cron.suspension()]);
    }
    let uid = cron.text("/metadata/uid");
    let jobs = snapshot.jobs.iter().filter(|job| owned_by(&job.metadata, uid));
    let newest = jobs.max_by_key(|job| job.metadata.creation_timestamp.as_ref().map(|time| time.0));
    let about = |job: &k8s_openapi::api::batch::v1::Job| {
        let name = job.metadata.name.clone().unwrap_or_default();
        let value = to_json_value(job).ok()?;
        let (state, causes) = self::diagnose_job(snapshot, &Workload(&value));
        (!causes.is_empty()).then(|| Cause::new(state).about(format!("Job {name}")).because(causes))
    };
    let mut causes: Vec<Cause> = newest.and_then(about).into_iter().collect();
    causes.extend(
        snapshot.latest_warning(uid, |_| true).map(|event| Cause::new(crate::snapshot::event_text(event))),
    );
    (state, causes)
}
