//! Validation of a pod's volumes and of the mounts and devices in its containers.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::{Errors, go_quote};
use serde_json::Value;
use small_code::CollectBTree;

use super::downward_api::{VOLUME_FIELDS, validate_field_ref, validate_resource_ref};
use super::in_tree;
use crate::at::At;
use crate::check::table::{LABEL, Rule, SUBDOMAIN, Table, validate_fields};
use crate::check::{self, resources};
use crate::core::validate_driver_name;
use crate::fill::text;

/// Every volume source, in upstream's order, with its constraints.
pub(crate) const SOURCES: &[(&str, Rule)] = &[
    ("emptyDir", Rule::Check(validate_empty_dir)),
    ("hostPath", Rule::Check(validate_host_path)),
    (
        "gitRepo",
        Rule::Object(&[("repository", Rule::Required), ("directory", Rule::Check(validate_descending_path))]),
    ),
    (
        "gcePersistentDisk",
        Rule::Object(&[("pdName", Rule::Required), ("partition", Rule::Check(in_tree::validate_partition))]),
    ),
    (
        "awsElasticBlockStore",
        Rule::Object(&[
            ("volumeID", Rule::Required),
            ("partition", Rule::Check(in_tree::validate_partition)),
        ]),
    ),
    ("secret", Rule::Check(validate_secret)),
    ("nfs", Rule::Check(validate_nfs)),
    ("iscsi", Rule::Check(in_tree::validate_iscsi)),
    ("glusterfs", Rule::Check(in_tree::validate_glusterfs)),
    ("flocker", Rule::Check(in_tree::validate_flocker)),
    ("persistentVolumeClaim", Rule::Object(&[("claimName", Rule::Required)])),
    ("rbd", Rule::Object(&[("monitors", Rule::Required), ("image", Rule::Required)])),
    ("cinder", Rule::Object(&[("volumeID", Rule::Required), ("secretRef", in_tree::LOCAL_SECRET)])),
    ("cephfs", Rule::Object(&[("monitors", Rule::Required)])),
    ("quobyte", Rule::Check(in_tree::validate_quobyte)),
    ("downwardAPI", Rule::Check(validate_downward_api)),
    ("fc", Rule::Check(in_tree::validate_fibre_channel)),
    ("flexVolume", Rule::Check(in_tree::validate_flex_volume)),
    ("configMap", Rule::Check(validate_config_map)),
    ("azureFile", Rule::Check(in_tree::validate_azure_file)),
    ("vsphereVolume", Rule::Object(&[("volumePath", Rule::Required)])),
    ("photonPersistentDisk", Rule::Object(&[("pdID", Rule::Required)])),
    ("portworxVolume", Rule::Object(&[("volumeID", Rule::Required)])),
    ("azureDisk", Rule::Check(in_tree::validate_azure_disk)),
    ("storageos", Rule::Object(in_tree::STORAGE_OS)),
    ("projected", Rule::Check(validate_projected)),
    (
        "scaleIO",
        Rule::Object(&[
            ("gateway", Rule::Required),
            ("system", Rule::Required),
            ("volumeName", Rule::Required),
        ]),
    ),
    ("csi", Rule::Check(validate_csi)),
    ("ephemeral", Rule::Check(validate_ephemeral)),
    ("image", Rule::Object(&[("pullPolicy", Rule::RequiredOneOf(&["Always", "IfNotPresent", "Never"]))])),
];

/// Validates the first source of a pod's volume or of a PersistentVolume. Upstream spells one of them differently.
pub(crate) fn validate_source(holder: &At, field: &str, rule: &Rule, errors: &mut Errors) {
    let shown = if field == "gcePersistentDisk" { "persistentDisk" } else { field };
    rule.apply(&holder.child_with_value(shown, holder.get(field).value()), errors);
}

/// Reports a source after the first. Upstream spells two of them differently.
pub(crate) fn forbid_extra_source(holder: &At, field: &str, errors: &mut Errors) {
    let shown = match field {
        "cephfs" => "cephFS",
        "downwardAPI" => "downwarAPI",
        other => other,
    };
    holder.get(shown).forbidden(errors, "may not specify more than 1 volume type");
}

/// Volumes by name.
pub(crate) type Volumes<'v> = BTreeMap<&'v str, &'v Value>;

/// Returns the volumes that are valid: containers can mount only those. A template has no `pod_name`.
pub(crate) fn validate_volumes<'v>(
    list: &At<'_, 'v>,
    pod_name: Option<&str>,
    errors: &mut Errors,
) -> Volumes<'v> {
    let mut valid = Volumes::new();
    let ephemeral: BTreeSet<&str> = list
        .array()
        .iter()
        .filter(|volume| volume["ephemeral"].is_object())
        .filter_map(|volume| volume["name"].as_str())
        .collect_btree();

    for volume in list.items() {
        let error_count = errors.len();
        let name = volume.get("name");
        validate_sources(&volume, pod_name, errors);
        check::required_name(&name, LABEL, errors);
        if valid.contains_key(name.text()) {
            name.duplicate(errors);
        }
        if errors.len() == error_count
            && let Some(value) = volume.value()
        {
            valid.insert(name.text(), value);
        }

        let source = volume.get("persistentVolumeClaim");
        let pvc_name = source.get("claimName");
        let owner = pod_name.and_then(|pod| pvc_name.text().strip_prefix(pod)?.strip_prefix('-'));
        if owner.is_some_and(|owner| ephemeral.contains(owner)) {
            pvc_name.invalid(errors, "must not reference a PVC that gets created for an ephemeral volume");
        }
    }
    valid
}

/// Follows upstream's `validateVolumeSource`.
fn validate_sources(volume: &At, pod_name: Option<&str>, errors: &mut Errors) {
    let name = volume.get("name");
    let mut found = SOURCES.iter().filter(|(field, _)| volume.get(field).is_set());
    let Some((field, rule)) = found.next() else {
        return volume.required(errors, "must specify a volume type");
    };

    validate_source(volume, field, rule, errors);
    match (*field, pod_name) {
        ("ephemeral", Some(pod)) if !pod.is_empty() && !name.is_empty() => {
            let pvc_name = format!("{pod}-{}", name.text());
            for message in SUBDOMAIN(&pvc_name) {
                name.invalid(errors, format!("PVC name {}: {message}", go_quote(&pvc_name)));
            }
        }
        ("image", Some(_)) => {
            volume.get("image").get("reference").must_be_set(errors);
        }
        _ => {}
    }

    for (field, _) in found {
        forbid_extra_source(volume, field, errors);
    }
    if in_tree::iscsi_name_is_too_long(&volume.get("iscsi"), name.text()) {
        name.invalid_text(errors, in_tree::ISCSI_NAME_TOO_LONG);
    }
}

const INVALID_MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";

fn validate_file_mode(mode: &At, errors: &mut Errors) {
    if mode.int().is_some_and(|mode| !(0..=0o777).contains(&mode)) {
        mode.invalid(errors, INVALID_MODE);
    }
}

const KEY_TO_PATH: &Table = &[
    ("key", Rule::Required),
    ("path", Rule::Required),
    ("path", Rule::Check(validate_local_path)),
    ("mode", Rule::Check(validate_file_mode)),
];

fn validate_secret(source: &At, errors: &mut Errors) {
    source.get("secretName").must_be_set(errors);
    validate_file_mode(&source.get("defaultMode"), errors);
    Rule::Each(KEY_TO_PATH).apply(&source.get("items"), errors);
}

fn validate_config_map(source: &At, errors: &mut Errors) {
    source.get("name").must_be_set(errors);
    validate_file_mode(&source.get("defaultMode"), errors);
    Rule::Each(KEY_TO_PATH).apply(&source.get("items"), errors);
}

fn validate_downward_api(source: &At, errors: &mut Errors) {
    validate_file_mode(&source.get("defaultMode"), errors);
    for item in source.get("items").items() {
        validate_downward_item(source, &item, errors);
    }
}

/// Upstream's paths leave out `items` and the index.
fn validate_downward_item(source: &At, item: &At, errors: &mut Errors) {
    let item_field = |field| source.child_with_value(field, item.get(field).value());
    let path = item_field("path");
    let field = item_field("fieldRef");
    let resource = item_field("resourceFieldRef");

    if path.must_be_set(errors) {
        validate_local_path(&path, errors);
    }
    match (field.is_set(), resource.is_set()) {
        (true, true) => {
            validate_field_ref(&field, VOLUME_FIELDS, errors);
            source.invalid_as(
                errors,
                "resource",
                "fieldRef and resourceFieldRef can not be specified simultaneously",
            );
        }
        (true, false) => validate_field_ref(&field, VOLUME_FIELDS, errors),
        (false, true) => validate_resource_ref(&resource, true, errors),
        (false, false) => source.required(errors, "one of fieldRef and resourceFieldRef is required"),
    }

    validate_file_mode(&item_field("mode"), errors);
}

fn validate_empty_dir(source: &At, errors: &mut Errors) {
    let limit = source.get("sizeLimit");
    if limit.is_set() && resources::parse(&limit).is_none_or(|limit| limit.is_negative()) {
        limit.forbidden(errors, "SizeLimit field must be a valid resource quantity");
    }
}

fn validate_ephemeral(source: &At, errors: &mut Errors) {
    let template = source.get("volumeClaimTemplate");
    if !template.is_set() {
        return template.required(errors, "");
    }
    check::template_metadata(&template.get("metadata"), errors);
    crate::core::validate_pvc_spec(&template.get("spec"), errors);
}

const HOST_PATH_TYPES: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];

fn validate_host_path(source: &At, errors: &mut Errors) {
    let path = source.get("path");
    let kind = source.get("type");
    if !path.must_be_set(errors) {
        return;
    }
    validate_no_backsteps(&path, errors);
    check::one_of(&kind, HOST_PATH_TYPES, errors);
}

fn validate_nfs(source: &At, errors: &mut Errors) {
    source.get("server").must_be_set(errors);
    let path = source.get("path");
    path.must_be_set(errors);
    if !path.text().starts_with('/') {
        path.invalid_text(errors, "must be an absolute path");
    }
}

fn validate_csi(source: &At, errors: &mut Errors) {
    validate_driver_name(&source.get("driver"), errors);
    let secret = source.get("nodePublishSecretRef");
    if secret.is_set() && secret.get("name").must_be_set(errors) {
        // Upstream's path leaves the reference out.
        check::name(&source.child_with_value("name", secret.get("name").value()), SUBDOMAIN, errors);
    }
}

/// The sources of a projected volume, in validation order.
const PROJECTION_KINDS: [&str; 6] =
    ["secret", "configMap", "downwardAPI", "serviceAccountToken", "clusterTrustBundle", "podCertificate"];

/// Follows upstream's `validateProjectionSources`.
fn validate_projected(source: &At, errors: &mut Errors) {
    validate_file_mode(&source.get("defaultMode"), errors);

    let mut paths = BTreeSet::new();
    for projection in source.get("sources").items() {
        let mut found = 0;
        for kind in PROJECTION_KINDS {
            let at = projection.get(kind);
            if at.is_set() {
                found += 1;
                validate_projection(source, kind, &at, &mut paths, errors);
            }
        }
        if found > 1 {
            projection.forbidden(errors, "may not specify more than 1 volume type per source");
        }
    }
}

fn validate_projection<'v>(
    source: &At,
    kind: &str,
    projection: &At<'_, 'v>,
    paths: &mut BTreeSet<&'v str>,
    errors: &mut Errors,
) {
    let mut require_unique = |path: &'v str, shown: &str, errors: &mut Errors| {
        if !paths.insert(path) {
            source.invalid_as(errors, shown, "conflicting duplicate paths");
        }
    };

    match kind {
        "secret" | "configMap" => {
            projection.get("name").must_be_set(errors);
            for item in projection.get("items").items() {
                validate_fields(&item, KEY_TO_PATH, errors);
                let path = item.get("path").text();
                if !path.is_empty() {
                    require_unique(path, projection.get("name").text(), errors);
                }
            }
        }
        "downwardAPI" => {
            for item in projection.get("items").items() {
                validate_downward_item(projection, &item, errors);
                let path = item.get("path").text();
                if !path.is_empty() {
                    require_unique(path, path, errors);
                }
            }
        }
        "serviceAccountToken" => validate_token(source, projection, errors),
        "clusterTrustBundle" => {
            validate_trust_bundle(projection, errors);
            let path = projection.get("path").text();
            require_unique(path, path, errors);
        }
        _ => {
            crate::certificates::validate_projection(projection, errors);
            let files = CERTIFICATE_FILES.map(|field| projection.get(field)).into_iter();
            let files: Vec<At> = files.filter(|file| !file.is_empty()).collect();
            if files.is_empty() {
                let detail =
                    "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
                projection.required(errors, detail);
            }
            for file in files {
                validate_local_path(&file, errors);
                require_unique(file.text(), file.text(), errors);
            }
        }
    }
}

/// The path fields of a `podCertificate` projection.
const CERTIFICATE_FILES: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];

/// One bundle by its name, or all of a signer.
fn validate_trust_bundle(source: &At, errors: &mut Errors) {
    let name = source.get("name");
    let signer = source.get("signerName");
    let selector = source.get("labelSelector");
    let path = source.get("path");

    match (name.is_set(), signer.is_set()) {
        (true, true) => source.invalid(errors, "only one of name and signerName may be used"),
        (true, false) => {
            if name.is_empty() {
                name.required(errors, "must be a valid object name");
            }
            for message in crate::certificates::bundle_name_errors(name.text()) {
                name.invalid_text(errors, format!("not a valid clustertrustbundlename: {message}"));
            }
            if selector.is_set() {
                selector.invalid(errors, "labelSelector must be unset if name is specified");
            }
        }
        (false, true) => {
            if signer.is_empty() {
                signer.required(errors, "must be a valid signer name");
            }
            crate::certificates::validate_signer(&signer, errors);
            check::label_selector(&selector, errors);
        }
        (false, false) => source.required(errors, "either name or signerName must be specified"),
    }

    if path.must_be_set(errors) {
        validate_local_path(&path, errors);
    }
}

fn validate_token(source: &At, token: &At, errors: &mut Errors) {
    let seconds = token.get("expirationSeconds");
    match seconds.int() {
        Some(..600) => seconds.invalid(errors, "may not specify a duration less than 10 minutes"),
        Some(4_294_967_297..) => {
            seconds.invalid(errors, "may not specify a duration larger than 2^32 seconds")
        }
        _ => {}
    }

    // Upstream reports the path's errors at the volume, not at the projection.
    let path = source.child_with_value("path", token.get("path").value());
    if path.must_be_set(errors) {
        validate_local_path(&path, errors);
    }
}

/// A relative path within a volume that does not start with `..`.
fn validate_local_path(path: &At, errors: &mut Errors) {
    validate_descending_path(path, errors);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        path.invalid(errors, "must not start with '..'");
    }
}

/// A relative path without `..` elements.
pub(crate) fn validate_descending_path(path: &At, errors: &mut Errors) {
    if path.text().starts_with('/') {
        path.invalid(errors, "must be a relative path");
    }
    validate_no_backsteps(path, errors);
}

pub(crate) fn validate_no_backsteps(path: &At, errors: &mut Errors) {
    if path.text().split('/').any(|step| step == "..") {
        path.invalid(errors, "must not contain '..'");
    }
}

/// Follows upstream's `ValidateVolumeMounts`.
pub(crate) fn validate_mounts(container: &At, volumes: &Volumes, errors: &mut Errors) {
    let mounts = container.get("volumeMounts");
    let devices = container.get("volumeDevices");
    let (device_names, device_paths) = names_and_paths(&devices, "devicePath");
    let mut seen = BTreeSet::new();

    for mount in mounts.items() {
        let name = mount.get("name");
        let path = mount.get("mountPath");
        name.must_be_set(errors);
        if !volumes.contains_key(name.text()) {
            name.not_found(errors);
        }

        path.must_be_set(errors);
        if !seen.insert(path.text()) {
            path.invalid_text(errors, "must be unique");
        }

        if device_names.contains(name.text()) {
            name.invalid(errors, "must not already exist in volumeDevices");
        }
        if device_paths.contains(path.text()) {
            path.invalid(errors, "must not already exist as a path in volumeDevices");
        }

        validate_sub_paths(&mounts, &mount, errors);
        validate_propagation(&mounts, &mount, container, errors);
    }

    validate_devices(&devices, volumes, &mounts, errors);
}

/// The names and paths of mounts or devices. Of several with one name, the path of the last counts.
fn names_and_paths<'v>(list: &At<'_, 'v>, path: &str) -> (BTreeSet<&'v str>, BTreeSet<&'v str>) {
    let by_name: BTreeMap<&'v str, &'v str> =
        list.array().iter().map(|item| (text(item, "name"), text(item, path))).collect_btree();
    by_name.into_iter().unzip()
}

/// Service account token projections need a service account.
pub(crate) fn forbid_token_projections(volumes: &At, errors: &mut Errors) {
    for volume in volumes.items() {
        for projection in volume.get("projected").get("sources").items() {
            if projection.get("serviceAccountToken").is_set() {
                let detail = "must not be specified when serviceAccountName is not set";
                projection.get("serviceAccountToken").forbidden(errors, detail);
            }
        }
    }
}

/// A `fileKeyRef` must name an `emptyDir` volume of the pod.
pub(crate) fn validate_file_key_refs(spec: &At, errors: &mut Errors) {
    // Of several volumes with one name, the last counts.
    let volumes: Volumes =
        spec.get("volumes").array().iter().map(|volume| (text(volume, "name"), volume)).collect_btree();

    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            for variable in container.get("env").items() {
                let from = variable.get("valueFrom");
                let file = from.get("fileKeyRef");
                if !file.is_set() {
                    continue;
                }

                let name = file.get("volumeName");
                match volumes.get(name.text()) {
                    None => name.not_found(errors),
                    Some(volume) if volume["emptyDir"].is_object() => {}
                    Some(_) => name.invalid(errors, "referenced volume must be of type emptyDir"),
                }
            }
        }
    }
}

/// Here and in [`validate_propagation`], upstream's paths leave out the index of the mount.
fn validate_sub_paths(mounts: &At, mount: &At, errors: &mut Errors) {
    let sub_path = mount.get("subPath");
    let sub_path_expr = mount.get("subPathExpr");
    if !sub_path.is_empty() {
        validate_descending_path(&mounts.child_with_value("subPath", sub_path.value()), errors);
    }
    if !sub_path_expr.is_empty() {
        if !sub_path.is_empty() {
            sub_path_expr.invalid(errors, "subPathExpr and subPath are mutually exclusive");
        }
        validate_descending_path(&mounts.child_with_value("subPathExpr", sub_path_expr.value()), errors);
    }
}

fn validate_propagation(mounts: &At, mount: &At, container: &At, errors: &mut Errors) {
    let mode = mounts.child_with_value("mountPropagation", mount.get("mountPropagation").value());
    check::one_of(&mode, &["Bidirectional", "HostToContainer", "None"], errors);
    let context = container.get("securityContext");
    if mode.text() == "Bidirectional" && !context.get("privileged").flag() {
        mode.forbidden(errors, "Bidirectional mount propagation is available only to privileged containers");
    }

    let recursive = mounts.child_with_value("recursiveReadOnly", mount.get("recursiveReadOnly").value());
    check::one_of(&recursive, &["Disabled", "Enabled", "IfPossible"], errors);
    if matches!(recursive.text(), "Enabled" | "IfPossible") {
        if !mount.get("readOnly").flag() {
            recursive.forbidden(errors, "may only be specified when readOnly is true");
        }
        if mode.is_set() && mode.text() != "None" {
            recursive
                .forbidden(errors, "may only be specified when mountPropagation is None or not specified");
        }
    }
}

/// Follows upstream's `ValidateVolumeDevices`.
fn validate_devices(devices: &At, volumes: &Volumes, mounts: &At, errors: &mut Errors) {
    let (mounted, mount_paths) = names_and_paths(mounts, "mountPath");
    let mut names = BTreeSet::new();
    let mut paths = BTreeSet::new();

    for device in devices.items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        name.must_be_set(errors);
        if !name.is_empty() && !names.insert(name.text()) {
            name.invalid(errors, "must be unique");
        }
        match volumes.get(name.text()) {
            None => name.not_found(errors),
            Some(volume)
                if volume["persistentVolumeClaim"].is_object() || volume["ephemeral"].is_object() => {}
            Some(_) => {
                let detail =
                    "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                name.invalid(errors, detail);
            }
        }

        path.must_be_set(errors);
        if paths.contains(path.text()) {
            path.invalid_text(errors, "must be unique");
        }
        if path.text().split('/').any(|step| step == "..") {
            path.invalid(errors, "can not contain backsteps ('..')");
        } else {
            paths.insert(path.text());
        }

        if mounted.contains(name.text()) {
            name.invalid(errors, "must not already exist in volumeMounts");
        }
        if mount_paths.contains(path.text()) {
            path.invalid(errors, "must not already exist as a path in volumeMounts");
        }
    }
}
