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
pub(super) fn partition(partition: &At, e: &mut Errors) {
    if partition.int().is_some_and(|number| !(0..=255).contains(&number)) {
        partition.invalid(e, names::inclusive_range(1, 255));
    }
}

pub(super) fn glusterfs(source: &At, e: &mut Errors) {
    source.get("endpoints").must_be_set(e);
    source.get("path").must_be_set(e);
    let namespace = source.get("endpointsNamespace");
    if namespace.is_set() && namespace.is_empty() {
        namespace.invalid(e, "if the endpointnamespace is set, it must be a valid namespace name");
    }
    check::name(&namespace, LABEL, e);
}

pub(super) fn quobyte(source: &At, e: &mut Errors) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let (registry, tenant) = (source.get("registry"), source.get("tenant"));
    if registry.is_empty() {
        registry.required(e, PAIRS);
    } else if tenant.text().len() > 64 {
        tenant.required(e, "must be a UUID and may not exceed a length of 64 characters");
    } else if !registry.text().split(',').all(is_host_and_port) {
        registry.invalid(e, PAIRS);
    }
    source.get("volume").must_be_set(e);
}

fn is_host_and_port(pair: &str) -> bool {
    pair.rsplit_once(':')
        .is_some_and(|(host, _)| !host.contains(':') || host.starts_with('[') && host.ends_with(']'))
}

pub(super) fn flex_volume(source: &At, e: &mut Errors) {
    source.get("driver").must_be_set(e);
    for (key, option) in source.get("options").entries() {
        let domain = format!(".{}", key.split('/').next().unwrap_or(key).to_lowercase());
        if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
            option.invalid_as(e, key, "kubernetes.io and k8s.io namespaces are reserved");
        }
    }
}

pub(super) fn azure_file(source: &At, e: &mut Errors) {
    source.get("secretName").must_be_set(e);
    source.get("shareName").must_be_set(e);
    if source.get("secretNamespace").is_set() {
        source.get("secretNamespace").must_be_set(e);
    }
}

pub(super) fn azure_disk(source: &At, e: &mut Errors) {
    const MANAGED: &str =
        "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}";
    const BLOB: &str = "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd";
    let (uri, kind) = (source.get("diskURI"), source.get("kind"));
    source.get("diskName").must_be_set(e);
    uri.must_be_set(e);
    check::one_of(&source.get("cachingMode"), &["None", "ReadOnly", "ReadWrite"], e);
    check::one_of(&kind, &["Dedicated", "Managed", "Shared"], e);
    let (prefix, form) =
        if kind.text() == "Managed" { ("/subscriptions/", MANAGED) } else { ("https://", BLOB) };
    if kind.is_set() && !uri.text().starts_with(prefix) {
        uri.not_supported(e, &[form]);
    }
}

pub(super) fn fibre_channel(source: &At, e: &mut Errors) {
    let (targets, ids, lun) = (source.get("targetWWNs"), source.get("wwids"), source.get("lun"));
    match (targets.is_empty(), ids.is_empty()) {
        (true, true) => targets.required(e, "must specify either targetWWNs or wwids, but not both"),
        (false, false) => {
            targets.invalid(e, "targetWWNs and wwids can not be specified simultaneously");
        }
        _ => {}
    }
    if !targets.is_empty() {
        match lun.is_set() {
            true => check::between(&lun, 0, MAX_LUN, e),
            false => lun.required(e, "lun is required if targetWWNs is specified"),
        }
    }
}

pub(super) fn flocker(source: &At, e: &mut Errors) {
    let (name, id) = (source.get("datasetName"), source.get("datasetUUID"));
    match (name.is_empty(), id.is_empty()) {
        (true, true) => source.required(e, "one of datasetName and datasetUUID is required"),
        (false, false) => {
            let detail = "datasetName and datasetUUID can not be specified simultaneously";
            source.invalid_as(e, "resource", detail);
        }
        _ => {}
    }
    if name.text().contains('/') {
        name.invalid(e, "must not contain '/'");
    }
}

const ISCSI_FORMAT: &str = "must be valid format";
pub(crate) const ISCSI_NAME_TOO_LONG: &str = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";

pub(crate) fn iscsi_name_is_too_long(source: &At, volume_name: &str) -> bool {
    source.get("initiatorName").is_set()
        && volume_name.len() + 1 + source.get("targetPortal").text().len() > 64
}

pub(super) fn iscsi(source: &At, e: &mut Errors) {
    iscsi_with(source, "must be valid format starting with iqn, eui, or naa", e);
}

pub(crate) fn persistent_iscsi(source: &At, e: &mut Errors) {
    iscsi_with(source, ISCSI_FORMAT, e);
    LOCAL_SECRET.apply(&source.get("secretRef"), e);
}

fn iscsi_with(source: &At, unknown_prefix: &str, e: &mut Errors) {
    let check_name = |name: &At, e: &mut Errors| match name.text().get(..3) {
        Some("iqn" | "eui" | "naa") if is_iscsi_name(name.text()) => {}
        Some("iqn" | "eui" | "naa") => name.invalid(e, ISCSI_FORMAT),
        _ => name.invalid(e, unknown_prefix),
    };
    source.get("targetPortal").must_be_set(e);
    if source.get("iqn").must_be_set(e) {
        check_name(&source.get("iqn"), e);
    }
    check::between(&source.get("lun"), 0, MAX_LUN, e);
    let login = ["chapAuthDiscovery", "chapAuthSession"].iter().any(|field| source.get(field).flag());
    if login && !source.get("secretRef").is_set() {
        source.get("secretRef").required(e, "");
    }
    if let Some(initiator) = source.get("initiatorName").value() {
        check_name(&source.at("initiatorname", Some(initiator)), e);
    }
}

/// `iqn.2026-01.com.example:disk`, `eui.` and 16 letters, or `naa.` and 32.
fn is_iscsi_name(name: &str) -> bool {
    let letters = |text: &str, count| text.len() == count && text.bytes().all(|b| b.is_ascii_alphanumeric());
    let Some((kind, rest)) = name.split_once('.') else { return false };
    match kind {
        "eui" => letters(rest, 16),
        "naa" => letters(rest, 32),
        _ => {
            let Some((date, rest)) = rest.split_once('.') else { return false };
            let digits = |text: &str, count| text.len() == count && text.bytes().all(|b| b.is_ascii_digit());
            let dated = date.split_once('-').is_some_and(|(year, month)| digits(year, 4) && digits(month, 2));
            let Some((domain, disk)) = rest.split_once(':') else { return false };
            let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.');
            let odd = |c: char| c.is_whitespace() || ",;*&$|".contains(c);
            dated
                && !domain.is_empty()
                && domain.bytes().all(plain)
                && !disk.is_empty()
                && !disk.contains(odd)
        }
    }
}
