//! Which records a set of pods needs. Pure.

use std::collections::{BTreeMap, BTreeSet};

use api_client::api::Decode;
use api_client::path;
use api_machinery::value_ext::ValueExt;
use k8s_openapi::api::core::v1::Pod;
use kubelet::pod_inputs::PodInputs;
use serde_json::Value;

use crate::keys;

#[derive(Default)]
pub(crate) struct Needs {
    pod_uids: BTreeSet<String>,
    lists: BTreeSet<String>,
    /// The paths of objects that no informer watches, each with the UID of a pod that uses it.
    pub objects: BTreeMap<String, String>,
}

impl Needs {
    /// Adds a pod. `object_at` finds a recorded object by its path.
    pub fn add(&mut self, json: &str, object_at: &dyn Fn(&str) -> Option<Value>) {
        // The kubelet cannot run such a pod either, and reports that.
        let Ok(pod) = Pod::decode(json) else { return };
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let inputs = PodInputs::of(&pod);

        self.lists.extend(inputs.config_maps.iter().map(|name| keys::named(namespace, "configmaps", name)));
        self.lists.extend(inputs.secrets.iter().map(|name| keys::named(namespace, "secrets", name)));

        // A name that no object can have gives no path.
        let mut paths = Vec::new();
        for claim in &inputs.claims {
            let Ok(path) = path::object("v1", Some(namespace), "persistentvolumeclaims", claim) else {
                continue;
            };
            let claim = object_at(&path).unwrap_or_default();
            paths.extend(path::object("v1", None, "persistentvolumes", claim.str_at("/spec/volumeName")));
            paths.push(path);
        }
        if let Some(class) = &inputs.runtime_class {
            paths.extend(path::object("node.k8s.io/v1", None, "runtimeclasses", class));
        }

        self.objects.extend(paths.into_iter().map(|path| (path, uid.clone())));
        self.pod_uids.insert(uid);
    }

    pub fn contains(&self, key: &str) -> bool {
        keys::is_always_saved(key)
            || self.lists.contains(key)
            || self.objects.contains_key(key)
            || keys::pod_of_token(key).is_some_and(|uid| self.pod_uids.contains(uid))
    }
}

/// Whether an object may be used without a server. A volume that other nodes can reach may be in use there by now.
pub(crate) fn is_usable_alone(path: &str, object: &Value) -> bool {
    let spec = &object["spec"];
    !path.starts_with("/api/v1/persistentvolumes/")
        || spec["local"].is_object()
        || spec["hostPath"].is_object()
}
