//! [`PartialPod`]: the fields of a pod that the scheduler and the controllers read. Commands, environment, probes, mounts,
//! security contexts and most volumes are most of a pod, concern only the kubelet, and are not decoded.
//!
//! Fields have the names and shapes of the API's; to read another one, add it here. The quota rules read a pod as JSON, which
//! the compiler cannot check: the test `quota_usage_is_that_of_the_full_pod` does.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::{
    Affinity, ContainerPort, EphemeralVolumeSource, PersistentVolumeClaimVolumeSource, Pod, PodCondition,
    PodExtendedResourceClaimStatus, PodIP, PodReadinessGate, PodResourceClaim, PodResourceClaimStatus,
    PodSchedulingGate, ResourceRequirements, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta, OwnerReference, Time};
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

/// A pod as the control plane caches it. It is not `Serialize`, so it cannot be written back in place of the full pod.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
pub struct PartialPod {
    /// Without `managedFields`.
    #[serde(default, deserialize_with = "metadata")]
    pub metadata: ObjectMeta,
    /// Part of `spec`.
    pub spec: Option<PartialPodSpec>,
    /// Part of `status`.
    pub status: Option<PartialPodStatus>,
}

/// Declares structs that ignore unknown fields when decoded and omit unset fields when encoded.
macro_rules! partial_structs {
    ($(#[$doc:meta] struct $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty,)* })*) => {$(
        #[$doc]
        #[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct $name {$(
            #[doc = concat!("The API's `", stringify!($field), "`.")]
            #[serde(skip_serializing_if = "is_default")]
            $(#[$attribute])*
            pub $field: $type,
        )*}
    )*};
}

partial_structs! {
    /// Part of `PodSpec`.
    struct PartialPodSpec {
        active_deadline_seconds: Option<i64>,
        affinity: Option<Affinity>,
        #[serde(deserialize_with = "deserialize_exact_list")]
        containers: Vec<PartialContainer>,
        hostname: Option<String>,
        #[serde(deserialize_with = "optional_list")]
        init_containers: Option<Vec<PartialContainer>>,
        node_name: Option<String>,
        node_selector: Option<BTreeMap<String, String>>,
        overhead: Option<BTreeMap<String, Quantity>>,
        preemption_policy: Option<String>,
        priority: Option<i32>,
        priority_class_name: Option<String>,
        readiness_gates: Option<Vec<PodReadinessGate>>,
        resource_claims: Option<Vec<PodResourceClaim>>,
        resources: Option<ResourceRequirements>,
        restart_policy: Option<String>,
        scheduler_name: Option<String>,
        scheduling_gates: Option<Vec<PodSchedulingGate>>,
        subdomain: Option<String>,
        #[serde(deserialize_with = "optional_list")]
        tolerations: Option<Vec<Toleration>>,
        #[serde(deserialize_with = "optional_list")]
        topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
        #[serde(deserialize_with = "pvc_volumes")]
        volumes: Option<Vec<PartialVolume>>,
    }

    /// Part of `Container`.
    struct PartialContainer {
        image: Option<String>,
        name: String,
        #[serde(deserialize_with = "optional_list")]
        ports: Option<Vec<ContainerPort>>,
        resources: Option<ResourceRequirements>,
        restart_policy: Option<String>,
        restart_policy_rules: Option<Box<[PartialRestartRule]>>,
    }

    /// Part of `ContainerRestartRule`.
    struct PartialRestartRule {
        action: String,
    }

    /// Part of a `Volume` that is backed by a PVC or a network disk. Other volumes are dropped.
    struct PartialVolume {
        aws_elastic_block_store: Option<Box<PartialDisk>>,
        ephemeral: Option<Box<EphemeralVolumeSource>>,
        gce_persistent_disk: Option<Box<PartialDisk>>,
        iscsi: Option<Box<PartialDisk>>,
        name: String,
        persistent_volume_claim: Option<PersistentVolumeClaimVolumeSource>,
        rbd: Option<Box<PartialDisk>>,
    }

    /// The fields that identify an EBS, GCE, iSCSI or RBD disk.
    struct PartialDisk {
        image: String,
        iqn: String,
        monitors: Vec<String>,
        pd_name: String,
        pool: String,
        read_only: bool,
        #[serde(rename = "volumeID")]
        volume_id: String,
    }

    /// Part of `PodStatus`.
    struct PartialPodStatus {
        allocated_resources: Option<BTreeMap<String, Quantity>>,
        #[serde(deserialize_with = "optional_list")]
        conditions: Option<Vec<PodCondition>>,
        #[serde(deserialize_with = "optional_list")]
        container_statuses: Option<Vec<PartialContainerStatus>>,
        extended_resource_claim_status: Option<Box<PodExtendedResourceClaimStatus>>,
        #[serde(deserialize_with = "optional_list")]
        init_container_statuses: Option<Vec<PartialContainerStatus>>,
        nominated_node_name: Option<String>,
        phase: Option<String>,
        #[serde(rename = "podIP")]
        pod_ip: Option<String>,
        #[serde(rename = "podIPs", deserialize_with = "optional_list")]
        pod_ips: Option<Vec<PodIP>>,
        qos_class: Option<String>,
        reason: Option<String>,
        resource_claim_statuses: Option<Vec<PodResourceClaimStatus>>,
        resources: Option<Box<ResourceRequirements>>,
        start_time: Option<Time>,
    }

    /// Part of `ContainerStatus`.
    struct PartialContainerStatus {
        allocated_resources: Option<BTreeMap<String, Quantity>>,
        name: String,
        resources: Option<ResourceRequirements>,
        restart_count: i32,
        state: Option<PartialContainerState>,
    }

    /// Part of `ContainerState`.
    struct PartialContainerState {
        terminated: Option<PartialTermination>,
        waiting: Option<PartialWaiting>,
    }

    /// `ContainerStateWaiting`, without its reason.
    struct PartialWaiting {}

    /// Part of `ContainerStateTerminated`.
    struct PartialTermination {
        exit_code: i32,
        finished_at: Option<Time>,
    }
}

impl PartialPod {
    /// Decodes a pod. Every change of every pod passes through this, so it is compiled here and not with the decoders that
    /// are optimised for size (ADR 39).
    pub fn from_json(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json)
    }

    /// The fields in the API's format, for the cache and the quota rules. Never send them to the API server.
    pub fn serializable(&self) -> impl Serialize {
        #[derive(Serialize)]
        struct Fields<'a> {
            metadata: &'a ObjectMeta,
            spec: &'a Option<PartialPodSpec>,
            status: &'a Option<PartialPodStatus>,
        }

        Fields { metadata: &self.metadata, spec: &self.spec, status: &self.status }
    }
}

/// Converts through JSON, so it is not for hot paths.
impl TryFrom<&Pod> for PartialPod {
    type Error = serde_json::Error;

    // Inlined, so that this crate needs no copy of the code that encodes a pod.
    #[inline]
    fn try_from(pod: &Pod) -> serde_json::Result<Self> {
        serde_json::from_str(&serde_json::to_string(pod)?)
    }
}

impl k8s_openapi::Resource for PartialPod {
    const API_VERSION: &'static str = Pod::API_VERSION;
    const GROUP: &'static str = Pod::GROUP;
    const KIND: &'static str = Pod::KIND;
    const VERSION: &'static str = Pod::VERSION;
    const URL_PATH_SEGMENT: &'static str = Pod::URL_PATH_SEGMENT;
    type Scope = k8s_openapi::NamespaceResourceScope;
}

impl k8s_openapi::Metadata for PartialPod {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Decodes the metadata of any object without `managedFields`, which may be nested too deeply to decode.
pub fn metadata<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ObjectMeta, D::Error> {
    #[derive(Deserialize)]
    #[serde(remote = "ObjectMeta", rename_all = "camelCase")]
    struct Fields {
        annotations: Option<BTreeMap<String, String>>,
        creation_timestamp: Option<Time>,
        deletion_grace_period_seconds: Option<i64>,
        deletion_timestamp: Option<Time>,
        finalizers: Option<Vec<String>>,
        generate_name: Option<String>,
        generation: Option<i64>,
        labels: Option<BTreeMap<String, String>>,
        #[serde(skip)]
        managed_fields: Option<Vec<ManagedFieldsEntry>>,
        name: Option<String>,
        namespace: Option<String>,
        #[serde(default, deserialize_with = "optional_list")]
        owner_references: Option<Vec<OwnerReference>>,
        resource_version: Option<String>,
        #[serde(skip)]
        self_link: Option<String>,
        uid: Option<String>,
    }

    Fields::deserialize(deserializer)
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn pvc_volumes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<PartialVolume>>, D::Error> {
    let mut volumes: Option<Vec<PartialVolume>> = optional_list(deserializer)?;
    if let Some(volumes) = &mut volumes {
        volumes.retain(has_pvc_or_disk);
        volumes.shrink_to_fit();
    }
    Ok(volumes)
}

fn has_pvc_or_disk(volume: &PartialVolume) -> bool {
    let disks = [&volume.aws_elastic_block_store, &volume.gce_persistent_disk, &volume.iscsi, &volume.rbd];
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || disks.into_iter().any(Option::is_some)
}

fn optional_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<Vec<T>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(transparent, bound = "T: Deserialize<'de>")]
    struct List<T>(#[serde(deserialize_with = "deserialize_exact_list")] Vec<T>);

    Ok(Option::<List<T>>::deserialize(deserializer)?.map(|items| items.0))
}

/// Decodes a list without spare capacity if it is short: nearly all are, and they live as long as their pod.
fn deserialize_exact_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    const MAX_EXACT_LEN: usize = 8;
    struct Items<T>(Vec<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
            formatter.write_str("a list")
        }

        fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Vec<T>, A::Error> {
            while let Some(item) = items.next_element()? {
                if self.0.len() < MAX_EXACT_LEN {
                    self.0.reserve_exact(1);
                }
                self.0.push(item);
            }
            Ok(self.0)
        }
    }

    deserializer.deserialize_seq(Items(Vec::new()))
}
