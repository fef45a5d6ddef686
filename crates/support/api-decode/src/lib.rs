//! One non-generic decoder for each kind that a component reads.
//!
//! Decoding is most of a client's code, but little of its time. In a crate of their own, the decoders are optimised for size
//! while `api-client` is not (ADR 39).

mod leniency;

use std::borrow::Cow;
use std::marker::PhantomData;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::core::{DynamicObject, PartialObjectMeta, Status};
use pod_rules::partial::PartialPod;
use serde::Deserialize;
use serde_json::value::RawValue;

use leniency::decode_leniently;
pub use leniency::without_values;

/// Metadata-only objects lose annotations beyond this size. The garbage collector caches every object and reads none.
const MAX_CACHED_ANNOTATION_BYTES: usize = 1024;

/// A type that is decoded from API responses.
pub trait Decode: Sized {
    /// Decodes JSON text.
    fn decode(json: &str) -> serde_json::Result<Self>;

    /// Decodes for a cache. Decoding leaves spare capacity in every list, a quarter of a pod's size; a clone has none.
    fn decode_compact(json: &str) -> serde_json::Result<Self>
    where
        Self: Clone,
    {
        Self::decode(json).map(|object| Self::clone(&object))
    }
}

/// Implements [`Decode`] for each kind that a component reads. `managedFields` are dropped: no component reads them,
/// they double the size of most objects, and a write without them preserves them.
macro_rules! decoded_here {
    ($($group:ident :: $version:ident { $($kind:ident),* $(,)? })*) => {$($(
        impl Decode for k8s_openapi::api::$group::$version::$kind {
            fn decode(json: &str) -> serde_json::Result<Self> {
                let mut object: Self =
                    decode_leniently(&without_managed_fields(json), |json| serde_json::from_str(json))?;
                object.metadata.managed_fields = None;
                Ok(object)
            }

            // The same as the default method, but compiled once here rather than in every calling crate.
            fn decode_compact(json: &str) -> serde_json::Result<Self> {
                Self::decode(json).map(|object| Self::clone(&object))
            }
        }
    )*)*};
}

/// Blanks `managedFields` if the metadata comes first: skipping them is much faster than decoding them.
fn without_managed_fields(json: &str) -> Cow<'_, str> {
    #[derive(Deserialize)]
    struct Metadata<'a> {
        #[serde(borrow, rename = "managedFields")]
        managed_fields: &'a RawValue,
    }

    let Some(from_metadata) = json.strip_prefix("{\"metadata\":") else { return json.into() };
    let Ok(metadata) = Metadata::deserialize(&mut serde_json::Deserializer::from_str(from_metadata)) else {
        return json.into();
    };

    // The raw value borrows from `json`, so its address gives its position.
    let managed_fields = metadata.managed_fields.get();
    let start = managed_fields.as_ptr().addr() - json.as_ptr().addr();
    [&json[..start], "null", &json[start + managed_fields.len()..]].concat().into()
}

decoded_here! {
    apps::v1 { ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet }
    authentication::v1 { TokenRequest, TokenReview }
    authorization::v1 { SubjectAccessReview }
    autoscaling::v1 { Scale }
    autoscaling::v2 { HorizontalPodAutoscaler }
    batch::v1 { CronJob, Job }
    certificates::v1 { CertificateSigningRequest, ClusterTrustBundle, PodCertificateRequest }
    coordination::v1 { Lease }
    core::v1 {
        ConfigMap, Endpoints, Event, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
        ReplicationController, ResourceQuota, Secret, Service, ServiceAccount,
    }
    discovery::v1 { EndpointSlice }
    networking::v1 { ServiceCIDR }
    node::v1 { RuntimeClass }
    policy::v1 { PodDisruptionBudget }
    rbac::v1 { ClusterRole }
    resource::v1 { DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice }
    storage::v1 { CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass }
}

impl Decode for k8s_openapi::api::core::v1::PodTemplateSpec {
    fn decode(json: &str) -> serde_json::Result<Self> {
        decode_leniently(json, |json| serde_json::from_str(json))
    }
}

impl Decode for PartialPod {
    fn decode(json: &str) -> serde_json::Result<Self> {
        decode_leniently(json, Self::from_json)
    }

    fn decode_compact(json: &str) -> serde_json::Result<Self> {
        Self::decode(json)
    }
}

impl Decode for DynamicObject {
    fn decode(json: &str) -> serde_json::Result<Self> {
        decode_leniently(json, |json| serde_json::from_str(json))
    }
}

impl Decode for Status {
    fn decode(json: &str) -> serde_json::Result<Self> {
        serde_json::from_str(json)
    }
}

impl Decode for PartialObjectMeta<DynamicObject> {
    fn decode(json: &str) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct Envelope {
            #[serde(default, deserialize_with = "pod_rules::partial::metadata")]
            metadata: ObjectMeta,
        }

        let Envelope { mut metadata } = decode_leniently(json, |json| serde_json::from_str(json))?;
        let sizes = metadata.annotations.iter().flatten().map(|(key, value)| key.len() + value.len());
        if sizes.sum::<usize>() > MAX_CACHED_ANNOTATION_BYTES {
            metadata.annotations = None;
        }
        Ok(Self { types: None, metadata, _phantom: PhantomData })
    }
}

/// A response that is ignored.
impl Decode for () {
    fn decode(_: &str) -> serde_json::Result<Self> {
        Ok(())
    }
}

/// Decodes a pod that a user wrote. Unlike [`Decode::decode`] it tolerates nothing, and its errors quote values.
pub fn decode_pod_strictly(json: &str) -> serde_json::Result<k8s_openapi::api::core::v1::Pod> {
    serde_json::from_str(json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_objects_own_owners_are_passed_over() {
        let text = |owners| {
            format!(
                r#"{{"metadata":{{"labels":{{"managedFields":"é"}},"managedFields":{owners}}},"managedFields":[]}}"#
            )
        };
        assert_eq!(without_managed_fields(&text("[{}]")), text("null"));

        let other_order = r#"{"kind":"ConfigMap","metadata":{"managedFields":[{}]}}"#;
        assert_eq!(without_managed_fields(other_order), other_order);
    }

    #[test]
    fn the_end_of_9999_is_saturated_only_in_times() {
        let never = "9999-12-31T23:59:59Z";
        let pod = serde_json::json!({
            "metadata": {"labels": {"é": never}, "deletionTimestamp": never},
            "status": {"startTime": never, "conditions": [{"type": "A", "status": "True", "lastTransitionTime": never}]},
        });

        for json in [format!("{pod}"), format!("{pod:#}")] {
            let decoded = [
                k8s_openapi::api::core::v1::Pod::decode(&json).expect("a pod").metadata,
                PartialPod::decode(&json).expect("a partial pod").metadata,
                PartialObjectMeta::decode(&json).expect("metadata").metadata,
                DynamicObject::decode(&json).expect("an object").metadata,
            ];
            for metadata in decoded {
                assert_eq!(metadata.labels.expect("labels")["é"], never);
                assert_eq!(
                    metadata.deletion_timestamp.expect("a time").0,
                    api_machinery::go_time::LAST_TIMESTAMP
                );
            }
        }
    }

    #[test]
    fn any_number_of_times_can_be_at_the_end_of_9999() {
        let never = "9999-12-31T23:59:59Z";
        let condition = serde_json::json!({"lastTransitionTime": never, "message": never});
        let mut budget = serde_json::json!({"status": {"conditions": vec![condition; 100]}});
        for pod in 0..100 {
            budget["status"]["disruptedPods"][pod.to_string()] = never.into();
        }

        let budget = k8s_openapi::api::policy::v1::PodDisruptionBudget::decode(&budget.to_string());
        let status = budget.expect("a budget").status.expect("a status");
        assert_eq!(status.disrupted_pods.expect("pods").len(), 100);
        assert_eq!(status.conditions.expect("conditions")[99].message, never);
    }
}
