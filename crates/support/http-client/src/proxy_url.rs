//! The URL of a proxy, as Go's `url.Parse` reads it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::uri::Authority;
use http::{HeaderValue, Uri};
use percent_encoding::percent_decode_str;

/// Does not repeat the URL, which may hold a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the proxy is not a valid http, https or socks5 URL; a password needs %23 for #, %2F for / and %3F for ?"
)]
pub struct InvalidProxy;

/// An HTTP, HTTPS or SOCKS5 proxy.
#[derive(Clone)]
pub(crate) struct ProxyUrl {
    address: Uri,
    /// The user and the password, which need not be UTF-8.
    credentials: Option<(Vec<u8>, Vec<u8>)>,
}

impl ProxyUrl {
    /// Parses a URL that names its scheme, such as a kubeconfig's `proxy-url`.
    pub fn parse(url: &str) -> Result<ProxyUrl, InvalidProxy> {
        let (scheme, rest) = url.split_once("://").ok_or(InvalidProxy)?;
        ProxyUrl::with_scheme(&scheme.to_ascii_lowercase(), rest).ok_or(InvalidProxy)
    }

    /// Parses the value of a variable such as `HTTPS_PROXY`. Go speaks HTTP to a proxy without a scheme, or with an unknown one.
    pub fn from_variable(value: &str) -> Result<ProxyUrl, InvalidProxy> {
        let rest = value.split_once("://").map_or(value, |(_, rest)| rest);
        ProxyUrl::parse(value).or_else(|error| ProxyUrl::with_scheme("http", rest).ok_or(error))
    }

    fn with_scheme(scheme: &str, rest: &str) -> Option<ProxyUrl> {
        let default_port = match scheme {
            "http" => 80,
            "https" => 443,
            "socks5" | "socks5h" => 1080,
            _ => return None,
        };

        // A password may contain an unescaped `@`.
        let authority = rest.split(['/', '?', '#']).next()?;
        let (credentials, host_and_port) = match authority.rsplit_once('@') {
            Some((userinfo, host_and_port)) => (Some(decode_userinfo(userinfo)), host_and_port),
            None => (None, authority),
        };

        let parsed: Authority = host_and_port.parse().ok()?;
        let host = parsed.host();
        let port: u16 = match host_and_port.strip_prefix(host)? {
            "" | ":" => default_port,
            port => port.strip_prefix(':')?.parse().ok()?,
        };
        Some(ProxyUrl { address: format!("{scheme}://{host}:{port}").parse().ok()?, credentials })
    }

    /// The scheme, the host and the port.
    pub fn address(&self) -> &Uri {
        &self.address
    }

    /// Whether it speaks SOCKS5 instead of HTTP.
    pub fn is_socks(&self) -> bool {
        matches!(self.address.scheme_str(), Some("socks5" | "socks5h"))
    }

    /// The user and the password for SOCKS5.
    pub fn socks_credentials(&self) -> Option<(String, String)> {
        let (user, password) = self.credentials.as_ref()?;
        Some((String::from_utf8_lossy(user).into_owned(), String::from_utf8_lossy(password).into_owned()))
    }

    /// The value of `Proxy-Authorization`.
    pub fn authorization(&self) -> Option<HeaderValue> {
        let (user, password) = self.credentials.as_ref()?;
        let basic = format!("Basic {}", STANDARD.encode([&user[..], b":", &password[..]].concat()));

        let mut header = HeaderValue::try_from(basic).expect("base64 is valid in a header");
        header.set_sensitive(true);
        Some(header)
    }
}

fn decode_userinfo(userinfo: &str) -> (Vec<u8>, Vec<u8>) {
    let (user, password) = userinfo.split_once(':').unwrap_or((userinfo, ""));
    (percent_decode_str(user).collect(), percent_decode_str(password).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values are those of Go 1.26's `http.ProxyFromEnvironment`.
    #[test]
    fn variables_are_read_as_in_go() {
        for (value, address, credentials) in [
            ("proxy.test", "http://proxy.test:80/", &b""[..]),
            ("proxy.test:3128/", "http://proxy.test:3128/", b""),
            ("a:b@proxy.test:3128", "http://proxy.test:3128/", b"a:b"),
            ("[2001:db8::1]:3128", "http://[2001:db8::1]:3128/", b""),
            ("HTTPS://proxy.test:/path?a", "https://proxy.test:443/", b""),
            ("SOCKS5://a:b@proxy.test", "socks5://proxy.test:1080/", b"a:b"),
            ("tcp://proxy.test:3128", "http://proxy.test:3128/", b""),
            ("http://a@proxy.test", "http://proxy.test:80/", b"a:"),
            ("http://a@corp.test:p@ss:w+rd@proxy.test", "http://proxy.test:80/", b"a@corp.test:p@ss:w+rd"),
            ("http://CORP%5Ca:%23%2f%E9@proxy.test", "http://proxy.test:80/", b"CORP\\a:#/\xe9"),
        ] {
            let proxy = ProxyUrl::from_variable(value).expect(value);
            assert_eq!(proxy.address().to_string(), address);

            let header =
                proxy.authorization().map(|header| STANDARD.decode(&header.as_bytes()[6..]).expect(value));
            assert_eq!(header.unwrap_or_default(), credentials, "{value}");
        }
    }

    #[test]
    fn malformed_urls_are_errors() {
        for value in ["http://a:p#ss@proxy.test", "http://proxy.test:port", "proxy.test:99999", "no proxy"] {
            assert!(ProxyUrl::from_variable(value).is_err(), "{value}");
        }
        for url in ["proxy.test:3128", "tcp://proxy.test:3128"] {
            assert!(ProxyUrl::parse(url).is_err(), "{url}");
        }
    }
}
