//! Where a redirect leads, and what a request may take there. Pure.

use bytes::Bytes;
use http::header::{AUTHORIZATION, LOCATION};
use http::{HeaderMap, Request, StatusCode, Uri};

use crate::dial::is_https;

/// As in Go.
const MAX_REDIRECTS: usize = 10;

/// Why a redirect is not followed. No text repeats the URL, which may be signed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RedirectError {
    /// The `Location` header leads to no HTTP URL.
    #[error("a redirect is not an HTTP URL")]
    InvalidLocation,
    /// The request's body, which may hold a secret, would go to another origin.
    #[error("a request with a body is redirected to another host")]
    BodyToOtherOrigin,
    /// The redirects do not end.
    #[error("more than {MAX_REDIRECTS} redirects")]
    TooMany,
}

/// The redirects of one request.
#[derive(Debug, Default)]
pub struct Redirects {
    count: usize,
    has_left_origin: bool,
}

impl Redirects {
    /// Points the request at a response's target, and returns whether there is one. Credentials stay with the scheme, host and port
    /// of the first URL.
    pub fn follow(
        &mut self,
        request: &mut Request<Bytes>,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> Result<bool, RedirectError> {
        let Some(target) = target(request.uri(), status, headers)? else { return Ok(false) };
        if self.count == MAX_REDIRECTS {
            return Err(RedirectError::TooMany);
        }
        self.count += 1;

        if origin_of(&target) != origin_of(request.uri()) {
            if !request.body().is_empty() {
                return Err(RedirectError::BodyToOtherOrigin);
            }
            request.headers_mut().remove(AUTHORIZATION);
            self.has_left_origin = true;
        }
        *request.uri_mut() = target;
        Ok(true)
    }

    /// Whether one of the redirects has led to another scheme, host or port.
    pub fn has_left_origin(&self) -> bool {
        self.has_left_origin
    }
}

/// The URL to which a response from `base` redirects; `None` if it is no redirect.
pub fn target(base: &Uri, status: StatusCode, headers: &HeaderMap) -> Result<Option<Uri>, RedirectError> {
    let Some(location) = headers.get(LOCATION).filter(|location| !location.is_empty()) else {
        return Ok(None);
    };
    if !status.is_redirection() {
        return Ok(None);
    }

    let path = base.path_and_query().map_or("/", |path| path.as_str());
    let scheme = base.scheme_str().unwrap_or_default();
    let url = match resolve(scheme, path, &String::from_utf8_lossy(location.as_bytes())) {
        Location::Url(url) => url,
        Location::Path(path) => {
            format!("{scheme}://{}{path}", base.authority().map_or("", |host| host.as_str()))
        }
    };
    match url.parse::<Uri>() {
        Ok(url) if matches!(url.scheme_str(), Some("http" | "https")) => Ok(Some(url)),
        _ => Err(RedirectError::InvalidLocation),
    }
}

/// What a `Location` header names.
#[derive(Debug, PartialEq, Eq)]
pub enum Location {
    /// A path and a query on the same server.
    Path(String),
    /// A URL with a scheme, which may be invalid.
    Url(String),
}

/// Resolves a header's value against the scheme and the path of the request.
pub fn resolve(scheme: &str, path: &str, location: &str) -> Location {
    let location = escape_reference(location);
    if location.starts_with("//") {
        return Location::Url(format!("{scheme}:{location}"));
    }

    let has_scheme = location.split(['/', '?']).next().is_some_and(|first| first.ends_with(':'));
    if has_scheme { Location::Url(location) } else { Location::Path(resolve_reference(path, &location)) }
}

/// Drops the fragment, and percent-encodes what cannot be in a request line.
pub fn escape_reference(reference: &str) -> String {
    let bytes = reference.bytes().take_while(|byte| *byte != b'#');
    let escaped = bytes.map(|byte| match byte {
        ..=b' ' | b'"' | b'<' | b'>' | b'`' | 0x7f.. => format!("%{byte:02X}"),
        _ => char::from(byte).to_string(),
    });
    escaped.collect()
}

/// Resolves a relative reference against a path (RFC 3986, section 5.2).
fn resolve_reference(base: &str, reference: &str) -> String {
    let (path, query) = reference.split_at(reference.find('?').unwrap_or(reference.len()));
    let base = base.split('?').next().unwrap_or(base);
    let merged = match path {
        "" => base.to_owned(),
        _ if path.starts_with('/') => path.to_owned(),
        _ => format!("{}/{path}", base.rsplit_once('/').map_or("", |(directory, _)| directory)),
    };

    let mut segments = Vec::new();
    for segment in merged.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => segments.truncate(segments.len().saturating_sub(1)),
            _ => segments.push(segment),
        }
    }
    if merged.ends_with("/.") || merged.ends_with("/..") {
        segments.push("");
    }
    format!("/{}{query}", segments.join("/"))
}

/// The scheme and host, and the port unless it is the default.
pub fn origin_of(url: &Uri) -> String {
    let default_port = if is_https(url) { 443 } else { 80 };
    let scheme = url.scheme_str().unwrap_or_default();
    let host = url.host().unwrap_or_default().to_ascii_lowercase();
    match url.port_u16() {
        Some(port) if port != default_port => format!("{scheme}://{host}:{port}"),
        _ => format!("{scheme}://{host}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redirect(
        redirects: &mut Redirects,
        request: &mut Request<Bytes>,
        location: &str,
    ) -> Result<bool, RedirectError> {
        let headers = HeaderMap::from_iter([(LOCATION, location.parse().expect("a header"))]);
        redirects.follow(request, StatusCode::FOUND, &headers)
    }

    fn request(body: &'static str) -> Request<Bytes> {
        Request::get("https://a.test/b/c/d?q")
            .header(AUTHORIZATION, "secret")
            .body(body.into())
            .expect("a request")
    }

    /// The relative cases are from RFC 3986, section 5.4.
    #[test]
    fn credentials_follow_only_within_their_origin() {
        for (location, target, keeps_credentials) in [
            ("g", "https://a.test/b/c/g", true),
            ("../../../g", "https://a.test/g", true),
            ("?y", "https://a.test/b/c/d?y", true),
            ("/g h#s", "https://a.test/g%20h", true),
            ("https://A.test:443/", "https://A.test:443/", true),
            ("//g", "https://g/", false),
            ("http://a.test/", "http://a.test/", false),
            ("https://a.test:1/", "https://a.test:1/", false),
            ("https://a.test@b.test/", "https://a.test@b.test/", false),
        ] {
            let mut request = request("");
            assert_eq!(redirect(&mut Redirects::default(), &mut request, location), Ok(true));
            assert_eq!(request.uri(), target);
            assert_eq!(request.headers().contains_key(AUTHORIZATION), keeps_credentials, "{location}");
        }
    }

    #[test]
    fn bodies_other_schemes_and_loops_are_refused() {
        let mut redirects = Redirects::default();
        assert_eq!(
            redirect(&mut redirects, &mut request("a"), "//b.test"),
            Err(RedirectError::BodyToOtherOrigin)
        );
        assert_eq!(
            redirect(&mut redirects, &mut request(""), "ftp://a.test"),
            Err(RedirectError::InvalidLocation)
        );

        let mut redirects = Redirects::default();
        let outcomes = Vec::from_iter((0..11).map(|_| redirect(&mut redirects, &mut request(""), "/")));
        assert_eq!(outcomes[9..], [Ok(true), Err(RedirectError::TooMany)]);
    }
}
