//! Validation of a CRD's `spec.conversion`. Error paths are those of upstream's internal type.

use api_machinery::field::Errors;
use api_machinery::value_ext::ValueExt;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::admission::webhook;
use crate::at::At;
use crate::check;

/// The supported versions of `ConversionReview`.
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];

/// Follows upstream's `validateCustomResourceConversion`. `old` is the conversion of the stored CRD.
pub fn validate(conversion: &Value, old: Option<&Value>, errors: &mut Errors) {
    let root = At::named("spec.conversion", conversion);
    let strategy = root.get("strategy");
    if strategy.must_be_set(errors) {
        check::one_of(&strategy, &["None", "Webhook"], errors);
    }

    let hook = &conversion["webhook"];
    let client = At::named("spec.conversion.webhookClientConfig", &hook["clientConfig"]);
    let reviews = At::named("spec.conversion.conversionReviewVersions", &hook["conversionReviewVersions"]);
    if strategy.text() != "Webhook" {
        let detail = "should not be set when strategy is not set to Webhook";
        if client.is_set() {
            client.forbidden(errors, detail);
        }
        if !reviews.is_empty() {
            reviews.forbidden(errors, detail);
        }
        return;
    }

    if client.is_set() {
        webhook::validate_client_config(&client, errors);
        if let Some(old) = old {
            validate_ca_bundle_update(&client.get("caBundle"), old, errors);
        }
    } else {
        client.required(errors, "required when strategy is set to Webhook");
    }

    let old_reviews = old.map(|old| &old["webhook"]["conversionReviewVersions"]);
    validate_review_versions(&reviews, old_reviews.is_none_or(is_known_or_empty), errors);
}

/// Only a valid bundle must stay valid: a CRD may be created before its CA is injected. See upstream's
/// `allowInvalidCABundle`.
fn validate_ca_bundle_update(bundle: &At, old_conversion: &Value, errors: &mut Errors) {
    let old_bundle = old_conversion["webhook"]["clientConfig"]["caBundle"].str_or_empty();
    if check_ca_bundle(old_bundle).is_ok()
        && let Err(error) = check_ca_bundle(bundle.text())
    {
        bundle.invalid(errors, format!("unable to load root certificates: {error}"));
    }
}

/// Whether a CRD's conversion webhook has a usable CA bundle, or none. A CRD does not become Established otherwise.
pub fn has_valid_ca_bundle(crd: &Value) -> bool {
    check_ca_bundle(crd["spec"]["conversion"]["webhook"]["clientConfig"]["caBundle"].str_or_empty()).is_ok()
}

/// An unusable CA bundle, with client-go's message.
#[derive(Debug, thiserror::Error)]
enum CaBundleError {
    #[error("unable to parse bytes as PEM block")]
    NotPem,
    #[error("no valid certificate authority data seen")]
    NoCertificate,
    #[error("failed to parse certificate: x509: malformed certificate")]
    MalformedCertificate,
}

/// Checks that a CA bundle is empty or has a certificate.
fn check_ca_bundle(bundle: &str) -> Result<(), CaBundleError> {
    if bundle.is_empty() {
        return Ok(());
    }

    let blocks = STANDARD.decode(bundle).ok().map(|bytes| trust::pem::blocks(&bytes).collect::<Vec<_>>());
    let blocks = blocks.filter(|blocks| !blocks.is_empty()).ok_or(CaBundleError::NotPem)?;

    let mut error = CaBundleError::NoCertificate;
    for block in blocks.iter().filter(|block| block.tag() == "CERTIFICATE") {
        match x509_parser::parse_x509_certificate(block.contents()) {
            Ok(_) => return Ok(()),
            Err(_) => error = CaBundleError::MalformedCertificate,
        }
    }
    Err(error)
}

fn is_known_or_empty(versions: &Value) -> bool {
    let versions = versions.array_or_empty();
    versions.is_empty() || versions.iter().any(|version| REVIEW_VERSIONS.iter().any(|known| version == known))
}

fn validate_review_versions(versions: &At, must_be_known: bool, errors: &mut Errors) {
    if versions.is_empty() {
        return versions.required(errors, "");
    }

    webhook::validate_review_version_names(versions, errors);
    if must_be_known && !versions.texts().any(|version| REVIEW_VERSIONS.contains(&version)) {
        versions.invalid(errors, format!("must include at least one of {}", REVIEW_VERSIONS.join(", ")));
    }
}
