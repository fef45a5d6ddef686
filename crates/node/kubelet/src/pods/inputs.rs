//! The objects that the kubelet reads in order to run a pod.

use k8s_openapi::api::core::v1::Pod;

use crate::rules::pod::spec;
use crate::shared::object_cache::{ObjectRef, referenced_objects};
use crate::volumes::claim_name;

/// Their names. All but the RuntimeClass are in the pod's namespace.
#[derive(Debug, Default)]
pub struct PodInputs {
    /// Those of volumes and of the environment.
    pub config_maps: Vec<String>,
    /// The same, and the pull secrets.
    pub secrets: Vec<String>,
    /// The PVCs, also those of ephemeral volumes.
    pub claims: Vec<String>,
    /// The RuntimeClass.
    pub runtime_class: Option<String>,
}

impl PodInputs {
    /// The inputs of a pod.
    pub fn of(pod: &Pod) -> Self {
        let volumes = spec(pod).volumes.iter().flatten();
        let mut inputs = Self {
            claims: volumes.filter_map(|volume| claim_name(pod, volume)).collect(),
            runtime_class: spec(pod).runtime_class_name.clone(),
            ..Self::default()
        };

        for reference in referenced_objects(pod) {
            match reference {
                ObjectRef::ConfigMap(name) => inputs.config_maps.push(name),
                ObjectRef::Secret(name) => inputs.secrets.push(name),
            }
        }
        inputs
    }
}
