//! The replica count that one HPA metric proposes, with upstream's messages. Pure.

use api_machinery::quantity::{Notation, Quantity};
use k8s_openapi::api::autoscaling::v2::{
    ContainerResourceMetricStatus, ExternalMetricSource, ExternalMetricStatus, MetricIdentifier, MetricSpec,
    MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricSource, ObjectMetricStatus, PodsMetricStatus,
    ResourceMetricStatus,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Text;

use super::plan::View;
use super::replicas::{self, Counted, PodTarget, Readings, Tolerances};
use crate::go_format;

/// A metric's value.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Measured {
    Pods(Readings),
    /// A single value, in thousandths.
    Total(i64),
}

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
    /// The cause.
    pub why: String,
    /// The cause with its context.
    pub whole: String,
}

/// Evaluates one metric.
pub(crate) fn propose(
    view: &View<'_>,
    spec: &MetricSpec,
    measured: &Result<Measured, String>,
    tolerances: Tolerances,
) -> Result<Proposal, Failure> {
    let requesting = Evaluation { view, measured: measured.as_ref().map_err(Clone::clone), tolerances };
    let kind = spec.type_.clone();
    if let Some(source) = &spec.resource {
        let name = source.name.as_str();
        let found = requesting.resource(&source.target, name, "", "resource").map_err(|why| {
            let whole = format!("failed to get {name} resource metric value: {why}");
            Failure { reason: "FailedGetResourceMetric", why, whole }
        })?;
        return Ok(found.with(|current| {
            let status = ResourceMetricStatus { current, name: name.to_owned() };
            MetricStatus { type_: kind, resource: Some(status), ..MetricStatus::default() }
        }));
    }
    if let Some(source) = &spec.container_resource {
        let name = source.name.as_str();
        let container = source.container.as_str();
        let found =
            requesting.resource(&source.target, name, container, "container resource").map_err(|why| {
                let whole = format!("failed to get {container} container metric value: {why}");
                Failure { reason: "FailedGetContainerResourceMetric", why, whole }
            })?;
        return Ok(found.with(|current| {
            let name = name.to_owned();
            let container = container.to_owned();
            let status = ContainerResourceMetricStatus { container, current, name };
            MetricStatus { type_: kind, container_resource: Some(status), ..MetricStatus::default() }
        }));
    }
    if let Some(source) = &spec.pods {
        let found = requesting.pods(&source.metric.name, &source.target).map_err(|why| {
            let whole = format!("failed to get pods metric value: {why}");
            Failure { reason: "FailedGetPodsMetric", why, whole }
        })?;
        return Ok(found.with(|current| {
            let status = PodsMetricStatus { current, metric: source.metric.clone() };
            MetricStatus { type_: kind, pods: Some(status), ..MetricStatus::default() }
        }));
    }
    if let Some(source) = &spec.object {
        return requesting.object(source, kind);
    }
    match &spec.external {
        Some(source) => requesting.external(source, kind),
        None => {
            let why = format!("unknown metric source type {kind:?}");
            Err(Failure { reason: "InvalidMetricSourceType", whole: why.clone(), why })
        }
    }
}

/// A proposal without its status entry.
struct Found {
    replicas: i32,
    name: String,
    current: MetricValueStatus,
}

impl Found {
    fn with(self, status: impl FnOnce(MetricValueStatus) -> MetricStatus) -> Proposal {
        Proposal { replicas: self.replicas, name: self.name, status: status(self.current) }
    }
}

struct Evaluation<'a> {
    view: &'a View<'a>,
    measured: Result<&'a Measured, String>,
    tolerances: Tolerances,
}

impl Evaluation<'_> {
    fn readings(&self) -> Result<&Readings, String> {
        match self.measured.as_ref().map_err(Clone::clone)? {
            Measured::Pods(readings) => Ok(readings),
            Measured::Total(_) => Err("expected per-pod metric values".to_owned()),
        }
    }

    fn total(&self) -> Result<i64, String> {
        match self.measured.as_ref().map_err(Clone::clone)? {
            Measured::Total(total) => Ok(*total),
            Measured::Pods(_) => Err("expected a single metric value".to_owned()),
        }
    }

    fn counted(&self, resource: &str) -> Result<Counted, String> {
        let View { pods, settings, now, .. } = self.view;
        Counted::of(pods, self.readings()?, resource, settings, *now)
    }

    fn resource(
        &self,
        target: &MetricTarget,
        resource: &str,
        container: &str,
        kind: &str,
    ) -> Result<Found, String> {
        let current = self.view.current();
        let counted = self.counted(resource).map_err(|why| match self.measured {
            Ok(_) => why,
            Err(_) => format!("unable to get metrics for resource {resource}: {why}"),
        });
        if let Some(aim) = millis(target.average_value.as_ref()) {
            let found =
                counted.and_then(|pods| pods.replicas(current, &PodTarget::Usage(aim), self.tolerances));
            let (replicas, used) = found.map_err(|why| format!("failed to get {resource} usage: {why}"))?;
            let average_value = Some(amount(resource, used.average));
            let current = MetricValueStatus { average_value, ..MetricValueStatus::default() };
            return Ok(Found { replicas, name: format!("{resource} resource"), current });
        }
        let percent = target.average_utilization.ok_or(
            "invalid resource metric source: neither an average utilization target nor an average value (usage) target was set",
        )?;
        let found = counted.and_then(|counted| {
            let requests = replicas::requests(self.view.pods, container, resource)?;
            counted.replicas(current, &PodTarget::Utilization(percent, requests), self.tolerances)
        });
        let (replicas, used) = found.map_err(|why| format!("failed to get {resource} utilization: {why}"))?;
        let current = MetricValueStatus {
            average_utilization: used.percent,
            average_value: Some(amount(resource, used.average)),
            value: None,
        };
        Ok(Found {
            replicas,
            name: format!("{resource} {kind} utilization (percentage of request)"),
            current,
        })
    }

    fn pods(&self, metric: &str, target: &MetricTarget) -> Result<Found, String> {
        let counted = self.counted("").map_err(|why| match self.measured {
            Ok(_) => why,
            Err(_) => format!("unable to get metric {metric}: {why}"),
        })?;
        let aim = PodTarget::Usage(millis(target.average_value.as_ref()).unwrap_or_default());
        let (replicas, used) = counted.replicas(self.view.current(), &aim, self.tolerances)?;
        let average_value = Some(amount("", used.average));
        let current = MetricValueStatus { average_value, ..MetricValueStatus::default() };
        Ok(Found { replicas, name: format!("pods metric {metric}"), current })
    }

    /// Evaluates a `Value` or `AverageValue` target.
    fn shared(
        &self,
        target: &MetricTarget,
        each: bool,
        total: i64,
    ) -> Result<(i32, MetricValueStatus), String> {
        if each {
            let aim = millis(target.average_value.as_ref()).unwrap_or_default();
            let (replicas, share) = replicas::for_share(self.view.reported(), (total, aim), self.tolerances);
            let average_value = Some(amount("", share));
            return Ok((replicas, MetricValueStatus { average_value, ..MetricValueStatus::default() }));
        }
        let aim = millis(target.value.as_ref()).unwrap_or_default();
        let replicas =
            replicas::for_total(self.view.current(), (total, aim), self.view.pods, self.tolerances)?;
        Ok((replicas, MetricValueStatus { value: Some(amount("", total)), ..MetricValueStatus::default() }))
    }

    fn object(&self, source: &ObjectMetricSource, kind: String) -> Result<Proposal, Failure> {
        let ObjectMetricSource { described_object: object, metric, target } = source;
        let each = target.type_ == "AverageValue" && target.average_value.is_some();
        let found = if each || (target.type_ == "Value" && target.value.is_some()) {
            self.total()
                .map_err(|why| {
                    // The order of the words is upstream's.
                    let namespace = self.view.namespace();
                    let name = &object.name;
                    format!(
                        "unable to get metric {}: {} on {namespace} {name}/{why}",
                        metric.name, object.kind
                    )
                })
                .and_then(|total| self.shared(target, each, total))
        } else {
            Err("invalid object metric source: neither a value target nor an average value target was set"
                .to_owned())
        };
        let (replicas, current) = found.map_err(|why| {
            let inner = if each {
                format!("failed to get {} object metric: {why}", metric.name)
            } else {
                why.clone()
            };
            let whole = format!("failed to get object metric value: {inner}");
            Failure { reason: "FailedGetObjectMetric", why, whole }
        })?;
        // Upstream's events call an object metric with an average target an external one.
        let name = if each {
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

    fn external(&self, source: &ExternalMetricSource, kind: String) -> Result<Proposal, Failure> {
        let ExternalMetricSource { metric, target } = source;
        let MetricIdentifier { name, selector } = metric;
        let selector = go_format::label_selector(selector.as_ref());
        let each = target.average_value.is_some();
        let found = if each || target.value.is_some() {
            self.total()
                .map_err(|why| {
                    format!(
                        "unable to get external metric {}/{name}/{selector}: {why}",
                        self.view.namespace()
                    )
                })
                .and_then(|total| self.shared(target, each, total))
        } else {
            Err("invalid external metric source: neither a value target nor an average value target was set"
                .to_owned())
        };
        let (replicas, current) = found.map_err(|why| {
            let inner = if each {
                format!("failed to get {name} external metric: {why}")
            } else {
                format!("failed to get external metric {name}: {why}")
            };
            let whole = format!("failed to get {name} external metric value: {inner}");
            Failure { reason: "FailedGetExternalMetric", why, whole }
        })?;
        let status = ExternalMetricStatus { current, metric: metric.clone() };
        let status = MetricStatus { type_: kind, external: Some(status), ..MetricStatus::default() };
        Ok(Proposal { replicas, name: format!("external metric {name}({selector})"), status })
    }
}

fn millis(text: Option<&Text>) -> Option<i64> {
    Quantity::parse(&text?.0).ok().map(Quantity::millis)
}

/// Thousandths as the API writes them; memory in powers of two, as metrics have it.
fn amount(resource: &str, millis: i64) -> Text {
    let whole = (resource == "memory" && millis % 1000 == 0)
        .then(|| Quantity::from_units(millis / 1000, Notation::BinarySi));
    Text(whole.unwrap_or_else(|| Quantity::from_millis(millis)).to_string())
}
