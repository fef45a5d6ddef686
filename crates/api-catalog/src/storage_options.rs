//! Options of the request path in which upstream's resources differ for historical reasons.

use api_machinery::resource::{Resource, Storage};

/// Sets [`Rules::return_deleted_object`] and [`Rules::qualified_finalizers`] of a built-in resource.
///
/// [`Rules::return_deleted_object`]: api_machinery::resource::Rules::return_deleted_object
/// [`Rules::qualified_finalizers`]: api_machinery::resource::Rules::qualified_finalizers
pub(crate) fn install(resource: &mut Resource) {
    const CORE_RETURNING: [&str; 8] = [
        "Namespace",
        "PersistentVolume",
        "PersistentVolumeClaim",
        "Pod",
        "PodTemplate",
        "ResourceQuota",
        "Service",
        "ServiceAccount",
    ];
    const ANY_FINALIZER: [&str; 6] = [
        "admissionregistration.k8s.io",
        "apiextensions.k8s.io",
        "apiregistration.k8s.io",
        "coordination.k8s.io",
        "node.k8s.io",
        "policy",
    ];
    let (group, kind) = (&*resource.group, &*resource.kind);
    resource.rules.return_deleted_object = match group {
        "" => CORE_RETURNING.contains(&kind),
        "storage.k8s.io" => kind != "CSIStorageCapacity",
        _ => group == "resource.k8s.io",
    };
    resource.rules.qualified_finalizers = resource.storage == Storage::Stored
        && !ANY_FINALIZER.contains(&group)
        && (group, kind) != ("", "Event");
}
