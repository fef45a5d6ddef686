//! Validation of PersistentVolumes and PersistentVolumeClaims.

use api_machinery::field::{Errors, Path};
use api_machinery::names;
use api_machinery::quantity::Quantity;
use api_machinery::resource::copy_field;
use serde_json::{Value, json};

use crate::at::At;
use crate::check::table::{LABEL, Rule, SUBDOMAIN, Table};
use crate::check::{self, resources};
use crate::core::pod::scheduling::validate_node_selector;
use crate::core::pod::{in_tree, volumes};
use crate::fill::{at_mut, remove, set, text};

const ACCESS_MODES: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const VOLUME_MODES: &[&str] = &["Block", "Filesystem"];
pub(super) const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const MAX_DRIVER_NAME_BYTES: usize = 63;

pub(crate) fn validate_pvc(pvc: &Value, errors: &mut Errors) {
    let root = At::root(pvc);
    validate_pvc_spec(&root.get("spec"), errors);
}

/// Follows upstream's `ValidatePersistentVolumeClaimSpec`.
pub(crate) fn validate_pvc_spec(spec: &At, errors: &mut Errors) {
    let modes = spec.get("accessModes");
    if modes.is_empty() {
        modes.required(errors, "at least 1 access mode is required");
    }
    check::label_selector(&spec.get("selector"), errors);
    validate_access_modes(&modes, errors);

    let requirements = spec.get("resources");
    let requests = requirements.get("requests");
    let size = requirements.key("storage");
    let requested = requests.key("storage");
    // Upstream's path leaves `requests` out.
    match resources::parse(&requested) {
        None if requested.is_set() => resources::validate_quantity(&requested, "storage", errors),
        None => size.required(errors, ""),
        Some(amount) if amount.is_zero() || amount.is_negative() => {
            size.invalid_as(errors, resources::canonical_text(&requested), POSITIVE);
        }
        Some(_) => {}
    }

    check::name(&spec.get("storageClassName"), names::is_dns1123_subdomain, errors);
    check::one_of(&spec.get("volumeMode"), VOLUME_MODES, errors);
    validate_data_sources(spec, errors);
    check::name(&spec.get("volumeAttributesClassName"), names::is_dns1123_subdomain, errors);
}

const POSITIVE: &str = "must be greater than zero";

fn validate_data_sources(spec: &At, errors: &mut Errors) {
    let source = spec.get("dataSource");
    let reference = spec.get("dataSourceRef");
    for source in [&source, &reference].into_iter().filter(|source| source.is_set()) {
        let kind = source.get("kind");
        let group = source.get("apiGroup");
        source.get("name").must_be_set(errors);
        kind.must_be_set(errors);
        if group.is_empty() && kind.text() != "PersistentVolumeClaim" {
            let detail = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            source.invalid_as(errors, kind.text(), detail);
        }
        check::name(&group, names::is_dns1123_subdomain, errors);
    }

    let namespace = reference.get("namespace");
    check::name(&namespace, names::is_dns1123_label, errors);
    if !(source.is_set() && reference.is_set()) {
        return;
    }

    // Upstream shows a struct that prints as `{}`.
    let shown = json!({});
    if !namespace.is_empty() {
        spec.invalid_as(errors, shown, "may not be specified when dataSourceRef.namespace is specified");
        return;
    }
    let same = |field| check::equal_ignoring_empty(source.get(field).value(), reference.get(field).value());
    if !["apiGroup", "kind", "name"].into_iter().all(same) {
        spec.invalid_as(errors, shown, "must match dataSourceRef");
    }
}

fn validate_access_modes(modes: &At, errors: &mut Errors) {
    for mode in modes.texts().filter(|mode| !ACCESS_MODES.contains(mode)) {
        modes.not_supported_as(errors, mode, ACCESS_MODES);
    }

    let has_single_pod = modes.texts().any(|mode| mode == "ReadWriteOncePod");
    let has_other = modes.texts().any(|mode| mode != "ReadWriteOncePod" && ACCESS_MODES.contains(&mode));
    if has_single_pod && has_other {
        modes.forbidden(errors, "may not use ReadWriteOncePod with other access modes");
    }
}

/// The new spec with each permitted change undone. A bound PVC may be resized. An unbound one may get a volume name, and
/// a class if it had none.
fn without_permitted_changes(new: &Value, old: &Value) -> Value {
    let mut spec = new["spec"].clone();
    let old_spec = &old["spec"];

    let size = old_spec.pointer("/resources/requests/storage");
    if text(&new["status"], "phase") == "Bound"
        && let Some(size) = size
        && let Some(requests) = at_mut(&mut spec, &["resources", "requests"])
    {
        set(requests, "storage", size.clone());
    }

    if text(old_spec, "volumeName").is_empty() {
        copy_field(&mut spec, old_spec, "volumeName");
    }

    let old_annotation = api_machinery::meta::annotation(old, CLASS_ANNOTATION);
    let class = new["spec"]["storageClassName"].as_str();
    if old_spec["storageClassName"].is_null()
        && class.is_some()
        && (old_annotation.is_none() || old_annotation == class)
    {
        copy_field(&mut spec, old_spec, "storageClassName");
    }

    if text(&new["status"], "phase") == "Bound" {
        copy_field(&mut spec, old_spec, "volumeAttributesClassName");
    }
    spec
}

/// The class annotation is immutable, except that its value may move to `spec.storageClassName`. See upstream's
/// `validateStorageClassUpgradeFromAnnotation`.
fn validate_class_annotation_update(new: &Value, old: &Value, errors: &mut Errors) {
    let annotation = api_machinery::meta::annotation(new, CLASS_ANNOTATION);
    let old_annotation = api_machinery::meta::annotation(old, CLASS_ANNOTATION);
    let moved_to_field = old["spec"]["storageClassName"].is_null()
        && new["spec"]["storageClassName"].as_str() == old_annotation
        && annotation.is_none();

    let value = annotation.unwrap_or("");
    if value != old_annotation.unwrap_or("") && !moved_to_field {
        let metadata = At::named("metadata", &new["metadata"]);
        metadata.get("annotations").get(CLASS_ANNOTATION).invalid_as(errors, value, check::IMMUTABLE);
    }
}

/// Follows upstream's `ValidatePersistentVolumeClaimUpdate`.
pub(crate) fn validate_pvc_update(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    let spec = root.get("spec");
    let old_spec = old_root.get("spec");

    validate_class_annotation_update(new, old, errors);

    // A PVC from before Kubernetes 1.24 has no `dataSourceRef`, which this update has been given.
    let mut mirrored = serde_json::json!({"spec": old["spec"]});
    super::mirror_data_source(&mut mirrored, old);
    if !check::equivalent(Some(&without_permitted_changes(new, old)), Some(&mirrored["spec"])) {
        spec.forbidden(errors, "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims");
    }

    // As in upstream's `allowInvalidAPIGroupInDataSourceOrRef`, the group is not validated once the PVC has one.
    if ["dataSource", "dataSourceRef"].iter().any(|source| old_spec.get(source).get("apiGroup").is_set()) {
        errors.retain(|error| !error.field.ends_with(".apiGroup"));
    }

    validate_shrink(new, old, errors);
    validate_same_volume_mode(&spec, &old_spec, errors);

    // A class that has been applied cannot be unset.
    let class = spec.get("volumeAttributesClassName");
    let changed = class.value() != old_spec.get("volumeAttributesClassName").value();
    if changed && old["status"]["currentVolumeAttributesClassName"].is_string() {
        let detail = "is forbidden when status.currentVolumeAttributesClassName is not nil";
        match class.value() {
            None => class.forbidden(errors, &format!("update to nil {detail}")),
            Some(_) if class.is_empty() => {
                class.forbidden(errors, &format!("update to empty string {detail}"))
            }
            Some(_) => {}
        }
    }
}

/// A failed expansion may be reverted, down to the current capacity.
fn validate_shrink(new: &Value, old: &Value, errors: &mut Errors) {
    let amount = |pvc: &Value, pointer: &str| pvc.pointer(pointer).and_then(Quantity::from_json);
    let new_size = amount(new, "/spec/resources/requests/storage").unwrap_or(Quantity::ZERO);
    let old_size = amount(old, "/spec/resources/requests/storage");
    let capacity = amount(old, "/status/capacity/storage").unwrap_or(Quantity::ZERO);

    if Some(new_size) < old_size && new_size <= capacity {
        let path = "spec.resources.requests.storage";
        errors.forbidden(&Path::new(path), "field can not be less than status.capacity");
    }
}

/// Upstream's path leaves `spec` out.
fn validate_same_volume_mode(spec: &At, old_spec: &At, errors: &mut Errors) {
    let mode = spec.get("volumeMode");
    if !check::equal_ignoring_empty(mode.value(), old_spec.get("volumeMode").value()) {
        errors.invalid(&Path::new("volumeMode"), mode.text(), check::IMMUTABLE);
    }
}

/// The PersistentVolume sources, in upstream's order. Those that pods also have are validated the same way.
const SOURCES: &[&str] = &[
    "hostPath",
    "gcePersistentDisk",
    "awsElasticBlockStore",
    "glusterfs",
    "flocker",
    "nfs",
    "rbd",
    "quobyte",
    "cephfs",
    "iscsi",
    "cinder",
    "fc",
    "flexVolume",
    "azureFile",
    "vsphereVolume",
    "photonPersistentDisk",
    "portworxVolume",
    "azureDisk",
    "scaleIO",
    "local",
    "storageos",
    "csi",
];
/// The sources that pods lack, or have in a different form.
const PV_ONLY_SOURCES: &Table = &[
    ("csi", Rule::Check(validate_csi)),
    ("local", Rule::Check(validate_local)),
    ("iscsi", Rule::Check(in_tree::validate_persistent_iscsi)),
];

/// Follows upstream's `ValidatePersistentVolumeSpec`.
pub(crate) fn validate_volume(volume: &Value, errors: &mut Errors) {
    let root = At::root(volume);
    let spec = root.get("spec");

    let modes = spec.get("accessModes");
    modes.must_be_set(errors);
    validate_access_modes(&modes, errors);

    let capacity = spec.get("capacity");
    capacity.must_be_set(errors);
    if !capacity.key("storage").is_set() || capacity.len_of_map() > 1 {
        capacity.not_supported_as(errors, capacity.value().cloned(), &["storage"]);
    }
    for (_, amount) in capacity.entries() {
        validate_not_negative(&amount, errors);
        if resources::parse(&amount).is_some_and(|amount| amount.is_zero() || amount.is_negative()) {
            amount.invalid_text_or_value(errors, POSITIVE);
        }
    }

    let policy = spec.get("persistentVolumeReclaimPolicy");
    check::one_of(&policy, &["Delete", "Recycle", "Retain"], errors);
    let affinity = spec.get("nodeAffinity");
    if affinity.is_set() {
        let required = affinity.get("required");
        if required.is_set() {
            validate_node_selector(&required, errors)
        } else {
            required.required(errors, "must specify required node constraints")
        }
    }

    validate_source(&spec, api_machinery::meta::name(volume), spec.get("nodeAffinity").is_set(), errors);
    check::name(&spec.get("storageClassName"), names::is_dns1123_subdomain, errors);
    check::one_of(&spec.get("volumeMode"), VOLUME_MODES, errors);
    validate_attributes_class(&spec, errors);
    validate_mount_options_annotation(&root.get("metadata").get("annotations"), &spec, errors);
}

/// The predecessor of `spec.mountOptions` is for the in-tree plugins that supported it.
fn validate_mount_options_annotation(annotations: &At, spec: &At, errors: &mut Errors) {
    const SUPPORTING: &str = "awsElasticBlockStore azureDisk azureFile cephfs cinder gcePersistentDisk glusterfs iscsi nfs \
        photonPersistentDisk quobyte rbd vsphereVolume";
    let options = annotations.get("volume.beta.kubernetes.io/mount-options");
    if options.is_set() && !SUPPORTING.split(' ').any(|source| spec.get(source).is_set()) {
        options.forbidden(errors, "may not specify mount options for this volume type");
    }
}

fn validate_attributes_class(spec: &At, errors: &mut Errors) {
    let class = spec.get("volumeAttributesClassName");
    if !class.is_set() {
        return;
    }

    if class.is_empty() {
        class.required(errors, "an empty string is disallowed");
    }
    check::name(&class, names::is_dns1123_subdomain, errors);
    if !spec.get("csi").is_set() {
        spec.get("csi").required(errors, "has to be specified when using volumeAttributesClassName");
    }
}

fn validate_source(spec: &At, volume_name: &str, has_node_affinity: bool, errors: &mut Errors) {
    let mut found = SOURCES.iter().filter(|source| spec.get(source).is_set());
    let Some(first) = found.next() else { return spec.required(errors, "must specify a volume type") };

    let chosen = spec.get(first);
    if *first == "iscsi" && in_tree::iscsi_name_is_too_long(&chosen, volume_name) {
        chosen.get("targetportal").invalid_as(
            errors,
            chosen.get("targetPortal").text(),
            in_tree::ISCSI_NAME_TOO_LONG,
        );
    }
    validate_source_fields(spec, first, errors);

    if matches!(*first, "cinder" | "storageos") && chosen.get("secretRef").is_set() {
        chosen.get("secretRef").get("namespace").must_be_set(errors);
    }
    if *first == "local" && !has_node_affinity {
        spec.get("nodeAffinity").required(errors, "Local volume requires node affinity");
    }

    for extra in found {
        match *extra {
            // Upstream accepts this one beside an earlier source.
            "flexVolume" => validate_source_fields(spec, extra, errors),
            _ => volumes::forbid_extra_source(spec, extra, errors),
        }
    }

    let host = spec.get("hostPath").get("path").text();
    let policy = spec.get("persistentVolumeReclaimPolicy");
    let is_host_root = host.starts_with('/') && host.split('/').all(|step| matches!(step, "" | "."));
    if is_host_root && policy.text() == "Recycle" {
        policy.forbidden(errors, "may not be 'recycle' for a hostPath mount of '/'");
    }
}

fn validate_source_fields(spec: &At, source: &str, errors: &mut Errors) {
    let mut rules = PV_ONLY_SOURCES.iter().chain(volumes::SOURCES);
    if let Some((_, rule)) = rules.find(|(name, _)| *name == source) {
        volumes::validate_source(spec, source, rule, errors);
    }
}

fn validate_local(source: &At, errors: &mut Errors) {
    let path = source.get("path");
    if path.must_be_set(errors) {
        volumes::validate_no_backsteps(&path, errors);
    }
}

fn validate_csi(source: &At, errors: &mut Errors) {
    const SECRETS: [&str; 4] = [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ];

    validate_driver_name(&source.get("driver"), errors);
    source.get("volumeHandle").must_be_set(errors);

    let secret_ref =
        Rule::Object(&[("name", Rule::RequiredName(SUBDOMAIN)), ("namespace", Rule::RequiredName(LABEL))]);
    for field in SECRETS {
        secret_ref.apply(&source.get(field), errors);
    }
}

pub(crate) fn validate_driver_name(name: &At, errors: &mut Errors) {
    if !name.must_be_set(errors) {
        return;
    }
    if name.text().len() > MAX_DRIVER_NAME_BYTES {
        name.too_long(errors, MAX_DRIVER_NAME_BYTES);
    }
    name.all_invalid(errors, names::is_dns1123_subdomain(&name.text().to_lowercase()));
}

/// The inline volume spec of a VolumeAttachment: a CSI source, without a claim reference.
pub(crate) fn validate_inline_volume(spec: &At, errors: &mut Errors) {
    const NOT_INLINE: &str = "may not be specified in the context of inline volumes";
    let forbid = |field: &str, errors: &mut Errors| {
        let is_struct = matches!(field, "claimRef" | "nodeAffinity");
        if !spec.get(field).is_empty() || is_struct && spec.get(field).is_set() {
            spec.get(field).forbidden(errors, NOT_INLINE);
        }
    };

    forbid("claimRef", errors);
    forbid("capacity", errors);
    let csi = spec.get("csi");
    if !csi.is_set() {
        csi.required(errors, "has to be specified in the context of inline volumes");
    }

    let modes = spec.get("accessModes");
    modes.must_be_set(errors);
    validate_access_modes(&modes, errors);
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !matches!(policy.text(), "" | "Retain") {
        policy.forbidden(errors, "may only be Retain in the context of inline volumes");
    }

    forbid("nodeAffinity", errors);
    validate_source(spec, "", false, errors);
    forbid("storageClassName", errors);
    let mode = spec.get("volumeMode");
    if mode.is_set() && mode.text() != "Filesystem" {
        mode.forbidden(
            errors,
            "may not specify volumeMode other than Filesystem in the context of inline volumes",
        );
    }
}

/// Follows upstream's `ValidatePersistentVolumeUpdate`.
pub(crate) fn validate_volume_update(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let old_root = At::root(old);
    let spec = root.get("spec");
    let old_spec = old_root.get("spec");

    // `controllerExpandSecretRef` may be added later.
    let mut allowed = new["spec"].clone();
    if old_spec.get("csi").is_set()
        && !old_spec.get("csi").get("controllerExpandSecretRef").is_set()
        && let Some(csi) = allowed.get_mut("csi")
    {
        remove(csi, "controllerExpandSecretRef");
    }

    // Skiff moves a local-path volume in one write, which also changes its record. Admission leaves that to administrators.
    let record = |volume: &Value| volume["metadata"]["annotations"]["volume.skiff.dev/record"].clone();
    let is_moved = record(new).is_string() && record(new) != record(old);
    for source in ["local", "hostPath"] {
        if is_moved && allowed[source].is_object() && old["spec"][source].is_object() {
            allowed[source]["path"] = old["spec"][source]["path"].clone();
        }
    }
    if SOURCES.iter().any(|source| !check::unchanged(allowed.get(*source), old_spec.get(source).value())) {
        spec.get("persistentvolumesource")
            .forbidden(errors, "spec.persistentvolumesource is immutable after creation");
    }

    validate_same_volume_mode(&spec, &old_spec, errors);
    let affinity = old_spec.get("nodeAffinity");
    if affinity.is_set()
        && !is_moved
        && !same_but_for_beta_labels(&new["spec"]["nodeAffinity"], &old["spec"]["nodeAffinity"])
    {
        let detail = format!("{}, except for updating from beta label to GA", check::IMMUTABLE);
        errors.invalid(&Path::new("nodeAffinity"), new["spec"]["nodeAffinity"].clone(), detail);
    }

    let class = spec.get("volumeAttributesClassName");
    if old_spec.get("volumeAttributesClassName").is_set() && !class.is_set() {
        class.forbidden(errors, "update from non-nil value to nil is forbidden");
    }
}

const BETA_TO_GA_LABELS: [(&str, &str); 5] = [
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("beta.kubernetes.io/os", "kubernetes.io/os"),
    ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
    ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
];

fn same_but_for_beta_labels(new: &Value, old: &Value) -> bool {
    let mut old = old.clone();
    let terms = old.pointer_mut("/required/nodeSelectorTerms").and_then(Value::as_array_mut);
    for (term_index, term) in terms.into_iter().flatten().enumerate() {
        for list in ["matchExpressions", "matchFields"] {
            for (index, requirement) in crate::fill::each_mut(term, list).enumerate() {
                let key = text(&new["required"]["nodeSelectorTerms"][term_index][list][index], "key");
                // A missing key is reported as such, and not as a change.
                if key.is_empty() || BETA_TO_GA_LABELS.contains(&(text(requirement, "key"), key)) {
                    set(requirement, "key", key);
                }
            }
        }
    }
    check::equal_ignoring_empty(Some(new), Some(&old))
}

const RESIZE_STATUSES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

/// Follows upstream's `ValidatePersistentVolumeClaimStatusUpdate`.
pub(crate) fn validate_pvc_status(new: &Value, _: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    for (_, amount) in status.get("capacity").entries() {
        validate_not_negative(&amount, errors);
    }

    let statuses = status.get("allocatedResourceStatuses");
    let allocated = status.get("allocatedResources");
    for (name, value) in statuses.entries() {
        validate_pvc_resource(&statuses, name, errors);
        if !RESIZE_STATUSES.contains(&value.text()) {
            statuses.not_supported_as(errors, name, RESIZE_STATUSES);
        }
    }
    for (name, amount) in allocated.entries() {
        if validate_pvc_resource(&allocated, name, errors) {
            validate_not_negative(&amount, errors);
        }
    }
}

fn validate_not_negative(amount: &At, errors: &mut Errors) {
    if let Some(quantity) = resources::parse(amount)
        && quantity.is_negative()
    {
        amount.invalid_as(errors, quantity.units(), "must be a valid resource quantity");
    }
}

/// `storage`, or a resource of another domain. Returns whether it is.
fn validate_pvc_resource(list: &At, name: &str, errors: &mut Errors) -> bool {
    let error_count = errors.len();
    for message in names::is_qualified_name(name) {
        list.invalid_as(errors, name, message);
    }
    if errors.len() == error_count && resources::is_native(name) && name != "storage" {
        list.not_supported_as(errors, name, &["storage"]);
    }
    errors.len() == error_count
}
