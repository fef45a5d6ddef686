//! The replica count that one HPA metric proposes, with upstream's messages. Pure.

use anyhow::{Context as _, Result, anyhow, bail};
use api_machinery::quantity::{Notation, Quantity};
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricSource, ExternalMetricStatus, MetricIdentifier, MetricSpec,
    MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricSource, ObjectMetricStatus, PodsMetricStatus,
    ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use super::inputs::{Measurement, ScalingInputs};
use super::replicas::{self, GroupedPods, PodTarget, Readings, Tolerances};
use crate::go_format;

/// The replica count that a metric proposes.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Proposal {
    pub replicas: i32,
    /// The name in events and conditions.
    pub name: String,
    pub status: MetricStatus,
}

/// A metric that could not be evaluated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub reason: &'static str,
    /// The message of this metric's event, and of the `ScalingActive` condition.
    pub cause: String,
    /// The cause with the metric that it is about, for the event that sums up all metrics.
    pub detailed_message: String,
}

impl Failure {
    fn new(reason: &'static str, context: &str, error: &anyhow::Error) -> Self {
        Self { reason, cause: format!("{error:#}"), detailed_message: format!("{context}: {error:#}") }
    }
}

/// Evaluates one metric.
pub(crate) fn propose(
    view: &ScalingInputs<'_>,
    spec: &MetricSpec,
    measured: &Result<Measurement>,
    tolerances: Tolerances,
) -> Result<Proposal, Failure> {
    let evaluation = Evaluation { view, measured, tolerances };
    let kind = spec.type_.clone();
    if let Some(source) = &spec.resource {
        let name = source.name.as_str();
        let estimate =
            evaluation.evaluate_resource(&source.target, name, "", "resource").map_err(|error| {
                let context = format!("failed to get {name} resource metric value");
                Failure::new("FailedGetResourceMetric", &context, &error)
            })?;
        return Ok(estimate.with_status(|current| {
            let status = ResourceMetricStatus { current, name: name.to_owned() };
            MetricStatus { type_: kind, resource: Some(status), ..MetricStatus::default() }
        }));
    }
    if let Some(source) = &spec.container_resource {
        let name = source.name.as_str();
        let container = source.container.as_str();
        let estimate = evaluation
            .evaluate_resource(&source.target, name, container, "container resource")
            .map_err(|error| {
                let context = format!("failed to get {container} container metric value");
                Failure::new("FailedGetContainerResourceMetric", &context, &error)
            })?;
        return Ok(estimate.with_status(|current| {
            let name = name.to_owned();
            let container = container.to_owned();
            let status = ContainerResourceMetricStatus { container, current, name };
            MetricStatus { type_: kind, container_resource: Some(status), ..MetricStatus::default() }
        }));
    }
    if let Some(source) = &spec.pods {
        let estimate = evaluation.evaluate_pods(&source.metric.name, &source.target).map_err(|error| {
            Failure::new("FailedGetPodsMetric", "failed to get pods metric value", &error)
        })?;
        return Ok(estimate.with_status(|current| {
            let status = PodsMetricStatus { current, metric: source.metric.clone() };
            MetricStatus { type_: kind, pods: Some(status), ..MetricStatus::default() }
        }));
    }
    if let Some(source) = &spec.object {
        return evaluation.evaluate_object(source, kind);
    }
    match &spec.external {
        Some(source) => evaluation.evaluate_external(source, kind),
        None => {
            let cause = format!("unknown metric source type {kind:?}");
            Err(Failure { reason: "InvalidMetricSourceType", detailed_message: cause.clone(), cause })
        }
    }
}

/// A proposal without its status entry.
struct PartialProposal {
    replicas: i32,
    name: String,
    current: MetricValueStatus,
}

impl PartialProposal {
    fn with_status(self, status: impl FnOnce(MetricValueStatus) -> MetricStatus) -> Proposal {
        Proposal { replicas: self.replicas, name: self.name, status: status(self.current) }
    }
}

struct Evaluation<'a> {
    view: &'a ScalingInputs<'a>,
    measured: &'a Result<Measurement>,
    tolerances: Tolerances,
}

impl Evaluation<'_> {
    /// The metric's value. A read error is copied, because the view only lends it.
    fn value(&self) -> Result<&Measurement> {
        self.measured.as_ref().map_err(|error| anyhow!("{error:#}"))
    }

    fn readings(&self) -> Result<&Readings> {
        match self.value()? {
            Measurement::Pods(readings) => Ok(readings),
            Measurement::Total(_) => bail!("expected per-pod metric values"),
        }
    }

    fn total(&self) -> Result<i64> {
        match self.value()? {
            Measurement::Total(total) => Ok(*total),
            Measurement::Pods(_) => bail!("expected a single metric value"),
        }
    }

    fn group_pods(&self, resource: &str) -> Result<GroupedPods> {
        let ScalingInputs { pods, settings, now, .. } = self.view;
        Ok(GroupedPods::of(pods, self.readings()?, resource, settings, *now)?)
    }

    fn evaluate_resource(
        &self,
        target: &MetricTarget,
        resource: &str,
        container: &str,
        kind: &str,
    ) -> Result<PartialProposal> {
        let current = self.view.spec_replicas();
        let counted = self.group_pods(resource).map_err(|error| match self.measured {
            Ok(_) => error,
            Err(_) => error.context(format!("unable to get metrics for resource {resource}")),
        });
        if let Some(target_value) = parse_millis(target.average_value.as_ref()) {
            let estimate = counted.and_then(|pods| {
                Ok(pods.replicas(current, &PodTarget::Usage(target_value), self.tolerances)?)
            });
            let (replicas, used) = estimate.with_context(|| format!("failed to get {resource} usage"))?;
            let average_value = Some(quantity_from_millis(resource, used.average));
            let current = MetricValueStatus { average_value, ..MetricValueStatus::default() };
            return Ok(PartialProposal { replicas, name: format!("{resource} resource"), current });
        }
        let percent = target.average_utilization.context(
            "invalid resource metric source: neither an average utilization target nor an average value (usage) target was set",
        )?;
        let estimate = counted.and_then(|counted| {
            let requests = replicas::requests(self.view.pods, container, resource)?;
            Ok(counted.replicas(current, &PodTarget::Utilization { percent, requests }, self.tolerances)?)
        });
        let (replicas, used) = estimate.with_context(|| format!("failed to get {resource} utilization"))?;
        let current = MetricValueStatus {
            average_utilization: used.percent,
            average_value: Some(quantity_from_millis(resource, used.average)),
            value: None,
        };
        Ok(PartialProposal {
            replicas,
            name: format!("{resource} {kind} utilization (percentage of request)"),
            current,
        })
    }

    fn evaluate_pods(&self, metric: &str, target: &MetricTarget) -> Result<PartialProposal> {
        let counted = self.group_pods("").map_err(|error| match self.measured {
            Ok(_) => error,
            Err(_) => error.context(format!("unable to get metric {metric}")),
        })?;
        let target_value = PodTarget::Usage(parse_millis(target.average_value.as_ref()).unwrap_or_default());
        let (replicas, used) = counted.replicas(self.view.spec_replicas(), &target_value, self.tolerances)?;
        let average_value = Some(quantity_from_millis("", used.average));
        let current = MetricValueStatus { average_value, ..MetricValueStatus::default() };
        Ok(PartialProposal { replicas, name: format!("pods metric {metric}"), current })
    }

    /// Evaluates a `Value` or `AverageValue` target.
    fn evaluate_value_target(
        &self,
        target: &MetricTarget,
        is_average: bool,
        total: i64,
    ) -> Result<(i32, MetricValueStatus)> {
        if is_average {
            let target_value = parse_millis(target.average_value.as_ref()).unwrap_or_default();
            let (replicas, share) =
                replicas::for_share(self.view.status_replicas(), total, target_value, self.tolerances);
            let average_value = Some(quantity_from_millis("", share));
            return Ok((replicas, MetricValueStatus { average_value, ..MetricValueStatus::default() }));
        }
        let target_value = parse_millis(target.value.as_ref()).unwrap_or_default();
        let replicas = replicas::for_total(
            self.view.spec_replicas(),
            total,
            target_value,
            self.view.pods,
            self.tolerances,
        )?;
        Ok((
            replicas,
            MetricValueStatus {
                value: Some(quantity_from_millis("", total)),
                ..MetricValueStatus::default()
            },
        ))
    }

    fn evaluate_object(&self, source: &ObjectMetricSource, kind: String) -> Result<Proposal, Failure> {
        let ObjectMetricSource { described_object: object, metric, target } = source;
        let is_average = target.type_ == "AverageValue" && target.average_value.is_some();
        let estimate = if is_average || (target.type_ == "Value" && target.value.is_some()) {
            self.total()
                .map_err(|error| {
                    // The order of the words is upstream's.
                    let namespace = self.view.namespace();
                    let name = &object.name;
                    anyhow!(
                        "unable to get metric {}: {} on {namespace} {name}/{error:#}",
                        metric.name,
                        object.kind
                    )
                })
                .and_then(|total| self.evaluate_value_target(target, is_average, total))
        } else {
            Err(anyhow!(
                "invalid object metric source: neither a value target nor an average value target was set"
            ))
        };
        let (replicas, current) = estimate.map_err(|error| {
            let context = if is_average {
                format!("failed to get object metric value: failed to get {} object metric", metric.name)
            } else {
                "failed to get object metric value".to_owned()
            };
            Failure::new("FailedGetObjectMetric", &context, &error)
        })?;
        // Upstream's events call an object metric with an average target an external one.
        let name = if is_average {
            format!(
                "external metric {}({})",
                metric.name,
                go_format::label_selector(metric.selector.as_ref())
            )
        } else {
            format!("{} metric {}", object.kind, metric.name)
        };
        let status = ObjectMetricStatus { current, described_object: object.clone(), metric: metric.clone() };
        let status = MetricStatus { type_: kind, object: Some(status), ..MetricStatus::default() };
        Ok(Proposal { replicas, name, status })
    }

    fn evaluate_external(&self, source: &ExternalMetricSource, kind: String) -> Result<Proposal, Failure> {
        let ExternalMetricSource { metric, target } = source;
        let MetricIdentifier { name, selector } = metric;
        let selector = go_format::label_selector(selector.as_ref());
        let is_average = target.average_value.is_some();
        let estimate = if is_average || target.value.is_some() {
            self.total()
                .with_context(|| {
                    format!("unable to get external metric {}/{name}/{selector}", self.view.namespace())
                })
                .and_then(|total| self.evaluate_value_target(target, is_average, total))
        } else {
            Err(anyhow!(
                "invalid external metric source: neither a value target nor an average value target was set"
            ))
        };
        let (replicas, current) = estimate.map_err(|error| {
            let inner = if is_average {
                format!("failed to get {name} external metric")
            } else {
                format!("failed to get external metric {name}")
            };
            let context = format!("failed to get {name} external metric value: {inner}");
            Failure::new("FailedGetExternalMetric", &context, &error)
        })?;
        let status = ExternalMetricStatus { current, metric: metric.clone() };
        let status = MetricStatus { type_: kind, external: Some(status), ..MetricStatus::default() };
        Ok(Proposal { replicas, name: format!("external metric {name}({selector})"), status })
    }
}

fn parse_millis(text: Option<&ApiQuantity>) -> Option<i64> {
    Quantity::parse(&text?.0).ok().map(Quantity::millis)
}

/// Thousandths as the API writes them; memory in powers of two, as metrics have it.
fn quantity_from_millis(resource: &str, millis: i64) -> ApiQuantity {
    let binary = (resource == "memory" && millis % 1000 == 0)
        .then(|| Quantity::from_units(millis / 1000, Notation::BinarySi));
    ApiQuantity(binary.unwrap_or_else(|| Quantity::from_millis(millis)).to_string())
}
