//! The object to which a cause belongs, so that one cause is recognised in the explanations of all that it affects.

use std::fmt::{self, Display, Formatter};

use api_machinery::meta;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::snapshot::ClusterSnapshot;
use crate::text::Text;

/// The topic of all that is wrong with a workload's pods. A crash loop shows another cause from one moment to the next.
pub const PODS: &str = "pods";
/// The topic of a node that is not ready.
pub const READY: &str = "Ready";
/// The topics of problems that keep nothing from working yet.
pub const BACKUPS: &str = "backups";
pub const CERTIFICATE: &str = "certificate";

/// Names an object, which need not exist, or something like one, such as an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ObjectName {
    /// Its kind.
    pub kind: String,
    /// Its namespace; empty without one.
    pub namespace: String,
    /// Its name.
    pub name: String,
}

impl ObjectName {
    /// `namespace` may be empty.
    pub fn new(kind: &str, namespace: &str, name: &str) -> ObjectName {
        ObjectName { kind: kind.to_owned(), namespace: namespace.to_owned(), name: name.to_owned() }
    }

    pub(crate) fn of(object: &Value) -> ObjectName {
        ObjectName::new(meta::kind(object), meta::namespace(object), meta::name(object))
    }

    pub(crate) fn node(name: &str) -> ObjectName {
        ObjectName::new("Node", "", name)
    }

    pub(crate) fn pvc(namespace: &str, name: &str) -> ObjectName {
        ObjectName::new("PersistentVolumeClaim", namespace, name)
    }
}

impl Display for ObjectName {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        out.write_str(&object_label(&self.kind, &self.namespace, &self.name).line())
    }
}

/// How a cause names an object: `Service shop/web`.
pub fn object_label(kind: &str, namespace: &str, name: &str) -> Text {
    if namespace.is_empty() { text!("{} {}", kind, name) } else { text!("{} {}/{}", kind, namespace, name) }
}

pub fn controller(metadata: &ObjectMeta) -> Option<&OwnerReference> {
    metadata.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))
}

/// The built-in workload of a pod, such as the Deployment above its ReplicaSet, or else the pod itself.
pub fn workload_of(snapshot: &ClusterSnapshot, pod: &Pod) -> ObjectName {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let is_built_in = |owner: &&OwnerReference| matches!(&*owner.api_version, "apps/v1" | "batch/v1" | "v1");
    let Some(owner) = controller(&pod.metadata).filter(|owner| is_built_in(owner) && owner.kind != "Node")
    else {
        return ObjectName::new("Pod", namespace, pod.metadata.name.as_deref().unwrap_or_default());
    };

    let sets = snapshot.replica_sets.iter().map(|set| &set.metadata);
    let mut intermediates = sets.chain(snapshot.jobs.iter().map(|job| &job.metadata));
    let intermediate = intermediates.find(|metadata| metadata.uid.as_ref() == Some(&owner.uid));
    let top = intermediate.and_then(controller).unwrap_or(owner);
    ObjectName::new(&top.kind, namespace, &top.name)
}
