//! Validation of PersistentVolumes and PersistentVolumeClaims.

use api_machinery::field::{Errors, Path};
use api_machinery::names;
use api_machinery::resource::copy_field;
use serde_json::{Value, json};

use crate::at::At;
use crate::check::table::{LABEL, Rule, SUBDOMAIN, Table, follow};
use crate::check::{self, resources};
use crate::core::pod::scheduling::node_selector;
use crate::core::pod::{in_tree, volumes};
use crate::fill::{at_mut, remove, set, text};

const ACCESS_MODES: &[&str] = &["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"];
const VOLUME_MODES: &[&str] = &["Block", "Filesystem"];
const CLASS_ANNOTATION: &str = "volume.beta.kubernetes.io/storage-class";
const MAX_DRIVER_NAME_BYTES: usize = 63;

pub(crate) fn validate_claim(claim: &Value, e: &mut Errors) {
    let root = At::root(claim);
    claim_spec(&root.get("spec"), e);
}

pub(crate) fn claim_spec(spec: &At, e: &mut Errors) {
    let modes = spec.get("accessModes");
    if modes.is_empty() {
        modes.required(e, "at least 1 access mode is required");
    }
    check::label_selector(&spec.get("selector"), e);
    access_modes(&modes, e);
    let wanted = spec.get("resources");
    let requests = wanted.get("requests");
    let size = wanted.key("storage");
    let requested = requests.key("storage");
    // Upstream's path leaves `requests` out.
    match resources::parse(&requested) {
        None if requested.is_set() => resources::quantity(&requested, "storage", e),
        None => size.required(e, ""),
        Some(amount) if amount.is_zero() || amount.is_negative() => {
            size.invalid_as(e, resources::shown(&requested), POSITIVE);
        }
        Some(_) => {}
    }
    check::name(&spec.get("storageClassName"), names::is_dns1123_subdomain, e);
    check::one_of(&spec.get("volumeMode"), VOLUME_MODES, e);
    data_sources(spec, e);
    check::name(&spec.get("volumeAttributesClassName"), names::is_dns1123_subdomain, e);
}

const POSITIVE: &str = "must be greater than zero";

fn data_sources(spec: &At, e: &mut Errors) {
    let source = spec.get("dataSource");
    let reference = spec.get("dataSourceRef");
    for source in [&source, &reference].into_iter().filter(|source| source.is_set()) {
        let kind = source.get("kind");
        let group = source.get("apiGroup");
        source.get("name").must_be_set(e);
        kind.must_be_set(e);
        if group.is_empty() && kind.text() != "PersistentVolumeClaim" {
            let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
            source.invalid_as(e, kind.text(), why);
        }
        check::name(&group, names::is_dns1123_subdomain, e);
    }
    let elsewhere = reference.get("namespace");
    check::name(&elsewhere, names::is_dns1123_label, e);
    if !(source.is_set() && reference.is_set()) {
        return;
    }
    // Upstream shows a struct that prints as `{}`.
    let way = json!({});
    if !elsewhere.is_empty() {
        spec.invalid_as(e, way, "may not be specified when dataSourceRef.namespace is specified");
        return;
    }
    let same = |field| check::same(source.get(field).value(), reference.get(field).value());
    if !["apiGroup", "kind", "name"].into_iter().all(same) {
        spec.invalid_as(e, way, "must match dataSourceRef");
    }
}

fn access_modes(modes: &At, e: &mut Errors) {
    for mode in modes.texts().filter(|mode| !ACCESS_MODES.contains(mode)) {
        modes.not_supported_as(e, mode, ACCESS_MODES);
    }
    let (alone, shared): (Vec<&str>, Vec<&str>) = modes
        .texts()
        .filter(|mode| ACCESS_MODES.contains(mode))
        .partition(|mode| *mode == "ReadWriteOncePod");
    if !alone.is_empty() && !shared.is_empty() {
        modes.forbidden(e, "may not use ReadWriteOncePod with other access modes");
    }
}

/// A bound claim may be resized. An unbound one may get a volume name, and a class if it had none.
pub(crate) fn validate_claim_update(new: &Value, old: &Value, e: &mut Errors) {
    let mut allowed = new.get("spec").cloned().unwrap_or_default();
    let before = old.get("spec").cloned().unwrap_or_default();
    let size = before.pointer("/resources/requests/storage");
    if text(&new["status"], "phase") == "Bound"
        && let Some(size) = size
        && let Some(requests) = at_mut(&mut allowed, &["resources", "requests"])
    {
        set(requests, "storage", size.clone());
    }
    if text(&before, "volumeName").is_empty() {
        copy_field(&mut allowed, &before, "volumeName");
    }
    let annotated = api_machinery::meta::annotation(old, CLASS_ANNOTATION);
    let class = new["spec"]["storageClassName"].as_str();
    if before["storageClassName"].is_null() && class.is_some() && (annotated.is_none() || annotated == class)
    {
        copy_field(&mut allowed, &before, "storageClassName");
    }
    if text(&new["status"], "phase") == "Bound" {
        copy_field(&mut allowed, &before, "volumeAttributesClassName");
    }
    let (root, was) = (At::root(new), At::root(old));
    let spec = root.get("spec");
    let then = was.get("spec");
    let annotation = api_machinery::meta::annotation(new, CLASS_ANNOTATION);
    let moved_to_field = before["storageClassName"].is_null() && class == annotated && annotation.is_none();
    if annotation.unwrap_or("") != annotated.unwrap_or("") && !moved_to_field {
        let metadata = root.get("metadata");
        metadata.get("annotations").get(CLASS_ANNOTATION).invalid_as(
            e,
            annotation.unwrap_or(""),
            check::IMMUTABLE,
        );
    }
    if !check::equivalent(Some(&allowed), Some(&before)) {
        spec.forbidden(e, "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims");
    }
    // A group is checked only until the claim has one.
    if ["dataSource", "dataSourceRef"].iter().any(|source| then.get(source).get("apiGroup").is_set()) {
        e.retain(|error| !error.field.ends_with(".apiGroup"));
    }
    smaller_size(new, old, e);
    same_volume_mode(&spec, &then, e);
    // A class that has been applied cannot be unset.
    let class = spec.get("volumeAttributesClassName");
    let changed = class.value() != then.get("volumeAttributesClassName").value();
    if changed && old["status"]["currentVolumeAttributesClassName"].is_string() {
        let why = "is forbidden when status.currentVolumeAttributesClassName is not nil";
        match class.value() {
            None => class.forbidden(e, &format!("update to nil {why}")),
            Some(_) if class.is_empty() => class.forbidden(e, &format!("update to empty string {why}")),
            Some(_) => {}
        }
    }
}

/// A failed expansion may be reverted, down to the current capacity.
fn smaller_size(new: &Value, old: &Value, e: &mut Errors) {
    let amount = |object: &Value, way: &str| {
        object.pointer(way).and_then(api_machinery::quantity::Quantity::from_json)
    };
    let now = amount(new, "/spec/resources/requests/storage");
    let then = amount(old, "/spec/resources/requests/storage");
    let zero = api_machinery::quantity::Quantity::ZERO;
    let now = now.unwrap_or(zero);
    let capacity = amount(old, "/status/capacity/storage").unwrap_or(zero);
    if Some(now) < then && now <= capacity {
        let path = "spec.resources.requests.storage";
        e.forbidden(&Path::new(path), "field can not be less than status.capacity");
    }
}

/// Upstream's path leaves `spec` out.
fn same_volume_mode(spec: &At, before: &At, e: &mut Errors) {
    let mode = spec.get("volumeMode");
    if !check::same(mode.value(), before.get("volumeMode").value()) {
        e.invalid(&Path::new("volumeMode"), mode.text(), check::IMMUTABLE);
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
    ("csi", Rule::Check(csi)),
    ("local", Rule::Check(local)),
    ("iscsi", Rule::Check(in_tree::persistent_iscsi)),
];

pub(crate) fn validate_volume(volume: &Value, e: &mut Errors) {
    let root = At::root(volume);
    let spec = root.get("spec");
    let modes = spec.get("accessModes");
    modes.must_be_set(e);
    access_modes(&modes, e);
    let capacity = spec.get("capacity");
    capacity.must_be_set(e);
    if !capacity.key("storage").is_set() || capacity.len_of_map() > 1 {
        capacity.not_supported_as(e, capacity.value().cloned(), &["storage"]);
    }
    for (_, amount) in capacity.entries() {
        if let Some(below) = resources::parse(&amount).filter(|amount| amount.is_negative()) {
            amount.invalid_as(e, below.units(), "must be a valid resource quantity");
        }
        if resources::parse(&amount).is_some_and(|amount| amount.is_zero() || amount.is_negative()) {
            amount.invalid_text_or_value(e, POSITIVE);
        }
    }
    let policy = spec.get("persistentVolumeReclaimPolicy");
    check::one_of(&policy, &["Delete", "Recycle", "Retain"], e);
    let affinity = spec.get("nodeAffinity");
    if affinity.is_set() {
        let required = affinity.get("required");
        if required.is_set() {
            node_selector(&required, e)
        } else {
            required.required(e, "must specify required node constraints")
        }
    }
    source(&spec, api_machinery::meta::name(volume), spec.get("nodeAffinity").is_set(), e);
    check::name(&spec.get("storageClassName"), names::is_dns1123_subdomain, e);
    check::one_of(&spec.get("volumeMode"), VOLUME_MODES, e);
    attributes_class(&spec, e);
    mount_options_annotation(&root.get("metadata").get("annotations"), &spec, e);
}

/// The predecessor of `spec.mountOptions` is for the in-tree plugins that supported it.
fn mount_options_annotation(annotations: &At, spec: &At, e: &mut Errors) {
    const SUPPORTING: &str = "awsElasticBlockStore azureDisk azureFile cephfs cinder gcePersistentDisk glusterfs iscsi nfs \
        photonPersistentDisk quobyte rbd vsphereVolume";
    let options = annotations.get("volume.beta.kubernetes.io/mount-options");
    if options.is_set() && !SUPPORTING.split(' ').any(|source| spec.get(source).is_set()) {
        options.forbidden(e, "may not specify mount options for this volume type");
    }
}

fn attributes_class(spec: &At, e: &mut Errors) {
    let class = spec.get("volumeAttributesClassName");
    if class.is_set() {
        if class.is_empty() {
            class.required(e, "an empty string is disallowed")
        } else {
            class.all_invalid(e, names::is_dns1123_subdomain(class.text()))
        }
        if !spec.get("csi").is_set() {
            spec.get("csi").required(e, "has to be specified when using volumeAttributesClassName");
        }
    }
}

fn source(spec: &At, volume_name: &str, has_node_affinity: bool, e: &mut Errors) {
    let mut found = SOURCES.iter().filter(|source| spec.get(source).is_set());
    let Some(first) = found.next() else { return spec.required(e, "must specify a volume type") };
    let validate = |field: &str, e: &mut Errors| {
        if let Some(known) =
            PV_ONLY_SOURCES.iter().chain(volumes::SOURCES).find(|(source, _)| *source == field)
        {
            volumes::validate_source(spec, known, e);
        }
    };
    let chosen = spec.get(first);
    if *first == "iscsi" && in_tree::iscsi_name_is_too_long(&chosen, volume_name) {
        chosen.get("targetportal").invalid_as(
            e,
            chosen.get("targetPortal").text(),
            in_tree::ISCSI_NAME_TOO_LONG,
        );
    }
    validate(first, e);
    if matches!(*first, "cinder" | "storageos") && chosen.get("secretRef").is_set() {
        chosen.get("secretRef").get("namespace").must_be_set(e);
    }
    if *first == "local" && !has_node_affinity {
        spec.get("nodeAffinity").required(e, "Local volume requires node affinity");
    }
    for extra in found {
        match *extra {
            // Upstream accepts this one beside an earlier source.
            "flexVolume" => validate(extra, e),
            _ => volumes::surplus_source(spec, extra, e),
        }
    }
    let host = spec.get("hostPath").get("path").text();
    let policy = spec.get("persistentVolumeReclaimPolicy");
    let root_of_host = host.starts_with('/') && host.split('/').all(|step| matches!(step, "" | "."));
    if root_of_host && policy.text() == "Recycle" {
        policy.forbidden(e, "may not be 'recycle' for a hostPath mount of '/'");
    }
}

fn local(source: &At, e: &mut Errors) {
    let path = source.get("path");
    if path.must_be_set(e) {
        volumes::no_backsteps(&path, e);
    }
}

fn csi(source: &At, e: &mut Errors) {
    const SECRETS: [&str; 4] = [
        "controllerPublishSecretRef",
        "controllerExpandSecretRef",
        "nodePublishSecretRef",
        "nodeExpandSecretRef",
    ];
    driver_name(&source.get("driver"), e);
    source.get("volumeHandle").must_be_set(e);
    for secret in SECRETS.map(|field| source.get(field)).iter().filter(|secret| secret.is_set()) {
        follow(
            secret,
            &[("name", Rule::RequiredName(SUBDOMAIN)), ("namespace", Rule::RequiredName(LABEL))],
            e,
        );
    }
}

pub(crate) fn driver_name(name: &At, e: &mut Errors) {
    name.must_be_set(e);
    if name.text().len() > MAX_DRIVER_NAME_BYTES {
        name.too_long(e, MAX_DRIVER_NAME_BYTES);
    }
    name.all_invalid(e, names::is_dns1123_subdomain(&name.text().to_lowercase()));
}

/// The inline volume spec of a VolumeAttachment: a CSI source, without a claim reference.
pub(crate) fn inline_volume(spec: &At, e: &mut Errors) {
    const NOT_INLINE: &str = "may not be specified in the context of inline volumes";
    let forbid = |field: &str, e: &mut Errors| {
        let is_struct = matches!(field, "claimRef" | "nodeAffinity");
        if !spec.get(field).is_empty() || is_struct && spec.get(field).is_set() {
            spec.get(field).forbidden(e, NOT_INLINE);
        }
    };
    forbid("claimRef", e);
    forbid("capacity", e);
    let csi = spec.get("csi");
    if !csi.is_set() {
        csi.required(e, "has to be specified in the context of inline volumes");
    }
    let modes = spec.get("accessModes");
    modes.must_be_set(e);
    access_modes(&modes, e);
    let policy = spec.get("persistentVolumeReclaimPolicy");
    if !matches!(policy.text(), "" | "Retain") {
        policy.forbidden(e, "may only be Retain in the context of inline volumes");
    }
    forbid("nodeAffinity", e);
    source(spec, "", false, e);
    forbid("storageClassName", e);
    let mode = spec.get("volumeMode");
    if mode.is_set() && mode.text() != "Filesystem" {
        mode.forbidden(
            e,
            "may not specify volumeMode other than Filesystem in the context of inline volumes",
        );
    }
}

pub(crate) fn validate_volume_update(new: &Value, old: &Value, e: &mut Errors) {
    let (root, was) = (At::root(new), At::root(old));
    let spec = root.get("spec");
    let before = was.get("spec");
    // `controllerExpandSecretRef` may be added later.
    let mut allowed = new["spec"].clone();
    if before.get("csi").is_set()
        && !before.get("csi").get("controllerExpandSecretRef").is_set()
        && let Some(csi) = allowed.get_mut("csi")
    {
        remove(csi, "controllerExpandSecretRef");
    }
    let changed = |source: &&&str| !check::unchanged(allowed.get(**source), before.get(source).value());
    if SOURCES.iter().find(changed).is_some() {
        spec.get("persistentvolumesource")
            .forbidden(e, "spec.persistentvolumesource is immutable after creation");
    }
    same_volume_mode(&spec, &before, e);
    let affinity = before.get("nodeAffinity");
    if affinity.is_set()
        && !same_but_for_beta_labels(&new["spec"]["nodeAffinity"], &old["spec"]["nodeAffinity"])
    {
        let detail = format!("{}, except for updating from beta label to GA", check::IMMUTABLE);
        e.invalid(&Path::new("nodeAffinity"), new["spec"]["nodeAffinity"].clone(), detail);
    }
    let class = spec.get("volumeAttributesClassName");
    if before.get("volumeAttributesClassName").is_set() && !class.is_set() {
        class.forbidden(e, "update from non-nil value to nil is forbidden");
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
    check::same(Some(new), Some(&old))
}

const RESIZE_STATUSES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

pub(crate) fn validate_claim_status(new: &Value, _: &Value, e: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    let not_negative = |amount: &At, e: &mut Errors| {
        if let Some(below) = resources::parse(amount).filter(|amount| amount.is_negative()) {
            amount.invalid_as(e, below.units(), "must be a valid resource quantity");
        }
    };
    status.get("capacity").entries().for_each(|(_, amount)| not_negative(&amount, e));
    let statuses = status.get("allocatedResourceStatuses");
    let allocated = status.get("allocatedResources");
    for (name, value) in statuses.entries() {
        claim_resource(&statuses, name, e);
        if !RESIZE_STATUSES.contains(&value.text()) {
            statuses.not_supported_as(e, name, RESIZE_STATUSES);
        }
    }
    for (name, amount) in allocated.entries() {
        if claim_resource(&allocated, name, e) {
            not_negative(&amount, e);
        }
    }
}

/// `storage`, or a resource of another domain. Returns whether it is.
fn claim_resource(list: &At, name: &str, e: &mut Errors) -> bool {
    let before = e.len();
    names::is_qualified_name(name).into_iter().for_each(|message| list.invalid_as(e, name, message));
    if e.len() == before && resources::is_native(name) && name != "storage" {
        list.not_supported_as(e, name, &["storage"]);
    }
    e.len() == before
}
