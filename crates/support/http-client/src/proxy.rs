//! Chooses the proxy for a URL, by the rules of Go's `httpproxy` package. hyper-util's matcher has those of curl.

use std::net::IpAddr;
use std::sync::OnceLock;

use http::Uri;
use ipnet::IpNet;

use crate::dial::{host, is_https, port};
use crate::proxy_url::{InvalidProxy, ProxyUrl};

static CLUSTER_EXEMPTIONS: OnceLock<Vec<String>> = OnceLock::new();

/// Adds entries to `NO_PROXY` for the clients that this process creates from now on. Only the first call counts.
pub fn exempt_from_proxies(entries: Vec<String>) {
    CLUSTER_EXEMPTIONS.get_or_init(|| entries);
}

/// A client's proxies. By default there are none.
#[derive(Clone, Default)]
pub struct Proxies {
    https: Option<Result<ProxyUrl, InvalidProxy>>,
    http: Option<Result<ProxyUrl, InvalidProxy>>,
    /// The entries of `NO_PROXY`, in lower case. `None` if the proxy was chosen for the client's one server.
    exemptions: Option<Vec<String>>,
    is_from_variables: bool,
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

    /// One proxy for all requests, as a kubeconfig's `proxy-url`. As in client-go, that includes those to this machine.
    pub fn from_url(url: &str) -> Result<Proxies, InvalidProxy> {
        let proxy = Some(Ok(ProxyUrl::parse(url)?));
        Ok(Proxies { https: proxy.clone(), http: proxy, ..Proxies::default() })
    }

    /// The same for what [`proxy_from_variables`] has returned.
    pub fn from_variable(value: &str) -> Result<Proxies, InvalidProxy> {
        let proxy = Some(Ok(ProxyUrl::from_variable(value)?));
        Ok(Proxies { https: proxy.clone(), http: proxy, exemptions: None, is_from_variables: true })
    }

    pub(crate) fn from_variables(lookup: &dyn Fn(&str) -> Option<String>) -> Proxies {
        let no_proxy = read_variable("NO_PROXY", lookup).unwrap_or_default();
        let of_cluster = CLUSTER_EXEMPTIONS.get().into_iter().flatten().map(String::as_str);
        let entries = no_proxy.split(',').chain(of_cluster);
        Proxies {
            https: read_proxy("HTTPS_PROXY", lookup).or_else(|| read_fallback_proxy(lookup)),
            http: read_proxy("HTTP_PROXY", lookup).or_else(|| read_fallback_proxy(lookup)),
            exemptions: Some(entries.map(|entry| entry.trim().to_ascii_lowercase()).collect()),
            is_from_variables: true,
        }
    }

    /// The only way to the URL: a proxy that fails or is invalid is not bypassed. `None` for a direct connection.
    pub(crate) fn proxy_for(&self, url: &Uri) -> Option<Result<&ProxyUrl, InvalidProxy>> {
        let proxy = if is_https(url) { self.https.as_ref()? } else { self.http.as_ref()? };
        let proxy = proxy.as_ref().map_err(|error| *error);
        let Some(exemptions) = &self.exemptions else { return Some(proxy) };

        let host = host(url).to_ascii_lowercase();
        let is_local =
            host == "localhost" || parse_address(&host).is_some_and(|address| address.is_loopback());
        let is_exempt = exemptions.iter().any(|entry| exempts(entry, &host, port(url)));
        if is_local || is_exempt { None } else { Some(proxy) }
    }

    /// For errors: the URL's proxy without its credentials, and why it applies.
    pub(crate) fn describe(&self, proxy: &ProxyUrl, url: &Uri) -> String {
        let name = format!("proxy {}:{}", proxy.address().host().unwrap_or_default(), port(proxy.address()));
        if !self.is_from_variables {
            return name;
        }
        format!("{name} (NO_PROXY does not list {})", host(url))
    }
}

/// The value of the proxy variable that kubectl would use for `url`.
pub fn proxy_from_variables(url: &Uri, lookup: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let proxy = read_variable(if is_https(url) { "HTTPS_PROXY" } else { "HTTP_PROXY" }, lookup)?;
    Proxies::from_variables(lookup).proxy_for(url).is_some().then_some(proxy)
}

fn read_proxy(name: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Option<Result<ProxyUrl, InvalidProxy>> {
    Some(ProxyUrl::from_variable(&read_variable(name, lookup)?))
}

/// Go does not read `ALL_PROXY`, so it may be meant for other programs: GNOME sets it to a `socks://` URL.
fn read_fallback_proxy(lookup: &dyn Fn(&str) -> Option<String>) -> Option<Result<ProxyUrl, InvalidProxy>> {
    let value = read_variable("ALL_PROXY", lookup)?;
    let proxy = if value.contains("://") { ProxyUrl::parse(&value) } else { ProxyUrl::from_variable(&value) };
    if proxy.is_err() {
        // The value may hold a password.
        tracing::warn!("ignoring ALL_PROXY: it is not an http, https or socks5 URL");
        return None;
    }
    Some(proxy)
}

fn read_variable(name: &str, lookup: &dyn Fn(&str) -> Option<String>) -> Option<String> {
    let values = [lookup(name), lookup(&name.to_ascii_lowercase())];
    values.into_iter().flatten().map(|value| value.trim().to_owned()).find(|value| !value.is_empty())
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
            ("", "127.1.2.3", "direct"),
            ("", "a.localhost", "proxy"),
            ("*:443", "a.test", "proxy"),
            ("*a.test", "xa.test", "proxy"),
            ("b.test a.test", "a.test", "proxy"),
            ("https://a.test", "a.test", "proxy"),
            (".a.test:443", "x.a.test", "direct"),
            ("192.0.2.*", "192.0.2.1", "proxy"),
            ("192.0.2.0/24", "[::ffff:192.0.2.1]", "direct"),
            ("b.test, * ", "192.0.2.1", "direct"),
            ("A.test", "x.a.TEST", "direct"),
            ("a.test", "xa.test", "proxy"),
            (".a.test", "x.a.test", "direct"),
            (".a.test", "a.test", "proxy"),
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

            let url = format!("https://{destination}/").parse().expect("a URL");
            let found = if proxies.proxy_for(&url).is_some() { "proxy" } else { "direct" };
            assert_eq!(found, expected, "{destination} with NO_PROXY={no_proxy}");
        }
    }

    #[test]
    fn an_invalid_proxy_is_not_bypassed_unless_go_would_not_read_it() {
        let url = Uri::from_static("https://a.test");
        let only = |variable: &str| {
            Proxies::from_variables(&|name| {
                (name == variable).then(|| "socks://a:p#ss@proxy.test".to_owned())
            })
        };
        assert!(matches!(only("HTTPS_PROXY").proxy_for(&url), Some(Err(InvalidProxy))));
        assert!(only("ALL_PROXY").proxy_for(&url).is_none());
    }

    #[test]
    fn the_clusters_own_destinations_are_exempt_beside_no_proxy() {
        exempt_from_proxies(vec![".svc".to_owned(), "10.43.0.0/16".to_owned()]);
        let proxies = Proxies::from_variables(&|name| match name {
            "HTTPS_PROXY" => Some("proxy.test:3128".to_owned()),
            "NO_PROXY" => Some("b.test".to_owned()),
            _ => None,
        });

        for url in ["https://s3.backup.svc", "https://10.43.0.7:9000", "https://b.test"] {
            assert!(proxies.proxy_for(&Uri::from_static(url)).is_none(), "{url}");
        }
        assert!(proxies.proxy_for(&Uri::from_static("https://a.test")).is_some());
    }
}
