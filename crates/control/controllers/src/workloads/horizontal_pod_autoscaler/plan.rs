//! One HPA reconcile: the new size and the status, with upstream's conditions, events and messages. Pure.

use std::cmp::Ordering;

use api_client::events::EventType;
use api_machinery::quantity::Quantity;
use api_machinery::selector::{LabelSelector, SelectorError};
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition,
    HorizontalPodAutoscalerStatus, MetricSpec, MetricStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::Settings;
use super::inputs::{ScalingInputs, replicas_of};
use super::limits::{Bounds, History};
use super::metric;
use super::replicas::Tolerances;
use crate::framework::api_errors;

/// An event to record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub kind: EventType,
    pub reason: &'static str,
    pub message: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resize {
    pub from: i32,
    pub to: i32,
    pub message: String,
}

/// One reconcile: it starts from the HPA's status, which is written at the end.
#[derive(Debug)]
pub(crate) struct Reconciliation<'a> {
    autoscaler: &'a HorizontalPodAutoscaler,
    now: Timestamp,
    pub status: HorizontalPodAutoscalerStatus,
    pub events: Vec<Event>,
}

/// The decision that the current replica count alone determines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicaCase {
    /// A user scaled the target to zero.
    Disabled,
    OutOfBounds {
        nearest_bound: i32,
        message: &'static str,
    },
    Measured,
}

const BELOW: &str = "Current number of replicas below Spec.MinReplicas";
const ABOVE: &str = "Current number of replicas above Spec.MaxReplicas";

fn bounds(autoscaler: &HorizontalPodAutoscaler) -> Bounds {
    Bounds {
        min_replicas: autoscaler.spec.min_replicas.unwrap_or(1),
        max_replicas: autoscaler.spec.max_replicas,
    }
}

fn metrics(autoscaler: &HorizontalPodAutoscaler) -> &[MetricSpec] {
    autoscaler.spec.metrics.as_deref().unwrap_or_default()
}

/// Only these metrics exist without pods, so only they can scale a target up from zero.
fn has_object_or_external_metric(autoscaler: &HorizontalPodAutoscaler) -> bool {
    metrics(autoscaler).iter().any(|metric| metric.object.is_some() || metric.external.is_some())
}

fn scaled_to_zero(autoscaler: &HorizontalPodAutoscaler) -> bool {
    let mut conditions = autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "ScaledToZero" && condition.status == "True")
}

fn classify_replicas(autoscaler: &HorizontalPodAutoscaler, scale: &Scale) -> ReplicaCase {
    let current = replicas_of(scale);
    let bounds = bounds(autoscaler);

    if current == 0 {
        let may_scale_from_zero = scaled_to_zero(autoscaler)
            && (bounds.min_replicas != 0 || has_object_or_external_metric(autoscaler));
        return if may_scale_from_zero { ReplicaCase::Measured } else { ReplicaCase::Disabled };
    }

    if current > bounds.max_replicas {
        return ReplicaCase::OutOfBounds { nearest_bound: bounds.max_replicas, message: ABOVE };
    }
    if current < bounds.min_replicas {
        ReplicaCase::OutOfBounds { nearest_bound: bounds.min_replicas, message: BELOW }
    } else {
        ReplicaCase::Measured
    }
}

/// The selector of the pods to measure; `None` if metrics are not needed or the selector is invalid.
pub(crate) fn measured_pods(autoscaler: &HorizontalPodAutoscaler, scale: &Scale) -> Option<LabelSelector> {
    if classify_replicas(autoscaler, scale) != ReplicaCase::Measured {
        return None;
    }
    selector(scale).ok()
}

/// Why the target's pods cannot be selected. The messages are those of events.
#[derive(Debug, thiserror::Error)]
enum UnusableSelector {
    #[error("selector is required")]
    Missing,
    #[error("couldn't convert selector into a corresponding internal selector object: {0}")]
    Invalid(SelectorError),
    #[error("pods by selector {selector} are controlled by more than one HPA (e.g. [{}])", .autoscalers.join(" "))]
    Ambiguous { selector: String, autoscalers: Vec<String> },
}

impl UnusableSelector {
    fn event_reason(&self) -> &'static str {
        match self {
            Self::Missing => "SelectorRequired",
            Self::Invalid(_) => "InvalidSelector",
            Self::Ambiguous { .. } => "AmbiguousSelector",
        }
    }
}

/// The selector of the target's pods.
fn selector(scale: &Scale) -> Result<LabelSelector, UnusableSelector> {
    let text = scale.status.as_ref().and_then(|status| status.selector.as_deref()).unwrap_or_default();
    if text.is_empty() {
        return Err(UnusableSelector::Missing);
    }
    LabelSelector::parse(text).map_err(UnusableSelector::Invalid)
}

impl<'a> Reconciliation<'a> {
    pub(crate) fn new(autoscaler: &'a HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let status = autoscaler.status.clone().unwrap_or_default();
        Self { autoscaler, now, status, events: Vec::new() }
    }

    /// Records that the target's scale could not be read.
    pub(crate) fn record_scale_error(&mut self, message: &str) {
        self.warn("FailedGetScale", message.to_owned());
        let message = format!("the HPA controller was unable to get the target's current scale: {message}");
        self.set_condition("AbleToScale", false, "FailedGetScale", &message);
    }

    /// Computes a new replica count, or the reason why there is none.
    pub(crate) fn decide(&mut self, inputs: &ScalingInputs<'_>, history: &mut History) -> Option<Resize> {
        let from = inputs.spec_replicas();
        let bounds = bounds(self.autoscaler);
        let message = "the HPA controller was able to get the target's current scale";
        self.set_condition("AbleToScale", true, "SucceededGetScale", message);
        history.begin(from, self.now);

        let case = classify_replicas(self.autoscaler, inputs.scale);
        let (to, message) = match case {
            ReplicaCase::Disabled => {
                let message = "scaling is disabled since the replica count of the target is zero";
                self.set_condition("ScalingActive", false, "ScalingDisabled", message);
                (from, String::new())
            }
            ReplicaCase::OutOfBounds { nearest_bound, message } => (nearest_bound, message.to_owned()),
            ReplicaCase::Measured => {
                let (wanted, metric) = self.largest_proposal(inputs)?;
                let limited = self.apply_limits(inputs, history, wanted, bounds);
                let needs_minimum = from == 0 && limited < bounds.min_replicas;
                let message = match wanted.cmp(&from) {
                    Ordering::Greater => format!("{metric} above target"),
                    Ordering::Less => "All metrics below target".to_owned(),
                    Ordering::Equal if needs_minimum => BELOW.to_owned(),
                    Ordering::Equal => String::new(),
                };
                (if needs_minimum { bounds.min_replicas } else { limited }, message)
            }
        };

        self.status.current_replicas = Some(from).filter(|replicas| *replicas != 0);
        if case != ReplicaCase::Measured {
            self.status.current_metrics = None;
        }
        self.status.observed_generation = self.autoscaler.metadata.generation;

        if to == from {
            self.status.desired_replicas = from;
            return None;
        }
        Some(Resize { from, to, message })
    }

    /// The largest proposed size, and its metric's name.
    fn largest_proposal(&mut self, inputs: &ScalingInputs<'_>) -> Option<(i32, String)> {
        if let Err(error) = self.validate_selector(inputs) {
            self.record_unusable_selector(inputs, &error);
            return None;
        }

        let tolerances = tolerances(self.autoscaler, inputs.settings);
        let mut best = None::<(i32, String)>;
        let mut first_failure = None;
        let mut failed = 0;
        let mut statuses = Vec::new();
        let specs = metrics(self.autoscaler);
        for (spec, measured) in specs.iter().zip(inputs.measured) {
            match metric::propose(inputs, spec, measured, tolerances) {
                Ok(proposal) => {
                    statuses.push(proposal.status);
                    let largest = best.as_ref().map_or(0, |(replicas, _)| *replicas);
                    if largest == 0 || proposal.replicas > largest {
                        best = Some((proposal.replicas, proposal.name));
                    }
                }
                Err(failure) => {
                    statuses.push(MetricStatus::default());
                    self.warn(failure.reason, failure.cause.clone());
                    failed += 1;
                    first_failure.get_or_insert(failure);
                }
            }
        }

        // An unavailable metric might need the current size, so the others may scale up but not down (upstream's
        // `computeReplicasForMetrics`).
        let known = best.filter(|(replicas, _)| failed == 0 || *replicas >= inputs.spec_replicas());
        match (known, first_failure) {
            (Some((replicas, name)), _) => {
                let message =
                    format!("the HPA was able to successfully calculate a replica count from {name}");
                self.set_condition("ScalingActive", true, "ValidMetricFound", &message);
                self.status.current_metrics = Some(statuses);
                Some((replicas, name))
            }
            (None, Some(failure)) => {
                let message = format!("the HPA was unable to compute the replica count: {}", failure.cause);
                self.set_condition("ScalingActive", false, failure.reason, &message);
                let all = specs.len();
                let detailed_message = failure.detailed_message;
                let event = format!(
                    "invalid metrics ({failed} invalid out of {all}), first error is: {detailed_message}"
                );
                self.record_metrics_failure(inputs, statuses, event);
                None
            }
            (None, None) => None,
        }
    }

    /// Whether the selector is valid and overlaps with no other HPA's.
    fn validate_selector(&self, inputs: &ScalingInputs<'_>) -> Result<(), UnusableSelector> {
        selector(inputs.scale)?;
        if inputs.overlapping.len() < 2 {
            return Ok(());
        }

        let text = inputs.scale.status.as_ref().and_then(|status| status.selector.as_deref());
        Err(UnusableSelector::Ambiguous {
            selector: text.unwrap_or_default().to_owned(),
            autoscalers: inputs.overlapping.iter().take(2).map(ToString::to_string).collect(),
        })
    }

    fn record_unusable_selector(&mut self, inputs: &ScalingInputs<'_>, error: &UnusableSelector) {
        let message = error.to_string();
        self.warn(error.event_reason(), message.clone());

        let (reason, condition_message) = match error {
            UnusableSelector::Missing => ("InvalidSelector", "the HPA target's scale is missing a selector"),
            _ => (error.event_reason(), message.as_str()),
        };
        self.set_condition("ScalingActive", false, reason, condition_message);
        self.record_metrics_failure(inputs, Vec::new(), message);
    }

    fn record_metrics_failure(
        &mut self,
        inputs: &ScalingInputs<'_>,
        statuses: Vec<MetricStatus>,
        event: String,
    ) {
        self.warn("FailedComputeMetricsReplicas", event);
        self.status.current_replicas = Some(inputs.spec_replicas()).filter(|replicas| *replicas != 0);
        self.status.current_metrics = (!statuses.is_empty()).then_some(statuses);
        self.status.observed_generation = self.autoscaler.metadata.generation;
    }

    fn apply_limits(
        &mut self,
        inputs: &ScalingInputs<'_>,
        history: &mut History,
        wanted: i32,
        bounds: Bounds,
    ) -> i32 {
        let from = inputs.spec_replicas();
        let now = self.now;
        let rules = self.autoscaler.spec.behavior.as_ref();

        let window = inputs.settings.downscale_stabilization.as_secs();
        let stable = history.stabilize(rules, from, wanted, window, now);
        self.set_condition("AbleToScale", true, stable.reason, stable.message);

        let limited = history.limit(rules, from, stable.replicas, bounds, now);
        let is_limited = limited.replicas != stable.replicas;
        self.set_condition("ScalingLimited", is_limited, limited.reason, limited.message);
        limited.replicas
    }

    /// Records the result of writing the scale.
    pub(crate) fn record_resize(&mut self, resize: &Resize, result: kube::Result<()>, history: &mut History) {
        let Resize { from, to, message } = resize;
        if let Err(error) = result {
            let error = api_errors::message(&error);
            self.warn("FailedRescale", format!("New size: {to}; reason: {message}; error: {error}"));
            let message = format!("the HPA controller was unable to update the target scale: {error}");
            return self.set_condition("AbleToScale", false, "FailedUpdateScale", &message);
        }

        let done = format!("the HPA controller was able to update the target scale to {to}");
        self.set_condition("AbleToScale", true, "SucceededRescale", &done);
        self.events.push(Event {
            kind: EventType::Normal,
            reason: "SuccessfulRescale",
            message: format!("New size: {to}; reason: {message}"),
        });
        history.record_resize(*from, *to, self.now);

        if *to == 0 && has_object_or_external_metric(self.autoscaler) {
            let message = "the HPA controller scaled the workload to zero";
            self.set_condition("ScaledToZero", true, "ScaledToZero", message);
        } else {
            let message = "the HPA controller did not scale the workload to zero";
            self.set_condition("ScaledToZero", false, "NotScaledToZero", message);
        }

        self.status.desired_replicas = *to;
        self.status.last_scale_time = Some(Time(self.now));
    }

    fn warn(&mut self, reason: &'static str, message: String) {
        self.events.push(Event { kind: EventType::Warning, reason, message });
    }

    fn set_condition(&mut self, kind: &str, holds: bool, reason: &str, message: &str) {
        let conditions = self.status.conditions.get_or_insert_default();
        let index = conditions.iter().position(|condition| condition.type_ == kind).unwrap_or_else(|| {
            conditions
                .push(HorizontalPodAutoscalerCondition { type_: kind.to_owned(), ..Default::default() });
            conditions.len() - 1
        });

        let condition = &mut conditions[index];
        let status = if holds { "True" } else { "False" };
        if condition.status != status {
            condition.last_transition_time = Some(Time(self.now));
        }
        condition.status = status.to_owned();
        condition.reason = Some(reason.to_owned());
        condition.message = Some(message.to_owned());
    }
}

fn tolerances(autoscaler: &HorizontalPodAutoscaler, settings: &Settings) -> Tolerances {
    let behavior = autoscaler.spec.behavior.as_ref();
    let down = behavior.and_then(|behavior| tolerance_of(behavior.scale_down.as_ref()?));
    let up = behavior.and_then(|behavior| tolerance_of(behavior.scale_up.as_ref()?));
    Tolerances { down: down.unwrap_or(settings.tolerance), up: up.unwrap_or(settings.tolerance) }
}

fn tolerance_of(rules: &HPAScalingRules) -> Option<f64> {
    let tolerance = Quantity::parse(&rules.tolerance.as_ref()?.0).ok()?;
    Some(tolerance.nanos() as f64 / 1e9)
}
