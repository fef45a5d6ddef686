//! Builds HTTP responses in the negotiated format, with compression and `Warning` headers.

use std::io::Write as _;

use api_machinery::negotiate::{Media, PROTOBUF};
use api_machinery::status::ApiError;
use api_machinery::yaml_writer;
use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WARNING};
use http::{Response, StatusCode};
use serde_json::Value;

use super::{error_limits, warning_limits};
use crate::call::negotiate::Accept;
use crate::types::Body;
use crate::types::body::full;

/// Bodies of at least this size are compressed for clients that accept gzip.
pub const MIN_COMPRESSED_BYTES: usize = 128 << 10;

/// Marks a response whose body is uncompressed JSON that is yet to be indented.
#[derive(Clone, Copy, Debug)]
pub struct Indentation {
    /// Whether the result is compressed.
    pub gzip: bool,
}

pub fn add_warnings(response: &mut Response<Body>, warnings: &[String]) {
    for warning in warning_limits::select(warnings) {
        if let Some(value) = warning_header(warning) {
            response.headers_mut().append(WARNING, value);
        }
    }
}

/// RFC 7234: code 299, no agent, a quoted text.
fn warning_header(text: &str) -> Option<HeaderValue> {
    let clean: String = text.chars().map(|letter| if letter.is_control() { ' ' } else { letter }).collect();
    let quoted = clean.replace('\\', "\\\\").replace('"', "\\\"");
    HeaderValue::from_bytes(format!("299 - \"{quoted}\"").as_bytes()).ok()
}

pub fn value_response(value: &Value, accept: Accept) -> Result<Response<Body>, ApiError> {
    Ok(bytes_response(serialize(value, accept.format)?, accept))
}

fn serialize(value: &Value, format: Media) -> Result<Bytes, ApiError> {
    Ok(match format {
        Media::Json => value.to_string().into(),
        Media::Yaml => yaml_writer::to_text(value).into(),
        Media::Protobuf => api_protobuf::encode_response(value)?,
    })
}

/// A body in one piece, compressed if it is large and the client accepts gzip.
pub fn bytes_response(bytes: Bytes, accept: Accept) -> Response<Body> {
    if accept.indent {
        let mut response = new_response(accept.format, full(bytes));
        response.extensions_mut().insert(Indentation { gzip: false });
        return response;
    }

    if accept.gzip && bytes.len() >= MIN_COMPRESSED_BYTES {
        let mut gzip = Gzip::new();
        let mut response = new_response(accept.format, full([gzip.push(&bytes), gzip.finish()].concat()));
        response.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        return response;
    }
    new_response(accept.format, full(bytes))
}

/// A 200 response with the headers that every API response has.
pub fn new_response(format: Media, body: Body) -> Response<Body> {
    let media = match format {
        Media::Json => "application/json",
        Media::Yaml => "application/yaml",
        Media::Protobuf => PROTOBUF,
    };

    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

pub fn text_response(code: StatusCode, text: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(full(text));
    *response.status_mut() = code;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

pub fn error_response(error: &ApiError, format: Media) -> Response<Body> {
    let status = error_limits::bounded_status(error);
    let (format, bytes) = match serialize(&status, format) {
        Ok(bytes) => (format, bytes),
        Err(_) => (Media::Json, status.to_string().into()),
    };

    let mut response = new_response(format, full(bytes));
    *response.status_mut() = StatusCode::from_u16(error.code()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    if let Some(seconds) = error.retry_after() {
        response.headers_mut().insert(RETRY_AFTER, seconds.into());
    }
    response
}

pub fn without_body(response: Response<Body>) -> Response<Body> {
    let (parts, _) = response.into_parts();
    Response::from_parts(parts, full(Bytes::new()))
}

/// Compresses a stream of chunks.
pub struct Gzip(flate2::write::GzEncoder<Vec<u8>>);

impl Gzip {
    pub fn new() -> Gzip {
        Gzip(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::new(1)))
    }

    /// Adds a chunk, and returns the output that is ready, which may be none.
    pub fn push(&mut self, chunk: &[u8]) -> Bytes {
        self.0.write_all(chunk).expect("writing to memory cannot fail");
        std::mem::take(self.0.get_mut()).into()
    }

    /// The remaining output.
    pub fn finish(self) -> Bytes {
        self.0.finish().expect("writing to memory cannot fail").into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_stay_in_their_header() {
        let value = warning_header("unknown field \"a\"\r\nX: y").expect("a value");
        assert_eq!(value.as_bytes(), b"299 - \"unknown field \\\"a\\\"  X: y\"");
    }
}
