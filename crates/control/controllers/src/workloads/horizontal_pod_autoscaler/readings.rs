//! The HPA's metrics client for `metrics.k8s.io`, `custom.metrics.k8s.io` and `external.metrics.k8s.io`. Errors are
//! upstream's messages when printed with `{:#}`, so the errors of libraries are added without their sources.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, anyhow, bail};
use api_client::path::{escape, segment};
use api_machinery::duration;
use api_machinery::quantity::Quantity;
use api_machinery::selector::LabelSelector;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier, MetricSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use pod_rules::labels;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::inputs::Measurement;
use super::replicas::{Reading, Readings};
use crate::Resources;
use crate::framework::api_errors;
use crate::framework::scale::{self, ScaleError, ServedResource};

const CUSTOM: &str = "custom.metrics.k8s.io";
const CUSTOM_FETCH_FAILED: &str = "unable to fetch metrics from custom metrics API";
/// The versions that are understood, the best first.
const CUSTOM_VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];
/// The window of a value that states none.
const DEFAULT_WINDOW: SignedDuration = SignedDuration::from_secs(60);

// Metrics servers are written in Go, which encodes an empty list and an unset time as `null`.
#[derive(Deserialize)]
struct List<T> {
    items: Option<Vec<T>>,
}

#[derive(Deserialize)]
struct Named {
    #[serde(default)]
    name: String,
}

#[derive(Deserialize)]
struct PodMetrics {
    metadata: Named,
    timestamp: Option<Time>,
    #[serde(default)]
    window: String,
    containers: Option<Vec<ContainerMetrics>>,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: Option<BTreeMap<String, Value>>,
}

/// A custom or external metric value. External ones describe no object.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    described_object: Option<Named>,
    timestamp: Option<Time>,
    #[serde(alias = "window")]
    window_seconds: Option<i64>,
    value: Value,
}

pub(super) struct MetricsClient {
    pub client: kube::Client,
    pub resources: Resources,
}

/// A quantity, which JSON may hold as a string or a number, in thousandths.
fn quantity_millis(quantity: &Value) -> Result<i64> {
    let text = quantity.as_str().map_or_else(|| quantity.to_string(), str::to_owned);
    Quantity::parse(&text).map(Quantity::millis).map_err(|error| anyhow!("{error}"))
}

fn measured_at(timestamp: Option<Time>) -> Timestamp {
    timestamp.map_or(Timestamp::UNIX_EPOCH, |time| time.0)
}

/// The usage of each pod, or of one container of each. A pod is left out if any of those containers lacks the metric.
fn resource_readings(pods: Vec<PodMetrics>, resource: &str, container: &str) -> Result<Readings> {
    let mut readings = Readings::new();
    for pod in pods {
        let containers = pod.containers.iter().flatten();
        let measured = containers.filter(|metrics| container.is_empty() || metrics.name == container);
        let used: Option<Vec<&Value>> =
            measured.map(|metrics| metrics.usage.as_ref()?.get(resource)).collect();
        let Some(used) = used.filter(|used| !used.is_empty()) else { continue };

        let value = used.into_iter().map(quantity_millis).sum::<Result<i64>>()?;
        let window =
            duration::parse_nanoseconds(&pod.window).map_or(DEFAULT_WINDOW, SignedDuration::from_nanos);
        readings.insert(pod.metadata.name, Reading { at: measured_at(pod.timestamp), window, value });
    }
    Ok(readings)
}

impl MetricsClient {
    /// The resource of a kind, in any version. The watched kinds save a request, but they may lag, and they lack those
    /// that cannot be listed or deleted.
    pub(super) async fn find_resource(
        &self,
        api_version: &str,
        kind: &str,
    ) -> Result<ServedResource, ScaleError> {
        let Some(watched) = self.resources.of_kind(api_version, kind) else {
            return scale::find_in_group(&self.client, scale::group_of(api_version), kind).await;
        };

        let api = &watched.kind.api;
        Ok(ServedResource { api_version: api.api_version.clone(), plural: api.plural.clone() })
    }

    /// Reads a metric's current value. `pods` selects the target's pods.
    pub(super) async fn read(
        &self,
        namespace: &str,
        spec: &MetricSpec,
        pods: &LabelSelector,
    ) -> Result<Measurement> {
        if let Some(source) = &spec.resource {
            return self.read_resource(namespace, pods, &source.name, "").await.map(Measurement::Pods);
        }
        if let Some(source) = &spec.container_resource {
            let readings = self.read_resource(namespace, pods, &source.name, &source.container);
            return readings.await.map(Measurement::Pods);
        }
        if let Some(source) = &spec.pods {
            return self.read_pods_metric(namespace, pods, &source.metric).await.map(Measurement::Pods);
        }
        if let Some(source) = &spec.object {
            let total = self.read_object_metric(namespace, &source.described_object, &source.metric);
            return total.await.map(Measurement::Total);
        }
        match &spec.external {
            Some(source) => self.read_external(namespace, &source.metric).await.map(Measurement::Total),
            None => Err(anyhow!("unknown metric source type {:?}", spec.type_)),
        }
    }

    async fn list<T: DeserializeOwned>(&self, path: String) -> Result<Vec<T>> {
        let list: kube::Result<List<T>> = scale::get_json(&self.client, path).await;
        Ok(list.map_err(|error| anyhow!(api_errors::message(&error)))?.items.unwrap_or_default())
    }

    async fn read_resource(
        &self,
        namespace: &str,
        pods: &LabelSelector,
        resource: &str,
        container: &str,
    ) -> Result<Readings> {
        let selector = escape(&pods.to_string()).into_owned();
        let path =
            format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?labelSelector={selector}");

        let items: Vec<PodMetrics> =
            self.list(path).await.context("unable to fetch metrics from resource metrics API")?;
        if items.is_empty() {
            bail!("no metrics returned from resource metrics API");
        }
        resource_readings(items, resource, container)
    }

    /// Values of the custom metrics API at a path below the namespace.
    async fn read_custom(
        &self,
        namespace: &str,
        path: &str,
        metric: &MetricIdentifier,
    ) -> Result<Vec<MetricValue>> {
        let served = scale::served_versions(&self.client, CUSTOM).await;
        let served = served.map_err(|error| anyhow!("{CUSTOM_FETCH_FAILED}: {error}"))?;
        let version = CUSTOM_VERSIONS.into_iter().find(|known| served.iter().any(|version| version == known));
        let version = version
            .with_context(|| format!("{CUSTOM_FETCH_FAILED}: no custom metrics API ({CUSTOM}) registered"))?;

        let separator = if path.contains('?') { '&' } else { '?' };
        let selector = match &metric.selector {
            Some(selector) => {
                let selector = labels::compile(Some(selector)).map_err(|error| anyhow!("{error}"))?;
                format!("{separator}metricLabelSelector={}", escape(&selector.to_string()))
            }
            None => String::new(),
        };

        let path = format!("/apis/{CUSTOM}/{version}/namespaces/{namespace}/{path}{selector}");
        self.list(path).await.context(CUSTOM_FETCH_FAILED)
    }

    async fn read_pods_metric(
        &self,
        namespace: &str,
        pods: &LabelSelector,
        metric: &MetricIdentifier,
    ) -> Result<Readings> {
        let path = format!("pods/*/{}?labelSelector={}", segment(&metric.name)?, escape(&pods.to_string()));
        let values = self.read_custom(namespace, &path, metric).await?;
        if values.is_empty() {
            bail!("no metrics returned from custom metrics API");
        }

        let mut readings = Readings::new();
        for value in values {
            let window = value.window_seconds.map_or(DEFAULT_WINDOW, SignedDuration::from_secs);
            let reading =
                Reading { at: measured_at(value.timestamp), window, value: quantity_millis(&value.value)? };
            readings.insert(value.described_object.map(|object| object.name).unwrap_or_default(), reading);
        }
        Ok(readings)
    }

    async fn read_object_metric(
        &self,
        namespace: &str,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<i64> {
        let api_version = object.api_version.as_deref().unwrap_or_default();
        let name = segment(&metric.name)?;
        let path = if object.kind == "Namespace" && !api_version.contains('/') {
            // An HPA may only read the metrics of its own namespace, so the object's name is ignored.
            format!("metrics/{name}")
        } else {
            let resource = self.find_resource(api_version, &object.kind).await;
            let resource = resource.map_err(|error| anyhow!("{CUSTOM_FETCH_FAILED}: {error}"))?;
            format!("{}/{}/{name}", segment(&resource.qualified_name())?, segment(&object.name)?)
        };

        match self.read_custom(namespace, &path, metric).await?.as_slice() {
            [value] => quantity_millis(&value.value),
            values => Err(anyhow!(
                "unable to fetch metrics from custom metrics API: the custom metrics API server returned {} results when we asked for exactly one",
                values.len()
            )),
        }
    }

    async fn read_external(&self, namespace: &str, metric: &MetricIdentifier) -> Result<i64> {
        let selector = match &metric.selector {
            Some(selector) => labels::compile(Some(selector)).map_err(|error| anyhow!("{error}"))?,
            None => LabelSelector::everything(),
        };
        let name = segment(&metric.name)?;
        let selector = escape(&selector.to_string()).into_owned();
        let path = format!(
            "/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{name}?labelSelector={selector}"
        );

        let items: Vec<MetricValue> =
            self.list(path).await.context("unable to fetch metrics from external metrics API")?;
        if items.is_empty() {
            bail!("no metrics returned from external metrics API");
        }
        items.iter().try_fold(0_i64, |sum, value| Ok(sum.saturating_add(quantity_millis(&value.value)?)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_without_metrics_does_not_hide_the_others() {
        let containers = json!([{"name": "c", "usage": {"cpu": "250m"}}, {"name": "d", "usage": {"cpu": 1}}]);
        let list = json!({"items": [
            {"metadata": {"name": "starting"}, "timestamp": null, "window": "0s", "containers": null},
            {"metadata": {"name": "busy"}, "timestamp": null, "window": "15s", "containers": containers},
        ]});
        let list: List<PodMetrics> = serde_json::from_value(list).expect("a list as Go encodes it");
        let readings = resource_readings(list.items.expect("two"), "cpu", "").expect("valid quantities");
        let usage: Vec<_> = readings.iter().map(|(pod, reading)| (pod.as_str(), reading.value)).collect();
        assert_eq!(usage, [("busy", 1250)]);
    }
}
