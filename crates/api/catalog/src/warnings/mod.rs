//! Warnings about objects that are valid but probably wrong or deprecated, with upstream's texts and conditions.
//!
//! This file says which kind has which warnings.

mod cluster;
mod collector;
mod extensions;
mod ip;
mod mount_paths;
mod networking;
mod node_labels;
mod pod;
mod storage;
mod tls;
mod webhooks;
mod workloads;

use api_machinery::resource::{Resource, WarningRules};

pub(crate) const CUSTOM_RESOURCE: WarningRules = WarningRules::about(extensions::custom_resource);
const INGRESS: WarningRules =
    WarningRules { status: networking::load_balancer_status, ..WarningRules::about(networking::ingress) };
const JOB: WarningRules = WarningRules {
    default_propagation: Some(workloads::JOB_ORPHANS_PODS),
    ..WarningRules::about(workloads::job)
};
const POD: WarningRules =
    WarningRules { status: networking::pod_status, ..WarningRules::about(workloads::pod) };
const SERVICE: WarningRules =
    WarningRules { status: networking::load_balancer_status, ..WarningRules::about(networking::service) };

/// Sets the warning rules of a built-in resource.
pub(crate) fn install(resource: &mut Resource) {
    resource.rules.warnings = match &*resource.kind {
        "CSIDriver" => &const { WarningRules::about(storage::driver) },
        "CSIStorageCapacity" => &const { WarningRules::about(storage::capacity) },
        "CronJob" => &const { WarningRules::about(workloads::cron_job) },
        "CustomResourceDefinition" => &const { WarningRules::about(extensions::crd) },
        "DaemonSet" => &const { WarningRules::about(workloads::daemon_set) },
        "Deployment" | "ReplicaSet" => &const { WarningRules::about(workloads::replica_set) },
        "EndpointSlice" => &const { WarningRules::about(networking::endpoint_slice) },
        "Endpoints" => &const { WarningRules::about(networking::endpoints) },
        "Ingress" => &INGRESS,
        "Job" => &JOB,
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
            &const { WarningRules::about(webhooks::configuration) }
        }
        "NetworkPolicy" => &const { WarningRules::about(networking::network_policy) },
        "Node" => &const { WarningRules::about(cluster::node) },
        "PersistentVolume" => &const { WarningRules::about(storage::volume) },
        "PersistentVolumeClaim" => &const { WarningRules::about(storage::pvc) },
        "Pod" => &POD,
        "PodTemplate" => &const { WarningRules::about(workloads::pod_template) },
        "ReplicationController" => &const { WarningRules::about(workloads::replication_controller) },
        "ResourceQuota" => &const { WarningRules::about(cluster::quota) },
        "ResourceSlice" => &const { WarningRules::about(cluster::resource_slice) },
        "RuntimeClass" => &const { WarningRules::about(cluster::runtime_class) },
        "Secret" => &const { WarningRules::about(tls::secret) },
        "Service" => &SERVICE,
        "ServiceAccount" => &const { WarningRules::about(cluster::service_account) },
        "StatefulSet" => &const { WarningRules::about(workloads::stateful_set) },
        "StorageClass" => &const { WarningRules::about(storage::class) },
        _ => return,
    };
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{cluster, storage};

    #[test]
    fn a_new_quota_with_more_requests_than_limits_gets_a_warning() {
        let quota = json!({"spec": {"hard": {"cpu": "2", "limits.cpu": "1", "requests.memory": "1Gi", "limits.memory": "1Gi"}}});
        assert_eq!(
            cluster::quota(&quota, None),
            ["ResourceQuota cpu (2) should be less than limits.cpu (1)"]
        );
        assert!(cluster::quota(&quota, Some(&quota)).is_empty());
    }

    #[test]
    fn a_driver_in_capitals_gets_a_warning() {
        for (driver, count) in [("GPU.example.com", 1), ("gpu.example.com", 0)] {
            assert_eq!(cluster::resource_slice(&json!({"spec": {"driver": driver}}), None).len(), count);
        }
    }

    #[test]
    fn new_token_requests_get_a_warning_unless_their_place_is_chosen() {
        let mut driver = json!({"spec": {"tokenRequests": [{"audience": "vault"}]}});
        assert_eq!(storage::driver(&driver, None).len(), 1);
        assert!(storage::driver(&driver, Some(&driver)).is_empty());

        driver["spec"]["serviceAccountTokenInSecrets"] = false.into();
        assert!(storage::driver(&driver, None).is_empty());
    }
}
