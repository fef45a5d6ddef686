//! Validates an AuthorizationConfiguration, with the messages of upstream's `ValidateAuthorizationConfiguration`, and builds its chain.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use api_machinery::decode::yaml;
use api_machinery::field::{Errors, Path};
use api_machinery::names::is_dns1123_subdomain;
use serde::Deserialize;
use serde_json::json;

use super::{
    AbacPolicy, DEFAULT_AUTHORIZED_TTL, DEFAULT_UNAUTHORIZED_TTL, Link, MODES, Mode, WebhookAuthorizer,
    WebhookSettings,
};
use crate::expression::{Expression, Variable, list_schema, object_schema};
use crate::file;

const MAX_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_CONDITIONS: usize = 64;
const MAX_AUTHORIZERS: usize = 64;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct AuthorizationConfiguration {
    api_version: String,
    kind: String,
    authorizers: Vec<AuthorizerConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct AuthorizerConfig {
    r#type: String,
    name: String,
    webhook: Option<WebhookConfig>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct WebhookConfig {
    timeout: String,
    #[serde(rename = "authorizedTTL")]
    authorized_ttl: String,
    #[serde(rename = "unauthorizedTTL")]
    unauthorized_ttl: String,
    cache_authorized_requests: Option<bool>,
    cache_unauthorized_requests: Option<bool>,
    subject_access_review_version: String,
    match_condition_subject_access_review_version: String,
    failure_policy: String,
    connection_info: ConnectionInfo,
    match_conditions: Vec<MatchCondition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ConnectionInfo {
    r#type: String,
    kube_config_file: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct MatchCondition {
    expression: String,
}

/// Builds the chain of a file. `previous` is the chain that it would replace.
pub fn parse(text: &str, abac: Option<&Arc<AbacPolicy>>, previous: Option<&[Link]>) -> Result<Vec<Link>> {
    let config: AuthorizationConfiguration = yaml::from_str(text)?;
    file::check_kind(&config.api_version, &config.kind, "AuthorizationConfiguration")?;

    let list = Path::new("authorizers");
    let mut errors = Errors::new();
    let mut webhooks = Vec::new();
    match config.authorizers.len() {
        0 => errors.required(&list, "at least one authorization mode must be defined"),
        count if count > MAX_AUTHORIZERS => errors.too_many(&list, count, MAX_AUTHORIZERS),
        _ => {}
    }
    for (index, authorizer) in config.authorizers.iter().enumerate().take(MAX_AUTHORIZERS) {
        let earlier = &config.authorizers[..index];
        webhooks.push(validate_authorizer(authorizer, earlier, &list.index(index), &mut errors));
    }
    file::fail_on_errors(&errors, text)?;

    let mut links = Vec::new();
    for (authorizer, webhook) in config.authorizers.iter().zip(webhooks) {
        links.push(match webhook {
            Some(settings) => Link::new(Mode::Webhook(Box::new(WebhookAuthorizer::new(settings)?))),
            None => Link::of_type(&authorizer.r#type, abac)?,
        });
    }
    if let Some(previous) = previous {
        check_reload(previous, &links)?;
    }
    Ok(links)
}

/// A reload may change webhooks and the order, but not which of the other authorizers grant access.
fn check_reload(previous: &[Link], links: &[Link]) -> Result<()> {
    for kind in ["ABAC", "AlwaysAllow", "Node", "RBAC"] {
        let was_enabled = previous.iter().any(|link| link.kind == kind);
        let is_enabled = links.iter().any(|link| link.kind == kind);
        if was_enabled && !is_enabled {
            bail!("missing required types: [{kind}]");
        }
        if is_enabled && !was_enabled {
            bail!("authorizer type {kind} is not allowed if it was not enabled at initial server startup");
        }
    }
    Ok(())
}

/// Returns the settings of a webhook, which are incomplete if errors were added.
fn validate_authorizer(
    authorizer: &AuthorizerConfig,
    earlier: &[AuthorizerConfig],
    at: &Path<'_>,
    errors: &mut Errors,
) -> Option<WebhookSettings> {
    let kind = authorizer.r#type.as_str();
    let name = authorizer.name.as_str();
    let path = at.child("name");
    if !validate_choice(kind, &MODES, &at.child("type"), errors) {
        return None;
    }
    if kind != "Webhook" && earlier.iter().any(|earlier| earlier.r#type == kind) {
        errors.duplicate(&at.child("type"), kind);
        return None;
    }

    let problems = is_dns1123_subdomain(name);
    let expected = kind.to_lowercase();
    if name.is_empty() {
        errors.required(&path, "");
    } else if earlier.iter().any(|earlier| earlier.name == name) {
        errors.duplicate(&path, name);
    } else if !problems.is_empty() {
        errors.invalid(&path, name, format!("authorizer name is invalid: {}", problems.join(", ")));
    } else if kind != "Webhook" && name != expected {
        errors.invalid(
            &path,
            name,
            format!("expected name {expected} for authorizer {kind} instead of {name}"),
        );
    }

    match (kind, &authorizer.webhook) {
        ("Webhook", Some(config)) => return Some(validate_webhook(name, config, at, errors)),
        ("Webhook", None) => errors.required(&at.child("webhook"), "required when type=Webhook"),
        (_, Some(_)) => {
            errors.invalid(&at.child("webhook"), "non-null", "may only be specified when type=Webhook")
        }
        (_, None) => {}
    }
    None
}

fn validate_webhook(
    name: &str,
    config: &WebhookConfig,
    at: &Path<'_>,
    errors: &mut Errors,
) -> WebhookSettings {
    let path = at.child("timeout");
    let range = "must be > 0s and <= 30s";
    let timeout = parse_duration(&config.timeout, range, &path, errors);
    match timeout {
        Some(Duration::ZERO) => errors.required(&path, ""),
        Some(timeout) if timeout > MAX_TIMEOUT => errors.invalid(&path, config.timeout.as_str(), range),
        _ => {}
    }

    let mut authorized_ttl =
        parse_ttl(&config.authorized_ttl, DEFAULT_AUTHORIZED_TTL, &at.child("authorizedTTL"), errors);
    if config.cache_authorized_requests == Some(false) {
        authorized_ttl = Duration::ZERO;
    }
    let mut unauthorized_ttl =
        parse_ttl(&config.unauthorized_ttl, DEFAULT_UNAUTHORIZED_TTL, &at.child("unauthorizedTTL"), errors);
    if config.cache_unauthorized_requests == Some(false) {
        unauthorized_ttl = Duration::ZERO;
    }

    let version = &config.subject_access_review_version;
    validate_choice(version, &["v1", "v1beta1"], &at.child("subjectAccessReviewVersion"), errors);
    let path = at.child("matchConditionSubjectAccessReviewVersion");
    match config.match_condition_subject_access_review_version.as_str() {
        "" if !config.match_conditions.is_empty() => {
            errors.required(&path, "required if match conditions are specified")
        }
        "" | "v1" => {}
        other => errors.not_supported(&path, other, &["v1"]),
    }

    validate_choice(&config.failure_policy, &["NoOpinion", "Deny"], &at.child("failurePolicy"), errors);
    validate_connection_info(&config.connection_info, &at.child("connectionInfo"), errors);

    WebhookSettings {
        name: name.to_owned(),
        kubeconfig: config.connection_info.kube_config_file.clone().into(),
        version: version.clone(),
        timeout: timeout.unwrap_or_default(),
        authorized_ttl,
        unauthorized_ttl,
        denies_on_failure: config.failure_policy == "Deny",
        conditions: compile_match_conditions(&config.match_conditions, &at.child("matchConditions"), errors),
    }
}

/// Returns whether a required field has one of its values.
fn validate_choice(value: &str, supported: &[&str], at: &Path<'_>, errors: &mut Errors) -> bool {
    if value.is_empty() {
        errors.required(at, "");
    } else if !supported.contains(&value) {
        errors.not_supported(at, value, supported);
    }
    supported.contains(&value)
}

fn parse_ttl(text: &str, default: Duration, at: &Path<'_>, errors: &mut Errors) -> Duration {
    match parse_duration(text, "must be > 0s", at, errors) {
        None | Some(Duration::ZERO) => default,
        Some(ttl) => ttl,
    }
}

/// Zero if the field is absent. `range` is the message for a negative value.
fn parse_duration(text: &str, range: &str, at: &Path<'_>, errors: &mut Errors) -> Option<Duration> {
    let nanoseconds =
        if text.is_empty() { Some(0) } else { api_machinery::duration::parse_nanoseconds(text) };
    match nanoseconds.map(u64::try_from) {
        Some(Ok(nanoseconds)) => return Some(Duration::from_nanos(nanoseconds)),
        Some(Err(_)) => errors.invalid(at, text, range),
        None => errors.invalid(at, text, "must be a duration such as 3s"),
    }
    None
}

fn validate_connection_info(info: &ConnectionInfo, at: &Path<'_>, errors: &mut Errors) {
    if info.r#type == "InClusterConfig" {
        return errors.invalid(
            &at.child("type"),
            "InClusterConfig",
            "kube-apiserver supports only KubeConfigFile",
        );
    }
    if !validate_choice(&info.r#type, &["InClusterConfig", "KubeConfigFile"], &at.child("type"), errors) {
        return;
    }

    let at = at.child("kubeConfigFile");
    let path = info.kube_config_file.as_str();
    if path.is_empty() {
        return errors.required(&at, "");
    }
    if !path.starts_with('/') {
        return errors.invalid(&at, path, "must be an absolute path");
    }

    match offload::fs::metadata(path) {
        Err(error) => errors.invalid(&at, path, format!("error loading file: {error}")),
        Ok(found) if !found.is_file() => errors.invalid(&at, path, "must be a regular file"),
        Ok(_) => {}
    }
}

fn compile_match_conditions(
    conditions: &[MatchCondition],
    list: &Path<'_>,
    errors: &mut Errors,
) -> Vec<Expression> {
    let request = request_variable();
    let mut compiled = Vec::new();
    if conditions.len() > MAX_CONDITIONS {
        errors.too_many(list, conditions.len(), MAX_CONDITIONS);
        return compiled;
    }

    for (index, MatchCondition { expression }) in conditions.iter().enumerate() {
        let item = list.index(index);
        let at = item.child("expression");
        if expression.trim().is_empty() {
            errors.required(&at, "");
        } else if conditions[..index].iter().any(|earlier| earlier.expression == *expression) {
            errors.duplicate(&at, expression.as_str());
        } else {
            compiled.extend(request.compile_condition(expression, &at, errors));
        }
    }
    compiled
}

/// `request`, the `spec` of a SubjectAccessReview in v1.
fn request_variable() -> Variable {
    let requirement =
        object_schema(&["key", "operator"], json!({"values": list_schema(json!({"type": "string"}))}));
    let selector = object_schema(&["rawSelector"], json!({"requirements": list_schema(requirement)}));
    let strings = ["namespace", "verb", "group", "version", "resource", "subresource", "name"];
    let attributes = json!({
        "resourceAttributes": object_schema(&strings, json!({"fieldSelector": selector, "labelSelector": selector})),
        "nonResourceAttributes": object_schema(&["path", "verb"], json!({})),
    });
    Variable::with_user("request", "kubernetes.SubjectAccessReviewSpec", "user", attributes)
}
