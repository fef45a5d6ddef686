//! Keeps the values of Secrets out of error messages, which end up in terminals, CI logs and events.

use api_machinery::decode::DecodeError;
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
        DecodeError::Malformed(text) if is_secret(resource) && text.starts_with("yaml:") => {
            let line =
                text.strip_prefix("yaml: line ").and_then(|rest| rest.split(':').next()?.parse::<u32>().ok());
            let position = line.map(|line| format!(" at line {line}")).unwrap_or_default();
            DecodeError::Malformed(format!("yaml: invalid syntax or value{position}: {REDACTED}"))
        }
        other => other,
    }
}

/// Cuts a server-side apply error off before the first value that it quotes.
pub fn apply_error(resource: &Resource, error: ApiError) -> ApiError {
    match error.message().split_once(", got ") {
        Some((expected, _)) if is_secret(resource) => {
            ApiError::new(error.reason(), format!("{expected}, got {REDACTED}")).with_code(error.code())
        }
        _ => error,
    }
}

/// Replaces a strategic merge patch error, which may quote parts of the patch.
pub fn strategic_patch_error(resource: &Resource, error: ApiError) -> ApiError {
    if !is_secret(resource) {
        return error;
    }
    ApiError::bad_request(format!("invalid directive or list in strategic merge patch: {REDACTED}"))
}
