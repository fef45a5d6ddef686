//! Classifies the errors of Compute Engine and Azure Resource Manager, which have nearly the same form.

use api_machinery::value_ext::ValueExt;
use http::{HeaderMap, StatusCode};
use serde_json::Value;

use crate::provider::ProviderError;
use crate::request::{RequestError, classify, printable, throttled};

/// Codes that ask for a retry whatever their status, in lower case and without underscores.
const TRANSIENT_CODES: [&str; 6] = [
    "resourcenotready",
    "resourceinusebyanotherresource",
    "referencedresourcenotprovisioned",
    "publicipaddresscannotbedeleted",
    "securityruleconflict",
    "retryableerror",
];

/// The error in `body`, which is a failed response or a failed operation.
pub(crate) fn parse_failure(
    operation: &str,
    status: StatusCode,
    headers: &HeaderMap,
    body: &Value,
) -> RequestError {
    let code =
        first_text(body, &["/error/errors/0/reason", "/error/errors/0/code", "/error/code", "/error/status"]);
    let cause = first_text(body, &["/error/message", "/error/errors/0/message"]);
    let description = match code {
        "" => format!("{operation}: {status}"),
        code => format!("{operation}: {code}: {cause} {}", body.str_at("/error/details/0/message")),
    };
    let message = printable(description.trim_end());

    let kind = code.to_ascii_lowercase().replace('_', "");
    let error = if status == StatusCode::TOO_MANY_REQUESTS || is_rate_limit(&kind) {
        throttled(headers, message)
    } else if is_quota(&kind, cause) {
        ProviderError::QuotaExceeded(message)
    } else if TRANSIENT_CODES.contains(&kind.as_str()) {
        ProviderError::Transient(message)
    } else if status == StatusCode::NOT_FOUND && !is_missing_resource(&kind, cause) {
        ProviderError::Permanent(message)
    } else {
        classify(status, headers, message)
    };
    RequestError { status: status.as_u16(), code: code.to_owned(), error }
}

fn first_text<'a>(body: &'a Value, pointers: &[&str]) -> &'a str {
    pointers.iter().map(|pointer| body.str_at(pointer)).find(|text| !text.is_empty()).unwrap_or_default()
}

fn is_rate_limit(kind: &str) -> bool {
    kind.ends_with("ratelimitexceeded") || kind.ends_with("rateexceeded")
}

fn is_quota(kind: &str, cause: &str) -> bool {
    if kind == "operationnotallowed" {
        return cause.to_ascii_lowercase().contains("quota");
    }
    kind.contains("quota") || kind.ends_with("limitreached")
}

/// A wrong endpoint, project or subscription is a 404 too, and must not make every instance look deleted.
fn is_missing_resource(kind: &str, cause: &str) -> bool {
    let names_project =
        cause.split('\'').any(|part| part.strip_prefix("projects/").is_some_and(|id| !id.contains('/')));
    kind.ends_with("notfound") && kind != "subscriptionnotfound" && !names_project
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn errors_are_classified_by_code_and_status() {
        let gce = |reason, message| json!({"error": {"code": 0, "message": message, "errors": [{"reason": reason}]}});
        let azure = |code, message| json!({"error": {"code": code, "message": message}});
        let operation = json!({"error": {"errors": [{"code": "QUOTA_EXCEEDED", "message": "m"}]}});
        for (status, body, expected) in [
            (403, gce("rateLimitExceeded", "Quota exceeded"), "Throttled"),
            (403, gce("quotaExceeded", "m"), "QuotaExceeded"),
            (403, operation, "QuotaExceeded"),
            (403, gce("forbidden", "m"), "Forbidden"),
            (400, gce("resourceNotReady", "m"), "Transient"),
            (404, gce("notFound", "The resource 'projects/p/zones/z/instances/i' was not found"), "NotFound"),
            (404, gce("notFound", "The resource 'projects/p' was not found"), "Permanent"),
            (404, Value::Null, "Permanent"),
            (404, azure("ResourceNotFound", "m"), "NotFound"),
            (404, azure("SubscriptionNotFound", "m"), "Permanent"),
            (404, azure("InvalidResourceType", "m"), "Permanent"),
            (400, azure("PublicIPCountLimitReached", "m"), "QuotaExceeded"),
            (409, azure("OperationNotAllowed", "exceeding approved Quota"), "QuotaExceeded"),
            (429, azure("OperationNotAllowed", "too many requests for the quota"), "Throttled"),
            (401, azure("ExpiredAuthenticationToken", "m"), "Unauthenticated"),
        ] {
            let status = StatusCode::from_u16(status).expect("a status");
            let error = parse_failure("GET x", status, &HeaderMap::new(), &body).error;
            assert!(format!("{error:?}").starts_with(expected), "{body}: {error:?}");
        }
    }
}
