//! ClusterTrustBundles: trust anchors, optionally linked to a signer.
//!
//! Admission checks the permission to attest for a signer.

use std::collections::BTreeMap;

use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Resource, Rules};
use serde_json::Value;

use crate::at::At;
use crate::check;
use crate::entry::{GroupVersion, column, columns_reading, computed, selectable};
use crate::fill::text;
use crate::print::or_none;

const MAX_BYTES: usize = 1 << 20;
/// Replaces the bundle in errors.
const OMITTED: &str = "<value omitted>";

pub(super) fn entry(group_version: &GroupVersion) -> Resource {
    let signer = computed(|bundle, _| or_none(text(&bundle["spec"], "signerName")));
    Resource {
        selectable: selectable(&["spec.signerName"]),
        columns: columns_reading(&["spec.signerName"], &[column("SignerName", "string", signer)]),
        rules: Rules {
            // The name rule depends on the signer.
            name: |_, _| Vec::new(),
            validate: validate_names_and_signer,
            validate_create: |bundle, errors| {
                validate_trust_anchors(&At::root(bundle).get("spec").get("trustBundle"), errors)
            },
            validate_update,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.cluster_kind("ClusterTrustBundle", "clustertrustbundles")
    }
}

fn validate_names_and_signer(bundle: &Value, errors: &mut Errors) {
    let root = At::root(bundle);
    let metadata = root.get("metadata");
    let spec = root.get("spec");
    let signer = spec.get("signerName");

    for (field, is_prefix) in [("generateName", true), ("name", false)] {
        let name = metadata.get(field);
        if !name.is_empty() {
            name.all_invalid(errors, name_errors_for_signer(signer.text(), name.text(), is_prefix));
        }
    }

    if !signer.is_empty() {
        super::validate_signer(&signer, errors);
    }
}

/// Why a string is not a valid bundle name for any signer.
pub(crate) fn bundle_name_errors(name: &str) -> Vec<String> {
    let signer = name.rsplit_once(':').map_or_else(String::new, |(signer, _)| signer.replace(':', "/"));
    name_errors_for_signer(&signer, name, false)
}

/// Follows upstream's `ValidateClusterTrustBundleName`.
fn name_errors_for_signer(signer: &str, name: &str, is_prefix: bool) -> Vec<String> {
    if signer.is_empty() {
        return if name.contains(':') {
            vec!["ClusterTrustBundle without signer name must not have \":\" in its name".to_owned()]
        } else {
            names::dns_subdomain_name(name, is_prefix)
        };
    }

    let signer_prefix = format!("{}:", signer.replace('/', ":"));
    match name.strip_prefix(&signer_prefix) {
        Some(rest) => names::dns_subdomain_name(rest, is_prefix),
        None => {
            vec![format!(
                "ClusterTrustBundle for signerName {signer} must be named with prefix {signer_prefix}"
            )]
        }
    }
}

fn validate_update(new: &Value, old: &Value, errors: &mut Errors) {
    let new = At::root(new);
    let old = At::root(old);
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    let bundle = spec.get("trustBundle");
    if bundle.text() != old_spec.get("trustBundle").text() {
        validate_trust_anchors(&bundle, errors);
    }
    check::immutable(&spec.get("signerName"), &old_spec.get("signerName"), errors);
}

/// PEM-encoded CA certificates, without duplicates.
/// Follows upstream's `validateTrustBundle`.
fn validate_trust_anchors(bundle: &At, errors: &mut Errors) {
    if bundle.text().len() > MAX_BYTES {
        return bundle.too_long(errors, MAX_BYTES);
    }

    let error_count = errors.len();
    let blocks: Vec<_> = trust::pem::blocks(bundle.text().as_bytes()).collect();
    let mut indices: BTreeMap<&[u8], Vec<String>> = BTreeMap::new();
    for (index, block) in blocks.iter().enumerate() {
        match trust_anchor_error(block) {
            Some(problem) => bundle.invalid_as(errors, OMITTED, format!("entry {index} {problem}")),
            None => indices.entry(block.contents()).or_default().push(index.to_string()),
        }
    }

    // After an invalid block, these errors would be redundant.
    if errors.len() > error_count {
        return;
    }

    if indices.is_empty() {
        bundle.invalid_as(errors, OMITTED, "at least one trust anchor must be provided");
    }
    for indices in indices.values().filter(|indices| indices.len() > 1) {
        bundle.invalid_as(
            errors,
            OMITTED,
            format!("duplicate trust anchor (indices [{}])", indices.join(" ")),
        );
    }
}

/// Why a PEM block is not a trust anchor.
fn trust_anchor_error(block: &trust::pem::Pem) -> Option<String> {
    if block.tag() != "CERTIFICATE" {
        return Some(format!("has bad block type: {}", block.tag()));
    }
    if block.headers().iter().next().is_some() {
        return Some("has PEM block headers".to_owned());
    }

    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(block.contents()) else {
        return Some("does not parse as X.509".to_owned());
    };
    match certificate.basic_constraints() {
        Ok(Some(constraints)) if constraints.value.ca => None,
        Ok(_) => Some("does not have the CA bit set".to_owned()),
        Err(_) => Some("has invalid basic constraints".to_owned()),
    }
}
