//! Copies the objects that have changed from the informers into the scheduler's state. Quarantined pods are withheld.

use api_client::ObjectKey;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use pod_rules::labels;
use tokio::time::Instant;

use super::runner::Runner;
use crate::panics::{Culprit, blame};
use crate::preempt::Budget;
use crate::quarantine::Verdict;

/// Changed pods between yields. At start, all pods of the cluster have changed.
const PODS_PER_YIELD: usize = 256;

impl Runner {
    /// Applies the current state of the changed objects.
    pub(super) async fn apply_changes(&mut self) {
        let mut keys = self.dirty.take();
        while let Some(key) = self.quarantine.take_due(Instant::now()) {
            keys.pods.insert(key);
        }

        for name in &keys.nodes {
            let node = self.nodes.get(&ObjectKey::new("", name.as_str()));
            self.scheduler.node_changed(name, node);
        }
        for name in &keys.namespaces {
            let namespace = self.namespaces.get(&ObjectKey::new("", name.as_str()));
            let labels = namespace.map(|namespace| namespace.metadata.labels.clone().unwrap_or_default());
            self.scheduler.namespace_changed(name, labels);
        }
        for key in &keys.budgets {
            let budget = self.budgets.get(key).as_deref().and_then(budget_of);
            self.scheduler.budget_changed(key, budget);
        }
        for key in &keys.services {
            let service = self.services.get(key);
            let selector = service.as_ref().and_then(|service| service.spec.as_ref()?.selector.as_ref());
            self.scheduler.service_changed(key, selector);
        }
        self.storage.apply_changes(&keys.storage, self.scheduler.volumes_mut());
        self.dra.apply_changes(&keys.dra, self.scheduler.dra_mut());

        let now = Instant::now();
        for (done, key) in keys.pods.iter().enumerate() {
            self.apply_pod(key, now);
            if (done + 1).is_multiple_of(PODS_PER_YIELD) {
                tokio::task::yield_now().await;
            }
        }
    }

    fn apply_pod(&mut self, key: &ObjectKey, now: Instant) {
        let pod = self.pods.get(key);
        match (self.quarantine.check(key, pod.as_deref(), now), pod) {
            (Verdict::Admit, Some(pod)) => {
                blame("cache", &pod, || self.scheduler.pod_changed(key, Some(pod.clone()), now));
            }
            (Verdict::WithholdAndReport, Some(pod)) => {
                self.scheduler.pod_changed(key, None, now);
                self.report_panic(pod);
            }
            _ => self.scheduler.pod_changed(key, None, now),
        }

        for pod in self.scheduler.take_unreadable() {
            tracing::error!(pod = %key, "the scheduler panicked over a pod; continuing without it");
            self.quarantine.add(Culprit::of(&pod), now);
            self.dirty.mark_pod(key.clone());
        }
    }
}

fn budget_of(budget: &PodDisruptionBudget) -> Option<Budget> {
    let status = budget.status.as_ref();
    let disrupted = status.and_then(|status| status.disrupted_pods.clone()).unwrap_or_default();
    Some(Budget {
        selector: labels::compile(budget.spec.as_ref()?.selector.as_ref()).ok()?,
        allowed: status.and_then(|status| status.disruptions_allowed).unwrap_or(0),
        disrupted_pods: disrupted.into_keys().collect(),
    })
}
