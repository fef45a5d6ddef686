//! Finds the controller whose `spec.replicas` says how many pods a PodDisruptionBudget should expect.

use std::time::Duration;

use api_client::ObjectKey;
use api_client::api::Object;
use api_client::informer::Informer;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::core::v1::ReplicationController;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use super::plan::{OwnerScale, SyncFailure};
use crate::Informers;
use crate::framework::scale::{self, ScaleError, ScaleTarget};
use crate::framework::{api_errors, controller_ref};

/// An aggregated API server that does not respond must not hold up the other budgets.
const SCALE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Owners {
    client: kube::Client,
    replica_sets: Informer<ReplicaSet>,
    replication_controllers: Informer<ReplicationController>,
    deployments: Informer<Deployment>,
    stateful_sets: Informer<StatefulSet>,
}

/// Custom kinds reuse names such as `StatefulSet`, so the group counts too.
fn is_apps_kind(owner: &OwnerReference, kind: &str) -> bool {
    owner.kind == kind && matches!(scale::group_of(&owner.api_version), "apps" | "extensions")
}

pub(super) fn is_deployment(owner: &OwnerReference) -> bool {
    is_apps_kind(owner, "Deployment")
}

fn cached_scale<K: Object>(
    cache: &Informer<K>,
    namespace: &str,
    owner: &OwnerReference,
    replicas: fn(&K) -> Option<i32>,
) -> Option<OwnerScale> {
    let object = cache.get(&ObjectKey::new(namespace, &owner.name))?;
    if object.meta().uid.as_ref() != Some(&owner.uid) {
        return None;
    }
    Some(OwnerScale::Known { uid: owner.uid.clone(), replicas: replicas(&object).unwrap_or(1) })
}

impl Owners {
    pub(super) fn new(client: &kube::Client, informers: &Informers) -> Self {
        Self {
            client: client.clone(),
            replica_sets: informers.replica_sets.clone(),
            replication_controllers: informers.replication_controllers.clone(),
            deployments: informers.deployments.clone(),
            stateful_sets: informers.stateful_sets.clone(),
        }
    }

    /// The scale of a pod's controller, if that is a built-in workload and in the cache.
    pub(super) fn scale_from_cache(&self, namespace: &str, owner: &OwnerReference) -> Option<OwnerScale> {
        if is_apps_kind(owner, "ReplicaSet") {
            // A Deployment's scale replaces those of its ReplicaSets (upstream's `getPodDeployment`). Under any other
            // controller, each ReplicaSet counts for itself.
            let own = cached_scale(&self.replica_sets, namespace, owner, |set| set.spec.replicas)?;
            return self.scale_of_owning_deployment(namespace, &owner.name).or(Some(own));
        }

        if is_apps_kind(owner, "StatefulSet") {
            return cached_scale(&self.stateful_sets, namespace, owner, |set| set.spec.replicas);
        }

        if owner.kind == "ReplicationController" && owner.api_version == "v1" {
            let controllers = &self.replication_controllers;
            return cached_scale(controllers, namespace, owner, |set| set.spec.as_ref()?.replicas);
        }
        None
    }

    fn scale_of_owning_deployment(&self, namespace: &str, replica_set: &str) -> Option<OwnerScale> {
        let set = self.replica_sets.get(&ObjectKey::new(namespace, replica_set))?;
        let owner = controller_ref::controller_of(&set.metadata)?;
        if !is_deployment(owner) {
            return None;
        }
        cached_scale(&self.deployments, namespace, owner, |deployment| deployment.spec.replicas)
    }

    /// The scale of any controller, from its `scale` subresource.
    pub(super) async fn read_scale(&self, namespace: &str, owner: &OwnerReference) -> OwnerScale {
        match tokio::time::timeout(SCALE_TIMEOUT, self.read_subresource(namespace, owner)).await {
            Ok(Ok(scale)) => scale,
            Ok(Err(error)) => OwnerScale::Unreadable(SyncFailure::Lookup(error.to_string())),
            Err(_) => OwnerScale::Unreadable(SyncFailure::Timeout {
                kind: owner.kind.clone(),
                name: owner.name.clone(),
            }),
        }
    }

    async fn read_subresource(
        &self,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<OwnerScale, ScaleError> {
        let found = scale::find_in_version(&self.client, &owner.api_version, &owner.kind).await?;
        if !found.has_scale {
            return Ok(OwnerScale::Unreadable(SyncFailure::NoScale(found.resource.qualified_name())));
        }

        let target = ScaleTarget::new(&self.client, &found.resource, namespace, &owner.name)?;
        let scale = match target.get().await {
            Err(error) if api_errors::is_not_found(&error) => return Ok(OwnerScale::Missing),
            scale => scale?,
        };
        if scale.metadata.uid.as_ref() != Some(&owner.uid) {
            return Ok(OwnerScale::Missing);
        }

        let replicas = scale.spec.and_then(|spec| spec.replicas).unwrap_or(0);
        Ok(OwnerScale::Known { uid: owner.uid.clone(), replicas })
    }
}
