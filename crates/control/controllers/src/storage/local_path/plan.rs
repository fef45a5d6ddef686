//! Plans the local-path provisioner's next step for a PVC or a released PV. Pure.

use api_client::ObjectKey;
use api_client::api::Decode;
use api_client::events::reference;
use api_machinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimSpec};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use pod_rules::local_path::{self, ENFORCE_SIZE, NODE, PROVISIONER, Removal, TRACKED_BY, directory_name};
use pod_rules::path_pattern::{self, PATTERN_PATH, PatternError};
use pod_rules::volumes::{self, annotation};
use serde_json::json;

use super::size_checks::{self, Verdict};

/// The finalizer of a PV whose directory still exists.
pub(super) const FINALIZER: &str = "external-provisioner.volume.kubernetes.io/finalizer";
const HOSTNAME: &str = "kubernetes.io/hostname";
/// The StorageClass parameter with a base directory in place of the node's own.
const NODE_PATH: &str = "nodePath";
/// With this parameter, rancher/local-path-provisioner takes a pattern that does not begin with the namespace and the PVC. Here any
/// may, since a node gives no volume a path that overlaps another's.
const ALLOW_ANY_PATTERN: &str = "allowUnsafePathPattern";
/// Leaves room for the volume's directory and its files within the kernel's limit on paths.
const MAX_NODE_PATH_BYTES: usize = 1024;
/// The most pending removals per node: annotations have a size limit.
const MAX_PENDING_REMOVALS: usize = 100;

/// The PVC annotation that chooses the type of its PV, as in rancher/local-path-provisioner.
pub const VOLUME_TYPE: &str = "volumeType";
/// The StorageClass annotation with the type of PV for PVCs that choose none.
pub const DEFAULT_VOLUME_TYPE: &str = "defaultVolumeType";

/// How a PV refers to its directory. Backup tools skip hostPath volumes, and `fsGroup` does not apply to them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VolumeType {
    HostPath,
    Local,
}

/// The next step for a PVC.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum ClaimStep {
    Nothing,
    /// Create this PV.
    Provision(Box<PersistentVolume>),
    /// Clear the selected node if it was deleted.
    ClearSelectedNode(String),
    /// The PVC is not supported.
    Refuse(&'static str),
    /// Its class's pattern gives it no path.
    RefusePattern(PatternError),
    /// Its node cannot enforce its size, for this reason.
    RefuseUnenforceable(String),
    /// Update the PV's capacity.
    ExpandVolume(Box<PersistentVolume>),
    /// Update the PVC's status with the new capacity.
    RecordExpansion(Box<PersistentVolumeClaim>),
}

/// The next step for a PV.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum VolumeStep {
    Nothing,
    /// Request the removal of the directory from this node.
    RequestRemoval(String),
    /// The directory is removed: delete the PV.
    Delete,
    RemoveFinalizer,
}

/// The next step for a PVC. `volume` is its bound PV, and `node` its selected node.
pub(super) fn claim_step(
    claim: &PersistentVolumeClaim,
    class: Option<&StorageClass>,
    volume: Option<&PersistentVolume>,
    node: Option<&Node>,
) -> ClaimStep {
    if claim.metadata.deletion_timestamp.is_some() {
        return ClaimStep::Nothing;
    }
    if volumes::is_bound(claim) {
        return volume.map_or(ClaimStep::Nothing, |volume| expansion_step(claim, volume));
    }

    let Some(class) = class.filter(|class| class.provisioner == PROVISIONER) else {
        return ClaimStep::Nothing;
    };
    let requested = annotation(&claim.metadata, volumes::PROVISIONER) == Some(PROVISIONER);
    if !requested || volumes::volume_name(claim).is_some() {
        return ClaimStep::Nothing;
    }

    let volume_type = match validate(claim, class) {
        Ok(volume_type) => volume_type,
        Err(message) => return ClaimStep::Refuse(message),
    };

    let Some(selected) = annotation(&claim.metadata, volumes::SELECTED_NODE) else {
        return ClaimStep::Refuse("configuration error, no node was specified");
    };
    let Some(node) = node else { return ClaimStep::ClearSelectedNode(selected.to_owned()) };
    // A new node publishes its base directory a little later, which requeues the PVC.
    let Some(own_directory) = local_path::directory(node) else { return ClaimStep::Nothing };
    let directory = node_path(class).unwrap_or(own_directory);

    if local_path::wants_enforced_size(class) == Some(true) {
        match size_checks::verdict(node, directory) {
            Verdict::Possible => {}
            Verdict::Impossible(reason) => return ClaimStep::RefuseUnenforceable(reason),
            Verdict::Unknown => return ClaimStep::Nothing,
        }
    }

    let pattern_path = match pattern_path(claim, class) {
        Ok(_) if ignores_pattern(class, node) => None,
        Ok(path) => path,
        Err(error) => return ClaimStep::RefusePattern(error),
    };
    let base = local_path::private_base(directory, own_directory);
    let path = format!("{base}/{}", pattern_path.clone().unwrap_or_else(|| usual_name(claim)));

    let mut volume = new_volume(claim, class, node, &path, volume_type);
    local_path::inherit_class_settings(class, &mut volume);
    volume
        .metadata
        .annotations
        .get_or_insert_default()
        .extend(pattern_path.map(|path| (PATTERN_PATH.to_owned(), path)));
    ClaimStep::Provision(Box::new(volume))
}

/// For 0.5: its kubelet would mount whatever is at the path of a pattern, even another volume's files.
pub(super) fn ignores_pattern(class: &StorageClass, node: &Node) -> bool {
    let has_pattern =
        class.parameters.as_ref().is_some_and(|parameters| parameters.contains_key(path_pattern::PARAMETER));
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    has_pattern && info.is_some_and(|info| info.kubelet_version.contains("+skiff-0.5."))
}

/// The name of the directory of a PVC whose class has no pattern.
fn usual_name(claim: &PersistentVolumeClaim) -> String {
    let key = ObjectKey::of(claim);
    directory_name(&local_path::volume_name(claim), &key.namespace, &key.name)
}

/// The path below the base directory that the class's pattern gives, unless that is the usual one.
fn pattern_path(claim: &PersistentVolumeClaim, class: &StorageClass) -> Result<Option<String>, PatternError> {
    let Some(pattern) =
        class.parameters.as_ref().and_then(|parameters| parameters.get(path_pattern::PARAMETER))
    else {
        return Ok(None);
    };

    let path = path_pattern::render(pattern, &local_path::volume_name(claim), &claim.metadata)?;
    Ok((path != usual_name(claim)).then_some(path))
}

fn node_path(class: &StorageClass) -> Option<&str> {
    let path = class.parameters.as_ref()?.get(NODE_PATH)?;
    (!path.is_empty()).then(|| path.trim_end_matches('/'))
}

/// The directory that a node must check for a pending PVC of this class, if any.
pub(super) fn directory_to_check<'a>(class: &'a StorageClass, node: &'a Node) -> Option<&'a str> {
    let is_enforced =
        class.provisioner == PROVISIONER && local_path::wants_enforced_size(class) == Some(true);
    if !is_enforced {
        return None;
    }

    match node_path(class) {
        Some(path) => is_valid_node_path(path).then_some(path),
        None => local_path::directory(node),
    }
}

/// The PV that a PVC would get on this node, for a restore or a move. The node itself refuses a size that it cannot enforce. The
/// directory has the usual name, since the path of a pattern may be taken there.
pub fn plan_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
) -> Result<PersistentVolume, &'static str> {
    if class.provisioner != PROVISIONER {
        return Err("the StorageClass has another provisioner than rancher.io/local-path");
    }
    let volume_type = validate(claim, class)?;
    let own_directory =
        local_path::directory(node).ok_or("the node has no directory for local-path volumes")?;

    let base = local_path::private_base(node_path(class).unwrap_or(own_directory), own_directory);
    let path = format!("{base}/{}", usual_name(claim));
    let mut volume = new_volume(claim, class, node, &path, volume_type);
    local_path::inherit_class_settings(class, &mut volume);
    Ok(volume)
}

/// Returns the type of PV that is asked for, or why the PVC or its class is refused.
fn validate(claim: &PersistentVolumeClaim, class: &StorageClass) -> Result<VolumeType, &'static str> {
    if let Some(message) = claim.spec.as_ref().and_then(unsupported_feature) {
        return Err(message);
    }
    if local_path::wants_enforced_size(class).is_none() {
        return Err("the parameter enforceSize must be \"true\" or \"false\"");
    }
    if node_path(class).is_some_and(|path| !is_valid_node_path(path)) {
        return Err(
            "the parameter nodePath must be an absolute path of up to 1024 bytes, other than / and without ..",
        );
    }
    requested_type(claim, class)
        .ok_or("the annotations volumeType and defaultVolumeType must be local or hostPath")
}

/// Why a directory cannot be the volume that a PVC requests, if so.
fn unsupported_feature(spec: &PersistentVolumeClaimSpec) -> Option<&'static str> {
    if spec.selector.is_some() {
        Some("claim.Spec.Selector is not supported")
    } else if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        Some("dataSource is not supported: the volume would be empty")
    } else if spec.volume_mode.as_deref() == Some("Block") {
        Some("volumeMode Block is not supported: volumes are directories")
    } else if spec.access_modes.iter().flatten().any(|mode| !mode.starts_with("ReadWriteOnce")) {
        Some("NodePath only supports ReadWriteOnce and ReadWriteOncePod (1.22+) access modes")
    } else {
        None
    }
}

/// The type that the PVC or else its class asks for, or `None` if that is not a known one.
fn requested_type(claim: &PersistentVolumeClaim, class: &StorageClass) -> Option<VolumeType> {
    let name = annotation(&claim.metadata, VOLUME_TYPE).or(annotation(&class.metadata, DEFAULT_VOLUME_TYPE));
    match name.map(str::to_ascii_lowercase).as_deref() {
        Some("hostpath") => Some(VolumeType::HostPath),
        None | Some("local") => Some(VolumeType::Local),
        Some(_) => None,
    }
}

/// Whether volumes may be below this directory.
pub fn is_valid_node_path(path: &str) -> bool {
    path.starts_with('/')
        && path.len() <= MAX_NODE_PATH_BYTES
        && !path.contains(char::is_control)
        && !path.split('/').any(|part| part == "..")
        && path.split('/').any(|part| !matches!(part, "" | "."))
}

/// The warning for a StorageClass with parameters that have no effect.
pub(super) fn ignored_parameters(class: &StorageClass) -> Option<String> {
    let names = class.parameters.iter().flat_map(|parameters| parameters.keys());
    let ignored: Vec<&String> = names
        .filter(|name| {
            ![NODE_PATH, ENFORCE_SIZE, path_pattern::PARAMETER, ALLOW_ANY_PATTERN].contains(&name.as_str())
        })
        .collect();
    if ignored.is_empty() {
        return None;
    }

    let class = class.metadata.name.as_deref().unwrap_or_default();
    Some(format!(
        "only {NODE_PATH}, pathPattern and {ENFORCE_SIZE} are supported; these parameters of StorageClass {class:?} have no \
         effect: {ignored:?}"
    ))
}

fn new_volume(
    claim: &PersistentVolumeClaim,
    class: &StorageClass,
    node: &Node,
    path: &str,
    volume_type: VolumeType,
) -> PersistentVolume {
    let name = local_path::volume_name(claim);
    let node_name = node.metadata.name.clone().unwrap_or_default();
    let hostname =
        node.metadata.labels.as_ref().and_then(|labels| labels.get(HOSTNAME)).unwrap_or(&node_name);
    let spec = claim.spec.clone().unwrap_or_default();
    let (source_field, source) = match volume_type {
        VolumeType::HostPath => ("hostPath", json!({"path": path, "type": "DirectoryOrCreate"})),
        VolumeType::Local => ("local", json!({"path": path})),
    };

    let volume = json!({
        "metadata": {
            "name": name,
            "annotations": {volumes::PROVISIONED_BY: PROVISIONER, NODE: node_name, TRACKED_BY: claim.metadata.uid},
            "finalizers": [FINALIZER],
        },
        "spec": {
            "capacity": {"storage": spec.resources.and_then(|resources| resources.requests?.remove("storage"))},
            "accessModes": spec.access_modes,
            "claimRef": reference(claim),
            "persistentVolumeReclaimPolicy": class.reclaim_policy.as_deref().unwrap_or("Delete"),
            "storageClassName": class.metadata.name,
            "volumeMode": "Filesystem",
            source_field: source,
            "nodeAffinity": {"required": {"nodeSelectorTerms": [
                {"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [hostname]}]}]}},
        },
    });

    // By way of text, because `from_value` would compile a second decoder for PVs.
    PersistentVolume::decode(&volume.to_string()).expect("it is written as volumes are")
}

fn expansion_step(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> ClaimStep {
    // A user can create a PVC that names any PV and calls itself bound. Only the PV's `claimRef` proves it.
    if !local_path::is_local_path(volume) || !volumes::is_prebound_to(volume, claim) {
        return ClaimStep::Nothing;
    }

    let requested =
        claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get("storage"));
    let capacity = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    if let Some(requested) = requested
        && parse_size(requested) > capacity.and_then(parse_size)
    {
        let mut larger = volume.clone();
        let spec = larger.spec.get_or_insert_default();
        spec.capacity.get_or_insert_default().insert("storage".to_owned(), requested.clone());
        return ClaimStep::ExpandVolume(Box::new(larger));
    }

    // The kubelet records the new capacity once it has raised the quota.
    if local_path::is_size_enforced(volume) {
        return ClaimStep::Nothing;
    }

    let reported = claim.status.as_ref().and_then(|status| status.capacity.as_ref()?.get("storage"));
    if let (Some(capacity), Some(reported)) = (capacity, reported)
        && parse_size(capacity) > parse_size(reported)
    {
        let mut grown = claim.clone();
        let status = grown.status.get_or_insert_default();
        status.capacity.get_or_insert_default().insert("storage".to_owned(), capacity.clone());
        return ClaimStep::RecordExpansion(Box::new(grown));
    }

    ClaimStep::Nothing
}

fn parse_size(size: &ApiQuantity) -> Option<Quantity> {
    Quantity::parse(&size.0).ok()
}

/// The next step for a PV. `node` is its node, if that still exists.
pub(super) fn volume_step(volume: &PersistentVolume, node: Option<&Node>) -> VolumeStep {
    let Some(node_name) = local_path::reclaiming_node(volume) else { return VolumeStep::Nothing };
    let name = volume.metadata.name.as_deref().unwrap_or_default();

    // The directory is kept if the reclaim policy says so, and is lost with its node.
    if let Some(node) = node
        && local_path::awaits_removal_from(volume, node_name)
    {
        let known = local_path::removals(node).find(|(known, _)| *known == name);
        match known {
            Some((_, Removal::Done)) => {}
            Some((_, Removal::Wanted)) => return VolumeStep::Nothing,
            None if local_path::removals(node).count() >= MAX_PENDING_REMOVALS => return VolumeStep::Nothing,
            None => return VolumeStep::RequestRemoval(node_name.to_owned()),
        }
    }

    if volume.metadata.deletion_timestamp.is_none() {
        VolumeStep::Delete
    } else if volume.metadata.finalizers.iter().flatten().any(|one| one == FINALIZER) {
        VolumeStep::RemoveFinalizer
    } else {
        VolumeStep::Nothing
    }
}
