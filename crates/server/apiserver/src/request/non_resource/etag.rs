//! Conditional responses for documents that have an ETag.

use api_machinery::negotiate::{Media, Offer};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, ETAG, HeaderValue, IF_NONE_MATCH};
use http::{Response, StatusCode};

use crate::call::Call;
use crate::call::negotiate::Accept;
use crate::response::encode;
use crate::types::Body;
use crate::types::body::full;
use crate::types::discovery::TaggedDocument;

/// The document, or 304 if the client has this version.
pub fn respond(document: &TaggedDocument, call: &Call, media: &'static str) -> Response<Body> {
    let tag = format!("\"{}\"", document.tag());
    let cached_tags =
        call.headers.get(IF_NONE_MATCH).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_cached = cached_tags.split(',').any(|cached| cached.trim() == tag);

    let mut response = if is_cached {
        let mut response = Response::new(full(Bytes::new()));
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        response
    } else {
        let accept =
            Accept::negotiate(&call.headers, &call.target, Offer::default()).unwrap_or(Accept::PLAIN);
        let accept = Accept { format: Media::Json, indent: false, ..accept };
        encode::bytes_response(document.bytes.clone(), accept)
    };

    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(media));
    if let Ok(value) = HeaderValue::from_bytes(tag.as_bytes()) {
        response.headers_mut().insert(ETAG, value);
    }
    response
}
