//! Validation of the in-tree storage plugins' volume sources, which pods and PersistentVolumes share.

use api_machinery::field::Errors;
use api_machinery::names;

use crate::at::At;
use crate::check;
use crate::check::table::{LABEL, Rule, Table};

const MAX_LUN: i64 = 255;

pub(super) const LOCAL_SECRET: Rule = Rule::Object(&[("name", Rule::Required)]);

pub(super) const STORAGE_OS: &Table = &[
    ("volumeName", Rule::RequiredName(LABEL)),
    ("volumeNamespace", Rule::Name(LABEL)),
    ("secretRef", LOCAL_SECRET),
];

/// 0 stands for the whole disk.
pub(super) fn validate_partition(partition: &At, errors: &mut Errors) {
    if partition.int().is_some_and(|number| !(0..=255).contains(&number)) {
        partition.invalid(errors, names::inclusive_range(1, 255));
    }
}

pub(super) fn validate_glusterfs(source: &At, errors: &mut Errors) {
    source.get("endpoints").must_be_set(errors);
    source.get("path").must_be_set(errors);

    let namespace = source.get("endpointsNamespace");
    if namespace.is_set() && namespace.is_empty() {
        namespace.invalid(errors, "if the endpointnamespace is set, it must be a valid namespace name");
    }
    check::name(&namespace, LABEL, errors);
}

pub(super) fn validate_quobyte(source: &At, errors: &mut Errors) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let registry = source.get("registry");
    let tenant = source.get("tenant");
    if registry.is_empty() {
        registry.required(errors, PAIRS);
    } else if tenant.text().len() > 64 {
        tenant.required(errors, "must be a UUID and may not exceed a length of 64 characters");
    } else if !registry.text().split(',').all(is_host_and_port) {
        registry.invalid(errors, PAIRS);
    }

    source.get("volume").must_be_set(errors);
}

fn is_host_and_port(pair: &str) -> bool {
    let Some((host, port)) = pair.rsplit_once(':') else { return false };
    let host_is_valid = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => !address.contains(['[', ']']),
        None => !host.contains([':', '[', ']']),
    };
    host_is_valid && !port.contains(['[', ']'])
}

pub(super) fn validate_flex_volume(source: &At, errors: &mut Errors) {
    source.get("driver").must_be_set(errors);
    for (key, option) in source.get("options").entries() {
        let domain = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            option.invalid_as(errors, key, "kubernetes.io and k8s.io namespaces are reserved");
        }
    }
}

pub(super) fn validate_azure_file(source: &At, errors: &mut Errors) {
    source.get("secretName").must_be_set(errors);
    source.get("shareName").must_be_set(errors);
    if source.get("secretNamespace").is_set() {
        source.get("secretNamespace").must_be_set(errors);
    }
}

pub(super) fn validate_azure_disk(source: &At, errors: &mut Errors) {
    const MANAGED: &str =
        "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}";
    const BLOB: &str = "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd";

    let uri = source.get("diskURI");
    let kind = source.get("kind");
    source.get("diskName").must_be_set(errors);
    uri.must_be_set(errors);
    check::one_of(&source.get("cachingMode"), &["None", "ReadOnly", "ReadWrite"], errors);
    check::one_of(&kind, &["Dedicated", "Managed", "Shared"], errors);

    let (prefix, form) =
        if kind.text() == "Managed" { ("/subscriptions/", MANAGED) } else { ("https://", BLOB) };
    if kind.is_set() && !uri.text().starts_with(prefix) {
        uri.not_supported(errors, &[form]);
    }
}

pub(super) fn validate_fibre_channel(source: &At, errors: &mut Errors) {
    let targets = source.get("targetWWNs");
    let ids = source.get("wwids");
    let lun = source.get("lun");
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => targets.required(errors, "must specify either targetWWNs or wwids, but not both"),
        (false, false) => {
            targets.invalid(errors, "targetWWNs and wwids can not be specified simultaneously");
        }
        _ => {}
    }

    if !targets.is_empty() {
        if lun.is_set() {
            check::between(&lun, 0, MAX_LUN, errors)
        } else {
            lun.required(errors, "lun is required if targetWWNs is specified")
        }
    }
}

pub(super) fn validate_flocker(source: &At, errors: &mut Errors) {
    let name = source.get("datasetName");
    let id = source.get("datasetUUID");
    match (name.is_empty(), id.is_empty()) {
        (true, true) => source.required(errors, "one of datasetName and datasetUUID is required"),
        (false, false) => {
            let detail = "datasetName and datasetUUID can not be specified simultaneously";
            source.invalid_as(errors, "resource", detail);
        }
        _ => {}
    }

    if name.text().contains('/') {
        name.invalid(errors, "must not contain '/'");
    }
}

const ISCSI_FORMAT: &str = "must be valid format";
pub(crate) const ISCSI_NAME_TOO_LONG: &str = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";

pub(crate) fn iscsi_name_is_too_long(source: &At, volume_name: &str) -> bool {
    source.get("initiatorName").is_set()
        && volume_name.len() + 1 + source.get("targetPortal").text().len() > 64
}

pub(super) fn validate_iscsi(source: &At, errors: &mut Errors) {
    validate_iscsi_with(source, "must be valid format starting with iqn, eui, or naa", errors);
}

pub(crate) fn validate_persistent_iscsi(source: &At, errors: &mut Errors) {
    validate_iscsi_with(source, ISCSI_FORMAT, errors);
    LOCAL_SECRET.apply(&source.get("secretRef"), errors);
}

fn validate_iscsi_with(source: &At, unknown_prefix_detail: &str, errors: &mut Errors) {
    source.get("targetPortal").must_be_set(errors);
    if source.get("iqn").must_be_set(errors) {
        validate_iscsi_name(&source.get("iqn"), unknown_prefix_detail, errors);
    }
    check::between(&source.get("lun"), 0, MAX_LUN, errors);

    let uses_chap = ["chapAuthDiscovery", "chapAuthSession"].iter().any(|field| source.get(field).flag());
    if uses_chap && !source.get("secretRef").is_set() {
        source.get("secretRef").required(errors, "");
    }

    if let Some(initiator) = source.get("initiatorName").value() {
        validate_iscsi_name(
            &source.child_with_value("initiatorname", Some(initiator)),
            unknown_prefix_detail,
            errors,
        );
    }
}

fn validate_iscsi_name(name: &At, unknown_prefix_detail: &str, errors: &mut Errors) {
    if !matches!(name.text().get(..3), Some("iqn" | "eui" | "naa")) {
        name.invalid(errors, unknown_prefix_detail);
    } else if !is_iscsi_name(name.text()) {
        name.invalid(errors, ISCSI_FORMAT);
    }
}

/// Matches `iqn.2026-01.com.example:disk`, `eui.` with 16 alphanumeric characters, or `naa.` with 32. Upstream's regular
/// expressions are loose: the dot after `eui` and `naa` matches any character, and the IQN pattern is not anchored at the start.
fn is_iscsi_name(name: &str) -> bool {
    let has_letters = |count: usize| {
        name.chars().count() == 4 + count && name.chars().skip(4).all(|c| c.is_ascii_alphanumeric())
    };

    match name.get(..3) {
        Some("eui") => has_letters(16),
        Some("naa") => has_letters(32),
        _ => {
            let is_forbidden = |c: char| c.is_ascii_whitespace() || ",;*&$|".contains(c);
            let tail = name.rsplit(is_forbidden).next().unwrap_or(name);
            // Each candidate ends at a colon that is not the last character.
            tail.split_inclusive(':').rev().skip(1).any(ends_with_naming_authority)
        }
    }
}

/// Whether a string ends like `iqn.2026-01.com.example:`.
fn ends_with_naming_authority(text: &str) -> bool {
    const PATTERN: &[u8] = b"iqn.0000-00.";
    let text = text.strip_suffix(':').unwrap_or(text);
    let suffix =
        text.rsplit(|c: char| !c.is_ascii_alphanumeric() && c != '-' && c != '.').next().unwrap_or(text);

    let matches_pattern =
        |(found, wanted): (&u8, &u8)| found == wanted || *wanted == b'0' && found.is_ascii_digit();
    suffix.as_bytes().windows(PATTERN.len() + 1).any(|window| window.iter().zip(PATTERN).all(matches_pattern))
}
