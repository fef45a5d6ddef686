//! One HPA reconcile: the new size and the status, with upstream's conditions, events and messages. Pure.

use std::sync::Arc;

use api_client::ObjectKey;
use api_client::events::EventType;
use api_machinery::quantity::Quantity;
use api_machinery::selector::LabelSelector;
use jiff::Timestamp;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::{
    HPAScalingRules, HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition,
    HorizontalPodAutoscalerStatus, MetricSpec, MetricStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::partial::PartialPod;

use super::Settings;
use super::limits::{Bounds, History};
use super::metric::{self, Measured};
use super::replicas::Tolerances;

/// The inputs of a decision.
pub(crate) struct View<'a> {
    pub autoscaler: &'a HorizontalPodAutoscaler,
    pub scale: &'a Scale,
    pub pods: &'a [Arc<PartialPod>],
    /// The HPAs, including this one, that select any of these pods.
    pub overlapping: &'a [ObjectKey],
    /// The value of each metric; empty if none were read.
    pub measured: &'a [Result<Measured, String>],
    pub settings: &'a Settings,
    pub now: Timestamp,
}

impl View<'_> {
    /// The target's `spec.replicas`.
    pub(crate) fn current(&self) -> i32 {
        current(self.scale)
    }

    /// The target's `status.replicas`.
    pub(crate) fn reported(&self) -> i32 {
        self.scale.status.as_ref().map_or(0, |status| status.replicas)
    }

    pub(crate) fn namespace(&self) -> &str {
        self.autoscaler.metadata.namespace.as_deref().unwrap_or_default()
    }
}

fn current(scale: &Scale) -> i32 {
    scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(0)
}

/// An event to record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Event {
    pub kind: EventType,
    pub reason: &'static str,
    pub text: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resize {
    pub from: i32,
    pub to: i32,
    pub why: String,
}

/// One reconcile: it starts from the HPA's status, which is written at the end.
#[derive(Debug)]
pub(crate) struct Pass<'a> {
    autoscaler: &'a HorizontalPodAutoscaler,
    now: Timestamp,
    pub status: HorizontalPodAutoscalerStatus,
    pub notes: Vec<Event>,
}

/// The decision that the current replica count alone determines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Case {
    /// A user scaled the target to zero.
    Disabled,
    /// It is out of its bounds.
    Outside(i32, &'static str),
    Measured,
}

const BELOW: &str = "Current number of replicas below Spec.MinReplicas";
const ABOVE: &str = "Current number of replicas above Spec.MaxReplicas";

fn bounds(autoscaler: &HorizontalPodAutoscaler) -> Bounds {
    Bounds { least: autoscaler.spec.min_replicas.unwrap_or(1), most: autoscaler.spec.max_replicas }
}

fn metrics(autoscaler: &HorizontalPodAutoscaler) -> &[MetricSpec] {
    autoscaler.spec.metrics.as_deref().unwrap_or_default()
}

/// Whether the HPA has a metric that exists without pods.
fn knows_without_pods(autoscaler: &HorizontalPodAutoscaler) -> bool {
    metrics(autoscaler).iter().any(|metric| metric.object.is_some() || metric.external.is_some())
}

fn scaled_to_zero(autoscaler: &HorizontalPodAutoscaler) -> bool {
    let mut conditions = autoscaler.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|one| one.type_ == "ScaledToZero" && one.status == "True")
}

fn case(autoscaler: &HorizontalPodAutoscaler, scale: &Scale) -> Case {
    let current = current(scale);
    let bounds = bounds(autoscaler);
    if current == 0 {
        let ours = scaled_to_zero(autoscaler) && (bounds.least != 0 || knows_without_pods(autoscaler));
        return if ours { Case::Measured } else { Case::Disabled };
    }
    if current > bounds.most {
        return Case::Outside(bounds.most, ABOVE);
    }
    if current < bounds.least { Case::Outside(bounds.least, BELOW) } else { Case::Measured }
}

/// The selector of the pods to measure; `None` if metrics are not needed or the selector is invalid.
pub(crate) fn measured_pods(autoscaler: &HorizontalPodAutoscaler, scale: &Scale) -> Option<LabelSelector> {
    selector(scale).ok().filter(|_| case(autoscaler, scale) == Case::Measured)
}

/// The selector of the target's pods, or the reason and texts of an event and a condition.
fn selector(scale: &Scale) -> Result<LabelSelector, (&'static str, String, String)> {
    let text = scale.status.as_ref().and_then(|status| status.selector.as_deref()).unwrap_or_default();
    if text.is_empty() {
        let missing = "the HPA target's scale is missing a selector".to_owned();
        return Err(("SelectorRequired", "selector is required".to_owned(), missing));
    }
    LabelSelector::parse(text).map_err(|error| {
        let why = format!("couldn't convert selector into a corresponding internal selector object: {error}");
        ("InvalidSelector", why.clone(), why)
    })
}

impl<'a> Pass<'a> {
    pub(crate) fn new(autoscaler: &'a HorizontalPodAutoscaler, now: Timestamp) -> Self {
        let status = autoscaler.status.clone().unwrap_or_default();
        Self { autoscaler, now, status, notes: Vec::new() }
    }

    /// Records that the target's scale could not be read.
    pub(crate) fn no_scale(&mut self, why: &str) {
        self.warn("FailedGetScale", why.to_owned());
        let why = format!("the HPA controller was unable to get the target's current scale: {why}");
        self.set("AbleToScale", false, "FailedGetScale", &why);
    }

    /// Computes a new replica count, or the reason why there is none.
    pub(crate) fn decide(&mut self, view: &View<'_>, history: &mut History) -> Option<Resize> {
        let from = view.current();
        let bounds = bounds(self.autoscaler);
        let why = "the HPA controller was able to get the target's current scale";
        self.set("AbleToScale", true, "SucceededGetScale", why);
        history.begin(from, self.now);
        let case = case(self.autoscaler, view.scale);
        let (to, why) = match case {
            Case::Disabled => {
                let why = "scaling is disabled since the replica count of the target is zero";
                self.set("ScalingActive", false, "ScalingDisabled", why);
                (from, String::new())
            }
            Case::Outside(to, why) => (to, why.to_owned()),
            Case::Measured => {
                let (wanted, metric) = self.measured(view)?;
                let limited = self.limited(view, history, wanted, bounds);
                let late = from == 0 && limited < bounds.least;
                let why = match wanted {
                    _ if wanted > from => format!("{metric} above target"),
                    _ if wanted < from => "All metrics below target".to_owned(),
                    _ if late => BELOW.to_owned(),
                    _ => String::new(),
                };
                (if late { bounds.least } else { limited }, why)
            }
        };
        self.status.current_replicas = Some(from).filter(|replicas| *replicas != 0);
        if case != Case::Measured {
            self.status.current_metrics = None;
        }
        self.status.observed_generation = self.autoscaler.metadata.generation;
        if to == from {
            self.status.desired_replicas = from;
            return None;
        }
        Some(Resize { from, to, why })
    }

    /// The largest proposed size, and its metric's name.
    fn measured(&mut self, view: &View<'_>) -> Option<(i32, String)> {
        if let Err((reason, event, why)) = self.selected(view) {
            let reason_of_condition = if reason == "SelectorRequired" { "InvalidSelector" } else { reason };
            self.warn(reason, event.clone());
            self.set("ScalingActive", false, reason_of_condition, &why);
            return self.gives_up(view, Vec::new(), event);
        }
        let tolerances = tolerances(self.autoscaler, view.settings);
        let mut best = None::<(i32, String)>;
        let mut first = None;
        let mut failed = 0;
        let mut statuses = Vec::new();
        let specs = metrics(self.autoscaler);
        for (spec, measured) in specs.iter().zip(view.measured) {
            match metric::propose(view, spec, measured, tolerances) {
                Ok(proposal) => {
                    statuses.push(proposal.status);
                    if best.as_ref().is_none_or(|(most, _)| *most == 0 || proposal.replicas > *most) {
                        best = Some((proposal.replicas, proposal.name));
                    }
                }
                Err(failure) => {
                    statuses.push(MetricStatus::default());
                    self.warn(failure.reason, failure.why.clone());
                    failed += 1;
                    first.get_or_insert(failure);
                }
            }
        }
        // While a metric is unavailable, the others may scale up but not down.
        let known = best.filter(|(most, _)| failed == 0 || *most >= view.current());
        match (known, first) {
            (Some((most, name)), _) => {
                let why = format!("the HPA was able to successfully calculate a replica count from {name}");
                self.set("ScalingActive", true, "ValidMetricFound", &why);
                self.status.current_metrics = Some(statuses);
                Some((most, name))
            }
            (None, Some(failure)) => {
                let why = format!("the HPA was unable to compute the replica count: {}", failure.why);
                self.set("ScalingActive", false, failure.reason, &why);
                let all = specs.len();
                let whole = failure.whole;
                let event =
                    format!("invalid metrics ({failed} invalid out of {all}), first error is: {whole}");
                self.gives_up(view, statuses, event)
            }
            (None, None) => None,
        }
    }

    /// Whether the selector is valid and overlaps with no other HPA's.
    fn selected(&self, view: &View<'_>) -> Result<(), (&'static str, String, String)> {
        selector(view.scale)?;
        if view.overlapping.len() < 2 {
            return Ok(());
        }
        let text = view.scale.status.as_ref().and_then(|status| status.selector.as_deref());
        let overlapping: Vec<String> = view.overlapping.iter().take(2).map(ToString::to_string).collect();
        let why = format!(
            "pods by selector {} are controlled by more than one HPA (e.g. [{}])",
            text.unwrap_or_default(),
            overlapping.join(" ")
        );
        Err(("AmbiguousSelector", why.clone(), why))
    }

    fn gives_up<T>(&mut self, view: &View<'_>, statuses: Vec<MetricStatus>, event: String) -> Option<T> {
        self.warn("FailedComputeMetricsReplicas", event);
        self.status.current_replicas = Some(view.current()).filter(|replicas| *replicas != 0);
        self.status.current_metrics = (!statuses.is_empty()).then_some(statuses);
        self.status.observed_generation = self.autoscaler.metadata.generation;
        None
    }

    fn limited(&mut self, view: &View<'_>, history: &mut History, wanted: i32, bounds: Bounds) -> i32 {
        let from = view.current();
        let now = self.now;
        let rules = self.autoscaler.spec.behavior.as_ref();
        let window = view.settings.downscale_stabilization.as_secs();
        let stable = history.stabilize(rules, (from, wanted), window, now);
        self.set("AbleToScale", true, stable.reason, stable.message);
        let limited = history.limit(rules, (from, stable.replicas), bounds, now);
        self.set("ScalingLimited", limited.replicas != stable.replicas, limited.reason, limited.message);
        limited.replicas
    }

    /// Records the result of writing the scale.
    pub(crate) fn resized(&mut self, resize: &Resize, result: Result<(), String>, history: &mut History) {
        let Resize { from, to, why } = resize;
        if let Err(error) = result {
            self.warn("FailedRescale", format!("New size: {to}; reason: {why}; error: {error}"));
            let why = format!("the HPA controller was unable to update the target scale: {error}");
            return self.set("AbleToScale", false, "FailedUpdateScale", &why);
        }
        let done = format!("the HPA controller was able to update the target scale to {to}");
        self.set("AbleToScale", true, "SucceededRescale", &done);
        let text = format!("New size: {to}; reason: {why}");
        self.notes.push(Event { kind: EventType::Normal, reason: "SuccessfulRescale", text });
        history.resized(*from, *to, self.now);
        if *to == 0 && knows_without_pods(self.autoscaler) {
            self.set("ScaledToZero", true, "ScaledToZero", "the HPA controller scaled the workload to zero");
        } else {
            let why = "the HPA controller did not scale the workload to zero";
            self.set("ScaledToZero", false, "NotScaledToZero", why);
        }
        self.status.desired_replicas = *to;
        self.status.last_scale_time = Some(Time(self.now));
    }

    fn warn(&mut self, reason: &'static str, text: String) {
        self.notes.push(Event { kind: EventType::Warning, reason, text });
    }

    fn set(&mut self, kind: &str, holds: bool, reason: &str, message: &str) {
        let conditions = self.status.conditions.get_or_insert_default();
        let place = conditions.iter().position(|one| one.type_ == kind).unwrap_or_else(|| {
            conditions
                .push(HorizontalPodAutoscalerCondition { type_: kind.to_owned(), ..Default::default() });
            conditions.len() - 1
        });
        let condition = &mut conditions[place];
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
    let of = |rules: Option<&HPAScalingRules>| {
        let own = rules.and_then(|rules| Quantity::parse(&rules.tolerance.as_ref()?.0).ok());
        own.map_or(settings.tolerance, |own| own.nanos() as f64 / 1e9)
    };
    let rules = autoscaler.spec.behavior.as_ref();
    Tolerances {
        down: of(rules.and_then(|rules| rules.scale_down.as_ref())),
        up: of(rules.and_then(|rules| rules.scale_up.as_ref())),
    }
}
