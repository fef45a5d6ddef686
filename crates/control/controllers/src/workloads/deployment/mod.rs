//! The Deployment controller: keeps a ReplicaSet per version of the pod template, and scales the new one up and the old
//! ones down.
//!
//! Reads Deployments, ReplicaSets, and pods (only to see that old ones have terminated). Creates, scales, annotates,
//! adopts, releases and deletes ReplicaSets, and writes Deployment status, revision and events. Triggered by
//! Deployments, their ReplicaSets, orphan ReplicaSets, terminating pods and the progress deadline.
//!
//! A rollback, as by `kubectl rollout undo`, writes an old template, whose ReplicaSet is then reused.

mod bounds;
mod plan;
mod revision;
mod rollback;
mod status;
mod template;
#[cfg(test)]
mod tests;
mod working_sets;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api_client::controller::Next;
use api_client::events::{EventType, Recorder, reference};
use api_client::informer::{Change, Informer};
use api_client::workqueue::WorkQueue;
use api_client::{Api, Context, ObjectKey};
use api_machinery::clock::Clock;
use api_machinery::selector::SelectorError;
use k8s_openapi::api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet};
use kube::api::{DeleteParams, Preconditions};
use pod_rules::labels;
use pod_rules::partial::PartialPod;
use serde_json::json;
use small_code::CollectBTree;

use crate::Informers;
use crate::framework::api_errors;
use crate::framework::batching::{Batching, MAX_STATUS_DELAY};
use crate::framework::controller_ref::{self, AdoptionError};
use crate::framework::expectations::{AWAIT_CACHE, Expectations, encode_body};
use crate::framework::indices::{ByOwner, Selector};
use crate::framework::wiring::{self, Cache, Workers};
use bounds::Bounds;
use plan::Plan;

pub(crate) use template::{are_equivalent as same_template, hash as template_hash, legacy_hash};

const WORKERS: usize = 4;

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error(transparent)]
    Adopt(#[from] AdoptionError),
    #[error("spec.selector: {0}")]
    Selector(#[from] SelectorError),
}

/// The result of creating the new ReplicaSet.
enum CreateOutcome {
    /// It was created.
    Created,
    /// It already exists, perhaps from an earlier reconcile, but is not in the cache yet.
    AlreadyExists,
    /// Another object already has the name.
    NameCollision,
    /// The namespace is terminating.
    NamespaceTerminating,
}

struct Controller {
    client: kube::Client,
    clock: Clock,
    deployments: Informer<Deployment>,
    sets: Informer<ReplicaSet>,
    sets_by_owner: ByOwner<ReplicaSet>,
    pods_by_owner: ByOwner<PartialPod>,
    set_writes: Expectations,
    deployment_writes: Expectations,
    statuses: Batching,
    events: Recorder,
}

/// Starts the controller.
pub fn start(context: &Context, informers: &Informers) {
    let queue = WorkQueue::new();
    register_handlers(&queue, informers);

    let controller = Arc::new(Controller {
        client: context.client.clone(),
        clock: context.clock.clone(),
        deployments: informers.deployments.clone(),
        sets: informers.replica_sets.clone(),
        sets_by_owner: informers.replica_sets_by_owner.clone(),
        pods_by_owner: informers.pods_by_owner.clone(),
        set_writes: Expectations::default(),
        deployment_writes: Expectations::default(),
        statuses: Batching::new(MAX_STATUS_DELAY),
        events: Recorder::new(context, "deployment-controller", None),
    });

    let caches: [&dyn Cache; 3] = [&informers.deployments, &informers.replica_sets, &informers.pods];
    let workers = Workers { name: "deployment", queue, count: WORKERS };
    wiring::run(context, workers, &caches, controller, wiring::call!(reconcile));
}

fn register_handlers(queue: &WorkQueue<ObjectKey>, informers: &Informers) {
    let deployments = &informers.deployments;
    let sets = &informers.replica_sets;
    wiring::enqueue_on_change(queue, deployments);
    wiring::enqueue_owners(queue, deployments, sets, |deployment| {
        Some(Selector::Full(&deployment.spec.selector))
    });

    let keys = queue.clone();
    let sets = sets.clone();
    let deployments = deployments.clone();
    informers.pods.on_change(move |change: Change<'_, PartialPod>| {
        let is_terminal = |pod: &Arc<PartialPod>| pod_rules::status::is_terminal(pod);
        if change.new.is_some_and(|pod| !is_terminal(pod)) || change.old.is_none_or(is_terminal) {
            return;
        }

        let pod = change.latest();
        let Some(set) =
            controller_ref::controller_of(&pod.metadata).filter(|owner| owner.kind == "ReplicaSet")
        else {
            return;
        };
        let key = ObjectKey::new(pod.metadata.namespace.clone().unwrap_or_default(), set.name.clone());
        // Only the `Recreate` strategy waits for pods.
        if let Some(owner) = sets.get(&key).and_then(|set| deployment_key(&set))
            && deployments.get(&owner).is_some_and(|deployment| !Bounds::of(&deployment).rolling)
        {
            keys.add(owner);
        }
    });
}

fn deployment_key(set: &ReplicaSet) -> Option<ObjectKey> {
    let owner = controller_ref::controller_of(&set.metadata).filter(|owner| owner.kind == "Deployment")?;
    Some(ObjectKey::new(set.metadata.namespace.clone().unwrap_or_default(), owner.name.clone()))
}

impl Controller {
    /// Corresponds to upstream's `syncDeployment`.
    async fn reconcile(&self, key: &ObjectKey) -> Result<Next, Error> {
        let Some(deployment) = self.deployments.get(key) else {
            self.set_writes.forget(key);
            self.deployment_writes.forget(key);
            self.statuses.forget(key);
            return Ok(Next::Done);
        };

        let selector = labels::compile(Some(&deployment.spec.selector))?;
        if selector.is_empty() {
            let note = "This deployment is selecting all pods. A non-empty selector is required.";
            self.events.event(&reference(&*deployment), EventType::Warning, "SelectingAll", note);
            return Ok(Next::Done);
        }

        let owners = self.deployments_api(key);
        let api = self.sets_api(key);
        let uid = deployment.metadata.uid.as_deref().unwrap_or_default();
        self.set_writes.resolve_unknown_writes(key, &api, &selector.to_string(), uid).await?;

        // The revision is read before the sets, so that they are at least as new as it claims.
        let cache_revision = self.sets.revision();
        let sets = self.sets_by_owner.claimable(&deployment.metadata, &selector);
        let is_alive = |uid: &str| {
            let has_uid = |set: &Arc<ReplicaSet>| set.metadata.uid.as_deref() == Some(uid);
            sets.iter().any(|set| has_uid(set) && set.metadata.deletion_timestamp.is_none())
        };
        let fresh = self.set_writes.are_satisfied(key, cache_revision, is_alive)
            && self.deployment_writes.are_writes_observed(key, self.deployments.revision());
        if !fresh {
            return Ok(AWAIT_CACHE);
        }

        let groups = controller_ref::group_by_ownership(&deployment.metadata, &selector, &sets);
        let wrote = |set: &ReplicaSet| self.set_writes.expect_write(key, set);
        let sets = controller_ref::adopt_and_release(&owners, &*deployment, &api, groups, wrote).await?;

        if let Some(rollback) = rollback::requested(&deployment, &sets) {
            self.deployment_writes.expect_written(key, &owners.put(&key.name, &rollback.deployment).await?);
            self.events.event(
                &reference(&*deployment),
                rollback.event_type,
                rollback.reason,
                rollback.message,
            );
            return Ok(Next::Done);
        }

        let with_pods = self.with_pods(&deployment, &sets);
        let plan = plan::plan(&deployment, &sets, &with_pods, self.clock.now());
        self.apply_plan(key, &deployment, plan).await
    }

    fn deployments_api(&self, key: &ObjectKey) -> Api<Deployment> {
        Api::namespaced(self.client.clone(), &key.namespace)
    }

    fn sets_api(&self, key: &ObjectKey) -> Api<ReplicaSet> {
        Api::namespaced(self.client.clone(), &key.namespace)
    }

    /// The UIDs of ReplicaSets with non-terminal pods. Only the `Recreate` strategy needs them.
    fn with_pods(&self, deployment: &Deployment, sets: &[Arc<ReplicaSet>]) -> BTreeSet<String> {
        if Bounds::of(deployment).rolling {
            return BTreeSet::new();
        }

        let namespace = deployment.metadata.namespace.as_deref().unwrap_or_default();
        let uids = sets.iter().filter_map(|set| set.metadata.uid.clone());
        let runs = |pod: &Arc<PartialPod>| !pod_rules::status::is_terminal(pod);
        uids.filter(|uid| self.pods_by_owner.controlled_by(namespace, uid).iter().any(runs)).collect_btree()
    }

    async fn apply_plan(&self, key: &ObjectKey, deployment: &Deployment, plan: Plan) -> Result<Next, Error> {
        if let Some(set) = &plan.create {
            match self.create_replica_set(key, deployment, set).await? {
                CreateOutcome::Created => {}
                CreateOutcome::AlreadyExists => return Ok(AWAIT_CACHE),
                CreateOutcome::NamespaceTerminating => return Ok(Next::Done),
                CreateOutcome::NameCollision => {
                    self.write_status(key, deployment, plan::status_after_collision(deployment)).await?;
                    return Ok(Next::Done);
                }
            }
        }

        for update in &plan.updates {
            self.update_replica_set(key, deployment, &update.set, update.previous_replicas).await?;
        }
        for set in &plan.delete {
            self.delete_replica_set(key, set).await?;
        }

        let next = self.sync_status(key, deployment, plan.status, plan.revision).await?;
        let Some(deadline) = plan.requeue_at else { return Ok(next) };
        let wait = Duration::try_from(deadline.duration_since(self.clock.now())).unwrap_or_default();
        Ok(Next::After(wait).or_sooner(next))
    }

    async fn create_replica_set(
        &self,
        key: &ObjectKey,
        deployment: &Deployment,
        set: &ReplicaSet,
    ) -> Result<CreateOutcome, Error> {
        let api = self.sets_api(key);
        let error = match self.set_writes.create_encoded(key, &api, encode_body(set)).await {
            Ok(_) => {
                self.record_scaling(deployment, set, 0);
                return Ok(CreateOutcome::Created);
            }
            Err(error) => error,
        };

        if api_errors::is_namespace_terminating(&error) {
            return Ok(CreateOutcome::NamespaceTerminating);
        }

        // The name comes from the template's hash, so either the cache is behind or two templates collide. Upstream's
        // `getNewReplicaSet` also tells them apart by owner and template.
        if api_errors::is_already_exists(&error) {
            let name = set.metadata.name.as_deref().unwrap_or_default();
            let uid = deployment.metadata.uid.as_deref().unwrap_or_default();
            let Some(live) = api.get_opt(name).await? else { return Err(error.into()) };
            let template = live.spec.template.as_ref();
            let ours = controller_ref::is_controlled_by(&live.metadata, uid)
                && template
                    .is_some_and(|template| template::are_equivalent(template, &deployment.spec.template));
            if ours {
                self.set_writes.expect_write(key, &live);
                return Ok(CreateOutcome::AlreadyExists);
            }
            return Ok(CreateOutcome::NameCollision);
        }

        let cause = api_errors::message(&error);
        let involved_object = reference(deployment);
        self.events.event(
            &involved_object,
            EventType::Warning,
            status::SET_NOT_CREATED,
            plan::create_failure_message(set, &cause),
        );

        let status = plan::status_after_create_failure(deployment, set, &cause, self.clock.now());
        self.write_status(key, deployment, status).await?;
        Err(error.into())
    }

    async fn update_replica_set(
        &self,
        key: &ObjectKey,
        deployment: &Deployment,
        set: &ReplicaSet,
        before: i32,
    ) -> Result<(), Error> {
        let name = set.metadata.name.as_deref().unwrap_or_default();
        let patch = json!({
            "metadata": {"resourceVersion": set.metadata.resource_version, "annotations": set.metadata.annotations},
            "spec": {"replicas": set.spec.replicas, "minReadySeconds": set.spec.min_ready_seconds},
        });
        self.set_writes.expect_written(key, &self.sets_api(key).merge(name, patch).await?);

        self.record_scaling(deployment, set, before);
        Ok(())
    }

    fn record_scaling(&self, deployment: &Deployment, set: &ReplicaSet, before: i32) {
        let name = set.metadata.name.as_deref().unwrap_or_default();
        let now = working_sets::spec_replicas(set);
        if now != before {
            let direction = if now > before { "up" } else { "down" };
            let note = format!("Scaled {direction} replica set {name} from {before} to {now}");
            self.events.event(&reference(deployment), EventType::Normal, "ScalingReplicaSet", note);
        }
    }

    async fn delete_replica_set(&self, key: &ObjectKey, set: &ReplicaSet) -> Result<(), Error> {
        // Only if it is unchanged since it was found unused.
        let preconditions =
            Preconditions { uid: None, resource_version: set.metadata.resource_version.clone() };
        let parameters = DeleteParams::background().preconditions(preconditions);
        Ok(self.set_writes.delete(key, &self.sets_api(key), set, parameters).await?)
    }

    async fn write_status(
        &self,
        key: &ObjectKey,
        deployment: &Deployment,
        status: DeploymentStatus,
    ) -> Result<(), Error> {
        if !plan::status_differs(deployment.status.as_ref(), &status) {
            return Ok(());
        }

        let changed = Deployment { status: Some(status), ..deployment.clone() };
        self.deployment_writes.write_status(key, &self.deployments_api(key), &changed).await?;
        Ok(())
    }

    /// Writes the planned status and revision, or returns when they are due.
    async fn sync_status(
        &self,
        key: &ObjectKey,
        deployment: &Deployment,
        status: DeploymentStatus,
        revision: Option<i64>,
    ) -> Result<Next, Error> {
        if revision.is_none() && !plan::status_differs(deployment.status.as_ref(), &status) {
            self.statuses.forget(key);
            return Ok(Next::Done);
        }

        let is_urgent = revision.is_some() || plan::is_urgent(deployment, &status);
        if let Some(wait) = self.statuses.remaining_delay(key, is_urgent) {
            return Ok(Next::After(wait));
        }

        let mut changed = Deployment { status: Some(status), ..deployment.clone() };
        // Through the main resource, a changed annotation would advance the generation.
        if let Some(revision) = revision {
            let annotations = changed.metadata.annotations.get_or_insert_default();
            annotations.insert(revision::REVISION.to_owned(), revision.to_string());
        }

        self.deployment_writes.write_status(key, &self.deployments_api(key), &changed).await?;
        Ok(Next::Done)
    }
}
