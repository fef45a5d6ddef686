//! What one HPA reconcile has read: the target's scale, its pods and the values of the metrics.

use std::sync::Arc;

use api_client::ObjectKey;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use pod_rules::partial::PartialPod;

use super::Settings;
use super::replicas::Readings;

/// A metric's value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Measurement {
    Pods(Readings),
    /// A single value, in thousandths.
    Total(i64),
}

/// The inputs of a decision.
pub(crate) struct ScalingInputs<'a> {
    pub autoscaler: &'a HorizontalPodAutoscaler,
    pub scale: &'a Scale,
    pub pods: &'a [Arc<PartialPod>],
    /// The HPAs, including this one, that select any of these pods.
    pub overlapping: &'a [ObjectKey],
    /// The value of each metric; empty if none were read.
    pub measured: &'a [anyhow::Result<Measurement>],
    pub settings: &'a Settings,
    pub now: Timestamp,
}

impl ScalingInputs<'_> {
    /// The target's `spec.replicas`.
    pub(crate) fn spec_replicas(&self) -> i32 {
        replicas_of(self.scale)
    }

    /// The target's `status.replicas`.
    pub(crate) fn status_replicas(&self) -> i32 {
        self.scale.status.as_ref().map_or(0, |status| status.replicas)
    }

    pub(crate) fn namespace(&self) -> &str {
        self.autoscaler.metadata.namespace.as_deref().unwrap_or_default()
    }
}

pub(super) fn replicas_of(scale: &Scale) -> i32 {
    scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
}
