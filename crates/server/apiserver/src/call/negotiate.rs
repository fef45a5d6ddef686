//! Content negotiation from request headers. `api_machinery::negotiate` defines the media types.

use std::borrow::Cow;

use api_machinery::go_text::parse_bool;
use api_machinery::negotiate::{self, Media, Offer, Transform};
use api_machinery::status::ApiError;
use http::header::{ACCEPT, ACCEPT_ENCODING, HeaderValue, USER_AGENT};
use http::{HeaderMap, Uri};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Accept {
    pub format: Media,
    pub transform: Transform,
    /// The version of `meta.k8s.io` for the transformation.
    pub meta_version: &'static str,
    pub gzip: bool,
    /// Whether JSON is indented.
    pub indent: bool,
}

impl Accept {
    /// Plain JSON, which is also the fallback when negotiation fails.
    pub const PLAIN: Accept = Accept {
        format: Media::Json,
        transform: Transform::None,
        meta_version: "v1",
        gzip: false,
        indent: false,
    };

    /// Chooses among the representations that an endpoint offers.
    pub fn negotiate(headers: &HeaderMap, target: &Uri, offer: Offer) -> Result<Accept, ApiError> {
        let indent = wants_indentation(headers, target);
        let header = join_header_values(headers, &ACCEPT);
        if matches!(&*header, "" | "*/*" | "application/json" | "application/json, */*") {
            return Ok(Accept { gzip: accepts_gzip(headers), indent, ..Accept::PLAIN });
        }

        let chosen = negotiate::accept(Some(&header), offer)?;
        let meta_version = if chosen.version == "v1beta1" { "v1beta1" } else { "v1" };
        Ok(Accept {
            format: chosen.format,
            transform: chosen.transform,
            meta_version,
            gzip: accepts_gzip(headers),
            indent: indent && chosen.format == Media::Json,
        })
    }
}

/// The format for an error response; JSON if the `Accept` header is missing or unsupported.
pub fn error_format(header: Option<&HeaderValue>) -> Media {
    let header = header.and_then(|value| value.to_str().ok());
    let offer = Offer { transforms: true, protobuf: true, protobuf_metadata: true };
    negotiate::accept(header, offer).map_or(Media::Json, |accepted| accepted.format)
}

/// Whether JSON is indented for this request, as in upstream's `isPrettyPrint`. Shell scripts grep such responses by line.
pub fn wants_indentation(headers: &HeaderMap, target: &Uri) -> bool {
    requested_indentation(headers, target).unwrap_or_else(|| {
        let agent = join_header_values(headers, &USER_AGENT);
        ["curl", "Wget", "Mozilla/5.0"].iter().any(|name| agent.starts_with(name))
    })
}

/// The request's `pretty` parameter, if it has one.
fn requested_indentation(headers: &HeaderMap, target: &Uri) -> Option<bool> {
    if join_header_values(headers, &ACCEPT).contains("pretty=1") {
        return Some(true);
    }

    match &*api_machinery::query::parameter(target.query()?, "pretty")? {
        "" => None,
        value => Some(parse_bool(value) == Some(true)),
    }
}

fn join_header_values<'a>(headers: &'a HeaderMap, name: &http::HeaderName) -> Cow<'a, str> {
    let mut values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    let first = Cow::Borrowed(values.next().unwrap_or_default());
    values.fold(first, |joined, value| Cow::Owned(joined.into_owned() + "," + value))
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    let header = join_header_values(headers, &ACCEPT_ENCODING);
    header.split(',').any(|coding| {
        let mut parts = coding.split(';').map(str::trim);
        // A quality of zero, however it is written, refuses the coding.
        parts.next() == Some("gzip") && parts.all(|part| part.trim_end_matches(['0', '.']) != "q=")
    })
}

/// Whether the client lists aggregated discovery before any plain media type.
pub fn prefers_aggregated_discovery(headers: &HeaderMap) -> bool {
    const AGGREGATED: [&str; 4] =
        ["application/json", "as=APIGroupDiscoveryList", "g=apidiscovery.k8s.io", "v=v2"];

    let header = join_header_values(headers, &ACCEPT);
    for clause in header.split(',') {
        let parts: Vec<&str> = clause.split(';').map(str::trim).collect();
        if AGGREGATED.iter().all(|part| parts.contains(part)) {
            return true;
        }

        let plain = matches!(parts.as_slice(), ["application/json" | "*/*" | "application/*", ..]);
        if plain && !parts.iter().any(|part| part.starts_with("as=")) {
            return false;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: http::HeaderName, value: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(name, value.parse().expect("a header value"));
        headers
    }

    #[test]
    fn discovery_clauses() {
        let v2 = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
        assert!(prefers_aggregated_discovery(&headers(ACCEPT, &format!("{v2},application/json"))));
        assert!(!prefers_aggregated_discovery(&headers(ACCEPT, "application/json")));
        assert!(!prefers_aggregated_discovery(&headers(ACCEPT, &format!("application/json,{v2}"))));
        assert!(!prefers_aggregated_discovery(&HeaderMap::new()));
    }

    #[test]
    fn encodings() {
        let cases = [("gzip", true), ("deflate, gzip;q=0.5", true), ("gzip;q=0", false), ("identity", false)];
        for (value, expected) in cases {
            assert_eq!(accepts_gzip(&headers(ACCEPT_ENCODING, value)), expected, "{value}");
        }
    }
}
