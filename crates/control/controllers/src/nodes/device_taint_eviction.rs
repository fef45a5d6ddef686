//! Evicts pods whose allocated devices have a `NoExecute` taint, from a ResourceSlice or from a DeviceTaintRule.
//!
//! Reads pods, ResourceClaims, ResourceSlices and DeviceTaintRules. Deletes pods and writes the status of rules. It only runs if the
//! API server serves DeviceTaintRules: older versions of Kubernetes have neither device taints nor this controller's role.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Index, Informer, Selection};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey, discovery};
use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use pod_rules::partial::PartialPod;
use pod_rules::taints::NO_EXECUTE;
use pod_rules::{device_taints, resource_claims, status};
use serde_json::json;
use small_code::{CollectBTree, SpawnBoxed};

use crate::Informers;
use crate::framework::finalizers;
use crate::framework::wiring::{self, Cache, Workers};

const WORKERS: usize = 4;
const EVICTION_IN_PROGRESS: &str = "EvictionInProgress";
/// How often the status of a rule is updated while it has pods to evict.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

struct Controller {
    context: Context,
    pods: Informer<PartialPod>,
    claims: Informer<ResourceClaim>,
    slices_by_pool: Index<ResourceSlice>,
    rules: Informer<DeviceTaintRule>,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let own = context.clone();
    let pods = informers.pods.clone();
    let claims = informers.resource_claims.clone();
    context.tasks.spawn_boxed(context.shutdown.clone().run_until_cancelled_owned(async move {
        if discovery::is_served(&own.client, "resource.k8s.io/v1", "devicetaintrules").await {
            run(&own, pods, claims);
        }
    }));
}

fn run(context: &Context, pods: Informer<PartialPod>, claims: Informer<ResourceClaim>) {
    let tasks = &context.tasks;
    let shutdown = &context.shutdown;
    let client = &context.client;
    let slices: Informer<ResourceSlice> =
        Informer::start(tasks, shutdown.clone(), Api::all(client.clone()), Selection::default());
    let rules: Informer<DeviceTaintRule> =
        Informer::start(tasks, shutdown.clone(), Api::all(client.clone()), Selection::default());

    let claim_queue = WorkQueue::new();
    let rule_queue = WorkQueue::new();
    wiring::enqueue_on_change(&claim_queue, &claims);
    wiring::enqueue_on_change(&rule_queue, &rules);

    let queue = claim_queue.clone();
    pods.on_change(move |change: Change<'_, PartialPod>| {
        let pod = change.latest();
        for name in resource_claims::names(pod) {
            queue.add(ObjectKey::new(ObjectKey::of(&**pod).namespace, name));
        }
    });

    let queue = claim_queue.clone();
    let by_pool = claims.index(|claim| {
        let pools = allocation_results(claim).iter().map(|result| pool_key(&result.driver, &result.pool));
        pools.collect_btree::<BTreeSet<_>>().into_iter().collect()
    });
    slices.on_change(move |change: Change<'_, ResourceSlice>| {
        let spec = &change.latest().spec;
        for claim in &by_pool.get(&pool_key(&spec.driver, &spec.pool.name)) {
            queue.add(ObjectKey::of(&**claim));
        }
    });

    let queue = claim_queue.clone();
    let all = claims.clone();
    rules.on_change(move |change: Change<'_, DeviceTaintRule>| {
        if change.new.is_some_and(|new| change.old.is_none_or(|old| old.spec != new.spec)) {
            for claim in &all.list() {
                queue.add(ObjectKey::of(&**claim));
            }
        }
    });

    let controller = Arc::new(Controller {
        context: context.clone(),
        pods,
        claims,
        slices_by_pool: slices.index(|slice| vec![pool_key(&slice.spec.driver, &slice.spec.pool.name)]),
        rules,
        events: Recorder::new(context, "device-taint-eviction", None),
    });

    let caches: [&dyn Cache; 4] = [&controller.pods, &controller.claims, &slices, &controller.rules];
    let workers = Workers { name: "device-taint-eviction", queue: claim_queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller.clone(), wiring::call!(sync_claim));
    let workers = Workers { name: "device-taint-rule", queue: rule_queue, count: 1 };
    wiring::run(context, workers, &caches, controller.clone(), wiring::call!(sync_rule));
}

fn pool_key(driver: &str, pool: &str) -> String {
    format!("{driver}/{pool}")
}

fn allocation_results(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    resource_claims::allocation(claim).map(resource_claims::results).unwrap_or_default()
}

fn rule_selects(rule: &DeviceTaintRule, result: &DeviceRequestAllocationResult) -> bool {
    device_taints::selects(rule, &result.driver, &result.pool, &result.device)
}

fn eviction_time(taint: &DeviceTaint, result: &DeviceRequestAllocationResult) -> Option<Timestamp> {
    device_taints::eviction_time(taint, result.tolerations.as_deref().unwrap_or_default())
}

impl Controller {
    /// The scheduled pods that use a claim and are not terminating.
    fn pods_using(&self, claim: &ResourceClaim) -> Vec<Arc<PartialPod>> {
        let namespace = ObjectKey::of(claim).namespace;
        let mut pods = Vec::new();
        for consumer in resource_claims::consumers(claim) {
            if let Some(pod) = self.pods.get(&ObjectKey::new(&namespace, &consumer.name))
                && pod.metadata.uid.as_ref() == Some(&consumer.uid)
                && status::is_active(&pod)
                && !status::node_name(&pod).is_empty()
            {
                pods.push(pod);
            }
        }
        pods
    }

    /// When the first of a device's taints evicts.
    fn eviction_deadline(
        &self,
        result: &DeviceRequestAllocationResult,
        rules: &[Arc<DeviceTaintRule>],
    ) -> Option<Timestamp> {
        let slices = self.slices_by_pool.get(&pool_key(&result.driver, &result.pool));
        let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
        let current = slices.iter().filter(|slice| Some(slice.spec.pool.generation) == newest);
        let devices = current.flat_map(|slice| slice.spec.devices.iter().flatten());

        let slice_taints = devices
            .filter(|device| device.name == result.device)
            .flat_map(|device| device.taints.iter().flatten());
        let rule_taints = rules.iter().filter(|rule| rule_selects(rule, result)).map(|rule| &rule.spec.taint);
        slice_taints.chain(rule_taints).filter_map(|taint| eviction_time(taint, result)).min()
    }

    async fn sync_claim(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(claim) = self.claims.get(key) else { return Ok(Next::Done) };
        let rules = self.rules.list();
        let deadline = allocation_results(&claim)
            .iter()
            .filter_map(|result| self.eviction_deadline(result, &rules))
            .min();
        let Some(deadline) = deadline else { return Ok(Next::Done) };

        let now = self.context.clock.now();
        if deadline > now {
            let wait = deadline.duration_since(now).unsigned_abs();
            return Ok(Next::After(wait.min(Duration::from_secs(3600))));
        }

        // A pod whose deletion is refused must not keep the others on the device.
        let mut result = Ok(Next::Done);
        for pod in self.pods_using(&claim) {
            result = finalizers::next_after_write(self.evict(&pod, now).await).and(result);
        }
        result
    }

    async fn evict(&self, pod: &PartialPod, now: Timestamp) -> kube::Result<()> {
        let key = ObjectKey::of(pod);
        let api: Api<PartialPod> = Api::namespaced(self.context.client.clone(), &key.namespace);
        let body = json!({"metadata": {"uid": pod.metadata.uid}, "status": {"conditions": [{
            "type": "DisruptionTarget", "status": "True", "reason": "DeletionByDeviceTaintManager",
            "message": "Device Taint manager: deleting due to NoExecute taint", "lastTransitionTime": Time(now),
            "observedGeneration": pod.metadata.generation,
        }]}});
        api.patch_status(&key.name, &PatchParams::default(), &Patch::Strategic(body)).await?;

        let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
        api.delete(&key.name, &DeleteParams::default().preconditions(preconditions)).await?;

        self.events.event(
            &reference(pod),
            EventType::Normal,
            "DeviceTaintManagerEviction",
            "Marking for deletion",
        );
        Ok(())
    }

    /// How many pods a rule evicts, or would evict with the effect `NoExecute`.
    fn count_affected_pods(&self, rule: &DeviceTaintRule) -> usize {
        let taint = DeviceTaint { effect: NO_EXECUTE.to_owned(), ..rule.spec.taint.clone() };
        let mut pods = BTreeSet::new();
        for claim in self.claims.list() {
            let mut results = allocation_results(&claim).iter();
            if results.any(|result| rule_selects(rule, result) && eviction_time(&taint, result).is_some()) {
                pods.extend(self.pods_using(&claim).iter().map(|pod| ObjectKey::of(&**pod)));
            }
        }
        pods.len()
    }

    /// Sets the rule's `EvictionInProgress` condition. A rule that does not evict reports once what it would evict.
    async fn sync_rule(&self, key: &ObjectKey) -> kube::Result<Next> {
        let Some(rule) = self.rules.get(key) else { return Ok(Next::Done) };
        let mut conditions =
            rule.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
        let old = conditions.extract_if(.., |condition| condition.type_ == EVICTION_IN_PROGRESS).next();
        let evicts = rule.spec.taint.effect == NO_EXECUTE;
        if !evicts && old.as_ref().is_some_and(|old| old.observed_generation == rule.metadata.generation) {
            return Ok(Next::Done);
        }

        let pods = self.count_affected_pods(&rule);
        let (status, reason, message) = match (evicts, pods) {
            (false, _) => {
                ("False", "NoEffect", format!("With the effect NoExecute, {pods} pod(s) would be evicted."))
            }
            (true, 0) => ("False", "Completed", "No pod needs to be evicted.".to_owned()),
            (true, _) => ("True", "PodsPendingEviction", format!("{pods} pod(s) need to be evicted.")),
        };

        let since =
            old.as_ref().filter(|old| old.status == status).map(|old| old.last_transition_time.clone());
        let new = Condition {
            type_: EVICTION_IN_PROGRESS.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message,
            observed_generation: rule.metadata.generation,
            last_transition_time: since.unwrap_or_else(|| Time(self.context.clock.now())),
        };

        if old.as_ref() != Some(&new) {
            conditions.push(new);
            let mut rule = DeviceTaintRule::clone(&rule);
            rule.status.get_or_insert_default().conditions = Some(conditions);
            let api: Api<DeviceTaintRule> = Api::all(self.context.client.clone());
            finalizers::next_after_write(api.replace_status(&key.name, &PostParams::default(), &rule).await)?;
        }

        // A pod with a temporary toleration can be scheduled to a tainted device at any time.
        Ok(if evicts { Next::After(STATUS_INTERVAL) } else { Next::Done })
    }
}
