//! PodCertificateRequests: a node requests a certificate for one of its pods. The spec is immutable. The signer
//! responds once, through `/status`, with a chain or a reason for refusal.
//!
//! Not supported: checking that `notBefore` is near the current time, which needs a clock.

use api_machinery::clock;
use api_machinery::field::Errors;
use api_machinery::names;
use api_machinery::resource::{Resource, Rules};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::SignedDuration;
use serde_json::Value;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::SubjectPublicKeyInfo;

use crate::at::At;
use crate::check;
use crate::entry::{GroupVersion, keep_spec_and_metadata, selectable, with_status};
use crate::fill::{Fill, fill, object_at};

const DAY: i64 = 24 * 3600;
const MIN_LIFETIME_SECONDS: i64 = 3600;
/// The maximum lifetime, in general and for Kubernetes' built-in signers.
const MAX_LIFETIME_SECONDS: i64 = 91 * DAY;
const MAX_BUILT_IN_LIFETIME_SECONDS: i64 = DAY;
/// Size limits of the request, the certificate chain and the user annotations.
const MAX_REQUEST_BYTES: usize = 10 << 10;
const MAX_CHAIN_BYTES: usize = 100 << 10;
const MAX_ANNOTATION_BYTES: usize = 256 << 10;
const MAX_UID_BYTES: usize = 128;
/// The minimum distance of `beginRefreshAt` from both ends of the validity period.
const REFRESH_MARGIN: SignedDuration = SignedDuration::from_mins(10);
const OMITTED: &str = "<omitted>";
const TERMINAL_CONDITIONS: [&str; 3] = ["Issued", "Denied", "Failed"];

pub(super) fn entry(group_version: &GroupVersion) -> Resource {
    Resource {
        subresources: with_status(),
        selectable: selectable(&["spec.nodeName", "spec.podName", "spec.signerName"]),
        rules: Rules {
            default: |request| {
                if let Some(spec) = object_at(request, &["spec"]) {
                    fill(spec, &[("maxExpirationSeconds", Fill::Int(DAY))]);
                }
            },
            validate_create,
            validate_update: |new, old, errors| {
                let new = At::root(new);
                let old = At::root(old);
                check::immutable(&new.get("spec"), &old.get("spec"), errors);
            },
            validate_status_update,
            prepare_status: keep_spec_and_metadata,
            allow_unconditional_update: false,
            ..Rules::default()
        },
        ..group_version.kind("PodCertificateRequest", "podcertificaterequests")
    }
}

/// Follows upstream's `ValidatePodCertificateRequestCreate`.
fn validate_create(request: &Value, errors: &mut Errors) {
    let root = At::root(request);
    let spec = root.get("spec");
    super::validate_signer(&spec.get("signerName"), errors);
    validate_user_annotations(&spec.get("unverifiedUserAnnotations"), errors);

    for (name, uid) in
        [("podName", "podUID"), ("serviceAccountName", "serviceAccountUID"), ("nodeName", "nodeUID")]
    {
        let name = spec.get(name);
        let uid = spec.get(uid);
        name.all_invalid(errors, names::dns_subdomain_name(name.text(), false));
        if uid.is_empty() {
            uid.invalid_text(errors, "must not be empty");
        }
        if uid.text().len() > MAX_UID_BYTES {
            uid.too_long(errors, MAX_UID_BYTES);
        }
    }

    let lifetime = spec.get("maxExpirationSeconds");
    let max_lifetime = max_lifetime_seconds(&spec.get("signerName"));
    if !lifetime.int().is_some_and(|seconds| (MIN_LIFETIME_SECONDS..=max_lifetime).contains(&seconds)) {
        lifetime.invalid(errors, format!("must be in the range [{MIN_LIFETIME_SECONDS}, {max_lifetime}]"));
    }

    verify_proof_of_possession(&spec.get("stubPKCS10Request"), errors);
}

/// The maximum lifetime that may be requested from a signer.
fn max_lifetime_seconds(signer: &At) -> i64 {
    let domain = signer.text().split('/').next().unwrap_or_default();
    let is_built_in = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
    if is_built_in { MAX_BUILT_IN_LIFETIME_SECONDS } else { MAX_LIFETIME_SECONDS }
}

const KEY_TYPES: &[&str] = &["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];

pub(crate) fn validate_projection(projection: &At, errors: &mut Errors) {
    let signer = projection.get("signerName");
    let kind = projection.get("keyType");
    let lifetime = projection.get("maxExpirationSeconds");
    super::validate_signer(&signer, errors);
    validate_user_annotations(&projection.get("userAnnotations"), errors);
    check::supported(&kind, KEY_TYPES, errors);

    let max_lifetime = max_lifetime_seconds(&signer);
    match lifetime.int() {
        Some(..MIN_LIFETIME_SECONDS) => lifetime
            .invalid(errors, format!("if provided, maxExpirationSeconds must be >= {MIN_LIFETIME_SECONDS}")),
        Some(seconds) if seconds > max_lifetime => {
            lifetime.invalid(errors, format!("if provided, maxExpirationSeconds must be <= {max_lifetime}"));
        }
        _ => {}
    }
}

/// User annotations need domain-prefixed keys and have a size limit.
fn validate_user_annotations(annotations: &At, errors: &mut Errors) {
    let mut size = 0;
    for (key, value) in annotations.entries() {
        size += key.len() + value.text().len();
        let lower = key.to_lowercase();
        for message in names::is_qualified_name(&lower) {
            annotations.invalid_as(errors, lower.as_str(), message);
        }
        if !key.contains('/') {
            annotations.invalid_as(
                errors,
                lower.as_str(),
                "must be a domain-prefixed key (such as \"acme.io/foo\")",
            );
        }
    }

    if size > MAX_ANNOTATION_BYTES {
        annotations.too_long(errors, MAX_ANNOTATION_BYTES);
    }
}

/// Verifies the proof of possession of the private key.
fn verify_proof_of_possession(request: &At, errors: &mut Errors) {
    let bytes = STANDARD.decode(request.text()).unwrap_or_default();
    if bytes.len() > MAX_REQUEST_BYTES {
        return request.too_long(errors, MAX_REQUEST_BYTES);
    }

    let Ok((_, parsed)) = X509CertificationRequest::from_der(&bytes) else {
        return request.invalid_as(errors, OMITTED, "must be a valid PKCS#10 CSR");
    };
    if let Err((shown, detail)) = check_key_type(&parsed.certification_request_info.subject_pki) {
        return request.invalid_as(errors, shown, detail);
    }
    if trust::verify_request_signature(&parsed).is_err() {
        request.invalid_as(errors, OMITTED, "invalid signature");
    }
}

/// Checks that the key type is supported. Otherwise returns the type and the error detail.
fn check_key_type(info: &SubjectPublicKeyInfo<'_>) -> Result<(), (String, &'static str)> {
    const ED25519: &str = "1.3.101.112";
    const P256: &str = "1.2.840.10045.3.1.7";
    const P384: &str = "1.3.132.0.34";
    const P521: &str = "1.3.132.0.35";

    if info.algorithm.algorithm.to_id_string() == ED25519 {
        return Ok(());
    }

    match info.parsed() {
        Ok(PublicKey::RSA(key)) if matches!(key.key_size(), 3072 | 4096) => Ok(()),
        Ok(PublicKey::RSA(key)) => {
            Err((format!("{}-bit modulus", key.key_size()), "RSA keys must have modulus size 3072 or 4096"))
        }
        Ok(PublicKey::EC(_)) => {
            let curve = info.algorithm.parameters.as_ref().and_then(|parameters| parameters.as_oid().ok());
            let curve = curve.map(|curve| curve.to_id_string()).unwrap_or_default();
            match curve.as_str() {
                P256 | P384 | P521 => Ok(()),
                _ => {
                    Err((format!("curve {curve}"), "elliptic public keys must use curve P256, P384, or P521"))
                }
            }
        }
        _ => {
            Err((OMITTED.to_owned(), "unknown public key type; supported types are Ed25519, ECDSA, and RSA"))
        }
    }
}

fn terminal_condition(request: &Value) -> Option<&str> {
    let conditions = request.pointer("/status/conditions")?.as_array()?;
    let first_true = conditions.iter().find(|condition| condition["status"] == "True")?;
    first_true["type"].as_str().filter(|kind| TERMINAL_CONDITIONS.contains(kind))
}

/// Follows upstream's `ValidatePodCertificateRequestStatusUpdate`.
fn validate_status_update(new: &Value, old: &Value, errors: &mut Errors) {
    let root = At::root(new);
    let status = root.get("status");

    let error_count = errors.len();
    let conditions = status.get("conditions");
    for (index, condition) in conditions.items().enumerate() {
        let kind = condition.get("type");
        let state = condition.get("status");
        if !TERMINAL_CONDITIONS.contains(&kind.text()) {
            kind.not_supported(errors, &TERMINAL_CONDITIONS);
            continue;
        }
        if index > 0 {
            let detail = "There may be at most one condition with type \"Issued\", \"Denied\", or \"Failed\"";
            kind.invalid(errors, detail);
        }
        if state.text() != "True" {
            state.not_supported(errors, &["True"]);
        }
    }
    check::conditions(&conditions, usize::MAX, errors);
    if errors.len() > error_count {
        return;
    }

    let is_unchanged = new.get("status") == old.get("status");
    let has_other_fields =
        || status.entries().any(|(field, value)| field != "conditions" && !value.is_empty());
    match (terminal_condition(old), terminal_condition(new)) {
        (Some(_), _) if !is_unchanged => {
            let detail = "immutable after PodCertificateRequest is issued, denied, or failed";
            status.invalid_as(errors, OMITTED, detail);
        }
        (None, Some("Issued")) => validate_issued_certificate(&status, &At::root(old).get("spec"), errors),
        (None, Some(_)) if has_other_fields() => {
            let detail =
                "non-condition status fields must be empty when denying or failing the PodCertificateRequest";
            status.invalid_as(errors, OMITTED, detail);
        }
        (None, None) if !is_unchanged => {
            let detail = "status is immutable unless transitioning to \"Issued\", \"Denied\", or \"Failed\"";
            status.invalid_as(errors, OMITTED, detail);
        }
        _ => {}
    }
}

/// The chain must be for the requested key, and the status times must match the certificate.
fn validate_issued_certificate(status: &At, spec: &At, errors: &mut Errors) {
    let chain = status.get("certificateChain");
    if chain.text().len() > MAX_CHAIN_BYTES {
        return chain.too_long(errors, MAX_CHAIN_BYTES);
    }

    let blocks: Vec<_> = trust::pem::blocks(chain.text().as_bytes()).collect();
    let Some(leaf) = blocks.first() else {
        return chain.invalid(errors, "issued certificate chain must contain at least one certificate");
    };
    if blocks.iter().any(|block| block.tag() != "CERTIFICATE") {
        return chain
            .invalid(errors, "issued certificate chain must consist entirely of CERTIFICATE PEM blocks");
    }
    let Ok((_, leaf)) = x509_parser::parse_x509_certificate(leaf.contents()) else {
        return chain.invalid(errors, "leaf certificate does not parse as valid X.509");
    };
    if blocks.iter().any(|block| x509_parser::parse_x509_certificate(block.contents()).is_err()) {
        return chain.invalid(errors, "intermediate certificate does not parse as valid X.509");
    }

    if let Ok(Some(extension)) = leaf.subject_alternative_name() {
        for name in &extension.value.general_names {
            validate_alternative_name(&chain, name, errors);
        }
    }

    let request = STANDARD.decode(spec.get("stubPKCS10Request").text()).unwrap_or_default();
    let has_requested_key = X509CertificationRequest::from_der(&request)
        .is_ok_and(|(_, parsed)| parsed.certification_request_info.subject_pki.raw == leaf.public_key().raw);
    if !has_requested_key {
        return chain.invalid(errors, "leaf certificate was not issued to the requested public key");
    }

    let validity = leaf.validity();
    let not_before = validity.not_before.timestamp();
    let not_after = validity.not_after.timestamp();
    validate_times(status, not_before, not_after, errors);

    let lifetime = not_after - not_before;
    if lifetime < MIN_LIFETIME_SECONDS {
        chain.invalid_as(errors, format!("{lifetime}s"), "leaf certificate lifetime must be >= 1 hour");
    }
    let max_lifetime = spec.get("maxExpirationSeconds").int().unwrap_or(DAY);
    if lifetime > max_lifetime {
        let detail =
            format!("leaf certificate lifetime must be <= spec.maxExpirationSeconds ({max_lifetime})");
        chain.invalid_as(errors, format!("{lifetime}s"), detail);
    }
}

/// The checks of names in upstream's `ValidatePodCertificateRequestStatusUpdate`.
fn validate_alternative_name(chain: &At, name: &GeneralName<'_>, errors: &mut Errors) {
    match *name {
        GeneralName::DNSName(name) => {
            if name.is_empty() {
                chain.invalid_as(errors, name, "leaf certificate should not contain empty DNSName");
            }
            if name.contains("..") {
                chain.invalid_as(errors, name, "leaf certificate's DNSName should not contain '..'");
            }
            if name.starts_with('.') || name.ends_with('.') {
                chain.invalid_as(errors, name, "leaf certificate's DNSName should not start or end with '.'");
            }
        }
        GeneralName::RFC822Name(address) if !is_email_address(address) => {
            chain.invalid_as(errors, address, "leaf certificate should not contain invalid EmailAddress");
        }
        _ => {}
    }
}

/// RFC 5322's `addr-spec`, alone or in angle brackets after a name.
fn is_email_address(text: &str) -> bool {
    let bracketed = text.strip_suffix('>').and_then(|text| text.rsplit_once('<'));
    let address = bracketed.map_or(text, |(_, address)| address);
    let Some((local, domain)) = address.rsplit_once('@') else { return false };

    let is_enclosed =
        |part: &str, start, end| part.len() > 2 && part.starts_with(start) && part.ends_with(end);
    (is_dot_atom(local) || is_enclosed(local, '"', '"'))
        && (is_dot_atom(domain) || is_enclosed(domain, '[', ']'))
}

fn is_dot_atom(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-/=?^_`{|}~".contains(&byte);
    text.split('.').all(|atom| !atom.is_empty() && atom.bytes().all(is_allowed))
}

fn validate_times(status: &At, not_before: i64, not_after: i64, errors: &mut Errors) {
    let time = |field| clock::parse(status.get(field).text());
    for (field, name, expected) in
        [("notBefore", "NotBefore", not_before), ("notAfter", "NotAfter", not_after)]
    {
        match time(field) {
            None => status
                .get(field)
                .required(errors, "must be present and consistent with the issued certificate"),
            Some(at) if at.as_second() != expected => {
                let detail = format!("must be set to the {name} time encoded in the leaf certificate");
                status.get(field).invalid(errors, detail);
            }
            Some(_) => {}
        }
    }

    let refresh = status.get("beginRefreshAt");
    let (Some(at), Some(from), Some(until)) = (time("beginRefreshAt"), time("notBefore"), time("notAfter"))
    else {
        if refresh.is_empty() {
            refresh.required(errors, "must be present and in the range [notbefore+10min, notafter-10min]");
        }
        return;
    };

    if at.duration_since(from) < REFRESH_MARGIN {
        refresh.invalid(errors, "must be at least 10 minutes after status.notBefore");
    }
    if until.duration_since(at) < REFRESH_MARGIN {
        refresh.invalid(errors, "must be at least 10 minutes before status.notAfter");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_names_in_a_certificate_are_refused() {
        for (name, count) in [
            (GeneralName::DNSName("*.a.example"), 0),
            (GeneralName::DNSName(""), 1),
            (GeneralName::DNSName("a..b"), 1),
            (GeneralName::DNSName("a.."), 2),
            (GeneralName::RFC822Name("ann+x@a.example"), 0),
            (GeneralName::RFC822Name("Ann <\"a n\"@a.example>"), 0),
            (GeneralName::RFC822Name("ann"), 1),
            (GeneralName::RFC822Name("a@b@c"), 1),
            (GeneralName::RFC822Name("ann@"), 1),
        ] {
            let mut errors = Errors::new();
            validate_alternative_name(&At::named("chain", &Value::Null), &name, &mut errors);
            assert_eq!(errors.len(), count, "{name:?}");
        }
    }
}
