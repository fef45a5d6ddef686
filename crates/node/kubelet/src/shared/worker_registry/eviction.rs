//! A pod's termination by the kubelet: eviction, preemption, node shutdown or rejection at admission.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::rules::lifecycle::REJECTED;

/// Why the kubelet terminates a pod, and its grace period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Eviction {
    pub reason: String,
    pub message: String,
    /// The longest grace period; the pod's own applies if it is shorter.
    pub grace: Duration,
    /// Sets the `DisruptionTarget` condition, which tells a node's decision from a fault of the pod.
    pub disruption_target: bool,
}

impl Eviction {
    /// For a pod that the node does not admit.
    pub fn rejection(reason: &str, message: &str) -> Self {
        let message = format!("{REJECTED}{message}");
        Self { reason: reason.to_owned(), message, grace: Duration::from_secs(1), disruption_target: false }
    }

    /// The pod with phase Failed and this reason, from which `lifecycle` derives its termination.
    pub fn apply_to(&self, pod: &Pod, now: Timestamp) -> Pod {
        let mut pod = pod.clone();

        let grace = i64::try_from(self.grace.as_secs()).unwrap_or(i64::MAX);
        let spec = pod.spec.get_or_insert_default();
        let pod_grace = spec.termination_grace_period_seconds.unwrap_or(30);
        spec.termination_grace_period_seconds = Some(pod_grace.min(grace));
        // A pod that is being deleted with a long grace period must not hold up an eviction.
        if let Some(seconds) = &mut pod.metadata.deletion_grace_period_seconds {
            *seconds = grace.min(*seconds);
        }

        let status = pod.status.get_or_insert_default();
        if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            return pod;
        }
        status.phase = Some("Failed".to_owned());
        status.reason = Some(self.reason.clone());
        status.message = Some(self.message.clone());

        if self.disruption_target {
            const KIND: &str = "DisruptionTarget";
            let conditions = status.conditions.get_or_insert_default();
            conditions.retain(|condition| condition.type_ != KIND);
            conditions.push(PodCondition {
                type_: KIND.to_owned(),
                status: "True".to_owned(),
                reason: Some("TerminationByKubelet".to_owned()),
                message: Some(self.message.clone()),
                last_transition_time: Some(Time(now)),
                observed_generation: pod.metadata.generation,
                ..PodCondition::default()
            });
        }
        pod
    }
}
