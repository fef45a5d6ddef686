//! Options of the request path in which upstream's resources differ for historical reasons.

use api_machinery::resource::{MetadataValidation, Propagation, Resource, Storage};

/// The kinds of the core group whose DELETE returns the object rather than a Status.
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

/// The groups that accept finalizers without a domain.
const ANY_FINALIZER: [&str; 6] = [
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "apiregistration.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "policy",
];

/// Kinds whose validation of updates does not check `generateName` against their name rule.
const NAME_CHECKED_ON_CREATE: &str = "CSIDriver CronJob CustomResourceDefinition DaemonSet Deployment \
    DeviceTaintRule Event HorizontalPodAutoscaler Lease LeaseCandidate PodCertificateRequest PodTemplate \
    PriorityClass ReplicaSet ResourceQuota ResourceSlice Service ServiceCIDR StatefulSet StorageVersion";

/// Kinds in which a write to `/status` owns no metadata.
const STATUS_WITHOUT_METADATA: &str = "APIService FlowSchema PriorityLevelConfiguration ResourceClaim \
    ServiceCIDR StorageVersionMigration ValidatingAdmissionPolicy VolumeAttachment";

/// Sets the options of a built-in resource for deletion, metadata validation and field management.
pub(crate) fn install(resource: &mut Resource) {
    let group = &*resource.group;
    let kind = &*resource.kind;

    resource.rules.return_deleted_object = match group {
        "" => CORE_RETURNING.contains(&kind),
        "storage.k8s.io" => kind != "CSIStorageCapacity",
        _ => group == "resource.k8s.io",
    };

    resource.rules.metadata_validation = match (group, kind) {
        ("", "Event") | (_, "PodDisruptionBudget") => MetadataValidation::Never,
        _ if NAME_CHECKED_ON_CREATE.split(' ').any(|name| name == kind) => MetadataValidation::OnCreate,
        _ => MetadataValidation::Always,
    };
    if kind == "Event" {
        resource.rules.propagation = Propagation::Unsupported;
    }

    resource.rules.managed_spec = kind != "CertificateSigningRequest";
    resource.rules.status_resets = match kind {
        "CertificateSigningRequest" => &["status.conditions"],
        "Deployment" => &["labels"],
        "Pod" => &["ownerReferences"],
        _ if STATUS_WITHOUT_METADATA.split(' ').any(|name| name == kind) => OWNABLE_METADATA,
        _ => &[],
    };

    resource.rules.qualified_finalizers = resource.storage == Storage::Stored
        && !ANY_FINALIZER.contains(&group)
        && (group, kind) != ("", "Event");
}

/// The metadata that a field manager can own.
pub(crate) const OWNABLE_METADATA: &[&str] =
    &["annotations", "finalizers", "generateName", "labels", "ownerReferences"];
