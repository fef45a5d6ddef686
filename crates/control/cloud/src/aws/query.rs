//! One request to a query API: its parameters, its signature and the classification of its errors.

use bytes::Bytes;
use http::{HeaderMap, Request, StatusCode};

use super::session::{Endpoint, Session};
use super::sign::{Credentials, Scope, sign};
use super::xml;
use crate::provider::ProviderError;
use crate::request::{RequestError, classify, escape, printable, throttled};

const THROTTLING_CODES: &[&str] = &[
    "Throttling",
    "ThrottlingException",
    "RequestLimitExceeded",
    "RequestThrottled",
    "RequestThrottledException",
    "TooManyRequestsException",
    "EC2ThrottledException",
    "SlowDown",
    "VolumeModificationRateExceeded",
    "PriorRequestNotComplete",
];
/// EC2 reports an expired session token as `RequestExpired`.
const CREDENTIAL_CODES: &[&str] = &[
    "AuthFailure",
    "ExpiredToken",
    "ExpiredTokenException",
    "IDPRejectedClaim",
    "InvalidAccessKeyId",
    "InvalidClientTokenId",
    "InvalidIdentityToken",
    "RequestExpired",
    "SignatureDoesNotMatch",
];
const PERMISSION_CODES: &[&str] = &["AccessDenied", "AccessDeniedException", "UnauthorizedOperation"];
const TRANSIENT_CODES: &[&str] = &[
    "InternalError",
    "InternalFailure",
    "Unavailable",
    "ServiceUnavailable",
    "IDPCommunicationError",
    "IncorrectState",
    "IncorrectInstanceState",
    "VolumeInUse",
    "ResourceInUse",
    "DependencyViolation",
    "IncorrectModificationState",
    "InsufficientInstanceCapacity",
];

/// Parameters of a request, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// Adds a parameter.
    #[must_use]
    pub fn with(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.0.push((name.into(), value.into()));
        self
    }

    pub(super) fn with_all(mut self, parameters: &[(&str, String)]) -> Self {
        for (name, value) in parameters {
            self = self.with(*name, value);
        }
        self
    }

    /// Adds an EC2 filter. Numbers start at 1.
    #[must_use]
    pub fn filter(self, number: usize, name: &str, values: &[&str]) -> Self {
        let mut parameters = self.with(format!("Filter.{number}.Name"), name);
        for (index, value) in values.iter().enumerate() {
            parameters = parameters.with(format!("Filter.{number}.Value.{}", index + 1), *value);
        }
        parameters
    }

    fn encode(&self, action: &str, version: &str) -> String {
        let mut body = format!("Action={action}&Version={version}");
        for (name, value) in &self.0 {
            // A space becomes `+`, as in botocore, because moto encodes a form again to check its signature.
            body.push_str(&format!("&{}={}", escape(name), escape(value).replace("%20", "+")));
        }
        body
    }
}

/// Sends a request once. Without credentials it is not signed.
pub(super) async fn send(
    session: &Session,
    endpoint: &Endpoint,
    action: &str,
    parameters: &Parameters,
    credentials: Option<&Credentials>,
) -> Result<String, RequestError> {
    let request = signed_request(session, endpoint, parameters.encode(action, endpoint.version), credentials)
        .map_err(|error| ProviderError::Permanent(format!("{action}: {error}")))?;
    let response = session.http.send(action, request).await?;

    let text = String::from_utf8_lossy(response.body()).into_owned();
    match response.status() {
        StatusCode::OK => Ok(text),
        status => Err(classify_response(action, status, response.headers(), &text)),
    }
}

fn signed_request(
    session: &Session,
    endpoint: &Endpoint,
    body: String,
    credentials: Option<&Credentials>,
) -> anyhow::Result<Request<Bytes>> {
    let host = endpoint.uri.authority().map_or("", |authority| authority.as_str());
    let mut request = Request::post(endpoint.uri.clone())
        .header(http::header::CONTENT_TYPE, "application/x-www-form-urlencoded; charset=utf-8")
        .header(http::header::HOST, host)
        .body(body.into())?;

    if let Some(credentials) = credentials {
        let scope = Scope { region: &session.region, service: endpoint.service };
        sign(&mut request, credentials, &scope, session.environment.clock.now())?;
    }
    Ok(request)
}

/// Classifies a response that is not 200.
fn classify_response(action: &str, status: StatusCode, headers: &HeaderMap, body: &str) -> RequestError {
    let (code, message) = code_and_message(body);
    // `SignatureDoesNotMatch` quotes the signed headers. Errors become events, so the session token is cut off.
    let message = message.split("x-amz-security-token").next().unwrap_or_default();
    let description = match code.as_str() {
        "" => format!("{action}: {status}"),
        code => printable(&format!("{action}: {code}: {message}")),
    };

    let error = match code.as_str() {
        code if THROTTLING_CODES.contains(&code) => throttled(headers, description),
        code if CREDENTIAL_CODES.contains(&code) => ProviderError::Unauthenticated(description),
        code if PERMISSION_CODES.contains(&code) => ProviderError::Forbidden(description),
        code if code.ends_with("LimitExceeded") || code.starts_with("TooMany") => {
            ProviderError::QuotaExceeded(description)
        }
        _ if status.is_server_error() => classify(status, headers, description),
        // An earlier attempt created the duplicate, and the next lookup finds it.
        code if TRANSIENT_CODES.contains(&code) || code.starts_with("Duplicate") => {
            ProviderError::Transient(description)
        }
        code if code.ends_with("NotFound") || code.ends_with("NotFoundException") => {
            ProviderError::NotFound(description)
        }
        // AWS reports missing resources by code. This is a wrong endpoint.
        _ if status == StatusCode::NOT_FOUND => ProviderError::Permanent(description),
        _ => classify(status, headers, description),
    };
    RequestError { status: status.as_u16(), code, error }
}

/// EC2 and ELB wrap their errors differently.
fn code_and_message(body: &str) -> (String, String) {
    if let Ok(document) = xml::parse(body)
        && let Some(error) = document.descendants().find(|node| node.tag_name().name() == "Error")
    {
        return (xml::text(error, &["Code"]).to_owned(), xml::text(error, &["Message"]).to_owned());
    }
    (String::new(), String::new())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_responses_are_classified() {
        let ec2 = |code: &str| {
            format!(
                "<Response><Errors><Error><Code>{code}</Code><Message>m</Message></Error></Errors></Response>"
            )
        };
        let elb = |code: &str| {
            format!(
                "<ErrorResponse xmlns='x'><Error><Code>{code}</Code><Message>m</Message></Error></ErrorResponse>"
            )
        };
        let cases = [
            (400, ec2("InvalidVolume.NotFound"), None, "not found: A: InvalidVolume.NotFound: m"),
            (400, elb("LoadBalancerNotFound"), None, "not found: A: LoadBalancerNotFound: m"),
            (
                503,
                ec2("RequestLimitExceeded"),
                Some(7),
                "throttled, retrying in 7s: A: RequestLimitExceeded: m",
            ),
            (400, elb("Throttling"), None, "throttled, retrying in 15s: A: Throttling: m"),
            (429, String::new(), Some(9999), "throttled, retrying in 300s: A: 429 Too Many Requests"),
            (503, "<html>".to_owned(), Some(3), "throttled, retrying in 3s: A: 503 Service Unavailable"),
            (500, "oops".to_owned(), None, "A: 500 Internal Server Error"),
            (400, ec2("VolumeInUse"), None, "A: VolumeInUse: m"),
            (403, ec2("UnauthorizedOperation"), None, "permission denied: A: UnauthorizedOperation: m"),
            (401, ec2("AuthFailure"), None, "invalid or expired credentials: A: AuthFailure: m"),
            (400, ec2("RequestExpired"), None, "invalid or expired credentials: A: RequestExpired: m"),
            (403, elb("ExpiredToken"), None, "invalid or expired credentials: A: ExpiredToken: m"),
            (400, ec2("VolumeLimitExceeded"), None, "quota exceeded: A: VolumeLimitExceeded: m"),
            (400, elb("TooManyLoadBalancers"), None, "quota exceeded: A: TooManyLoadBalancers: m"),
            (404, String::new(), None, "A: 404 Not Found"),
        ];
        for (status, body, wait, description) in cases {
            let status = StatusCode::from_u16(status).expect("a status");
            let header = |seconds: u64| (http::header::RETRY_AFTER, http::HeaderValue::from(seconds));
            let failure = classify_response("A", status, &wait.map(header).into_iter().collect(), &body);
            assert_eq!(failure.error.to_string(), description);
        }
    }

    #[test]
    fn a_quoted_session_token_is_left_out() {
        let body = "<Error><Code>SignatureDoesNotMatch</Code><Message>host:h\nx-amz-security-token:T</Message></Error>";
        let error = classify_response("A", StatusCode::FORBIDDEN, &HeaderMap::new(), body).error;
        assert_eq!(error, ProviderError::Unauthenticated("A: SignatureDoesNotMatch: host:h ".to_owned()));
    }

    #[test]
    fn parameters_are_encoded_strictly() {
        let parameters = Parameters::default().filter(1, "tag:a/b", &["x y", "ü"]);
        let expected =
            "Action=D&Version=1&Filter.1.Name=tag%3Aa%2Fb&Filter.1.Value.1=x+y&Filter.1.Value.2=%C3%BC";
        assert_eq!(parameters.encode("D", "1"), expected);
    }
}
