//! The errors of a call.

use api_machinery::field::go_quote;
use http::StatusCode;

/// Why a call failed. The text never holds credentials or a URL's query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// An established connection broke, so the server may have acted on the request.
    #[error("{request}: {why}")]
    ConnectionLost {
        /// As in [`CallError::Transport`].
        request: String,
        /// The cause.
        why: String,
    },
    /// A failure to connect, or an invalid response.
    #[error("{request}: {why}")]
    Transport {
        /// Such as `Post "https://example.com/path"`.
        request: String,
        /// The cause.
        why: String,
    },
    /// The request, named as in [`CallError::Transport`], got no complete response in time.
    #[error("{0}: context deadline exceeded")]
    Timeout(String),
    /// A webhook responded with a status other than 2xx.
    #[error("{message}")]
    Status {
        /// The status code.
        code: u16,
        /// The description, which may quote the response.
        message: String,
    },
    /// The response exceeds this limit.
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

impl CallError {
    /// Whether the call, or a gateway on its way, timed out.
    pub fn is_timeout(&self) -> bool {
        matches!(self, CallError::Timeout(_) | CallError::Status { code: 504, .. })
    }
}

/// The message that upstream's client gives for a status, in `NewGenericServerResponse`.
pub fn status_message(status: StatusCode, body: &str) -> String {
    let known = match status.as_u16() {
        400 => "the server rejected our request for an unknown reason",
        401 => "the server has asked for the client to provide credentials",
        403 => body,
        404 => "the server could not find the requested resource",
        405 => "the server does not allow this method on the requested resource",
        422 => "the server rejected our request due to an error in our request",
        429 => "the server has received too many requests and has asked us to try again later",
        503 => "the server is currently unable to handle the request",
        504 => {
            "the server was unable to return a response in the time allotted, but may still be processing the request"
        }
        code if code >= 500 => {
            return format!(
                "an error on the server ({}) has prevented the request from succeeding",
                go_quote(body)
            );
        }
        code => {
            return format!(
                "the server responded with the status code {code} but did not return more information"
            );
        }
    };
    known.to_owned()
}
