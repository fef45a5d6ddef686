//! The HPA's metrics client for `metrics.k8s.io`, `custom.metrics.k8s.io` and `external.metrics.k8s.io`. Errors are
//! upstream's messages.

use std::collections::BTreeMap;

use api_machinery::duration;
use api_machinery::quantity::Quantity;
use api_machinery::selector::LabelSelector;
use jiff::SignedDuration;
use k8s_openapi::api::autoscaling::v2::{CrossVersionObjectReference, MetricIdentifier, MetricSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use pod_rules::labels;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::metric::Measured;
use super::replicas::{Reading, Readings};
use crate::{Resources, api_errors};

const CUSTOM: &str = "custom.metrics.k8s.io";
/// The versions that are understood, the best first.
const CUSTOM_VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];
/// The window of a value that states none.
const DEFAULT_WINDOW: SignedDuration = SignedDuration::from_secs(60);

#[derive(Deserialize)]
struct List<T> {
    items: Vec<T>,
}

#[derive(Deserialize)]
struct Named {
    #[serde(default)]
    name: String,
}

#[derive(Deserialize)]
struct PodMetrics {
    metadata: Named,
    timestamp: Time,
    window: String,
    containers: Vec<ContainerMetrics>,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: BTreeMap<String, String>,
}

/// A custom or external metric value. External ones describe no object.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    described_object: Option<Named>,
    timestamp: Time,
    #[serde(alias = "window")]
    window_seconds: Option<i64>,
    value: String,
}

#[derive(Deserialize)]
struct Group {
    versions: Vec<GroupVersion>,
}

#[derive(Deserialize)]
struct GroupVersion {
    version: String,
}

pub(super) struct MetricsClient {
    pub client: kube::Client,
    pub resources: Resources,
}

fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

fn millis(text: &str) -> Result<i64, String> {
    Quantity::parse(text).map(Quantity::millis).map_err(|error| error.to_string())
}

impl MetricsClient {
    /// Reads a metric's current value. `pods` selects the target's pods.
    pub(super) async fn read(
        &self,
        namespace: &str,
        spec: &MetricSpec,
        pods: &LabelSelector,
    ) -> Result<Measured, String> {
        if let Some(source) = &spec.resource {
            return self.resource(namespace, pods, &source.name, "").await.map(Measured::Pods);
        }
        if let Some(source) = &spec.container_resource {
            return self.resource(namespace, pods, &source.name, &source.container).await.map(Measured::Pods);
        }
        if let Some(source) = &spec.pods {
            return self.of_pods(namespace, pods, &source.metric).await.map(Measured::Pods);
        }
        if let Some(source) = &spec.object {
            let total = self.of_object(namespace, &source.described_object, &source.metric);
            return total.await.map(Measured::Total);
        }
        match &spec.external {
            Some(source) => self.external(namespace, &source.metric).await.map(Measured::Total),
            None => Err(format!("unknown metric source type {:?}", spec.type_)),
        }
    }

    async fn get<T: DeserializeOwned>(&self, path: String) -> Result<T, String> {
        let request = http::Request::get(path).body(Vec::new()).map_err(|error| error.to_string())?;
        let text = self.client.request_text(request).await.map_err(|error| api_errors::message(&error))?;
        serde_json::from_str(&text).map_err(|error| error.to_string())
    }

    async fn resource(
        &self,
        namespace: &str,
        pods: &LabelSelector,
        resource: &str,
        container: &str,
    ) -> Result<Readings, String> {
        let selector = encoded(&pods.to_string());
        let path =
            format!("/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?labelSelector={selector}");
        let list: List<PodMetrics> = self
            .get(path)
            .await
            .map_err(|why| format!("unable to fetch metrics from resource metrics API: {why}"))?;
        if list.items.is_empty() {
            return Err("no metrics returned from resource metrics API".to_owned());
        }
        let mut readings = Readings::new();
        for pod in list.items {
            let wanted = |one: &&ContainerMetrics| container.is_empty() || one.name == container;
            let used: Option<Vec<&String>> =
                pod.containers.iter().filter(wanted).map(|one| one.usage.get(resource)).collect();
            // Skip a pod if any of its containers lacks the metric.
            let Some(used) = used.filter(|used| !used.is_empty()) else { continue };
            let value = used.into_iter().map(|text| millis(text)).sum::<Result<i64, String>>()?;
            let window =
                duration::nanoseconds(&pod.window).map_or(DEFAULT_WINDOW, SignedDuration::from_nanos);
            readings.insert(pod.metadata.name, Reading { at: pod.timestamp.0, window, value });
        }
        Ok(readings)
    }

    /// Values of the custom metrics API at a path below the namespace.
    async fn custom(
        &self,
        namespace: &str,
        path: &str,
        metric: &MetricIdentifier,
    ) -> Result<Vec<MetricValue>, String> {
        let failed = |why: String| format!("unable to fetch metrics from custom metrics API: {why}");
        let group: Result<Group, String> = self.get(format!("/apis/{CUSTOM}")).await;
        let served = group.map(|group| group.versions).unwrap_or_default();
        let version =
            CUSTOM_VERSIONS.into_iter().find(|known| served.iter().any(|one| one.version == *known));
        let version =
            version.ok_or_else(|| failed(format!("no custom metrics API ({CUSTOM}) registered")))?;
        let sign = if path.contains('?') { '&' } else { '?' };
        let selector = match &metric.selector {
            Some(selector) => {
                let selector = labels::compile(Some(selector)).map_err(|error| error.to_string())?;
                format!("{sign}metricLabelSelector={}", encoded(&selector.to_string()))
            }
            None => String::new(),
        };
        let path = format!("/apis/{CUSTOM}/{version}/namespaces/{namespace}/{path}{selector}");
        let list: List<MetricValue> = self.get(path).await.map_err(failed)?;
        Ok(list.items)
    }

    async fn of_pods(
        &self,
        namespace: &str,
        pods: &LabelSelector,
        metric: &MetricIdentifier,
    ) -> Result<Readings, String> {
        let path = format!("pods/*/{}?labelSelector={}", encoded(&metric.name), encoded(&pods.to_string()));
        let values = self.custom(namespace, &path, metric).await?;
        if values.is_empty() {
            return Err("no metrics returned from custom metrics API".to_owned());
        }
        let mut readings = Readings::new();
        for value in values {
            let window = value.window_seconds.map_or(DEFAULT_WINDOW, SignedDuration::from_secs);
            let reading = Reading { at: value.timestamp.0, window, value: millis(&value.value)? };
            readings.insert(value.described_object.map(|object| object.name).unwrap_or_default(), reading);
        }
        Ok(readings)
    }

    async fn of_object(
        &self,
        namespace: &str,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<i64, String> {
        let api_version = object.api_version.as_deref().unwrap_or_default();
        let name = encoded(&metric.name);
        let path = if object.kind == "Namespace" && !api_version.contains('/') {
            // Always the autoscaler's own.
            format!("metrics/{name}")
        } else {
            let kind = self.resources.of_kind(api_version, &object.kind);
            let kind = kind.ok_or_else(|| unknown_kind(api_version, &object.kind))?;
            format!("{}/{}/{name}", kind.name, object.name)
        };
        match self.custom(namespace, &path, metric).await?.as_slice() {
            [value] => millis(&value.value),
            values => Err(format!(
                "unable to fetch metrics from custom metrics API: the custom metrics API server returned {} results when we asked for exactly one",
                values.len()
            )),
        }
    }

    async fn external(&self, namespace: &str, metric: &MetricIdentifier) -> Result<i64, String> {
        let selector = match &metric.selector {
            Some(selector) => labels::compile(Some(selector)).map_err(|error| error.to_string())?,
            None => LabelSelector::everything(),
        };
        let (name, selector) = (encoded(&metric.name), encoded(&selector.to_string()));
        let path = format!(
            "/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/{name}?labelSelector={selector}"
        );
        let list: List<MetricValue> = self
            .get(path)
            .await
            .map_err(|why| format!("unable to fetch metrics from external metrics API: {why}"))?;
        if list.items.is_empty() {
            return Err("no metrics returned from external metrics API".to_owned());
        }
        list.items.iter().try_fold(0_i64, |sum, value| Ok(sum.saturating_add(millis(&value.value)?)))
    }
}

pub(super) fn unknown_kind(api_version: &str, kind: &str) -> String {
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    format!("no matches for kind {kind:?} in group {group:?}")
}
