//! Keeps the values of Secrets out of error messages, which end up in terminals, CI logs and events.

use api_machinery::apply::ApplyError;
use api_machinery::decode::DecodeError;
use api_machinery::decode::yaml::YamlError;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;

/// Upstream's replacement for the contents of a Secret.
pub const REDACTED: &str = "<secret contents redacted>";

pub fn is_secret(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "secrets"
}

/// Reduces a YAML error to its line number: the parser quotes scalars, tags and aliases. JSON errors quote nothing.
pub fn syntax_error(resource: &Resource, error: DecodeError) -> DecodeError {
    match error {
        DecodeError::Yaml(YamlError { line, .. }) if is_secret(resource) => {
            let position = line.map(|line| format!(" at line {line}")).unwrap_or_default();
            YamlError::new(format_args!("invalid syntax or value{position}: {REDACTED}")).into()
        }
        other => other,
    }
}

/// Replaces the values that a server-side apply error quotes.
pub fn apply_error(resource: &Resource, mut error: ApplyError) -> ApiError {
    if let ApplyError::NotTyped { why, .. } = &mut error
        && is_secret(resource)
    {
        why.redact(REDACTED);
    }
    error.into()
}

/// Replaces a strategic merge patch error, which may quote parts of the patch.
pub fn strategic_patch_error(resource: &Resource, error: ApiError) -> ApiError {
    if !is_secret(resource) {
        return error;
    }
    ApiError::bad_request(format!("invalid directive or list in strategic merge patch: {REDACTED}"))
}
