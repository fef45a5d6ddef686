//! Reports why a pod was not scheduled, in an event and in its `PodScheduled` condition, and deletes the pods that it preempts.

use std::sync::Arc;

use api_client::ObjectKey;
use api_client::events::{EventType, Recorder, reference};
use k8s_openapi::api::core::v1::PodCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::partial::PartialPod;
use pod_rules::status;
use tokio::time::timeout;

use super::requests::{Outcome, REQUEST_TIMEOUT};
use super::runner::Runner;
use crate::pod_info::PendingPod;
use crate::preempt::Victim;
use crate::scheduler::{ConditionWrite, Report, ReportOutcome};
use crate::writes::{Eviction, evict, write_condition};

/// The panic's own message may quote the objects of other namespaces, so it only goes to the log.
const PANIC_MESSAGE: &str =
    "the scheduler failed on this pod because of an internal error, and will retry; its log has the details";

impl Runner {
    /// Records the event, and writes the condition if it changed.
    pub(super) fn report(&mut self, mut report: Report) {
        self.record_failed_scheduling(&report);

        if let Some(claim) = report.release.take() {
            let writer = self.claim_writer.clone();
            let pod = report.pending.pod.clone();
            self.requests.spawn(pod.clone(), async move {
                let result = writer.release(&pod, &claim).await;
                Outcome::Released { claim: ObjectKey::of(&*claim), result }
            });
        }

        if report.write.is_some() {
            self.write_and_evict(report, Vec::new(), String::new());
        }
    }

    /// Reports the pod and deletes its victims. The nominated node is written first, so a later leader knows the
    /// preemptor.
    pub(super) fn preempt(&mut self, report: Report, victims: Vec<Victim>, node: &str) {
        self.record_failed_scheduling(&report);

        let mut victim_pods = Vec::new();
        for victim in victims {
            // Another pod may have taken the victim's name since.
            if let Some(pod) = self.pods.get(&victim.key)
                && pod.metadata.uid.as_deref() == Some(&*victim.uid)
            {
                victim_pods.push(pod);
            }
        }

        self.write_and_evict(report, victim_pods, node.to_owned());
    }

    /// Tells the owner of a pod why it waits. One that is bound already, or that another scheduler binds, does not wait.
    pub(super) fn report_panic(&mut self, pod: Arc<PartialPod>) {
        let profile = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref()).unwrap_or_default();
        let Some(recorder) = self.recorders.get(profile) else { return };
        if !status::node_name(&pod).is_empty() {
            return;
        }
        recorder.event(&reference(&*pod), EventType::Warning, "FailedScheduling", PANIC_MESSAGE);

        let write = ConditionWrite {
            version: pod.metadata.resource_version.clone(),
            before: status::condition(&pod, "PodScheduled").cloned(),
            // Its nomination is gone with the rest of its state.
            nominated: Some(String::new()),
        };
        let condition = self.unscheduled_condition(&pod, "SchedulerError", PANIC_MESSAGE, &write);
        let client = self.context.client.clone();
        self.requests.spawn(pod.clone(), async move {
            if let Err(error) = write_condition(client, &pod, &write, &condition).await {
                let pod = ObjectKey::of(&*pod);
                tracing::info!(%pod, %error, "failed to write the PodScheduled condition; the next attempt will");
            }
            Outcome::PanicReported
        });
    }

    fn write_and_evict(&mut self, mut report: Report, victims: Vec<Arc<PartialPod>>, node: String) {
        let write = report.write.take();
        let written = write.map(|write| {
            (self.unscheduled_condition(&report.pending.pod, report.reason, &report.message, &write), write)
        });
        let client = self.context.client.clone();
        let now = Time(self.context.clock.now());
        let recorder = self.recorders.get(&report.pending.profile.name).cloned();

        self.requests.spawn(report.pending.pod.clone(), async move {
            let pending = &report.pending;
            let all = async {
                let outcome = match written {
                    None => ReportOutcome::Unchanged,
                    Some((condition, write)) => {
                        let version = write_condition(client.clone(), &pending.pod, &write, &condition).await?;
                        ReportOutcome::Written { condition, version }
                    }
                };

                for victim in &victims {
                    let result = evict(client.clone(), victim, &pending.profile.name, &now).await;
                    if let Some(recorder) = &recorder {
                        report_eviction(recorder, pending, victim, &node, &result);
                    }
                    result?;
                }
                Ok::<_, kube::Error>(outcome)
            };

            let outcome = match timeout(REQUEST_TIMEOUT, all).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(error)) => {
                    tracing::debug!(pod = %report.key, %error, "a write for an unscheduled pod failed; retrying");
                    ReportOutcome::Failed
                }
                Err(_) => {
                    tracing::warn!(pod = %report.key, victims = victims.len(), "the writes for an unscheduled pod timed out; retrying");
                    ReportOutcome::Failed
                }
            };
            Outcome::Report { report: Box::new(report), outcome }
        });
    }

    fn unscheduled_condition(
        &self,
        pod: &PartialPod,
        reason: &str,
        message: &str,
        write: &ConditionWrite,
    ) -> PodCondition {
        // A new reason or message is no transition, as in upstream's `UpdatePodCondition`.
        let before = write.before.as_ref().filter(|before| before.status == "False");
        let since = before.and_then(|before| before.last_transition_time.clone());
        PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: Some(since.unwrap_or_else(|| Time(self.context.clock.now()))),
            observed_generation: pod.metadata.generation,
            last_probe_time: None,
        }
    }

    fn record_failed_scheduling(&self, report: &Report) {
        let Report { pending, message, .. } = report;
        self.record_event(pending, &pending.pod, EventType::Warning, "FailedScheduling", message);
    }

    /// Records an event about a pod, from the profile of the pending pod.
    pub(super) fn record_event(
        &self,
        pending: &PendingPod,
        regarding: &PartialPod,
        kind: EventType,
        reason: &str,
        text: &str,
    ) {
        if let Some(recorder) = self.recorders.get(&pending.profile.name) {
            recorder.event(&reference(regarding), kind, reason, text);
        }
    }
}

/// Tells the victim that it was preempted, or the preemptor why it still waits.
fn report_eviction(
    recorder: &Recorder,
    preemptor: &PendingPod,
    victim: &PartialPod,
    node: &str,
    result: &kube::Result<Eviction>,
) {
    match result {
        Ok(Eviction::Deleted) => {
            let note = format!("Preempted by pod {} on node {node}", preemptor.uid());
            recorder.event(&reference(victim), EventType::Normal, "Preempted", &note);
        }
        Ok(Eviction::AlreadyGone) => {}
        Err(error) => {
            // The victim may be in another namespace, so its name and the error only go to the log.
            tracing::warn!(pod = %ObjectKey::of(victim), %error, "failed to preempt a pod; retrying");
            let note = format!("failed to preempt a pod on node {node}; the scheduler's log has the details");
            recorder.event(&reference(&*preemptor.pod), EventType::Warning, "FailedScheduling", &note);
        }
    }
}
