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
use crate::framework::go_format;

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
    inputs: &ScalingInputs<'_>,
    spec: &MetricSpec,
    measured: &Result<Measurement>,
    tolerances: Tolerances,
) -> Result<Proposal, Failure> {
    let evaluation = Evaluation { inputs, measured, tolerances };
    let kind = spec.type_.clone();

    if let Some(source) = &spec.resource {
        let name = source.name.as_str();
        let estimate =
            evaluation.evaluate_resource(&source.target, name, "", "resource").map_err(|error| {
                let context = format!("failed to get {name} resource metric value");
                Failure::new("FailedGetResourceMetric", &context, &error)
            })?;
        let status = ResourceMetricStatus { current: estimate.current, name: name.to_owned() };
        let status = MetricStatus { type_: kind, resource: Some(status), ..MetricStatus::default() };
        return Ok(Proposal { replicas: estimate.replicas, name: estimate.name, status });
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
        let status = ContainerResourceMetricStatus {
            container: container.to_owned(),
            current: estimate.current,
            name: name.to_owned(),
        };
        let status =
            MetricStatus { type_: kind, container_resource: Some(status), ..MetricStatus::default() };
        return Ok(Proposal { replicas: estimate.replicas, name: estimate.name, status });
    }

    if let Some(source) = &spec.pods {
        let estimate = evaluation.evaluate_pods(&source.metric.name, &source.target).map_err(|error| {
            Failure::new("FailedGetPodsMetric", "failed to get pods metric value", &error)
        })?;
        let status = PodsMetricStatus { current: estimate.current, metric: source.metric.clone() };
        let status = MetricStatus { type_: kind, pods: Some(status), ..MetricStatus::default() };
        return Ok(Proposal { replicas: estimate.replicas, name: estimate.name, status });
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

struct Evaluation<'a> {
    inputs: &'a ScalingInputs<'a>,
    measured: &'a Result<Measurement>,
    tolerances: Tolerances,
}

impl Evaluation<'_> {
    /// The metric's value. A read error is copied, because it is only borrowed.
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
        let ScalingInputs { pods, settings, now, .. } = self.inputs;
        Ok(GroupedPods::of(pods, self.readings()?, resource, settings, *now)?)
    }

    fn evaluate_resource(
        &self,
        target: &MetricTarget,
        resource: &str,
        container: &str,
        kind: &str,
    ) -> Result<PartialProposal> {
        let current = self.inputs.spec_replicas();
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
            let requests = replicas::requests(self.inputs.pods, container, resource)?;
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
        let (replicas, used) =
            counted.replicas(self.inputs.spec_replicas(), &target_value, self.tolerances)?;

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
            let (replicas, share) = replicas::for_average_value_target(
                self.inputs.status_replicas(),
                total,
                target_value,
                self.tolerances,
            );
            let average_value = Some(quantity_from_millis("", share));
            return Ok((replicas, MetricValueStatus { average_value, ..MetricValueStatus::default() }));
        }

        let target_value = parse_millis(target.value.as_ref()).unwrap_or_default();
        let replicas = replicas::for_value_target(
            self.inputs.spec_replicas(),
            total,
            target_value,
            self.inputs.pods,
            self.tolerances,
        )?;
        let value = Some(quantity_from_millis("", total));
        Ok((replicas, MetricValueStatus { value, ..MetricValueStatus::default() }))
    }

    fn object_total(&self, source: &ObjectMetricSource, is_average: bool) -> Result<i64> {
        let ObjectMetricSource { described_object: object, metric, target } = source;
        let has_target = is_average || (target.type_ == "Value" && target.value.is_some());
        if !has_target {
            bail!("invalid object metric source: neither a value target nor an average value target was set");
        }

        // The odd order of the message's parts is that of upstream's `GetObjectMetricReplicas`.
        let namespace = self.inputs.namespace();
        let name = &object.name;
        self.total().map_err(|error| {
            anyhow!("unable to get metric {}: {} on {namespace} {name}/{error:#}", metric.name, object.kind)
        })
    }

    fn evaluate_object(&self, source: &ObjectMetricSource, kind: String) -> Result<Proposal, Failure> {
        let ObjectMetricSource { described_object: object, metric, target } = source;
        let is_average = target.type_ == "AverageValue" && target.average_value.is_some();

        let total = self.object_total(source, is_average);
        let estimate = total.and_then(|total| self.evaluate_value_target(target, is_average, total));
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

        let total = if is_average || target.value.is_some() {
            let namespace = self.inputs.namespace();
            self.total()
                .with_context(|| format!("unable to get external metric {namespace}/{name}/{selector}"))
        } else {
            Err(anyhow!(
                "invalid external metric source: neither a value target nor an average value target was set"
            ))
        };
        let estimate = total.and_then(|total| self.evaluate_value_target(target, is_average, total));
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

/// A quantity from thousandths. Memory gets a binary suffix, as in the metrics API.
fn quantity_from_millis(resource: &str, millis: i64) -> ApiQuantity {
    let quantity = if resource == "memory" && millis % 1000 == 0 {
        Quantity::from_units(millis / 1000, Notation::BinarySi)
    } else {
        Quantity::from_millis(millis)
    };
    ApiQuantity(quantity.to_string())
}
