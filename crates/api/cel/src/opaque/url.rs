//! URLs, parsed as Go's `url.ParseRequestURI` does.

/// A URL in its parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub(crate) scheme: String,
    pub(crate) host: String,
    pub(crate) path: String,
    pub(crate) query: String,
}

impl Url {
    pub(crate) fn parse(source: &str) -> Option<Url> {
        if source.chars().any(|c| c.is_ascii_control()) {
            return None;
        }
        let (rest, _) = source.split_once('#').unwrap_or((source, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let is_scheme = |text: &str| {
            text.starts_with(|c: char| c.is_ascii_alphabetic())
                && text.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        };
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
        let (_, port) = url.host_parts();
        let port_fits = port.bytes().all(|byte| byte.is_ascii_digit());
        let brackets = host.starts_with('[') == host.contains(']');
        let hosts = |c: char| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:[]%".contains(c) || !c.is_ascii();
        (port_fits && brackets && host.chars().all(hosts)).then_some(url)
    }

    pub(crate) fn host_parts(&self) -> (&str, &str) {
        if let Some(rest) = self.host.strip_prefix('[') {
            let (name, rest) = rest.split_once(']').unwrap_or((rest, ""));
            return (name, rest.strip_prefix(':').unwrap_or(rest));
        }
        self.host.rsplit_once(':').unwrap_or((&self.host, ""))
    }
}

/// The path with everything escaped that must be; nothing if an escape is wrong.
fn escaped_path(path: &str) -> Option<String> {
    percent_decode(path, false)?;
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

pub(crate) fn percent_decode(text: &str, plus: bool) -> Option<String> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, tail @ ..] = rest {
        rest = tail;
        match first {
            b'%' => {
                let digits = tail.get(..2).filter(|digits| digits.iter().all(u8::is_ascii_hexdigit))?;
                bytes.push(u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()?);
                rest = &tail[2..];
            }
            b'+' if plus => bytes.push(b' '),
            other => bytes.push(*other),
        }
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}
