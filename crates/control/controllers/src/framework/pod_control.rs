//! Creates and deletes an owner's pods, in batches, recording events and expectations.

use std::sync::Arc;

use api_client::events::{EventType, Recorder};
use api_client::{Api, Context, ObjectKey};
use api_machinery::selector::SelectorError;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{ObjectReference, Pod};
use kube::api::DeleteParams;
use pod_rules::partial::PartialPod;

use crate::framework::api_errors;
use crate::framework::controller_ref::AdoptionError;
use crate::framework::expectations::{Expectations, encode_body};

/// Why some pods were not created or deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}: {message}")]
pub(crate) struct Failure {
    /// `FailedCreate` or `FailedDelete`.
    pub reason: &'static str,
    pub message: String,
}

/// Why an owner of pods could not be reconciled.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error(transparent)]
    Adopt(#[from] AdoptionError),
    #[error("spec.selector: {0}")]
    Selector(#[from] SelectorError),
    #[error(transparent)]
    Pods(#[from] Failure),
}

pub(crate) struct PodControl {
    client: kube::Client,
    events: Recorder,
    pub writes: Expectations,
}

impl PodControl {
    /// `component` is the event source.
    pub(crate) fn new(context: &Context, component: &'static str) -> Self {
        let events = Recorder::new(context, component, None);
        Self { client: context.client.clone(), events, writes: Expectations::default() }
    }

    /// Creates these pods.
    pub(crate) async fn create(
        &self,
        key: &ObjectKey,
        owner: &ObjectReference,
        pods: &[Pod],
    ) -> Result<(), Failure> {
        let bodies: Vec<Vec<u8>> = pods.iter().map(encode_body).collect();
        self.create_encoded(key, owner, &Vec::from_iter(&bodies)).await
    }

    /// Creates `count` pods that differ only in their generated names.
    pub(crate) async fn create_replicas(
        &self,
        key: &ObjectKey,
        owner: &ObjectReference,
        pod: &Pod,
        count: usize,
    ) -> Result<(), Failure> {
        let body = encode_body(pod);
        self.create_encoded(key, owner, &vec![&body; count]).await
    }

    /// Creates pods in batches of doubling size (slow start), so that a rejected template fails once rather than
    /// hundreds of times (upstream's `slowStartBatch`). In a terminating namespace it creates none and succeeds.
    async fn create_encoded(
        &self,
        key: &ObjectKey,
        owner: &ObjectReference,
        bodies: &[&Vec<u8>],
    ) -> Result<(), Failure> {
        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        let mut remaining = bodies;
        let mut batch_size = 1;
        while !remaining.is_empty() {
            let (batch, later) = remaining.split_at(batch_size.min(remaining.len()));
            let mut creates = Vec::new();
            for body in batch {
                creates.push(self.writes.create_encoded(key, &api, body.to_vec()));
            }

            let mut failed = None;
            let mut namespace_terminating = false;
            for created in join_all(creates).await {
                match created {
                    Ok(pod) => {
                        let note = format!("Created pod: {}", pod.name);
                        self.events.event(owner, EventType::Normal, "SuccessfulCreate", note);
                    }
                    Err(error) if api_errors::is_namespace_terminating(&error) => {
                        namespace_terminating = true
                    }
                    Err(error) => {
                        let message = api_errors::message(&error);
                        let note = format!("Error creating: {message}");
                        self.events.event(owner, EventType::Warning, "FailedCreate", note);
                        failed.get_or_insert(message);
                    }
                }
            }

            if let Some(message) = failed {
                return Err(Failure { reason: "FailedCreate", message });
            }
            if namespace_terminating {
                return Ok(());
            }
            remaining = later;
            batch_size *= 2;
        }
        Ok(())
    }

    /// Deletes these pods concurrently.
    pub(crate) async fn delete(
        &self,
        key: &ObjectKey,
        owner: &ObjectReference,
        pods: &[Arc<PartialPod>],
    ) -> Result<(), Failure> {
        let api: Api<PartialPod> = Api::namespaced(self.client.clone(), &key.namespace);
        let deletions = pods.iter().map(|pod| self.writes.delete(key, &api, &**pod, DeleteParams::default()));

        let mut failed = None;
        for (pod, deleted) in pods.iter().zip(join_all(deletions).await) {
            let name = pod.metadata.name.as_deref().unwrap_or_default();
            match deleted {
                Ok(()) => {
                    let note = format!("Deleted pod: {name}");
                    self.events.event(owner, EventType::Normal, "SuccessfulDelete", note);
                }
                Err(error) => {
                    let message = api_errors::message(&error);
                    let note = format!("Error deleting: {message}");
                    self.events.event(owner, EventType::Warning, "FailedDelete", note);
                    failed.get_or_insert(format!("unable to delete pods: {message}"));
                }
            }
        }

        match failed {
            Some(message) => Err(Failure { reason: "FailedDelete", message }),
            None => Ok(()),
        }
    }
}
