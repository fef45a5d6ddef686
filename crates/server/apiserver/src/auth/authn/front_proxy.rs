//! Request header authentication: a front proxy presents a certificate of the front proxy CA and names the user in
//! headers.
//!
//! The TLS handshake has verified the certificate. Without one the headers are ignored.

use std::sync::Arc;

use api_client::clients::{add_authenticated_group, header_text};
use api_machinery::status::ApiError;
use http::header::{HeaderMap, HeaderName};
use jiff::Timestamp;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::ClientCertificate;
use crate::types::UserInfo;

/// The headers with which this server names the user to aggregated API servers.
const USER: &str = "x-remote-user";
const UID: &str = "x-remote-uid";
const GROUP: &str = "x-remote-group";
const EXTRA: &str = "x-remote-extra-";
/// The characters that are percent-encoded in a header name.
const KEY: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'%')
    .add(b'(')
    .add(b')')
    .add(b',')
    .add(b'/')
    .add(b':')
    .add(b';')
    .add(b'<')
    .add(b'=')
    .add(b'>')
    .add(b'?')
    .add(b'@')
    .add(b'[')
    .add(b'\\')
    .add(b']')
    .add(b'{')
    .add(b'}');

/// The settings of the `--requestheader-*` flags: the trusted front proxies and their headers.
#[derive(Clone, Debug)]
pub struct RequestHeader {
    /// The front proxy CA bundle, in PEM.
    pub authorities: String,
    /// The allowed common names; any if this is empty.
    pub allowed_names: Vec<String>,
    /// Headers with the user's name; the first one present is used.
    pub username_headers: Vec<String>,
    /// The same for the unique id.
    pub uid_headers: Vec<String>,
    /// Headers with the groups.
    pub group_headers: Vec<String>,
    /// The prefixes of headers with extra attributes.
    pub extra_prefixes: Vec<String>,
}

impl RequestHeader {
    /// Trusts the API servers that share `pki` as front proxies.
    pub fn from_pki(pki: &pki::Pki) -> RequestHeader {
        RequestHeader::with_default_headers(pki.front_proxy_ca_certificate(), &[pki::FRONT_PROXY])
    }

    /// Removes the headers that name a user. Aggregated API servers believe all of them when they come from this server.
    pub(crate) fn remove_identity(&self, headers: &mut HeaderMap) {
        for name in self.username_headers.iter().chain(&self.uid_headers).chain(&self.group_headers) {
            headers.remove(name);
        }

        for prefix in &self.extra_prefixes {
            let prefix = prefix.to_ascii_lowercase();
            let names: Vec<HeaderName> =
                headers.keys().filter(|name| name.as_str().starts_with(&prefix)).cloned().collect();
            for name in names {
                headers.remove(name);
            }
        }
    }

    /// Trusts certificates of these CAs, with the conventional headers.
    pub fn with_default_headers(authorities: &str, allowed_names: &[&str]) -> RequestHeader {
        let one = |name: &str| vec![name.to_owned()];
        RequestHeader {
            authorities: authorities.to_owned(),
            allowed_names: allowed_names.iter().map(|name| (*name).to_owned()).collect(),
            username_headers: one("X-Remote-User"),
            uid_headers: one("X-Remote-Uid"),
            group_headers: one("X-Remote-Group"),
            extra_prefixes: one("X-Remote-Extra-"),
        }
    }
}

/// The client presented a certificate of the front proxy CA. Set by the listener only, as an extension of the request.
#[derive(Clone, Debug)]
pub struct FrontProxy {
    pub certificate: Arc<ClientCertificate>,
    pub rules: Arc<RequestHeader>,
}

/// The user that a front proxy asserts; `None` if it names none, an error if the proxy's name is not allowed.
pub fn authenticate(
    proxy: &FrontProxy,
    headers: &HeaderMap,
    now: Timestamp,
) -> Result<Option<UserInfo>, ApiError> {
    let FrontProxy { certificate, rules } = proxy;
    let name = first_header_value(headers, &rules.username_headers).to_owned();
    if name.is_empty() {
        return Ok(None);
    }

    let proxy_name = &certificate.user(now)?.name;
    if !rules.allowed_names.is_empty() && !rules.allowed_names.contains(proxy_name) {
        tracing::debug!(name = %proxy_name, "the front proxy's name is not in --requestheader-allowed-names");
        return Err(ApiError::unauthorized());
    }

    let uid = first_header_value(headers, &rules.uid_headers).to_owned();
    let mut user = UserInfo { name, uid, ..UserInfo::default() };
    for value in rules.group_headers.iter().flat_map(|name| headers.get_all(name)) {
        user.groups.extend(header_text(value).filter(|group| !group.is_empty()).map(str::to_owned));
    }
    for (name, value) in headers {
        if let Some(key) = extra_key(name, &rules.extra_prefixes)
            && let Some(value) = header_text(value)
        {
            let key = percent_decode_str(key).decode_utf8_lossy().into_owned();
            user.extra.entry(key).or_default().push(value.to_owned());
        }
    }

    add_authenticated_group(&user.name, &mut user.groups);
    Ok(Some(user))
}

/// The value of the first of these headers that is not empty.
fn first_header_value<'a>(headers: &'a HeaderMap, names: &[String]) -> &'a str {
    let mut values = names.iter().filter_map(|name| header_text(headers.get(name)?));
    values.find(|value| !value.is_empty()).unwrap_or_default()
}

fn extra_key<'a>(header: &'a HeaderName, prefixes: &[String]) -> Option<&'a str> {
    prefixes.iter().find_map(|prefix| header.as_str().strip_prefix(prefix.to_ascii_lowercase().as_str()))
}

/// Writes the user into front proxy headers. Fails if a value is not valid in a header.
pub fn set_user_headers(user: &UserInfo, headers: &mut HeaderMap) -> Result<(), ApiError> {
    write_user([USER, UID, GROUP, EXTRA], user, headers)
}

/// Likewise, for a request that impersonates the user.
pub fn set_impersonation_headers(user: &UserInfo, headers: &mut HeaderMap) -> Result<(), ApiError> {
    write_user(
        ["impersonate-user", "impersonate-uid", "impersonate-group", "impersonate-extra-"],
        user,
        headers,
    )
}

fn write_user(names: [&str; 4], user: &UserInfo, headers: &mut HeaderMap) -> Result<(), ApiError> {
    let [user_header, uid_header, group_header, extra_prefix] = names;
    let mut put = |name: &str, value: &str| {
        let bad = || ApiError::internal(format_args!("{name}: {value:?} is not a valid header value"));
        // The receiver would trim it, and so take one name for another.
        if value.trim_ascii() != value {
            return Err(bad());
        }
        let name: HeaderName = name.parse().map_err(|_| bad())?;
        headers.append(name, http::HeaderValue::from_bytes(value.as_bytes()).map_err(|_| bad())?);
        Ok::<(), ApiError>(())
    };

    put(user_header, &user.name)?;
    if !user.uid.is_empty() {
        put(uid_header, &user.uid)?;
    }
    for group in &user.groups {
        put(group_header, group)?;
    }
    for (key, values) in &user.extra {
        let name = format!("{extra_prefix}{}", utf8_percent_encode(&key.to_ascii_lowercase(), KEY));
        for value in values {
            put(&name, value)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::authn::certificate::tests::client;
    use crate::auth::authn::{AUTHENTICATED, UNAUTHENTICATED};
    use crate::types::ANONYMOUS;

    fn proxy(name: &str, allowed: &[&str]) -> FrontProxy {
        let certificate = ClientCertificate::read(&client(name)).expect("for clients");
        FrontProxy {
            certificate: certificate.into(),
            rules: Arc::new(RequestHeader::with_default_headers("", allowed)),
        }
    }

    fn now() -> Timestamp {
        "2026-06-01T00:00:00Z".parse().expect("a time")
    }

    #[test]
    fn user_headers_round_trip() {
        let mut ann = UserInfo::new("änn", &["dev", "büro", AUTHENTICATED]);
        ann.uid = "7".to_owned();
        ann.extra.insert("acme.com/project%".to_owned(), vec!["a".to_owned(), "b".to_owned()]);
        let mut headers = HeaderMap::new();
        set_user_headers(&ann, &mut headers).expect("headers");
        assert!(headers.contains_key("x-remote-extra-acme.com%2fproject%25"), "{headers:?}");
        let understood = authenticate(&proxy("front", &["front"]), &headers, now()).expect("allowed");
        assert_eq!(understood, Some(ann));
        assert!(set_user_headers(&UserInfo::new("a\nb", &[]), &mut headers).is_err());
        assert!(
            set_impersonation_headers(&UserInfo::new("ann", &[" system:masters"]), &mut headers).is_err()
        );
    }

    #[test]
    fn unlisted_front_proxies_are_rejected() {
        let mut headers = HeaderMap::new();
        set_user_headers(&UserInfo::new("ann", &[]), &mut headers).expect("headers");
        let code = |proxy: &FrontProxy, headers: &HeaderMap, now| {
            authenticate(proxy, headers, now).map(|user| user.is_some()).map_err(|error| error.code())
        };
        assert_eq!(code(&proxy("front", &[]), &headers, now()), Ok(true), "any name will do");
        assert_eq!(code(&proxy("other", &["front"]), &headers, now()), Err(401));
        assert_eq!(
            code(&proxy("other", &["front"]), &HeaderMap::new(), now()),
            Ok(false),
            "it names no user"
        );
        let late = "2028-01-01T00:00:00Z".parse().expect("a time");
        assert_eq!(code(&proxy("front", &["front"]), &headers, late), Err(401), "its certificate has ended");
    }

    #[test]
    fn anonymous_stays_anonymous() {
        let mut headers = HeaderMap::new();
        set_user_headers(&UserInfo::new(ANONYMOUS, &[UNAUTHENTICATED]), &mut headers).expect("headers");
        let understood =
            authenticate(&proxy("front", &[]), &headers, now()).expect("allowed").expect("somebody");
        assert_eq!(understood.groups, [UNAUTHENTICATED]);
    }
}
