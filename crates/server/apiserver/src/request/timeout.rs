//! The `timeout` query parameter, with which a client can shorten the deadline of its request.

use std::time::Duration;

use api_machinery::duration::parse_nanoseconds;
use api_machinery::field::go_quote;
use api_machinery::status::ApiError;

use crate::call::query::Query;
use crate::proxy::streams;
use crate::types::RequestInfo;

/// The time that a request may take, at most `longest`. Long-running requests ignore the parameter, as upstream's do.
pub fn parse(info: &RequestInfo, query: &Query, longest: Duration) -> Result<Duration, ApiError> {
    let text = query.get("timeout").unwrap_or_default();
    if text.is_empty() || streams::is_long_running(info) {
        return Ok(longest);
    }

    let nanos = parse_nanoseconds(text).ok_or_else(|| invalid_timeout(text))?;
    match u64::try_from(nanos) {
        Ok(nanos) if nanos > 0 => Ok(Duration::from_nanos(nanos).min(longest)),
        _ => Ok(longest),
    }
}

fn invalid_timeout(text: &str) -> ApiError {
    let problem = if text.parse::<u32>().is_ok() { "missing unit in" } else { "invalid" };
    let shown = go_quote(text);
    ApiError::bad_request(format!(
        "invalid timeout specified in the request URL - time: {problem} duration {shown}"
    ))
}
