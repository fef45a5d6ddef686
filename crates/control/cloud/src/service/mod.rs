//! The service controller: maintains a cloud load balancer for each Service of type LoadBalancer, and its
//! `status.loadBalancer`.
//!
//! It runs when a Service or the set of eligible nodes changes. The finalizer is added before the first provider call
//! and removed after the load balancer is deleted, so nothing leaks. Services with a `loadBalancerClass` are ignored.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_client::Api;
use api_client::controller::{self, Next};
use api_client::events::{EventType, Recorder, reference};
use api_client::freshness::Freshness;
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Context, ObjectKey};
use k8s_openapi::api::core::v1::{Node, Service};
use offload::Mutex;
use serde_json::Value;

use crate::config::Config;
use crate::informers::Informers;
use crate::provider::{LoadBalancerSpec, LoadBalancers, Provider, ProviderError, ProviderResult};
use crate::reconcile::{
    PatchTarget, ProviderBackoff, ReconcileError, is_not_found, merge_patch, start_when_synced,
};
use plan::Step;

const WORKERS: usize = 4;
/// The most events about unsupported settings in one sync.
const MAX_WARNINGS: usize = 20;

struct Controller {
    client: kube::Client,
    services: Informer<Service>,
    nodes: Informer<Node>,
    provider: Arc<dyn Provider>,
    /// The last spec that was applied successfully. Only a cache: without it, the spec is applied again.
    applied: Mutex<BTreeMap<ObjectKey, LoadBalancerSpec>>,
    written: Freshness<ObjectKey>,
    retries: ProviderBackoff,
    events: Recorder,
}

/// Whether a load balancer has been begun for this Service.
pub(crate) fn may_have_load_balancer(service: &Service) -> bool {
    service.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == plan::FINALIZER)
}

pub(crate) fn start(context: &Context, informers: &Informers, config: &Config) {
    let queue: WorkQueue<ObjectKey> = WorkQueue::new();
    queue.report_as(instrumentation::Component::CloudControllerManager, "service");
    register_handlers(&queue, informers);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        services: informers.services.clone(),
        nodes: informers.nodes.clone(),
        provider: config.provider.clone(),
        applied: Mutex::default(),
        written: Freshness::default(),
        retries: ProviderBackoff::new(config.retry_delay),
        events: Recorder::new(context, "service-controller", None),
    });

    let waiting = controller.clone();
    let synced = async move {
        waiting.services.synced().await;
        waiting.nodes.synced().await;
    };
    let tasks = context.tasks.clone();
    let shutdown = context.shutdown.clone();
    start_when_synced(context, synced, move || {
        controller.restore_addresses();
        controller::run(&tasks, shutdown, "service", queue, WORKERS, move |key: ObjectKey| {
            let controller = controller.clone();
            async move {
                let result = controller.reconcile(&key).await;
                controller.retries.next_step(&key.to_string(), result)
            }
        });
    });
}

fn register_handlers(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    let keys = queue.clone();
    let services = informers.services.clone();
    informers.services.on_change(move |change: Change<'_, Service>| {
        // An address was released, and another Service may be waiting for one.
        let has_address = |service: &Arc<Service>| plan::assigned_addresses(service).is_some();
        if change.old.is_some_and(has_address) && !change.new.is_some_and(has_address) {
            for service in services.list() {
                if plan::wants_load_balancer(&service) && !has_address(&service) {
                    keys.add(ObjectKey::of(&*service));
                }
            }
        }

        if [change.old, change.new].into_iter().flatten().any(|service| plan::needs_reconcile(service)) {
            keys.add(ObjectKey::of(&**change.latest()));
        }
    });

    let keys = queue.clone();
    let services = informers.services.clone();
    informers.nodes.on_change(move |change: Change<'_, Node>| {
        let is_target_changed = change.old.and_then(plan::as_target) != change.new.and_then(plan::as_target);
        let relabelled =
            change.old.zip(change.new).filter(|(old, new)| old.metadata.labels != new.metadata.labels);
        if !is_target_changed && relabelled.is_none() {
            return;
        }

        for service in services.list().iter().filter(|service| plan::wants_load_balancer(service)) {
            let is_selection_changed = relabelled.is_some_and(|(old, new)| {
                plan::has_target_labels(service, old) != plan::has_target_labels(service, new)
            });
            if is_target_changed || is_selection_changed {
                keys.add(ObjectKey::of(&**service));
            }
        }
    });
}

impl Controller {
    fn balancers(&self) -> ProviderResult<&dyn LoadBalancers> {
        let unsupported = || ProviderError::Permanent("the provider has no load balancers".to_owned());
        self.provider.load_balancers().ok_or_else(unsupported)
    }

    fn restore_addresses(&self) {
        let Some(balancers) = self.provider.load_balancers() else { return };
        let services = self.services.list();
        let held: Vec<_> = services.iter().filter_map(|service| plan::assigned_addresses(service)).collect();
        balancers.restore(&held);
    }

    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, ReconcileError> {
        if !self.written.has_caught_up(key, self.services.revision()) {
            return Ok(Next::Done);
        }

        let service = self.services.get(key);
        let mut applied = self.applied.lock().get(key).cloned();
        // The finalizer was removed or the Service recreated: delete the old load balancer first.
        if let Some(old) = &applied
            && service.as_ref().is_none_or(|current| plan::service_id(current) != old.service)
        {
            self.balancers()?.delete(&old.service).await?;
            self.applied.lock().remove(key);
            applied = None;
        }

        let Some(service) = service else {
            self.written.forget(key);
            return Ok(Next::Done);
        };
        match plan::plan(&service, &self.nodes.list(), applied.as_ref())? {
            Step::Nothing => {}
            Step::Delete => self.delete_load_balancer(key, &service).await?,
            Step::Ensure(spec) => self.ensure_load_balancer(key, &service, spec).await?,
            Step::Update(spec) => self.update_load_balancer(key, &service, spec).await?,
        }
        Ok(Next::Done)
    }

    fn record_progress(&self, service: &Service, reason: &str, note: &str) {
        self.events.event(&reference(service), EventType::Normal, reason, note.to_owned());
    }

    fn record_warning(&self, service: &Service, reason: &str, note: String) {
        self.events.event(&reference(service), EventType::Warning, reason, note);
    }

    fn warn_if_without_nodes(&self, service: &Service, spec: &LoadBalancerSpec) {
        if spec.nodes.is_empty() {
            let note = "There are no available nodes for LoadBalancer".to_owned();
            self.record_warning(service, "UnAvailableLoadBalancer", note);
        }
    }

    async fn delete_load_balancer(&self, key: &ObjectKey, service: &Service) -> Result<(), ReconcileError> {
        self.record_progress(service, "DeletingLoadBalancer", "Deleting load balancer");
        if let Err(error) = self.balancers()?.delete(&plan::service_id(service)).await {
            let note = format!("Error syncing load balancer: failed to delete load balancer: {error}");
            self.record_warning(service, "SyncLoadBalancerFailed", note);
            return Err(error.into());
        }
        self.applied.lock().remove(key);

        let mut current = service.clone();
        if let Some(status) = plan::status_change(service, &[]) {
            let Some(written) = self.patch_service(key, &status, PatchTarget::Status).await? else {
                return Ok(());
            };
            current = written;
        }
        if let Some(change) = plan::without_finalizer(&current) {
            self.patch_service(key, &change, PatchTarget::Object).await?;
        }

        self.record_progress(service, "DeletedLoadBalancer", "Deleted load balancer");
        Ok(())
    }

    async fn ensure_load_balancer(
        &self,
        key: &ObjectKey,
        service: &Service,
        spec: LoadBalancerSpec,
    ) -> Result<(), ReconcileError> {
        // The finalizer comes first, as in upstream's `syncLoadBalancerIfNeeded`, so that no load balancer outlives its Service.
        if let Some(change) = plan::with_finalizer(service) {
            // If the Service was deleted or replaced, skip the provider; that change requeues the key.
            if self.patch_service(key, &change, PatchTarget::Object).await?.is_none() {
                return Ok(());
            }
        }

        self.record_progress(service, "EnsuringLoadBalancer", "Ensuring load balancer");
        self.warn_if_without_nodes(service, &spec);
        for note in self.balancers()?.warnings(&spec).into_iter().take(MAX_WARNINGS) {
            self.record_warning(service, "UnsupportedLoadBalancerSetting", note);
        }

        let ingress = match self.balancers()?.ensure(&spec).await {
            Ok(ingress) => ingress,
            Err(error) => {
                // The load balancer's state is now unknown.
                self.applied.lock().remove(key);
                let note = format!("Error syncing load balancer: failed to ensure load balancer: {error}");
                self.record_warning(service, "SyncLoadBalancerFailed", note);
                return Err(error.into());
            }
        };

        if let Some(status) = plan::status_change(service, &ingress) {
            self.patch_service(key, &status, PatchTarget::Status).await?;
        }
        self.applied.lock().insert(key.clone(), spec);
        self.record_progress(service, "EnsuredLoadBalancer", "Ensured load balancer");
        Ok(())
    }

    async fn update_load_balancer(
        &self,
        key: &ObjectKey,
        service: &Service,
        spec: LoadBalancerSpec,
    ) -> Result<(), ReconcileError> {
        self.warn_if_without_nodes(service, &spec);
        if let Err(error) = self.balancers()?.update(&spec).await {
            self.applied.lock().remove(key);
            let names: Vec<&str> = spec.nodes.iter().map(|node| node.name.as_str()).collect();
            let note = format!("Error updating load balancer with new hosts [{}]: {error}", names.join(" "));
            self.record_warning(service, "UpdateLoadBalancerFailed", note);
            return Err(error.into());
        }

        self.applied.lock().insert(key.clone(), spec);
        self.record_progress(service, "UpdatedLoadBalancer", "Updated load balancer with new hosts");
        Ok(())
    }

    /// The Service as it is now; `None` if it is gone.
    async fn patch_service(
        &self,
        key: &ObjectKey,
        change: &Value,
        target: PatchTarget,
    ) -> Result<Option<Service>, ReconcileError> {
        let api: Api<Service> = Api::namespaced(self.client.clone(), &key.namespace);
        match merge_patch(&api, &key.name, change, target).await {
            Ok(service) => {
                self.written.record_write(key.clone(), service.metadata.resource_version.as_deref());
                Ok(Some(service))
            }
            Err(error) if is_not_found(&error) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}
