//! Lets informers cache [`Policy`] and [`PolicyPod`] in place of the much larger API objects.

use std::borrow::Cow;

use api_client::api::Decode;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use crate::pod::PolicyPod;
use crate::policy::Policy;

macro_rules! partial_object {
    ($partial:ty, $kind:ty, $decode:expr) => {
        impl Decode for $partial {
            fn decode(json: &str) -> serde_json::Result<Self> {
                $decode(json).map(|object: $kind| Self::from(&object))
            }
        }

        impl kube::Resource for $partial {
            type DynamicType = ();
            type Scope = kube::core::NamespaceResourceScope;

            fn kind((): &()) -> Cow<'_, str> {
                <$kind>::kind(&())
            }
            fn group((): &()) -> Cow<'_, str> {
                <$kind>::group(&())
            }
            fn version((): &()) -> Cow<'_, str> {
                <$kind>::version(&())
            }
            fn plural((): &()) -> Cow<'_, str> {
                <$kind>::plural(&())
            }
            fn meta(&self) -> &ObjectMeta {
                &self.metadata
            }
            fn meta_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    };
}

partial_object!(Policy, NetworkPolicy, serde_json::from_str);
partial_object!(PolicyPod, Pod, Pod::decode);
