//! The HorizontalPodAutoscaler (HPA) controller.
//!
//! Reads HPAs, pods, metrics, and the `scale` subresource of any kind. Writes that scale, HPA status and events.
//! Triggered by new HPAs, spec changes, and each sync period.
//!
//! Recommendations are kept in memory only: as upstream, a restarted controller starts from the current size.

mod inputs;
mod limits;
mod metric;
mod plan;
mod readings;
mod replicas;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use api_machinery::selector::LabelSelector;
use futures::future::join_all;
use jiff::SignedDuration;
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use parking_lot::Mutex;
use pod_rules::labels::{self, Labels};
use pod_rules::partial::PartialPod;

use crate::framework::api_errors;
use crate::framework::expectations::Expectations;
use crate::framework::indices::ByLabel;
use crate::framework::scale::{ScaleError, ScaleTarget};
use crate::framework::wiring::{self, Cache, Workers};
use crate::{Informers, Resources};
use inputs::ScalingInputs;
use limits::History;
use plan::Reconciliation;
use readings::MetricsClient;

/// The settings for all HPAs.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    /// The sync period.
    pub period: Duration,
    /// The default stabilization window for scaling down.
    pub downscale_stabilization: SignedDuration,
    /// The relative deviation from the target that causes no scaling.
    pub tolerance: f64,
    /// How long after a pod's start its CPU usage may be a startup spike.
    pub cpu_initialization: SignedDuration,
    /// How long after a pod's start its readiness may be undetermined.
    pub initial_readiness: SignedDuration,
    /// The number of concurrent reconciles.
    pub workers: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            period: Duration::from_secs(15),
            downscale_stabilization: SignedDuration::from_secs(300),
            tolerance: 0.1,
            cpu_initialization: SignedDuration::from_secs(300),
            initial_readiness: SignedDuration::from_secs(30),
            workers: 5,
        }
    }
}

/// The state of an HPA between reconciles.
#[derive(Default)]
struct HpaState {
    history: History,
    selector: Option<LabelSelector>,
}

struct Controller {
    clock: Clock,
    settings: Settings,
    autoscalers: Informer<HorizontalPodAutoscaler>,
    pods: Informer<PartialPod>,
    pods_by_label: ByLabel<PartialPod>,
    metrics: MetricsClient,
    states: Mutex<BTreeMap<ObjectKey, HpaState>>,
    writes: Expectations,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers, resources: &Resources, settings: Settings) {
    let queue = WorkQueue::new();
    let keys = queue.clone();
    informers.autoscalers.on_change(move |change: Change<'_, HorizontalPodAutoscaler>| {
        // Status updates are our own and need no reconcile.
        if change.old.map(|old| &old.spec) != change.new.map(|new| &new.spec) {
            keys.add(ObjectKey::of(&**change.latest()));
        }
    });

    let worker_count = settings.workers;
    let controller = Arc::new(Controller {
        clock: context.clock.clone(),
        settings,
        autoscalers: informers.autoscalers.clone(),
        pods: informers.pods.clone(),
        pods_by_label: informers.pods_by_label.clone(),
        metrics: MetricsClient { client: context.client.clone(), resources: resources.clone() },
        states: Mutex::default(),
        writes: Expectations::default(),
        events: Recorder::new(context, "horizontal-pod-autoscaler", None),
    });

    // It does not wait for the informers of all kinds: one that cannot be listed would stop all autoscaling.
    let caches: [&dyn Cache; 2] = [&informers.autoscalers, &informers.pods];
    let workers = Workers { name: "horizontalpodautoscaler", queue, count: worker_count };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

impl Controller {
    async fn reconcile(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(autoscaler) = self.autoscalers.get(key) else {
            self.states.lock().remove(key);
            self.writes.forget(key);
            return Ok(Next::Done);
        };
        let next = Next::After(self.settings.period);
        if !self.writes.are_writes_observed(key, self.autoscalers.revision()) {
            return Ok(next);
        }

        let mut pass = Reconciliation::new(&autoscaler, self.clock.now());
        match self.read_target(&autoscaler).await {
            Ok((target, scale)) => self.autoscale(key, &autoscaler, &target, scale, &mut pass).await,
            Err(error) => pass.record_scale_error(&error.to_string()),
        }

        let involved_object = reference(&*autoscaler);
        for event in pass.events {
            self.events.event(&involved_object, event.kind, event.reason, event.message);
        }

        if autoscaler.status.as_ref() != Some(&pass.status) {
            let api: Api<HorizontalPodAutoscaler> =
                Api::namespaced(self.metrics.client.clone(), &key.namespace);
            let changed = HorizontalPodAutoscaler {
                status: Some(pass.status),
                ..HorizontalPodAutoscaler::clone(&autoscaler)
            };
            if let Err(error) = self.writes.write_status(key, &api, &changed).await {
                // Retried with the next period: a growing backoff would delay scaling too.
                let message = api_errors::message(&error);
                self.events.event(&involved_object, EventType::Warning, "FailedUpdateStatus", message);
            }
        }
        Ok(next)
    }

    /// Resolves an HPA's target and reads its scale.
    async fn read_target(
        &self,
        autoscaler: &HorizontalPodAutoscaler,
    ) -> Result<(ScaleTarget, Scale), ScaleError> {
        let reference = &autoscaler.spec.scale_target_ref;
        let api_version = reference.api_version.as_deref().unwrap_or_default();
        let resource = self.metrics.find_resource(api_version, &reference.kind).await?;

        let namespace = autoscaler.metadata.namespace.as_deref().unwrap_or_default();
        let target = ScaleTarget::new(&self.metrics.client, &resource, namespace, &reference.name)?;
        let scale = target.get().await?;
        Ok((target, scale))
    }

    async fn autoscale(
        &self,
        key: &ObjectKey,
        autoscaler: &HorizontalPodAutoscaler,
        target: &ScaleTarget,
        scale: Scale,
        pass: &mut Reconciliation<'_>,
    ) {
        let selector = plan::measured_pods(autoscaler, &scale);
        let pods = match &selector {
            Some(selector) => self.pods_of(&key.namespace, selector),
            None => Vec::new(),
        };
        let overlapping = self.overlapping_hpas(key, selector.as_ref(), &pods);

        // Pods that several HPAs select are not scaled (upstream's `validateAndParseSelector`), so no metrics are needed.
        let measured = match selector {
            Some(selector) if overlapping.len() < 2 => {
                let metrics = autoscaler.spec.metrics.as_deref().unwrap_or_default();
                let read = |metric| self.metrics.read(&key.namespace, metric, &selector);
                join_all(metrics.iter().map(read)).await
            }
            _ => Vec::new(),
        };
        let inputs = ScalingInputs {
            autoscaler,
            scale: &scale,
            pods: &pods,
            overlapping: &overlapping,
            measured: &measured,
            settings: &self.settings,
            now: self.clock.now(),
        };

        // The workqueue gives this key to no other worker meanwhile.
        let mut history = self.states.lock().entry(key.clone()).or_default().history.clone();
        if let Some(resize) = pass.decide(&inputs, &mut history) {
            let result = target.resize(scale.clone(), resize.to).await;
            pass.record_resize(&resize, result, &mut history);
        }
        self.states.lock().entry(key.clone()).or_default().history = history;
    }

    fn pods_of(&self, namespace: &str, selector: &LabelSelector) -> Vec<Arc<PartialPod>> {
        let candidates = self.pods_by_label.candidates_for_selector(namespace, selector);
        let mut pods = candidates.unwrap_or_else(|| self.pods.in_namespace(namespace));
        pods.retain(|pod| labels::matches(selector, pod.metadata.labels.as_ref()));
        pods
    }

    /// Records this HPA's selector, and returns all HPAs that select any of these pods.
    fn overlapping_hpas(
        &self,
        key: &ObjectKey,
        selector: Option<&LabelSelector>,
        pods: &[Arc<PartialPod>],
    ) -> Vec<ObjectKey> {
        let mut states = self.states.lock();
        if let Some(selector) = selector {
            states.entry(key.clone()).or_default().selector = Some(selector.clone());
        }

        let mut distinct: Vec<Option<&Labels>> =
            pods.iter().map(|pod| pod.metadata.labels.as_ref()).collect();
        distinct.dedup();

        let mut overlapping = Vec::new();
        for (other, state) in states.range(ObjectKey::new(&key.namespace, "")..) {
            if other.namespace != key.namespace {
                break;
            }
            if let Some(selector) = &state.selector
                && distinct.iter().any(|pod_labels| labels::matches(selector, *pod_labels))
            {
                overlapping.push(other.clone());
            }
        }
        overlapping
    }
}
