//! Validation of a pod's volumes and of the mounts and devices in its containers.

use std::collections::{BTreeMap, BTreeSet};

use api_machinery::field::{Errors, go_quote};
use serde_json::Value;
use small_code::CollectBTree;

use super::containers::{VOLUME_FIELDS, field_ref, resource_ref};
use super::in_tree;
use crate::at::At;
use crate::check::table::{LABEL, Rule, SUBDOMAIN, Table, follow};
use crate::check::{self, resources};
use crate::core::driver_name;
use crate::fill::text;

/// Every volume source, in upstream's order, with its constraints.
pub(crate) const SOURCES: &[(&str, Rule)] = &[
    ("emptyDir", Rule::Check(empty_dir)),
    ("hostPath", Rule::Check(host_path)),
    ("gitRepo", Rule::Object(&[("repository", Rule::Required), ("directory", Rule::Check(descending))])),
    (
        "gcePersistentDisk",
        Rule::Object(&[("pdName", Rule::Required), ("partition", Rule::Check(in_tree::partition))]),
    ),
    (
        "awsElasticBlockStore",
        Rule::Object(&[("volumeID", Rule::Required), ("partition", Rule::Check(in_tree::partition))]),
    ),
    ("secret", Rule::Check(secret)),
    ("nfs", Rule::Check(nfs)),
    ("iscsi", Rule::Check(in_tree::iscsi)),
    ("glusterfs", Rule::Check(in_tree::glusterfs)),
    ("flocker", Rule::Check(in_tree::flocker)),
    ("persistentVolumeClaim", Rule::Object(&[("claimName", Rule::Required)])),
    ("rbd", Rule::Object(&[("monitors", Rule::Required), ("image", Rule::Required)])),
    ("cinder", Rule::Object(&[("volumeID", Rule::Required), ("secretRef", in_tree::LOCAL_SECRET)])),
    ("cephfs", Rule::Object(&[("monitors", Rule::Required)])),
    ("quobyte", Rule::Check(in_tree::quobyte)),
    ("downwardAPI", Rule::Check(downward_api)),
    ("fc", Rule::Check(in_tree::fibre_channel)),
    ("flexVolume", Rule::Check(in_tree::flex_volume)),
    ("configMap", Rule::Check(config_map)),
    ("azureFile", Rule::Check(in_tree::azure_file)),
    ("vsphereVolume", Rule::Object(&[("volumePath", Rule::Required)])),
    ("photonPersistentDisk", Rule::Object(&[("pdID", Rule::Required)])),
    ("portworxVolume", Rule::Object(&[("volumeID", Rule::Required)])),
    ("azureDisk", Rule::Check(in_tree::azure_disk)),
    ("storageos", Rule::Object(in_tree::STORAGE_OS)),
    ("projected", Rule::Check(projected)),
    (
        "scaleIO",
        Rule::Object(&[
            ("gateway", Rule::Required),
            ("system", Rule::Required),
            ("volumeName", Rule::Required),
        ]),
    ),
    ("csi", Rule::Check(csi)),
    ("ephemeral", Rule::Check(ephemeral)),
    ("image", Rule::Object(&[("pullPolicy", Rule::RequiredOneOf(&["Always", "IfNotPresent", "Never"]))])),
];

/// Validates the first source of a pod's volume or of a PersistentVolume. Upstream spells one of them differently.
pub(crate) fn validate_source(holder: &At, (field, rule): &(&str, Rule), e: &mut Errors) {
    let shown = if *field == "gcePersistentDisk" { "persistentDisk" } else { *field };
    rule.apply(&holder.at(shown, holder.get(field).value()), e);
}

/// Reports a source after the first. Upstream spells two of them differently.
pub(crate) fn surplus_source(holder: &At, field: &str, e: &mut Errors) {
    let shown = match field {
        "cephfs" => "cephFS",
        "downwardAPI" => "downwarAPI",
        other => other,
    };
    holder.get(shown).forbidden(e, "may not specify more than 1 volume type");
}

/// Volumes by name.
pub(crate) type Volumes<'v> = BTreeMap<&'v str, &'v Value>;

/// Returns the volumes that are valid: containers can mount only those. A template has no `pod_name`.
pub(crate) fn volumes<'v>(list: &At<'_, 'v>, pod_name: Option<&str>, e: &mut Errors) -> Volumes<'v> {
    let mut valid = Volumes::new();
    let ephemeral = list.array().iter().filter(|volume| volume["ephemeral"].is_object());
    let ephemeral: BTreeSet<&str> = ephemeral.filter_map(|volume| volume["name"].as_str()).collect_btree();
    for volume in list.items() {
        let before = e.len();
        let name = volume.get("name");
        sources(&volume, pod_name, e);
        check::required_name(&name, LABEL, e);
        if valid.contains_key(name.text()) {
            name.duplicate(e);
        }
        if e.len() == before {
            valid.extend(volume.value().map(|value| (name.text(), value)));
        }
        let source = volume.get("persistentVolumeClaim");
        let claim = source.get("claimName");
        let owner = pod_name.and_then(|pod| claim.text().strip_prefix(pod)?.strip_prefix('-'));
        if owner.is_some_and(|owner| ephemeral.contains(owner)) {
            claim.invalid(e, "must not reference a PVC that gets created for an ephemeral volume");
        }
    }
    valid
}

fn sources(volume: &At, pod_name: Option<&str>, e: &mut Errors) {
    let name = volume.get("name");
    let mut found = SOURCES.iter().filter(|(field, _)| volume.get(field).is_set());
    let Some(first) = found.next() else { return volume.required(e, "must specify a volume type") };
    validate_source(volume, first, e);
    match (first.0, pod_name) {
        ("ephemeral", Some(pod)) if !pod.is_empty() && !name.is_empty() => {
            let claim = format!("{pod}-{}", name.text());
            for message in SUBDOMAIN(&claim) {
                name.invalid(e, format!("PVC name {}: {message}", go_quote(&claim)));
            }
        }
        ("image", Some(_)) => {
            volume.get("image").get("reference").must_be_set(e);
        }
        _ => {}
    }
    found.for_each(|(field, _)| surplus_source(volume, field, e));
    if in_tree::iscsi_name_is_too_long(&volume.get("iscsi"), name.text()) {
        name.invalid_text(e, in_tree::ISCSI_NAME_TOO_LONG);
    }
}

const MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";

fn file_mode(mode: &At, e: &mut Errors) {
    if mode.int().is_some_and(|mode| !(0..=0o777).contains(&mode)) {
        mode.invalid(e, MODE);
    }
}

const KEY_TO_PATH: &Table = &[
    ("key", Rule::Required),
    ("path", Rule::Required),
    ("path", Rule::Check(local_path)),
    ("mode", Rule::Check(file_mode)),
];

fn secret(source: &At, e: &mut Errors) {
    source.get("secretName").must_be_set(e);
    follow(source, &[("defaultMode", Rule::Check(file_mode)), ("items", Rule::Each(KEY_TO_PATH))], e);
}

fn config_map(source: &At, e: &mut Errors) {
    source.get("name").must_be_set(e);
    follow(source, &[("defaultMode", Rule::Check(file_mode)), ("items", Rule::Each(KEY_TO_PATH))], e);
}

fn downward_api(source: &At, e: &mut Errors) {
    follow(source, &[("defaultMode", Rule::Check(file_mode))], e);
    for item in source.get("items").items() {
        downward_item(source, &item, e);
    }
}

/// Upstream names the source and not the item.
fn downward_item(source: &At, item: &At, e: &mut Errors) {
    let named = |field| source.at(field, item.get(field).value());
    let path = named("path");
    let field = named("fieldRef");
    let resource = named("resourceFieldRef");
    if path.must_be_set(e) {
        local_path(&path, e);
    }
    match (field.is_set(), resource.is_set()) {
        (true, true) => {
            field_ref(&field, VOLUME_FIELDS, e);
            source.invalid_as(
                e,
                "resource",
                "fieldRef and resourceFieldRef can not be specified simultaneously",
            );
        }
        (true, false) => field_ref(&field, VOLUME_FIELDS, e),
        (false, true) => resource_ref(&resource, true, e),
        (false, false) => source.required(e, "one of fieldRef and resourceFieldRef is required"),
    }
    file_mode(&named("mode"), e);
}

fn empty_dir(source: &At, e: &mut Errors) {
    let limit = source.get("sizeLimit");
    if limit.is_set() && resources::parse(&limit).is_none_or(|limit| limit.is_negative()) {
        limit.forbidden(e, "SizeLimit field must be a valid resource quantity");
    }
}

fn ephemeral(source: &At, e: &mut Errors) {
    let template = source.get("volumeClaimTemplate");
    if !template.is_set() {
        return template.required(e, "");
    }
    check::template_metadata(&template.get("metadata"), e);
    crate::core::claim_spec(&template.get("spec"), e);
}

const HOST_PATH_TYPES: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];

fn host_path(source: &At, e: &mut Errors) {
    let path = source.get("path");
    let kind = source.get("type");
    if !path.must_be_set(e) {
        return;
    }
    no_backsteps(&path, e);
    check::one_of(&kind, HOST_PATH_TYPES, e);
}

fn nfs(source: &At, e: &mut Errors) {
    source.get("server").must_be_set(e);
    let path = source.get("path");
    path.must_be_set(e);
    if !path.text().starts_with('/') {
        path.invalid_text(e, "must be an absolute path");
    }
}

fn csi(source: &At, e: &mut Errors) {
    driver_name(&source.get("driver"), e);
    let secret = source.get("nodePublishSecretRef");
    if secret.is_set() && secret.get("name").must_be_set(e) {
        // Upstream's path leaves the reference out.
        check::name(&source.at("name", secret.get("name").value()), SUBDOMAIN, e);
    }
}

/// The sources of a projected volume, in validation order.
const PARTS: [&str; 6] =
    ["secret", "configMap", "downwardAPI", "serviceAccountToken", "clusterTrustBundle", "podCertificate"];

fn projected(source: &At, e: &mut Errors) {
    file_mode(&source.get("defaultMode"), e);
    let mut paths = BTreeSet::new();
    for part in source.get("sources").items() {
        let mut found = 0;
        for kind in PARTS {
            let at = part.get(kind);
            if at.is_set() {
                found += 1;
                projected_part(source, kind, &at, &mut paths, e);
            }
        }
        if found > 1 {
            part.forbidden(e, "may not specify more than 1 volume type per source");
        }
    }
}

fn projected_part<'v>(
    source: &At,
    kind: &str,
    part: &At<'_, 'v>,
    paths: &mut BTreeSet<&'v str>,
    e: &mut Errors,
) {
    let mut unique = |path: &'v str, shown: &str, e: &mut Errors| {
        if !paths.insert(path) {
            source.invalid_as(e, shown, "conflicting duplicate paths");
        }
    };
    match kind {
        "secret" | "configMap" => {
            part.get("name").must_be_set(e);
            for item in part.get("items").items() {
                follow(&item, KEY_TO_PATH, e);
                let path = item.get("path").text();
                if !path.is_empty() {
                    unique(path, part.get("name").text(), e);
                }
            }
        }
        "downwardAPI" => {
            for item in part.get("items").items() {
                downward_item(part, &item, e);
                let path = item.get("path").text();
                if !path.is_empty() {
                    unique(path, path, e);
                }
            }
        }
        "serviceAccountToken" => token(source, part, e),
        "clusterTrustBundle" => {
            trust_bundle(part, e);
            let path = part.get("path").text();
            unique(path, path, e);
        }
        _ => {
            crate::certificates::projected(part, e);
            let files = CERTIFICATE_FILES.map(|field| part.get(field)).into_iter();
            let files: Vec<At> = files.filter(|file| !file.is_empty()).collect();
            if files.is_empty() {
                let detail =
                    "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
                part.required(e, detail);
            }
            for file in files {
                local_path(&file, e);
                unique(file.text(), file.text(), e);
            }
        }
    }
}

/// The path fields of a `podCertificate` projection.
const CERTIFICATE_FILES: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];

/// One bundle by its name, or all of a signer.
fn trust_bundle(source: &At, e: &mut Errors) {
    let name = source.get("name");
    let signer = source.get("signerName");
    let selector = source.get("labelSelector");
    let path = source.get("path");
    match (name.is_set(), signer.is_set()) {
        (true, true) => source.invalid(e, "only one of name and signerName may be used"),
        (true, false) => {
            if name.is_empty() {
                name.required(e, "must be a valid object name");
            }
            for message in crate::certificates::bundle_name(name.text()) {
                name.invalid_text(e, format!("not a valid clustertrustbundlename: {message}"));
            }
            if selector.is_set() {
                selector.invalid(e, "labelSelector must be unset if name is specified");
            }
        }
        (false, true) => {
            if signer.is_empty() {
                signer.required(e, "must be a valid signer name");
            }
            crate::certificates::validate_signer(&signer, e);
            check::label_selector(&selector, e);
        }
        (false, false) => source.required(e, "either name or signerName must be specified"),
    }
    if path.must_be_set(e) {
        local_path(&path, e);
    }
}

fn token(source: &At, token: &At, e: &mut Errors) {
    let seconds = token.get("expirationSeconds");
    match seconds.int() {
        Some(..600) => seconds.invalid(e, "may not specify a duration less than 10 minutes"),
        Some(4_294_967_297..) => seconds.invalid(e, "may not specify a duration larger than 2^32 seconds"),
        _ => {}
    }
    // Upstream names the volume and not the part.
    let path = source.at("path", token.get("path").value());
    if path.must_be_set(e) {
        local_path(&path, e);
    }
}

/// A relative path within a volume that does not start with `..`.
fn local_path(path: &At, e: &mut Errors) {
    descending(path, e);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        path.invalid(e, "must not start with '..'");
    }
}

/// A relative path without `..` elements.
pub(crate) fn descending(path: &At, e: &mut Errors) {
    if path.text().starts_with('/') {
        path.invalid(e, "must be a relative path");
    }
    no_backsteps(path, e);
}

pub(crate) fn no_backsteps(path: &At, e: &mut Errors) {
    if path.text().split('/').any(|step| step == "..") {
        path.invalid(e, "must not contain '..'");
    }
}

pub(crate) fn mounts(container: &At, volumes: &Volumes, e: &mut Errors) {
    let mounts = container.get("volumeMounts");
    let devices = container.get("volumeDevices");
    let (names, paths) = names_and_paths(&devices, "devicePath");
    let mut seen = BTreeSet::new();
    for mount in mounts.items() {
        let name = mount.get("name");
        let path = mount.get("mountPath");
        name.must_be_set(e);
        if !volumes.contains_key(name.text()) {
            name.not_found(e);
        }
        path.must_be_set(e);
        if !seen.insert(path.text()) {
            path.invalid_text(e, "must be unique");
        }
        if names.contains(name.text()) {
            name.invalid(e, "must not already exist in volumeDevices");
        }
        if paths.contains(path.text()) {
            path.invalid(e, "must not already exist as a path in volumeDevices");
        }
        sub_paths(&mounts, &mount, e);
        propagation(&mounts, &mount, container, e);
    }
    devices_of(&devices, volumes, &mounts, e);
}

/// The names and paths of mounts or devices. Of several with one name, the path of the last counts.
fn names_and_paths<'v>(list: &At<'_, 'v>, path: &str) -> (BTreeSet<&'v str>, BTreeSet<&'v str>) {
    let by_name: BTreeMap<&'v str, &'v str> =
        list.array().iter().map(|item| (text(item, "name"), text(item, path))).collect_btree();
    by_name.into_iter().unzip()
}

/// Service account token projections need a service account.
pub(crate) fn no_tokens(volumes: &At, e: &mut Errors) {
    for volume in volumes.items() {
        for part in volume.get("projected").get("sources").items() {
            if part.get("serviceAccountToken").is_set() {
                let detail = "must not be specified when serviceAccountName is not set";
                part.get("serviceAccountToken").forbidden(e, detail);
            }
        }
    }
}

/// A `fileKeyRef` must name an `emptyDir` volume of the pod.
pub(crate) fn files_of_environments(spec: &At, e: &mut Errors) {
    // Of several volumes with one name, the last counts.
    let volumes: Volumes =
        spec.get("volumes").array().iter().map(|volume| (text(volume, "name"), volume)).collect_btree();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        for container in spec.get(list).items() {
            for variable in container.get("env").items() {
                let from = variable.get("valueFrom");
                let file = from.get("fileKeyRef");
                let name = file.get("volumeName");
                match volumes.get(name.text()) {
                    _ if !file.is_set() => {}
                    None => name.not_found(e),
                    Some(volume) if volume["emptyDir"].is_object() => {}
                    Some(_) => name.invalid(e, "referenced volume must be of type emptyDir"),
                }
            }
        }
    }
}

/// Upstream names the list of mounts here and below, and not the mount.
fn sub_paths(mounts: &At, mount: &At, e: &mut Errors) {
    let plain = mount.get("subPath");
    let expanded = mount.get("subPathExpr");
    if !plain.is_empty() {
        descending(&mounts.at("subPath", plain.value()), e);
    }
    if !expanded.is_empty() {
        if !plain.is_empty() {
            expanded.invalid(e, "subPathExpr and subPath are mutually exclusive");
        }
        descending(&mounts.at("subPathExpr", expanded.value()), e);
    }
}

fn propagation(mounts: &At, mount: &At, container: &At, e: &mut Errors) {
    let mode = mounts.at("mountPropagation", mount.get("mountPropagation").value());
    check::one_of(&mode, &["Bidirectional", "HostToContainer", "None"], e);
    let context = container.get("securityContext");
    if mode.text() == "Bidirectional" && !context.get("privileged").flag() {
        mode.forbidden(e, "Bidirectional mount propagation is available only to privileged containers");
    }
    let recursive = mounts.at("recursiveReadOnly", mount.get("recursiveReadOnly").value());
    check::one_of(&recursive, &["Disabled", "Enabled", "IfPossible"], e);
    if matches!(recursive.text(), "Enabled" | "IfPossible") {
        if !mount.get("readOnly").flag() {
            recursive.forbidden(e, "may only be specified when readOnly is true");
        }
        if mode.is_set() && mode.text() != "None" {
            recursive.forbidden(e, "may only be specified when mountPropagation is None or not specified");
        }
    }
}

fn devices_of(devices: &At, volumes: &Volumes, mounts: &At, e: &mut Errors) {
    let (mounted, mount_paths) = names_and_paths(mounts, "mountPath");
    let mut names = BTreeSet::new();
    let mut paths = BTreeSet::new();
    for device in devices.items() {
        let name = device.get("name");
        let path = device.get("devicePath");
        name.must_be_set(e);
        if !name.is_empty() && !names.insert(name.text()) {
            name.invalid(e, "must be unique");
        }
        match volumes.get(name.text()) {
            None => name.not_found(e),
            Some(volume)
                if volume["persistentVolumeClaim"].is_object() || volume["ephemeral"].is_object() => {}
            Some(_) => {
                let only =
                    "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                name.invalid(e, only);
            }
        }
        path.must_be_set(e);
        if paths.contains(path.text()) {
            path.invalid_text(e, "must be unique");
        }
        if path.text().split('/').any(|step| step == "..") {
            path.invalid(e, "can not contain backsteps ('..')");
        } else {
            paths.insert(path.text());
        }
        if mounted.contains(name.text()) {
            name.invalid(e, "must not already exist in volumeMounts");
        }
        if mount_paths.contains(path.text()) {
            path.invalid(e, "must not already exist as a path in volumeMounts");
        }
    }
}
