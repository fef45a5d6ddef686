//! The HPA's replica calculator. Pure.
//!
//! Pods without metrics dampen a change: they count as idle when scaling up, and as busy when scaling down.

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::quantity::Quantity;
use jiff::{SignedDuration, Timestamp};
use pod_rules::partial::PartialPod;
use pod_rules::resources::{ResourceList, is_pod_level};
use pod_rules::status;
use pod_rules::view::{ContainerRole, ContainerView, PodView};
use small_code::CollectBTree;

use super::Settings;

/// Why no replica count follows from the pods and their metrics, with upstream's messages.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CalculationError {
    #[error("no pods returned by selector while calculating replica count")]
    NoPods,
    #[error("unable to calculate ready pods: no pods returned by selector while calculating replica count")]
    NoPodsForValueTarget,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    NoMetrics,
    #[error("no metrics returned matched known pods")]
    NoMatchingMetrics,
    #[error("container {container} not found in Pod {pod}")]
    ContainerNotFound { container: String, pod: String },
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    MissingRequest { resource: String, container: String, pod: String },
    #[error("missing pod-level request for {resource} in Pod {pod}")]
    MissingPodLevelRequest { resource: String, pod: String },
}

/// A pod's usage, in thousandths of the metric's unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Reading {
    pub at: Timestamp,
    pub window: SignedDuration,
    pub value: i64,
}

/// Readings by the names of pods.
pub(crate) type Readings = BTreeMap<String, Reading>;

/// The relative deviations from the target that cause no scaling.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Tolerances {
    pub down: f64,
    pub up: f64,
}

impl Tolerances {
    fn tolerate(self, ratio: f64) -> bool {
        (1.0 - self.down..=1.0 + self.up).contains(&ratio)
    }
}

/// The per-pod target of a metric.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum PodTarget {
    /// An average value, in thousandths.
    Usage(i64),
    /// A percentage of the requests, and those requests by pod name, in thousandths.
    Utilization { percent: i32, requests: BTreeMap<String, i64> },
}

/// The pods' current usage.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct CurrentUsage {
    /// Usage divided by the target.
    ratio: f64,
    /// The utilization, for a utilization target.
    pub percent: Option<i32>,
    /// Of each pod, in thousandths.
    pub average: i64,
}

impl PodTarget {
    fn compare(&self, values: &BTreeMap<String, i64>) -> Result<CurrentUsage, CalculationError> {
        match self {
            Self::Usage(target) => {
                let total: i128 = values.values().copied().map(i128::from).sum();
                let average = saturate_to_i64(total / values.len().max(1) as i128);
                Ok(CurrentUsage { ratio: average as f64 / *target as f64, percent: None, average })
            }
            Self::Utilization { percent: target, requests } => {
                let mut used = 0_i128;
                let mut requested = 0_i128;
                let mut count = 0_i128;
                for (pod, &value) in values {
                    let Some(&request) = requests.get(pod) else { continue };
                    used += i128::from(value);
                    requested += i128::from(request);
                    count += 1;
                }
                if requested == 0 {
                    return Err(CalculationError::NoMatchingMetrics);
                }

                let percent = i32::try_from(used * 100 / requested).unwrap_or(i32::MAX);
                let ratio = f64::from(percent) / f64::from(*target);
                Ok(CurrentUsage { ratio, percent: Some(percent), average: saturate_to_i64(used / count) })
            }
        }
    }

    /// The usage assumed for a pod without metrics when scaling down.
    fn fallback_usage(&self, pod: &str) -> i64 {
        match self {
            Self::Usage(target) => *target,
            Self::Utilization { percent: target, requests } => {
                let request = requests.get(pod).copied().unwrap_or(0);
                saturate_to_i64(i128::from(request) * i128::from((*target).max(100)) / 100)
            }
        }
    }
}

fn saturate_to_i64(value: i128) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// Rounds up, saturating.
fn ceil_replicas(replicas: f64) -> i32 {
    replicas.ceil() as i32
}

/// The pods of a metric, grouped by readiness and availability of metrics.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GroupedPods {
    values: BTreeMap<String, i64>,
    ready: usize,
    unready: Vec<String>,
    missing: Vec<String>,
}

impl GroupedPods {
    /// Groups the pods. `resource` is empty for custom metrics.
    pub(crate) fn of(
        pods: &[Arc<PartialPod>],
        readings: &Readings,
        resource: &str,
        settings: &Settings,
        now: Timestamp,
    ) -> Result<Self, CalculationError> {
        if pods.is_empty() {
            return Err(CalculationError::NoPods);
        }

        let mut values: BTreeMap<String, i64> =
            readings.iter().map(|(pod, reading)| (pod.clone(), reading.value)).collect_btree();
        let mut ready = 0;
        let mut unready = Vec::new();
        let mut missing = Vec::new();

        for pod in pods {
            let name = pod.metadata.name.clone().unwrap_or_default();
            if status::is_deleting(pod) || status::phase(pod) == "Failed" {
                values.remove(&name);
                continue;
            }

            if status::phase(pod) == "Pending" {
                unready.push(name);
                continue;
            }

            match readings.get(&name) {
                None => missing.push(name),
                Some(reading) if resource == "cpu" && is_starting(pod, reading, settings, now) => {
                    unready.push(name);
                }
                Some(_) => ready += 1,
            }
        }

        values.retain(|pod, _| !unready.contains(pod));
        if values.is_empty() {
            return Err(CalculationError::NoMetrics);
        }
        Ok(Self { values, ready, unready, missing })
    }

    /// The desired replicas and the current usage.
    pub(crate) fn replicas(
        mut self,
        current: i32,
        target: &PodTarget,
        tolerances: Tolerances,
    ) -> Result<(i32, CurrentUsage), CalculationError> {
        let usage = target.compare(&self.values)?;
        let growing = usage.ratio > 1.0;
        if self.missing.is_empty() && (!growing || self.unready.is_empty()) {
            if tolerances.tolerate(usage.ratio) {
                return Ok((current, usage));
            }
            return Ok((ceil_replicas(usage.ratio * self.ready as f64), usage));
        }

        // Unknown usage is assumed to be whatever dampens the change, as in upstream's `GetResourceReplicas`.
        for pod in self.missing {
            if usage.ratio < 1.0 {
                self.values.insert(pod.clone(), target.fallback_usage(&pod));
            } else if growing {
                self.values.insert(pod, 0);
            }
        }
        if growing {
            self.values.extend(self.unready.into_iter().map(|pod| (pod, 0)));
        }

        let ratio = target.compare(&self.values)?.ratio;
        let replicas = ceil_replicas(ratio * self.values.len() as f64);
        // Pods without metrics may reduce a change but never reverse it.
        let ratio_reversed = (usage.ratio < 1.0 && ratio > 1.0) || (growing && ratio < 1.0);
        let contradicts_ratio = (ratio < 1.0 && replicas > current) || (ratio > 1.0 && replicas < current);
        let stays = tolerances.tolerate(ratio) || ratio_reversed || contradicts_ratio;
        Ok((if stays { current } else { replicas }, usage))
    }
}

/// Whether a pod's CPU usage may still be a startup spike.
fn is_starting(pod: &PartialPod, reading: &Reading, settings: &Settings, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
    let (Some(ready), Some(started)) = (status::condition(pod, "Ready"), started) else { return true };
    let is_unready = ready.status == "False";
    let changed = ready.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);

    let after = |time: Timestamp, wait: SignedDuration| time.saturating_add(wait).unwrap_or(Timestamp::MAX);
    if after(started.0, settings.cpu_initialization) > now {
        return is_unready || reading.at < after(changed, reading.window);
    }

    // After the initialization period, only a pod that has never been ready is left out (upstream's `groupPods`).
    is_unready && after(started.0, settings.initial_readiness) > changed
}

/// The replicas for a `Value` target.
pub(crate) fn for_value_target(
    current: i32,
    total: i64,
    target: i64,
    pods: &[Arc<PartialPod>],
    tolerances: Tolerances,
) -> Result<i32, CalculationError> {
    let ratio = total as f64 / target as f64;
    if current == 0 {
        return Ok(ceil_replicas(ratio));
    }
    if tolerances.tolerate(ratio) {
        return Ok(current);
    }
    if pods.is_empty() {
        return Err(CalculationError::NoPodsForValueTarget);
    }

    let ready = pods.iter().filter(|pod| status::phase(pod) == "Running" && status::is_ready(pod)).count();
    Ok(ceil_replicas(ratio * ready as f64))
}

/// The replicas for an `AverageValue` target, and the current average.
pub(crate) fn for_average_value_target(
    current: i32,
    total: i64,
    target: i64,
    tolerances: Tolerances,
) -> (i32, i64) {
    if current == 0 {
        return (ceil_replicas(total as f64 / target as f64), total);
    }

    let ratio = total as f64 / (target as f64 * f64::from(current));
    let replicas =
        if tolerances.tolerate(ratio) { current } else { ceil_replicas(total as f64 / target as f64) };
    (replicas, (total as f64 / f64::from(current)).ceil() as i64)
}

/// The requests for a resource of each pod, or of one container of each, in thousandths.
pub(crate) fn requests(
    pods: &[Arc<PartialPod>],
    container: &str,
    resource: &str,
) -> Result<BTreeMap<String, i64>, CalculationError> {
    let mut all = BTreeMap::new();
    for pod in pods {
        all.insert(pod.metadata.name.clone().unwrap_or_default(), pod_request(pod, container, resource)?);
    }
    Ok(all)
}

fn pod_request(pod: &PartialPod, container: &str, resource: &str) -> Result<i64, CalculationError> {
    let name = pod.metadata.name.as_deref().unwrap_or_default();
    let Some(spec) = &pod.spec else { return Ok(0) };

    if !container.is_empty() {
        let Some(named) = measured_containers(pod).find(|candidate| candidate.name == container) else {
            return Err(CalculationError::ContainerNotFound {
                container: container.to_owned(),
                pod: name.to_owned(),
            });
        };
        return container_request(&named, resource, name);
    }

    let pod_level_requests = spec.resources.as_ref().and_then(|resources| resources.requests.as_ref());
    if !pod_level_requests.is_some_and(|requests| requests.keys().any(|resource| is_pod_level(resource))) {
        return measured_containers(pod).map(|container| container_request(&container, resource, name)).sum();
    }

    // With pod-level requests, a container need not have its own (upstream's `calculatePodLevelRequests`).
    let of_containers =
        measured_containers(pod).filter_map(|container| request_millis(container.requests, resource));
    let container_total = of_containers.reduce(|total, request| total + request);
    let Some(request) = request_millis(pod_level_requests, resource).or(container_total) else {
        return Err(CalculationError::MissingPodLevelRequest {
            resource: resource.to_owned(),
            pod: name.to_owned(),
        });
    };

    let overhead = request_millis(spec.overhead.as_ref(), resource).unwrap_or(0);
    Ok(request.saturating_add(overhead))
}

/// The regular containers and the sidecars.
fn measured_containers(pod: &PartialPod) -> impl Iterator<Item = ContainerView<'_>> {
    pod.containers().filter(|container| container.role != ContainerRole::Init)
}

fn container_request(
    container: &ContainerView<'_>,
    resource: &str,
    pod: &str,
) -> Result<i64, CalculationError> {
    request_millis(container.requests, resource).ok_or_else(|| CalculationError::MissingRequest {
        resource: resource.to_owned(),
        container: container.name.to_owned(),
        pod: pod.to_owned(),
    })
}

fn request_millis(requests: Option<&ResourceList>, resource: &str) -> Option<i64> {
    Quantity::parse(&requests?.get(resource)?.0).ok().map(Quantity::millis)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_assumed_usage_of_a_huge_request_does_not_overflow() {
        let tebibyte = 1000 << 40;
        let target =
            PodTarget::Utilization { percent: 10_000, requests: [("p".to_owned(), tebibyte)].into() };
        assert_eq!(target.fallback_usage("p"), 100 * tebibyte);
    }
}
