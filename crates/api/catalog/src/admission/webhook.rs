//! Defaulting and validation of admission webhooks.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use api_machinery::field::{Errors, Path, go_quote};
use api_machinery::names;
use cel::Environment;
use cel::conditions::{self, Conditions};
use serde_json::Value;

use super::rule;
use crate::at::At;
use crate::check;
use crate::fill::{Fill, each_mut, fill};

/// The supported versions of `AdmissionReview`.
const REVIEW_VERSIONS: [&str; 2] = ["v1", "v1beta1"];
const REVIEW_VERSIONS_TEXT: &str = "v1, v1beta1";
const SIDE_EFFECT_CLASSES: [&str; 2] = ["None", "NoneOnDryRun"];
const MAX_CONDITIONS: usize = 64;
/// The suffix of errors about a webhook URL.
const URL_FORMAT: &str = "; desired format: https://host[/path]";

/// The CEL environment of match conditions.
static CONDITIONS: LazyLock<Environment> = LazyLock::new(conditions::environment);

pub fn default_mutating(configuration: &mut Value) {
    default_validating(configuration);
    for webhook in each_mut(configuration, "webhooks") {
        fill(webhook, &[("reinvocationPolicy", Fill::TextIfAbsent("Never"))]);
    }
}

pub fn default_validating(configuration: &mut Value) {
    for webhook in each_mut(configuration, "webhooks") {
        let fields = [
            ("failurePolicy", Fill::TextIfAbsent("Fail")),
            ("matchPolicy", Fill::TextIfAbsent("Equivalent")),
            ("namespaceSelector", Fill::Object),
            ("objectSelector", Fill::Object),
            ("timeoutSeconds", Fill::Int(10)),
        ];
        fill(webhook, &fields);

        for rule in each_mut(webhook, "rules") {
            fill(rule, &[("scope", Fill::TextIfAbsent("*"))]);
        }
        if let Some(service) = webhook.pointer_mut("/clientConfig/service") {
            fill(service, &[("port", Fill::Int(443))]);
        }
    }
}

pub fn validate_mutating(configuration: &Value, errors: &mut Errors) {
    validate(configuration, true, errors);
}

pub fn validate_validating(configuration: &Value, errors: &mut Errors) {
    validate(configuration, false, errors);
}

fn validate(configuration: &Value, mutating: bool, errors: &mut Errors) {
    let root = At::root(configuration);
    let mut names = BTreeSet::new();
    for webhook in root.get("webhooks").items() {
        validate_webhook(&webhook, mutating, errors);
        validate_review_versions(&webhook.get("admissionReviewVersions"), errors);
        let name = webhook.get("name");
        if !name.is_empty() && !names.insert(name.text()) {
            name.duplicate(errors);
        }
    }
}

/// Follows upstream's `validateValidatingWebhook` and `validateMutatingWebhook`.
fn validate_webhook(webhook: &At, mutating: bool, errors: &mut Errors) {
    validate_webhook_name(&webhook.get("name"), errors);
    for item in webhook.get("rules").items() {
        rule::validate(&item, errors);
    }
    check::one_of(&webhook.get("failurePolicy"), &["Fail", "Ignore"], errors);
    check::one_of(&webhook.get("matchPolicy"), &["Equivalent", "Exact"], errors);

    let effects = webhook.get("sideEffects");
    if !effects.is_set() {
        effects.required(errors, &format!("must specify one of {}", SIDE_EFFECT_CLASSES.join(", ")));
    } else if !SIDE_EFFECT_CLASSES.contains(&effects.text()) {
        effects.not_supported(errors, &SIDE_EFFECT_CLASSES);
    }

    let timeout = webhook.get("timeoutSeconds");
    if timeout.int().is_some_and(|seconds| !(1..=30).contains(&seconds)) {
        timeout.invalid(errors, "the timeout value must be between 1 and 30 seconds");
    }

    check::label_selector(&webhook.get("namespaceSelector"), errors);
    check::label_selector(&webhook.get("objectSelector"), errors);
    if mutating {
        check::one_of(&webhook.get("reinvocationPolicy"), &["IfNeeded", "Never"], errors);
    }
    validate_client_config(&webhook.get("clientConfig"), errors);
    validate_match_conditions(&webhook.get("matchConditions"), errors);
}

/// A name of at least three segments.
fn validate_webhook_name(name: &At, errors: &mut Errors) {
    if !name.must_be_set(errors) {
        return;
    }

    let messages = names::is_dns1123_subdomain(name.text());
    if !messages.is_empty() {
        name.invalid(errors, messages.join(","));
    } else if name.text().split('.').count() < 3 {
        name.invalid(errors, "should be a domain with at least three segments separated by dots");
    }
}

fn validate_review_versions(versions: &At, errors: &mut Errors) {
    if versions.is_empty() {
        return versions.required(errors, &format!("must specify one of {REVIEW_VERSIONS_TEXT}"));
    }

    validate_review_version_names(versions, errors);
    if !versions.texts().any(|version| REVIEW_VERSIONS.contains(&version)) {
        versions.invalid(errors, format!("must include at least one of {REVIEW_VERSIONS_TEXT}"));
    }
}

/// The review versions of admission and conversion webhooks must be unique DNS labels.
pub fn validate_review_version_names(versions: &At, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for version in versions.items() {
        if seen.insert(version.text()) {
            version.all_invalid(errors, names::is_dns1035_label(version.text()));
        } else {
            version.invalid(errors, "duplicate version");
        }
    }
}

pub fn validate_client_config(client: &At, errors: &mut Errors) {
    let url = client.get("url");
    let service = client.get("service");
    match (url.is_set(), service.is_set()) {
        (true, false) => validate_url(&url, errors),
        (false, true) => validate_service(&service, errors),
        _ => client.required(errors, "exactly one of url or service is required"),
    }
}

/// The components of a URL, as Go's parser splits them.
#[derive(Default)]
struct UrlParts<'a> {
    scheme: &'a str,
    host: &'a str,
    user: Option<&'a str>,
    query: &'a str,
    fragment: &'a str,
}

/// Go's `url.Error`.
#[derive(Debug, thiserror::Error)]
#[error("parse {}: {reason}", go_quote(.url))]
struct UrlError {
    url: String,
    reason: UrlSyntaxError,
}

/// The errors of Go's `net/url`.
#[derive(Debug, thiserror::Error)]
enum UrlSyntaxError {
    #[error("net/url: invalid control character in URL")]
    ControlCharacter,
    #[error("missing protocol scheme")]
    MissingScheme,
    #[error("first path segment in URL cannot contain colon")]
    ColonInFirstSegment,
    #[error("missing ']' in host")]
    UnclosedBracket,
    #[error("invalid port {} after host", go_quote(.0))]
    InvalidPort(String),
    #[error("invalid character {} in host name", go_quote(.0))]
    InvalidHostCharacter(String),
    #[error("invalid URL escape {}", go_quote(.0))]
    InvalidEscape(String),
}

impl<'a> UrlParts<'a> {
    fn parse(url: &'a str) -> Result<UrlParts<'a>, UrlError> {
        let (rest, fragment) = url.split_once('#').unwrap_or((url, ""));
        let parts =
            UrlParts::without_fragment(rest).map_err(|reason| UrlError { url: rest.to_owned(), reason })?;
        validate_escapes(fragment).map_err(|reason| UrlError { url: url.to_owned(), reason })?;
        Ok(UrlParts { fragment, ..parts })
    }

    fn without_fragment(url: &'a str) -> Result<UrlParts<'a>, UrlSyntaxError> {
        if url.chars().any(|letter| letter.is_ascii_control()) {
            return Err(UrlSyntaxError::ControlCharacter);
        }

        let (rest, query) = url.split_once('?').unwrap_or((url, ""));
        let (scheme, rest) = match rest.split_once(':') {
            Some(("", _)) => return Err(UrlSyntaxError::MissingScheme),
            Some((scheme, rest)) if is_scheme(scheme) => (scheme, rest),
            Some((scheme, _)) if !scheme.contains('/') => {
                return Err(UrlSyntaxError::ColonInFirstSegment);
            }
            _ => ("", rest),
        };

        let Some(rest) = rest.strip_prefix("//") else {
            // A URL such as `mailto:a` is opaque, and not decoded.
            if scheme.is_empty() || rest.starts_with('/') {
                validate_escapes(rest)?;
            }
            return Ok(UrlParts { scheme, query, ..UrlParts::default() });
        };

        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, authority),
        };
        validate_host(host)?;
        validate_escapes(path)?;
        Ok(UrlParts { scheme, host, user, query, fragment: "" })
    }
}

/// A host with an optional port.
fn validate_host(host: &str) -> Result<(), UrlSyntaxError> {
    let port = if host.starts_with('[') {
        host.rsplit_once(']').ok_or(UrlSyntaxError::UnclosedBracket)?.1
    } else {
        host.rfind(':').map_or("", |colon| &host[colon..])
    };
    let is_port = port.strip_prefix(':').is_some_and(|digits| digits.bytes().all(|b| b.is_ascii_digit()));
    if !port.is_empty() && !is_port {
        return Err(UrlSyntaxError::InvalidPort(port.to_owned()));
    }

    if let Some(character) = host.matches([' ', '\\', '^', '`', '{', '|', '}']).next() {
        return Err(UrlSyntaxError::InvalidHostCharacter(character.to_owned()));
    }
    validate_escapes(host)
}

/// Each `%` is followed by two hexadecimal digits.
fn validate_escapes(text: &str) -> Result<(), UrlSyntaxError> {
    for (start, _) in text.match_indices('%') {
        let escape: String = text[start..].chars().take(3).collect();
        if escape.len() != 3 || !escape.bytes().skip(1).all(|b| b.is_ascii_hexdigit()) {
            return Err(UrlSyntaxError::InvalidEscape(escape));
        }
    }
    Ok(())
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || matches!(letter, '+' | '-' | '.'))
}

/// Follows upstream's `ValidateWebhookURL`.
fn validate_url(url: &At, errors: &mut Errors) {
    let parts = match UrlParts::parse(url.text()) {
        Ok(parts) => parts,
        Err(error) => return url.required(errors, &format!("url must be a valid URL: {error}{URL_FORMAT}")),
    };

    if !parts.scheme.eq_ignore_ascii_case("https") {
        let detail = format!("'https' is the only allowed URL scheme{URL_FORMAT}");
        url.invalid_as(errors, parts.scheme.to_lowercase(), detail);
    }
    if parts.host.is_empty() {
        url.invalid_as(errors, "", format!("host must be specified{URL_FORMAT}"));
    }

    if let Some(user) = parts.user {
        url.invalid_as(errors, user, "user information is not permitted in the URL");
    }
    if !parts.fragment.is_empty() {
        url.invalid_as(errors, parts.fragment, "fragments are not permitted in the URL");
    }
    if !parts.query.is_empty() {
        url.invalid_as(errors, parts.query, "query parameters are not permitted in the URL");
    }
}

fn validate_service(service: &At, errors: &mut Errors) {
    // Upstream passes the two to `ValidateWebhookService` in the wrong order, so each is reported at the other's path.
    for (field, shown) in [("namespace", "name"), ("name", "namespace")] {
        service.child_with_value(shown, service.get(field).value()).must_be_set(errors);
    }

    let port = service.get("port");
    let number = port.int().unwrap_or(443);
    let messages = names::is_valid_port_num(number);
    if !messages.is_empty() {
        port.invalid_as(errors, number, format!("port is not valid: {}", messages.join(", ")));
    }

    validate_service_path(&service.get("path"), errors);
}

fn validate_service_path(path: &At, errors: &mut Errors) {
    let text = path.text();
    if matches!(text, "" | "/") {
        return;
    }
    if text == "//" {
        return path.invalid(errors, "segment[0] may not be empty");
    }
    if !text.starts_with('/') {
        path.invalid(errors, "must start with a '/'");
    }

    // Upstream drops the first byte even if it is not a slash. A multi-byte character is invalid either way, so it stays.
    let relative = text.get(1..).unwrap_or(text);
    for (index, segment) in relative.strip_suffix('/').unwrap_or(relative).split('/').enumerate() {
        if segment.is_empty() {
            path.invalid(errors, format!("segment[{index}] may not be empty"));
            continue;
        }
        for message in names::is_dns1123_subdomain(segment) {
            path.invalid(errors, format!("segment[{index}]: {message}"));
        }
    }
}

fn validate_match_conditions(list: &At, errors: &mut Errors) {
    if list.len() <= MAX_CONDITIONS
        && let Some(value) = list.value()
    {
        Conditions::compile(value, &CONDITIONS, &Path::new(&list.path()), errors);
    }
    validate_condition_names(list, errors);
}

/// The names of the conditions; the expressions are compiled elsewhere.
pub fn validate_condition_names(list: &At, errors: &mut Errors) {
    if list.len() > MAX_CONDITIONS {
        return list.too_many(errors, list.len(), MAX_CONDITIONS);
    }

    let mut seen = BTreeSet::new();
    for condition in list.items() {
        let name = condition.get("name");
        if name.must_be_set(errors) {
            name.all_invalid(errors, names::is_qualified_name(name.text()));
            if !seen.insert(name.text()) {
                name.duplicate(errors);
            }
        }
    }
}
