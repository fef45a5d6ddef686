//! The pod spec and the pod template as [`Section`]s. Each lists the fields that are still read when a write changes only
//! other parts of the object.

use api_machinery::meta;
use api_machinery::outline::Section;
use serde_json::Value;

use crate::fill::items;

/// The spec of a pod. `status_update`, the grace period and NodeRestriction read the kept fields.
pub(crate) const SPEC: Section = Section {
    path: &["spec"],
    kept: &["nodeName", "os", "resourceClaims", "restartPolicy", "terminationGracePeriodSeconds"],
    status_is_independent: |new, _| !reports_devices(new),
    update_is_independent: Some(|new, old| security_annotations(new).eq(security_annotations(old))),
};

/// The template of a kind whose other fields are validated against the containers or volumes.
pub(crate) const TEMPLATE: Section = Section {
    path: &["spec", "template"],
    kept: &["metadata"],
    status_is_independent: |_, _| true,
    update_is_independent: None,
};

/// The template of a Deployment or ReplicaSet, whose other fields depend only on its labels.
pub(crate) const REPLICA_TEMPLATE: Section = Section { update_is_independent: Some(|_, _| true), ..TEMPLATE };

/// The health of devices and the claim for extended resources are validated against the resources of containers.
fn reports_devices(pod: &Value) -> bool {
    if !pod["status"]["extendedResourceClaimStatus"].is_null() {
        return true;
    }

    let lists = ["containerStatuses", "initContainerStatuses"].into_iter();
    lists
        .flat_map(|list| items(&pod["status"], list))
        .any(|status| !status["allocatedResourcesStatus"].is_null())
}

/// The seccomp and AppArmor annotations, which name containers.
fn security_annotations(pod: &Value) -> impl Iterator<Item = (&String, &Value)> {
    meta::annotations(pod).into_iter().flatten().filter(|(key, _)| key.contains(".security."))
}
