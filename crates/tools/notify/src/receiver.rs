//! Requests to a URL that is a secret. No error has more of it than its host.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, StatusCode, Uri};
use http_client::{CallError, Client};
use jiff::Timestamp;
use percent_encoding::percent_decode_str;

use crate::message::{Format, Message};

const MAX_URL_BYTES: usize = 4096;
const TIMEOUT: Duration = Duration::from_secs(10);

/// A failed request.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("cannot reach {host}: {why}")]
    Unreachable { host: String, why: String },
    /// The response's body may repeat the URL, so it is not kept.
    #[error("{host} responded with {status}{}", hint(*.status))]
    Refused { host: String, status: StatusCode, retry_after: Option<Duration> },
    #[error("cannot build the request: {0}")]
    Invalid(#[from] http::Error),
}

impl SendError {
    /// Whether another message may be accepted. A firewall can object to a line of a log.
    pub fn may_be_due_to_message(&self) -> bool {
        match self {
            SendError::Unreachable { .. } => false,
            SendError::Refused { status, .. } => {
                status.is_client_error() && *status != StatusCode::TOO_MANY_REQUESTS
            }
            SendError::Invalid(_) => true,
        }
    }
}

fn hint(status: StatusCode) -> &'static str {
    match status.as_u16() {
        300..400 => "; redirects are not followed, so set the URL to which it leads",
        400 | 415 | 422 => "; check --notify-format",
        401 | 403 | 404 | 405 | 410 => "; check the URL",
        _ => "",
    }
}

pub struct Endpoint {
    /// Without the user and the password, which are in `authorization`.
    url: Uri,
    authorization: Option<HeaderValue>,
    client: Client,
}

impl Endpoint {
    pub fn new(text: &str) -> Result<Endpoint> {
        const FORM: &str =
            "must be of the form https://[USER:PASSWORD@]HOST/PATH, with special characters percent-encoded";
        ensure!(text.len() <= MAX_URL_BYTES, "must have at most {MAX_URL_BYTES} bytes");
        let url: Uri = text.trim().parse().context(FORM)?;
        let scheme = url.scheme_str().filter(|scheme| ["http", "https"].contains(scheme)).context(FORM)?;

        let authority = url.authority().context(FORM)?.as_str();
        let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let path = url.path_and_query().map_or("/", |path| path.as_str());
        let url: Uri = format!("{scheme}://{address}{path}").parse().context(FORM)?;
        // A slash in a password would make its start the port, and send the rest to the host that the user names.
        let host = url.host().unwrap_or_default();
        ensure!(!host.is_empty() && (address == host || url.port_u16().is_some()), FORM);

        let authorization = if login.is_empty() { None } else { Some(basic_authorization(login)?) };
        Ok(Endpoint { url, authorization, client: Client::new(&[])? })
    }

    pub fn host(&self) -> &str {
        self.url.host().unwrap_or_default()
    }

    /// Makes the request at this endpoint's URL.
    pub async fn call(&self, mut request: Request<Bytes>) -> Result<(), SendError> {
        *request.uri_mut() = self.url.clone();
        request.headers_mut().extend(self.authorization.clone().map(|value| (AUTHORIZATION, value)));

        let host = self.host().to_owned();
        let response = match self.client.open(&request, TIMEOUT).await {
            Ok(response) => response,
            Err(CallError::Transport { why, .. } | CallError::ConnectionLost { why, .. }) => {
                return Err(SendError::Unreachable { host, why });
            }
            Err(_) => {
                return Err(SendError::Unreachable { host, why: "it did not respond in time".to_owned() });
            }
        };
        if response.status().is_success() {
            return Ok(());
        }

        Err(SendError::Refused {
            host,
            status: response.status(),
            retry_after: http_client::retry::retry_after(response.headers()),
        })
    }
}

fn basic_authorization(login: &str) -> Result<HeaderValue> {
    let separator = if login.contains(':') { "" } else { ":" };
    let credentials = Vec::from_iter(percent_decode_str(&format!("{login}{separator}")));
    Ok(HeaderValue::try_from(format!("Basic {}", STANDARD.encode(credentials)))?)
}

/// A webhook, with the form in which it takes messages.
pub struct Receiver {
    pub endpoint: Endpoint,
    pub format: Format,
}

impl Receiver {
    pub fn new(endpoint: Endpoint, format: Option<Format>) -> Receiver {
        Receiver { format: format.unwrap_or_else(|| Format::of(&endpoint.url)), endpoint }
    }

    pub async fn send(&self, message: &Message<'_>, now: Timestamp) -> Result<(), SendError> {
        self.endpoint.call(self.format.encode(message, now)?).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_becomes_a_header() {
        let endpoint = Endpoint::new(" https://ann:p%40ss@example.com:8443/a?b=c\n").expect("a URL");
        assert_eq!(endpoint.url, "https://example.com:8443/a?b=c");
        assert_eq!(endpoint.authorization.expect("a login"), "Basic YW5uOnBAc3M=");
    }

    #[test]
    fn a_refusal_does_not_repeat_the_url() {
        for url in [
            "",
            "ntfy.sh/s3cret",
            "ftp://h/s3cret",
            "https://ann:s3/cret@h/",
            "https://h/s3 cret",
            "https:///s3cret",
        ] {
            let error = Endpoint::new(url).err().unwrap_or_else(|| panic!("{url} is accepted"));
            assert!(!format!("{error:#}").contains("s3"), "{error:#}");
        }
    }

    #[test]
    fn the_format_is_recognised() {
        for (url, format) in [
            ("https://hooks.slack.com/services/T/B/x", Format::Slack),
            ("https://ntfy.sh/topic", Format::Ntfy),
            ("https://ntfy.example.com/topic", Format::Ntfy),
            ("http://192.0.2.1:9093/prefix/api/v2/alerts", Format::Alertmanager),
            ("https://example.com/hooks.slack.com", Format::Json),
        ] {
            assert_eq!(Receiver::new(Endpoint::new(url).expect("a URL"), None).format, format, "{url}");
        }
    }
}
