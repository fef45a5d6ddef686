//! Validation and update strategies of CertificateSigningRequests.
//!
//! `spec` is immutable. `/approval` adds the conditions Approved and Denied, `/status` the certificate, and both may
//! add Failed. Admission checks permissions; the signer verifies the request's signature.

mod bundle;
mod pod;
mod request;

pub(crate) use bundle::bundle_name_errors;
pub(crate) use pod::validate_projection;

use std::sync::Arc;

use api_machinery::field::{Errors, go_quote};
use api_machinery::names;
use api_machinery::resource::{Cell, PartialUpdate, Resource, Rules, Verbs, copy_field};
use api_machinery::schema::Arena;
use api_machinery::table::human_duration;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::at::At;
use crate::check;
use crate::entry::{
    GroupVersion, GroupVersionKind, column, columns_reading, computed, selectable, subresource, with_status,
};
use crate::fill::text;
use crate::print::or_none;

const GROUP: &str = "certificates.k8s.io";
const KIND: &str = "CertificateSigningRequest";
/// Shorter-lived certificates would be renewed constantly.
const MIN_EXPIRATION_SECONDS: i64 = 600;
const USAGES: [&str; 23] = [
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

pub(crate) fn entries(arena: &Arc<Arena>) -> Vec<Resource> {
    let group_version =
        GroupVersion { arena, group: GROUP, version: "v1", package: "io.k8s.api.certificates.v1" };
    let mut subresources = with_status();
    subresources.others = vec![subresource(
        "approval",
        GroupVersionKind { group: GROUP, version: "v1", kind: KIND },
        Verbs::GET_PATCH_UPDATE,
    )];

    vec![
        Resource {
            short_names: crate::entry::texts(&["csr"]),
            subresources,
            selectable: selectable(&["spec.signerName"]),
            columns: columns_reading(
                &["spec.expirationSeconds", "status.certificate", "status.conditions.type"],
                &[
                    column("Age", "string", Cell::Age),
                    column("SignerName", "string", Cell::Path(".spec.signerName".into())),
                    column("Requestor", "string", Cell::Path(".spec.username".into())),
                    column("RequestedDuration", "string", computed(duration_cell)),
                    column("Condition", "string", computed(condition_cell)),
                ],
            ),
            rules: Rules {
                // Any name that a request path can hold.
                name: |_, _| Vec::new(),
                validate_create: validate,
                prepare_update: |new, old| {
                    copy_field(new, old, "spec");
                    copy_field(new, old, "status");
                },
                prepare_status: |new, old| {
                    copy_field(new, old, "spec");
                    keep_decisions(new, old);
                },
                validate_status_update,
                parts: &[PartialUpdate {
                    name: "approval",
                    prepare: prepare_approval,
                    validate: validate_conditions,
                }],
                ..Rules::default()
            },
            ..group_version.cluster_kind(KIND, "certificatesigningrequests")
        },
        bundle::entry(&group_version),
        pod::entry(&group_version),
    ]
}

fn duration_cell(request: &Value, _: Timestamp) -> Value {
    let seconds = request["spec"]["expirationSeconds"].as_i64();
    or_none(&seconds.map(human_duration).unwrap_or_default())
}

fn condition_cell(request: &Value, _: Timestamp) -> Value {
    let has = |kind: &str| conditions(request).iter().any(|condition| text(condition, "type") == kind);
    let decision = ["Denied", "Approved"].into_iter().find(|kind| has(kind));
    let mut summary = decision.unwrap_or("Pending").to_owned();

    if has("Failed") {
        summary.push_str(",Failed");
    }
    if !text(&request["status"], "certificate").is_empty() {
        summary.push_str(",Issued");
    }
    summary.into()
}

fn conditions(request: &Value) -> &[Value] {
    request.pointer("/status/conditions").and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

const DECISIONS: [&str; 2] = ["Approved", "Denied"];

fn conditions_of_type<'a>(request: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    conditions(request).iter().filter(move |condition| condition["type"] == kind)
}

/// `/status` cannot modify an Approved or Denied condition, as in upstream's `preserveConditionInstances`.
fn keep_decisions(new: &mut Value, old: &Value) {
    let mut all = conditions(new).to_vec();
    for kind in DECISIONS {
        // An added or removed condition is left for validation to reject.
        if conditions_of_type(new, kind).count() != conditions_of_type(old, kind).count() {
            continue;
        }

        let sent_conditions = all.iter_mut().filter(|sent| sent["type"] == kind);
        for (sent, stored) in sent_conditions.zip(conditions_of_type(old, kind)) {
            sent.clone_from(stored);
        }
    }
    set_conditions(new, all);
}

fn set_conditions(request: &mut Value, all: Vec<Value>) {
    let Some(fields) = request.as_object_mut() else { return };
    let status = fields.entry("status").or_insert_with(|| json!({}));
    if status.is_null() {
        *status = json!({});
    }

    let Some(status) = status.as_object_mut() else { return };
    if all.is_empty() {
        status.remove("conditions");
    } else {
        status.insert("conditions".to_owned(), all.into());
    }
}

/// `/approval` changes conditions and nothing else.
fn prepare_approval(new: &mut Value, old: &Value) {
    let all = conditions(new).to_vec();
    copy_field(new, old, "spec");
    copy_field(new, old, "status");
    set_conditions(new, all);
}

/// Follows upstream's `validateCertificateSigningRequest`.
fn validate(request: &Value, errors: &mut Errors) {
    let root = At::root(request);
    let spec = root.get("spec");
    if let Err(error) = request::check(spec.get("request").text()) {
        spec.get("request").invalid(errors, error.to_string());
    }

    let usages = spec.get("usages");
    usages.must_be_set(errors);
    let mut seen = std::collections::BTreeSet::new();
    for usage in usages.items() {
        check::supported(&usage, &USAGES, errors);
        if !seen.insert(usage.text()) {
            usage.duplicate(errors);
        }
    }

    let signer = spec.get("signerName");
    if signer.text() == "kubernetes.io/legacy-unknown" {
        signer.invalid(errors, "the legacy signerName is not allowed via this API version");
    } else {
        validate_signer(&signer, errors);
    }

    let seconds = spec.get("expirationSeconds");
    if seconds.int().is_some_and(|seconds| seconds < MIN_EXPIRATION_SECONDS) {
        seconds.invalid(errors, "may not specify a duration less than 600 seconds (10 minutes)");
    }
}

/// A signer name: a domain of at least two labels, a slash, and a dotted path.
/// Follows upstream's `ValidateSignerName`.
pub(crate) fn validate_signer(signer: &At, errors: &mut Errors) {
    const MAX_DOMAIN_BYTES: usize = 253;
    const MAX_BYTES: usize = 571;

    if !signer.must_be_set(errors) {
        return;
    }
    let Some((domain, path)) = signer.text().split_once('/').filter(|(_, path)| !path.contains('/')) else {
        return signer.invalid(
            errors,
            "must be a fully qualified domain and path of the form 'example.com/signer-name'",
        );
    };

    if domain.len() > MAX_DOMAIN_BYTES {
        signer.too_long(errors, MAX_DOMAIN_BYTES);
    }
    validate_signer_labels(signer, domain, names::is_dns1123_label, errors);
    if !domain.contains('.') {
        signer.invalid_as(errors, domain, "should be a domain with at least two segments separated by dots");
    }

    validate_signer_labels(signer, path, names::is_dns1123_subdomain, errors);

    if signer.text().len() > MAX_BYTES {
        signer.too_long(errors, MAX_BYTES);
    }
}

/// Reports the first invalid label in `part`, which is the domain or the path of a signer name.
fn validate_signer_labels(signer: &At, part: &str, check: check::NameCheck, errors: &mut Errors) {
    let Some(label) = part.split('.').find(|label| !check(label).is_empty()) else { return };
    for message in check(label) {
        signer.invalid_as(errors, part, format!("validating label {}: {message}", go_quote(label)));
    }
}

fn validate_conditions(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");
    let list = status.get("conditions");

    let mut seen = std::collections::BTreeSet::new();
    for condition in list.items() {
        let kind = condition.get("type");
        kind.must_be_set(errors);
        if !seen.insert(kind.text()) {
            kind.duplicate(errors);
        }
        if DECISIONS.contains(&kind.text()) && DECISIONS.iter().all(|decision| seen.contains(decision)) {
            list.invalid_as(errors, kind.text(), "Approved and Denied conditions are mutually exclusive");
        }

        match kind.text() {
            "Approved" | "Denied" | "Failed" => {
                check::required_one_of(&condition.get("status"), &["True"], errors);
            }
            _ => check::required_one_of(&condition.get("status"), &["False", "True", "Unknown"], errors),
        }
    }

    for kind in conditions(old).iter().map(|condition| text(condition, "type")) {
        if matches!(kind, "Approved" | "Denied" | "Failed") && !seen.contains(kind) {
            list.forbidden(errors, &format!("updates may not remove a condition of type {kind:?}"));
        }
    }
}

fn validate_status_update(new: &Value, old: &Value, errors: &mut Errors) {
    validate_conditions(new, old, errors);

    let root = At::root(new);
    let status = root.get("status");
    for kind in DECISIONS {
        if conditions_of_type(new, kind).count() > conditions_of_type(old, kind).count() {
            let detail = format!("updates may not add a condition of type {kind:?}");
            status.get("conditions").forbidden(errors, &detail);
        }
    }

    let certificate = status.get("certificate");
    let old_certificate = old.pointer("/status/certificate").and_then(Value::as_str).unwrap_or_default();
    if old_certificate == certificate.text() {
        return;
    }

    if !certificate.is_empty() {
        validate_certificates(&certificate, errors);
    }
    if !old_certificate.is_empty() {
        certificate.forbidden(errors, "updates may not modify existing certificate content");
    }
}

fn validate_certificates(certificate: &At, errors: &mut Errors) {
    let blocks =
        STANDARD.decode(certificate.text()).ok().map(|bytes| trust::pem::blocks(&bytes).collect::<Vec<_>>());
    let detail = match blocks.filter(|blocks| !blocks.is_empty()) {
        Some(blocks) => blocks.iter().find_map(certificate_block_error),
        None => Some("must contain at least one CERTIFICATE PEM block".to_owned()),
    };
    if let Some(detail) = detail {
        certificate.invalid_as(errors, "<certificate data>", detail);
    }
}

fn certificate_block_error(block: &trust::pem::Pem) -> Option<String> {
    if block.tag() != "CERTIFICATE" {
        return Some(format!("only CERTIFICATE PEM blocks are allowed, found {}", go_quote(block.tag())));
    }
    if block.headers().iter().next().is_some() {
        return Some("no PEM block headers are permitted".to_owned());
    }
    if x509_parser::parse_x509_certificate(block.contents()).is_err() {
        return Some("x509: malformed certificate".to_owned());
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_of_a_table() {
        let table = [
            (json!({}), "Pending"),
            (json!({"conditions": [{"type": "Approved"}]}), "Approved"),
            (json!({"conditions": [{"type": "Approved"}], "certificate": "eA=="}), "Approved,Issued"),
            (json!({"conditions": [{"type": "Approved"}, {"type": "Failed"}]}), "Approved,Failed"),
            (json!({"conditions": [{"type": "Denied"}]}), "Denied"),
        ];
        for (status, want) in table {
            assert_eq!(condition_cell(&json!({"status": status}), Timestamp::UNIX_EPOCH), want);
        }
        assert_eq!(
            duration_cell(&json!({"spec": {"expirationSeconds": 3600}}), Timestamp::UNIX_EPOCH),
            "60m"
        );
        assert_eq!(duration_cell(&json!({"spec": {}}), Timestamp::UNIX_EPOCH), "<none>");
    }

    #[test]
    fn who_changes_what() {
        let old = json!({
            "spec": {"request": "a"}, "status": {"conditions": [{"type": "Approved", "status": "True"}]},
        });
        let mut new = json!({
            "spec": {"request": "b"},
            "status": {"certificate": "x", "conditions": [{"type": "Denied", "status": "True"}]},
        });
        let mut approval = new.clone();
        new["status"]["conditions"] = json!([{"type": "Approved", "status": "False"}]);
        keep_decisions(&mut new, &old);
        assert_eq!(new["status"], json!({"certificate": "x", "conditions": old["status"]["conditions"]}));
        prepare_approval(&mut approval, &old);
        assert_eq!(approval["spec"], old["spec"]);
        assert_eq!(approval["status"], json!({"conditions": [{"type": "Denied", "status": "True"}]}));
        let mut errors = Errors::new();
        validate_conditions(&approval, &old, &mut errors);
        let summary = format!("{errors:?}");
        assert!(summary.contains("may not remove a condition of type"), "{summary}");
    }

    #[test]
    fn signer_names() {
        for (name, good) in [
            ("kubernetes.io/kube-apiserver-client", true),
            ("example.com/a.b", true),
            ("kubernetes.io", false),
            ("a/b", false),
            ("example.com/a/b", false),
            ("EXAMPLE.com/a", false),
        ] {
            let object = json!(name);
            let mut errors = Errors::new();
            validate_signer(&At::root(&object), &mut errors);
            assert_eq!(errors.is_empty(), good, "{name}: {errors:?}");
        }
    }
}
