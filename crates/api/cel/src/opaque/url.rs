//! URLs, parsed as Go's `url.ParseRequestURI` does.

use api_machinery::query::has_valid_escapes;
use percent_encoding::percent_decode_str;

/// A URL in its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub(crate) scheme: String,
    pub(crate) host: String,
    pub(crate) path: String,
    pub(crate) query: String,
}

/// A host without the brackets of an IPv6 address, and its port, which may be empty.
pub(crate) struct HostParts<'a> {
    pub name: &'a str,
    pub port: &'a str,
}

impl Url {
    pub(crate) fn parse(source: &str) -> Option<Url> {
        if source.chars().any(|c| c.is_ascii_control()) {
            return None;
        }

        let (rest, _) = source.split_once('#').unwrap_or((source, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let (scheme, rest) =
            rest.split_once(':').filter(|(scheme, _)| is_scheme(scheme)).unwrap_or(("", rest));

        let Some(rest) = rest.strip_prefix("//") else {
            let path = match rest {
                path if path.starts_with('/') || source == "*" => escaped_path(path)?,
                // An opaque URL, such as `mailto:a@example.com`.
                _ if !scheme.is_empty() => String::new(),
                _ => return None,
            };
            return Some(Url {
                scheme: scheme.to_ascii_lowercase(),
                host: String::new(),
                path,
                query: query.to_owned(),
            });
        };

        let end = rest.find('/').unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let host = authority.rsplit_once('@').map_or(authority, |(_, host)| host);
        let url = Url {
            scheme: scheme.to_ascii_lowercase(),
            host: host.to_owned(),
            path: escaped_path(path)?,
            query: query.to_owned(),
        };
        url.has_valid_host().then_some(url)
    }

    fn has_valid_host(&self) -> bool {
        let has_numeric_port = self.host_parts().port.bytes().all(|byte| byte.is_ascii_digit());
        let has_matching_brackets = self.host.starts_with('[') == self.host.contains(']');
        has_numeric_port && has_matching_brackets && self.host.chars().all(is_host_character)
    }

    pub(crate) fn host_parts(&self) -> HostParts<'_> {
        if let Some(rest) = self.host.strip_prefix('[') {
            let (name, rest) = rest.split_once(']').unwrap_or((rest, ""));
            return HostParts { name, port: rest.strip_prefix(':').unwrap_or(rest) };
        }

        let (name, port) = self.host.rsplit_once(':').unwrap_or((&self.host, ""));
        HostParts { name, port }
    }
}

fn is_scheme(text: &str) -> bool {
    text.starts_with(|c: char| c.is_ascii_alphabetic())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
}

fn is_host_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:[]%".contains(c) || !c.is_ascii()
}

/// Percent-encodes the characters that a path may not contain; `None` if it has a malformed escape.
fn escaped_path(path: &str) -> Option<String> {
    percent_decode(path)?;

    let mut out = String::with_capacity(path.len());
    for byte in path.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~!$&'()*+,;=:@/%".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    Some(out)
}

/// `None` if the text has a malformed escape.
pub(crate) fn percent_decode(text: &str) -> Option<String> {
    has_valid_escapes(text).then(|| percent_decode_str(text).decode_utf8_lossy().into_owned())
}
