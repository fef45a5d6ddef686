//! The part of the contract that runs the controllers: a refusal becomes an event that names its cause, loses nothing,
//! and is overcome by a later attempt.

use cloud::provider::NodeRef;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::Api;
use serde_json::json;

use super::resources::CLUSTER;
use super::{Refusal, TestCloud};
use crate::cluster::{Cluster, delete, make, unprotect, until};

const CAUSES: [(Refusal, &str, &str); 3] = [
    (Refusal::Credentials, "credentials", "invalid or expired credentials"),
    (Refusal::Permission, "permission", "permission denied"),
    (Refusal::Quota, "quota", "quota exceeded"),
];

pub(super) async fn refusals_become_events(cloud: &dyn TestCloud, node: &NodeRef) {
    let before = cloud.resources().await;
    let faults = cloud.faults();
    let provider = cloud.provider(CLUSTER).await;
    let class = json!({"metadata": {"name": "disk"}, "provisioner": provider.volumes().expect("volumes").provisioner()});
    let cluster = Cluster::start(provider).await;
    let claims: Api<PersistentVolumeClaim> = Api::namespaced(cluster.client.clone(), "default");
    let volumes: Api<PersistentVolume> = Api::all(cluster.client.clone());
    make(&Api::<StorageClass>::all(cluster.client.clone()), class).await;

    faults.refuse(Some(Refusal::Credentials));
    let taints = json!([{"key": "node.cloudprovider.kubernetes.io/uninitialized", "effect": "NoSchedule"}]);
    make(&cluster.nodes(), json!({"metadata": {"name": node.name}, "spec": {"taints": taints}})).await;
    cluster.reported(&node.name, "SyncNodeFailed", CAUSES[0].2).await;
    faults.refuse(None);
    cluster.reported(&node.name, "Synced", "").await;

    for (refusal, name, cause) in CAUSES {
        faults.refuse(Some(refusal));
        let service = json!({"type": "LoadBalancer", "ports": [{"port": 80}]});
        make(&cluster.services(), json!({"metadata": {"name": name}, "spec": service})).await;
        let claim = json!({
            "storageClassName": "disk", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Gi"}},
        });
        make(&claims, json!({"metadata": {"name": name}, "spec": claim})).await;
        cluster.reported(name, "SyncLoadBalancerFailed", cause).await;
        cluster.reported(name, "ProvisioningFailed", cause).await;
    }
    assert_eq!(cloud.resources().await, before);
    faults.refuse(None);
    for (_, name, _) in CAUSES {
        cluster.reported(name, "EnsuredLoadBalancer", "").await;
        cluster.reported(name, "ProvisioningSucceeded", "").await;
    }

    // Objects outlive a refused deletion, so their resources are not forgotten.
    faults.refuse(Some(Refusal::Permission));
    for (_, name, _) in CAUSES {
        let claim = claims.get(name).await.expect("the PVC");
        let volume = claim.spec.and_then(|spec| spec.volume_name).expect("bound");
        unprotect(&volumes, &volume).await;
        unprotect(&claims, name).await;
        delete(&claims, name).await;
        delete(&cluster.services(), name).await;
        cluster.reported(&volume, "VolumeFailedDelete", CAUSES[1].2).await;
        cluster
            .reported(name, "SyncLoadBalancerFailed", "failed to delete load balancer: permission denied")
            .await;
    }
    faults.refuse(None);
    until(&volumes, "deleted", <[_]>::is_empty).await;
    until(&cluster.services(), "deleted", |all| {
        all.iter().all(|one| one.metadata.deletion_timestamp.is_none())
    })
    .await;
    assert_eq!(cloud.resources().await, before);
    cluster.stop().await;
}
