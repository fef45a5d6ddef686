//! Decisions about PVCs, PersistentVolumes and their attachments. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_client::ObjectKey;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec, Pod};
use k8s_openapi::api::storage::v1::{StorageClass, VolumeAttachment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use crate::provider::{ProviderError, Volume, VolumeSpec};

/// The annotation that names a volume's provisioner.
pub(super) const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// The annotation with the node that the scheduler chose for a PVC's first pod.
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// The label with a node's zone.
pub(super) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
/// The condition of a PVC whose volume has grown in the cloud, but not yet on its node.
pub(super) const RESIZE_PENDING: &str = "FileSystemResizePending";
/// The StorageClass parameters that name the file system.
const FILE_SYSTEM_PARAMETERS: [&str; 3] = ["csi.storage.k8s.io/fstype", "fsType", "fstype"];
const GIB: i64 = 1 << 30;

/// The next step for a PVC.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ClaimStep {
    Nothing,
    /// The first pod decides the zone, and there is none yet.
    Wait,
    /// It is being deleted, and its volume may have no PersistentVolume.
    CleanUp,
    /// The PersistentVolume controller bound it first, so it still has the finalizer that its PersistentVolume took over.
    RemoveFinalizer,
    Provision(VolumeSpec),
    /// It is bound: its status, and its size, may be behind.
    Bound,
}

pub(super) fn volume_of(claim: &PersistentVolumeClaim) -> Option<ObjectKey> {
    let name = claim.spec.as_ref()?.volume_name.as_deref().filter(|name| !name.is_empty())?;
    Some(ObjectKey::new("", name))
}

/// Whether a PVC names another PersistentVolume than this one.
pub(super) fn is_bound_to_another(claim: &PersistentVolumeClaim, volume: &ObjectKey) -> bool {
    volume_of(claim).is_some_and(|bound| bound != *volume)
}

pub(super) fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

pub(super) fn claim_of(volume: &PersistentVolume) -> ObjectKey {
    let claim = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()).unwrap_or_default();
    ObjectKey::new(claim.namespace.unwrap_or_default(), claim.name.unwrap_or_default())
}

/// The cloud's ID of a volume of this driver, whoever created it.
pub(super) fn csi_handle<'a>(volume: &'a PersistentVolume, provisioner: &str) -> Option<&'a str> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    (source.driver == provisioner).then_some(source.volume_handle.as_str())
}

/// The cloud's ID of a volume that this provisioner created.
pub(crate) fn provisioned_handle<'a>(volume: &'a PersistentVolume, provisioner: &str) -> Option<&'a str> {
    let created_by = volume.metadata.annotations.as_ref()?.get(PROVISIONED_BY)?;
    if created_by != provisioner {
        return None;
    }
    csi_handle(volume, provisioner)
}

/// The UID of the PVC that a volume is, or was, bound to.
pub(super) fn claim_uid(volume: &PersistentVolume) -> Option<&str> {
    volume.spec.as_ref()?.claim_ref.as_ref()?.uid.as_deref().filter(|uid| !uid.is_empty())
}

/// The zone of a volume that no pod decides: the configured one, else the first that has a node, as far as the
/// StorageClass allows them.
pub(super) fn fallback_zone(
    class: &StorageClass,
    configured: Option<&str>,
    of_nodes: BTreeSet<String>,
) -> Option<String> {
    let terms = class.allowed_topologies.iter().flatten();
    let requirements = terms.flat_map(|term| term.match_label_expressions.iter().flatten());
    let allowed: Vec<&String> = requirements
        .filter(|requirement| requirement.key == ZONE_LABEL)
        .flat_map(|requirement| &requirement.values)
        .collect();

    let preferred = configured.map(str::to_owned).into_iter().chain(of_nodes);
    for zone in preferred {
        if allowed.is_empty() || allowed.contains(&&zone) {
            return Some(zone);
        }
    }
    allowed.first().map(|zone| (*zone).clone())
}

/// Whether the PVC has yet to show that the node must grow its volume.
pub(super) fn lacks_resize_condition(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> bool {
    let Some(status) = &claim.status else { return false };
    let Some(capacity) = status.capacity.as_ref().and_then(|all| all.get("storage")) else { return false };
    let Ok(usable) = Quantity::parse(&capacity.0) else { return false };

    let has_condition = status.conditions.iter().flatten().any(|condition| condition.type_ == RESIZE_PENDING);
    !has_condition && whole_gibibytes(&usable) < capacity_gibibytes(volume)
}

pub(super) fn attached_volume_key(attachment: &VolumeAttachment) -> ObjectKey {
    ObjectKey::new("", attachment.spec.source.persistent_volume_name.clone().unwrap_or_default())
}

/// The claims that a pod needs, and its node, as long as it needs them.
pub(super) fn needed_pvcs(pod: &Arc<Pod>) -> Vec<(ObjectKey, String)> {
    let node = pod_rules::status::node_name(pod);
    if node.is_empty() || pod_rules::status::is_terminal(pod) {
        return Vec::new();
    }

    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let claims = volumes.filter_map(|volume| volume.persistent_volume_claim.as_ref());
    claims
        .map(|claim| (ObjectKey::new(namespace.clone(), claim.claim_name.clone()), node.to_owned()))
        .collect()
}

/// The provisioner's finalizer on PVCs, PersistentVolumes and VolumeAttachments. The API requires a path after the
/// domain.
pub(super) fn finalizer(provisioner: &str) -> String {
    format!("{provisioner}/volume")
}

/// Whether a finalizer is the provisioner's. Older objects have its bare name.
fn is_own_finalizer(name: &str, provisioner: &str) -> bool {
    name == provisioner || name == finalizer(provisioner)
}

pub(super) fn has_finalizer(metadata: &ObjectMeta, provisioner: &str) -> bool {
    metadata.finalizers.iter().flatten().any(|name| is_own_finalizer(name, provisioner))
}

/// The metadata of a conditional merge patch that adds the provisioner's finalizer.
pub(super) fn with_finalizer(metadata: &ObjectMeta, provisioner: &str) -> Value {
    let mut all = other_finalizers(metadata, provisioner);
    all.push(finalizer(provisioner));
    finalizers_patch(metadata, &all)
}

/// The metadata of a conditional merge patch that removes the provisioner's finalizer.
pub(super) fn without_finalizer(metadata: &ObjectMeta, provisioner: &str) -> Value {
    finalizers_patch(metadata, &other_finalizers(metadata, provisioner))
}

fn other_finalizers(metadata: &ObjectMeta, provisioner: &str) -> Vec<String> {
    metadata
        .finalizers
        .iter()
        .flatten()
        .filter(|name| !is_own_finalizer(name, provisioner))
        .cloned()
        .collect()
}

fn finalizers_patch(metadata: &ObjectMeta, all: &[String]) -> Value {
    json!({"uid": metadata.uid, "resourceVersion": metadata.resource_version, "finalizers": all})
}

/// The size that a PVC requests, in GiB, rounded up.
pub(super) fn requested_gibibytes(claim: &PersistentVolumeClaim) -> Result<i64, ProviderError> {
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let text =
        requests.and_then(|requests| requests.get("storage")).map_or("", |quantity| quantity.0.as_str());

    let size = Quantity::parse(text)
        .map_err(|error| ProviderError::Permanent(format!("storage {text:?}: {error}")))?;
    Ok(whole_gibibytes(&size))
}

/// The size of a PersistentVolume, in GiB, rounded up.
pub(super) fn capacity_gibibytes(volume: &PersistentVolume) -> i64 {
    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    capacity.and_then(|quantity| Quantity::parse(&quantity.0).ok()).map_or(0, |size| whole_gibibytes(&size))
}

fn whole_gibibytes(size: &Quantity) -> i64 {
    size.units().saturating_add(GIB - 1) / GIB
}

/// The next step for a PVC. `zone_of` returns a node's zone, and `node` is the first pod's node.
pub(super) fn claim_step(
    claim: &PersistentVolumeClaim,
    class: Option<&StorageClass>,
    provisioner: &str,
    node: Option<&str>,
    zone_of: &dyn Fn(&str) -> Option<String>,
) -> Result<ClaimStep, ProviderError> {
    let has_own_finalizer = has_finalizer(&claim.metadata, provisioner);
    // This comes before the clean-up, which would delete a retained volume whose PersistentVolume is gone.
    if has_own_finalizer && volume_of(claim).is_some_and(|volume| volume.name == volume_name(claim)) {
        return Ok(ClaimStep::RemoveFinalizer);
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Ok(if has_own_finalizer { ClaimStep::CleanUp } else { ClaimStep::Nothing });
    }
    if volume_of(claim).is_some() {
        return Ok(ClaimStep::Bound);
    }

    let Some(class) = class.filter(|class| class.provisioner == provisioner) else {
        return Ok(ClaimStep::Nothing);
    };
    if let Some(spec) = &claim.spec {
        check_supported(spec)?;
    }

    let selected = claim.metadata.annotations.as_ref().and_then(|all| all.get(SELECTED_NODE));
    let node = selected.map(String::as_str).or(node);
    let waits = class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer");
    if waits && node.is_none() {
        return Ok(ClaimStep::Wait);
    }

    let mut parameters = class.parameters.clone().unwrap_or_default();
    parameters.retain(|name, _| !FILE_SYSTEM_PARAMETERS.contains(&name.as_str()));
    Ok(ClaimStep::Provision(VolumeSpec {
        name: volume_name(claim),
        claim: ObjectKey::of(claim),
        gibibytes: requested_gibibytes(claim)?,
        zone: node.and_then(zone_of),
        parameters,
    }))
}

fn check_supported(spec: &PersistentVolumeClaimSpec) -> Result<(), ProviderError> {
    let shared_mode = spec.access_modes.iter().flatten().find(|mode| !mode.starts_with("ReadWriteOnce"));

    let problem = if spec.selector.is_some() {
        "claim Selector is not supported".to_owned()
    } else if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        "dataSource is not supported: the volume would be empty".to_owned()
    } else if let Some(mode) = shared_mode {
        format!("access mode {mode} is not supported: a volume attaches to one node")
    } else {
        return Ok(());
    };
    Err(ProviderError::Permanent(problem))
}

fn file_system_type(class: &StorageClass) -> &str {
    let configured = FILE_SYSTEM_PARAMETERS.iter().find_map(|name| class.parameters.as_ref()?.get(*name));
    configured.map_or("ext4", String::as_str)
}

fn node_affinity(zone: &str) -> Option<Value> {
    if zone.is_empty() {
        return None;
    }

    let in_zone = json!({"matchExpressions": [{"key": ZONE_LABEL, "operator": "In", "values": [zone]}]});
    Some(json!({"required": {"nodeSelectorTerms": [in_zone]}}))
}

pub(super) fn persistent_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    provisioner: &str,
    volume: &Volume,
) -> Value {
    let spec = claim.spec.clone().unwrap_or_default();
    let metadata = &claim.metadata;
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    let file_system = if is_block { None } else { Some(file_system_type(class)) };

    json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {
            "name": volume_name(claim), "finalizers": [finalizer(provisioner)], "annotations": {PROVISIONED_BY: provisioner},
        },
        "spec": {
            "capacity": {"storage": format!("{}Gi", volume.gibibytes)},
            "accessModes": spec.access_modes,
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.metadata.name,
            "mountOptions": class.mount_options,
            "volumeMode": spec.volume_mode.as_deref().unwrap_or("Filesystem"),
            "claimRef": {
                "apiVersion": "v1", "kind": "PersistentVolumeClaim", "namespace": metadata.namespace,
                "name": metadata.name, "uid": metadata.uid,
            },
            "csi": {"driver": provisioner, "volumeHandle": volume.handle, "fsType": file_system},
            "nodeAffinity": node_affinity(&volume.zone),
        },
    })
}
