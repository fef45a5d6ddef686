//! Chooses the proxy for a URL, by the rules of Go's `httpproxy` package. hyper-util's matcher has those of curl.

use std::net::IpAddr;

use http::Uri;
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use ipnet::IpNet;

use crate::dial::{host, is_https, port};

/// A client's proxies. By default there are none.
#[derive(Default)]
pub struct Proxies {
    https: Option<Intercept>,
    http: Option<Intercept>,
    /// The entries of `NO_PROXY`, in lower case.
    exemptions: Vec<String>,
    has_direct_fallback: bool,
}

pub(crate) enum Route<'a> {
    Direct,
    Proxy(&'a Intercept),
    /// Only for HTTPS.
    ProxyThenDirect(&'a Intercept),
}

impl Proxies {
    /// Follows `HTTPS_PROXY` and `NO_PROXY`. Plain HTTP stays direct: it carries the credentials of metadata services.
    pub fn from_env() -> Proxies {
        Proxies { http: None, ..Proxies::from_env_with_http() }
    }

    /// Also follows `HTTP_PROXY`.
    pub fn from_env_with_http() -> Proxies {
        Proxies::from_variables(&|name| std::env::var(name).ok())
    }

    /// Also connects directly if the proxy fails or is slow. For destinations that never used a proxy up to version 0.2,
    /// and which a working `NO_PROXY` therefore need not list.
    #[must_use]
    pub fn with_direct_fallback(self) -> Proxies {
        Proxies { has_direct_fallback: true, ..self }
    }

    /// One proxy for all HTTPS requests. `None` if the URL is invalid.
    pub(crate) fn from_url(url: &str) -> Option<Proxies> {
        Some(Proxies { https: Some(parse_proxy(url)?), ..Proxies::default() })
    }

    pub(crate) fn from_variables(lookup: &dyn Fn(&str) -> Option<String>) -> Proxies {
        let no_proxy = read_variable("NO_PROXY", lookup).unwrap_or_default().to_ascii_lowercase();
        Proxies {
            https: read_proxy("HTTPS_PROXY", lookup).or_else(|| read_proxy("ALL_PROXY", lookup)),
            http: read_proxy("HTTP_PROXY", lookup).or_else(|| read_proxy("ALL_PROXY", lookup)),
            exemptions: no_proxy.split(',').map(|entry| entry.trim().to_owned()).collect(),
            has_direct_fallback: false,
        }
    }

    pub(crate) fn route(&self, url: &Uri) -> Route<'_> {
        let configured = if is_https(url) { &self.https } else { &self.http };
        let Some(proxy) = configured else {
            return Route::Direct;
        };

        let host = host(url).to_ascii_lowercase();
        let is_local =
            host == "localhost" || parse_address(&host).is_some_and(|address| address.is_loopback());
        if is_local || self.exemptions.iter().any(|entry| exempts(entry, &host, port(url))) {
            return Route::Direct;
        }

        // For Go, `.example.com` does not exempt `example.com`. Up to version 0.2 it did, and that must keep working.
        let was_exempt = self.exemptions.iter().any(|entry| entry.strip_prefix('.') == Some(&host));
        if !was_exempt && !self.has_direct_fallback {
            Route::Proxy(proxy)
        } else if is_https(url) {
            Route::ProxyThenDirect(proxy)
        } else {
            Route::Direct
        }
    }
}

/// The URL of the proxy that the environment has for `url`, for a client with a connector of its own.
pub fn proxy_from_variables(url: &Uri, lookup: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let proxy = read_variable(if is_https(url) { "HTTPS_PROXY" } else { "HTTP_PROXY" }, lookup)?;
    if matches!(Proxies::from_variables(lookup).route(url), Route::Direct) {
        return None;
    }
    Some(if proxy.contains("://") { proxy } else { format!("http://{proxy}") })
}

fn read_proxy(name: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Option<Intercept> {
    let proxy = parse_proxy(&read_variable(name, lookup)?);
    if proxy.is_none() {
        // The value may hold a password.
        tracing::warn!("ignoring {name}: it is not an http, https or socks5 URL");
    }
    proxy
}

fn read_variable(name: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    [lookup(name), lookup(&name.to_ascii_lowercase())].into_iter().flatten().find(|value| !value.is_empty())
}

/// A matcher is the only way to hyper-util's parser, which defaults the scheme and decodes the credentials.
fn parse_proxy(url: &str) -> Option<Intercept> {
    Matcher::builder().https(url.to_owned()).build().intercept(&Uri::from_static("https://any"))
}

fn parse_address(host: &str) -> Option<IpAddr> {
    host.parse().ok().map(|address: IpAddr| address.to_canonical())
}

/// Whether an entry of `NO_PROXY` covers a destination. Names are not resolved for this.
fn exempts(entry: &str, host: &str, port: u16) -> bool {
    if entry == "*" {
        return true;
    }
    let address = parse_address(host);
    if let Ok(range) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| range.contains(&address));
    }

    // An IPv6 address has a port only if it is in brackets.
    let (pattern, only_port) = match entry.rsplit_once(':') {
        Some((pattern, port)) if pattern.ends_with(']') || !pattern.contains(':') => {
            (pattern.trim_matches(['[', ']']), port)
        }
        _ => (entry, ""),
    };
    if pattern.is_empty() || (!only_port.is_empty() && only_port.parse() != Ok(port)) {
        return false;
    }

    if address.is_some() {
        return parse_address(pattern) == address;
    }
    match pattern.strip_prefix("*.").or(pattern.strip_prefix('.')) {
        Some(domain) => is_subdomain(host, domain),
        None => host == pattern || is_subdomain(host, pattern),
    }
}

fn is_subdomain(host: &str, domain: &str) -> bool {
    host.strip_suffix(domain).is_some_and(|prefix| prefix.ends_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_has_the_forms_of_go() {
        for (no_proxy, destination, expected) in [
            ("", "a.test", "proxy"),
            ("", "LOCALHOST", "direct"),
            ("", "[::1]", "direct"),
            ("b.test, * ", "192.0.2.1", "direct"),
            ("A.test", "x.a.TEST", "direct"),
            ("a.test", "xa.test", "proxy"),
            (".a.test", "x.a.test", "direct"),
            (".a.test", "a.test", "both"),
            ("*.a.test", "x.y.a.test", "direct"),
            ("*.a.test", "a.test", "proxy"),
            ("a.test:443", "a.test", "direct"),
            ("a.test:5000", "a.test", "proxy"),
            (":443,", "a.test.", "proxy"),
            ("192.0.2.1:5000", "192.0.2.1:5000", "direct"),
            ("192.0.2.9/24", "192.0.2.1", "direct"),
            (".2.1", "192.0.2.1", "proxy"),
            ("2001:db8::1", "[2001:db8:0::1]:5000", "direct"),
            ("[2001:db8::1]:5000", "[2001:db8::1]:5000", "direct"),
            ("[2001:db8::1]:5000", "[2001:db8::1]", "proxy"),
            ("2001:db8::/32", "[2001:db8::1]", "direct"),
        ] {
            // The upper-case variables are set but empty.
            let proxies = Proxies::from_variables(&|name| match name {
                "https_proxy" => Some("proxy.test:3128".to_owned()),
                "no_proxy" => Some(no_proxy.to_owned()),
                _ => Some(String::new()),
            });

            let found = match proxies.route(&format!("https://{destination}/").parse().expect("a URL")) {
                Route::Direct => "direct",
                Route::Proxy(_) => "proxy",
                Route::ProxyThenDirect(_) => "both",
            };
            assert_eq!(found, expected, "{destination} with NO_PROXY={no_proxy}");
        }
    }
}
