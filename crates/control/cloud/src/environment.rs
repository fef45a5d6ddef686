//! What a provider takes from its process, and the validation of its settings.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use http::Uri;
use small_code::CollectBTree;

/// The largest credentials, token or profile file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Time, randomness and environment variables. Providers read no variable directly, so tests can set them.
#[derive(Clone)]
pub struct Environment {
    /// For signatures and expiry times.
    pub clock: Clock,
    /// For jitter.
    pub entropy: Entropy,
    /// The environment variables.
    pub variables: BTreeMap<String, String>,
}

impl Environment {
    /// With the variables of this process. Those that are not UTF-8 are left out.
    pub fn of_process(clock: Clock, entropy: Entropy) -> Self {
        let variables = std::env::vars_os()
            .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self { clock, entropy, variables: variables.collect_btree() }
    }

    /// The value of a variable. An empty one counts as unset.
    pub fn var(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }
}

/// A setting that is invalid, or missing and not discoverable.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct SettingError {
    field: String,
    problem: String,
}

impl SettingError {
    /// `field` is a key of `--cloud-config`, or an environment variable.
    pub fn new(field: &str, problem: impl std::fmt::Display) -> Self {
        Self { field: field.to_owned(), problem: problem.to_string() }
    }
}

/// Validates an endpoint's URL, and returns it without a trailing slash.
pub fn validate_endpoint(
    field: &str,
    configured: Option<&str>,
    default: &str,
) -> Result<String, SettingError> {
    let text = configured.unwrap_or(default);
    if !is_plain_http_url(text) {
        // The text is not repeated, because it may hold a password.
        return Err(SettingError::new(field, "must be http(s)://HOST[:PORT][/PATH]"));
    }
    Ok(text.trim_end_matches('/').to_owned())
}

/// Whether it is an HTTP or HTTPS URL without credentials, a query or a fragment.
fn is_plain_http_url(text: &str) -> bool {
    let Ok(uri) = text.parse::<Uri>() else { return false };
    let Some(authority) = uri.authority() else { return false };

    matches!(uri.scheme_str(), Some("http" | "https"))
        && !authority.host().is_empty()
        && !authority.as_str().contains('@')
        && !text.contains(['?', '#'])
}

/// Reads a text file of at most 1 MiB. The error names the file.
pub fn read_file(path: &Path) -> std::io::Result<String> {
    let mut text = String::new();
    let read = offload::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text));

    let error = match read {
        Ok(length) if length as u64 <= MAX_FILE_BYTES => return Ok(text),
        Ok(_) => std::io::Error::other("it is larger than 1 MiB"),
        Err(error) => error,
    };
    Err(std::io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_are_http_urls_without_credentials() {
        let checked = |text| validate_endpoint("field", Some(text), "").map_err(|error| error.to_string());
        assert_eq!(checked("http://127.0.0.1:1/").as_deref(), Ok("http://127.0.0.1:1"));
        assert_eq!(checked("https://[::1]/v1/").as_deref(), Ok("https://[::1]/v1"));
        for text in
            ["", "host", "ftp://host", "https://user:secret@host", "https://host/?a", "https://host/#a"]
        {
            assert_eq!(
                checked(text),
                Err("field: must be http(s)://HOST[:PORT][/PATH]".to_owned()),
                "{text}"
            );
        }
    }
}
