//! Binds a pod in stages: its announcement, its ResourceClaims, its PVCs, and then the pod itself. A stage with nothing to
//! write is skipped. The others run in the background, and the outcome of each starts the next.

use std::sync::Arc;

use api_client::ObjectKey;
use api_client::events::EventType;
use pod_rules::partial::PartialPod;
use tokio::time::{Instant, timeout};

use super::requests::{BindError, Binding, Outcome, REQUEST_TIMEOUT};
use super::runner::Runner;
use crate::announce::Announcement;
use crate::dra::bind::{self as dra, ReserveOutcome};
use crate::dra::{Reservation, WriteOutcome};
use crate::metrics::{self, VOLUME_DURATION};
use crate::scheduler::Action;
use crate::volumes::Choice;
use crate::volumes::bind::{self as volumes, Target};
use crate::writes::bind;

impl Runner {
    pub(super) fn announce(&mut self, announcement: Announcement, action: Action) {
        let client = self.context.client.clone();
        self.requests.spawn(action.pod().clone(), async move {
            let is_required = announcement.is_required;
            let result = match timeout(REQUEST_TIMEOUT, announcement.write(client)).await {
                Ok(result) => result.map(Arc::new).map_err(BindError::from),
                Err(_) => Err(BindError::Timeout),
            };
            Outcome::Announced { action: Box::new(action), is_required, result }
        });
    }

    pub(super) fn continue_after_announcement(
        &mut self,
        action: Action,
        is_required: bool,
        result: Result<Arc<PartialPod>, BindError>,
    ) {
        let Action::Bind { key, pending, node, volumes, claims } = action else { return };
        match result {
            Ok(pod) => self.scheduler.pod_announced(&key, pod, Instant::now()),
            Err(error) if is_required => {
                for unwritten in claims.iter().filter(|claim| claim.allocation.is_some()) {
                    let claim = ObjectKey::of(&*unwritten.claim);
                    self.dra.finish_write(&claim, WriteOutcome::NotWritten, self.scheduler.dra_mut());
                }
                return self.finish_binding(Binding { key, pending, node }, Err(error));
            }
            Err(error) => tracing::info!(pod = %key, %node, %error, "failed to set nominatedNodeName"),
        }

        self.reserve_claims(Binding { key, pending, node }, volumes, claims);
    }

    pub(super) fn reserve_claims(
        &mut self,
        binding: Binding,
        volumes: Vec<Choice>,
        claims: Vec<Reservation>,
    ) {
        if claims.is_empty() {
            return self.bind_volumes(binding, volumes);
        }

        let writer = self.claim_writer.clone();
        self.requests.spawn(binding.pending.pod.clone(), async move {
            let reserved = writer.reserve(&binding.pending.pod, &claims).await;
            Outcome::Reserved { binding, volumes, reserved }
        });
    }

    /// Continues with a pod whose ResourceClaims have been written.
    pub(super) fn continue_after_reserve(
        &mut self,
        binding: Binding,
        volumes: Vec<Choice>,
        reserved: ReserveOutcome,
    ) {
        let ReserveOutcome { writes, unready, result } = reserved;
        for (claim, outcome) in writes {
            self.dra.finish_write(&claim, outcome, self.scheduler.dra_mut());
        }

        if let Err(error) = result {
            return self.finish_binding(binding, Err(BindError::Claims(error)));
        }
        if unready.is_empty() {
            return self.bind_volumes(binding, volumes);
        }

        let Binding { pending, node, .. } = &binding;
        let note = format!("waiting for binding conditions for device on node {node}");
        self.record_event(pending, &pending.pod, EventType::Normal, "BindingConditionsPending", &note);

        let writer = self.claim_writer.clone();
        self.preparing.spawn(pending.pod.clone(), async move {
            let result = writer.await_binding_conditions(&binding.pending.pod, unready).await;
            let reserved = ReserveOutcome { writes: Vec::new(), unready: Vec::new(), result };
            Outcome::Reserved { binding, volumes, reserved }
        });
    }

    fn bind_volumes(&mut self, binding: Binding, volumes: Vec<Choice>) {
        if volumes.is_empty() {
            return self.bind_pod(binding);
        }

        let Binding { key, pending, node } = &binding;
        let target = Target {
            pod: key.clone(),
            pod_uid: pending.pod.metadata.uid.clone(),
            node: node.clone(),
            pods: self.pods.clone(),
            nodes: self.nodes.clone(),
        };
        let request = self.storage.clone().bind(volumes, target, pending.profile.bind_timeout);

        self.preparing.spawn(pending.pod.clone(), async move {
            let started = Instant::now();
            let result = request.await;
            VOLUME_DURATION.with(["bind"]).observe_duration(started.elapsed());
            metrics::record_extension_point(
                "PreBind",
                &binding.pending.profile.name,
                status_of(&result),
                started,
            );

            match result {
                Ok(()) => Outcome::Prepared(binding),
                Err(error) => Outcome::Bind { binding, result: Err(BindError::Volumes(error)) },
            }
        });
    }

    pub(super) fn bind_pod(&mut self, binding: Binding) {
        let client = self.context.client.clone();
        self.requests.spawn(binding.pending.pod.clone(), async move {
            let Binding { key, pending, node } = &binding;
            let started = Instant::now();
            let result = match timeout(REQUEST_TIMEOUT, bind(client, key, pending, node)).await {
                Ok(result) => result.map_err(BindError::from),
                Err(_) => Err(BindError::Timeout),
            };

            metrics::record_extension_point("Bind", &pending.profile.name, status_of(&result), started);
            Outcome::Bind { binding, result }
        });
    }

    /// Ends a scheduling attempt, after its last stage or the one that failed.
    pub(super) fn finish_binding(&mut self, binding: Binding, result: Result<(), BindError>) {
        let Binding { key, pending, node } = binding;
        let now = Instant::now();
        if let Some(attempt) = self.attempts.remove(&key) {
            attempt.finish(&pending.profile.name, result.is_ok(), now);
        }

        let Err(error) = result else {
            self.scheduler.bind_succeeded(&key, pending.uid());
            let text = format!("Successfully assigned {key} to {node}");
            self.record_event(&pending, &pending.pod, EventType::Normal, "Scheduled", &text);
            return;
        };

        let message = reportable_message(&error);
        match message {
            Some(_) => tracing::warn!(pod = %key, %node, %error, "failed to bind pod; retrying"),
            None => tracing::info!(pod = %key, %node, %error, "binding conflicted; retrying"),
        }

        self.scheduler.volumes_mut().forget(&pending.info.claims);
        let report = self.scheduler.bind_failed(&key, pending.uid(), message, now);
        if let Some(report) = report {
            self.report(report);
        }

        // Updates of the pod were ignored while it was assumed.
        self.dirty.mark_pod(key);
    }
}

/// The `status` of an extension point in metrics.
fn status_of<E>(result: &Result<(), E>) -> &'static str {
    if result.is_ok() { "Success" } else { "Error" }
}

/// Nothing is reported for a pod that was deleted or bound by another scheduler: the informer will show that.
fn reportable_message(error: &BindError) -> Option<String> {
    match error {
        BindError::Api(error) if api_client::errors::is_outdated(error) => None,
        BindError::Api(kube::Error::Api(status)) => Some(rejection_message(&status.message)),
        // A PVC or PV changed concurrently: the pod is retried.
        BindError::Volumes(volumes::Error::Api(kube::Error::Api(status)))
            if matches!(status.code, 404 | 409) =>
        {
            None
        }
        BindError::Claims(dra::Error::Changed(_)) | BindError::Volumes(volumes::Error::PodGone) => None,
        BindError::Volumes(_) | BindError::Claims(_) => Some(error.to_string()),
        other => Some(rejection_message(&other.to_string())),
    }
}

fn rejection_message(message: &str) -> String {
    format!("binding rejected: running Bind plugin \"DefaultBinder\": {message}")
}
