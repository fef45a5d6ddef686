//! The forms of domains, mailboxes, URIs and address ranges that Go accepts in a certificate.

/// Labels of printable ASCII. The empty domain is valid.
pub(crate) fn is_domain(domain: &str) -> bool {
    let is_label = |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    domain.is_empty() || domain.split('.').all(is_label)
}

/// In a name constraint, a leading dot stands for the subdomains.
pub(crate) fn is_domain_constraint(domain: &str) -> bool {
    domain != "." && is_domain(domain.strip_prefix('.').unwrap_or(domain))
}

/// An address followed by a mask whose ones all come before its zeros.
pub(crate) fn is_address_range(range: &[u8]) -> bool {
    if !matches!(range.len(), 8 | 32) {
        return false;
    }

    let mut rest = range[range.len() / 2..].iter().skip_while(|byte| **byte == 0xff);
    let is_boundary = |byte: &u8| byte.leading_ones() + byte.trailing_zeros() == u8::BITS;
    rest.next().is_none_or(is_boundary) && rest.all(|byte| *byte == 0)
}

/// A mail address of RFC 2821.
pub(crate) struct Mailbox<'a> {
    /// Without quotes and backslashes, so that all spellings are equal.
    pub user: Vec<u8>,
    pub domain: &'a str,
}

impl Mailbox<'_> {
    pub(crate) fn parse(text: &str) -> Option<Mailbox<'_>> {
        let is_quoted = text.starts_with('"');
        let mut bytes = text.bytes().skip(is_quoted.into());
        let mut user = Vec::new();
        loop {
            match bytes.next()? {
                b'\\' => user.push(bytes.next()?),
                b'"' if is_quoted => {
                    if bytes.next()? != b'@' {
                        return None;
                    }
                    break;
                }
                b'@' if !is_quoted => break,
                byte if is_quoted && byte != b'\t' => user.push(byte),
                byte if byte.is_ascii_graphic() && !b"\"(),:;<>[]".contains(&byte) => user.push(byte),
                _ => return None,
            }
        }

        let is_valid_user = if is_quoted {
            !user.iter().any(|byte| b"\0\n\r".contains(byte))
        } else {
            !user.split(|byte| *byte == b'.').any(<[u8]>::is_empty)
        };
        let domain = text.get(text.len() - bytes.len()..)?;
        if is_valid_user && is_domain(domain) { Some(Mailbox { user, domain }) } else { None }
    }
}

/// Whether Go's `url.Parse` accepts it, and its host is a domain or an address.
pub(crate) fn is_uri(uri: &str) -> bool {
    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.contains(|character: char| character.is_ascii_control()) || !has_valid_escapes(fragment) {
        return false;
    }

    let (uri, _query) = uri.split_once('?').unwrap_or((uri, ""));
    let rest = match uri.split_once(':') {
        Some((scheme, rest)) if !scheme.contains('/') => {
            // Go does not look into the rest of a URI such as `urn:a`.
            if !is_scheme(scheme) || !rest.starts_with('/') {
                return is_scheme(scheme);
            }
            rest
        }
        _ => uri,
    };

    let authority = rest.strip_prefix("//").and_then(|rest| rest.split('/').next());
    has_valid_escapes(rest) && authority.is_none_or(is_authority)
}

fn consists_of(text: &str, punctuation: &[u8]) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || punctuation.contains(&byte))
}

fn is_scheme(scheme: &str) -> bool {
    scheme.starts_with(|first: char| first.is_ascii_alphabetic()) && consists_of(scheme, b"+-.")
}

fn has_valid_escapes(text: &str) -> bool {
    let starts_with_hex = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    text.split('%').skip(1).all(starts_with_hex)
}

fn is_authority(authority: &str) -> bool {
    let (user, host_and_port) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) = match host_and_port.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port),
        _ => (host_and_port, ""),
    };

    let is_valid_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => {
            address.split("%25").next().is_some_and(|address| address.parse::<std::net::Ipv6Addr>().is_ok())
        }
        None => is_domain(host_and_port) && consists_of(host, b"-._~!$&'()*+,;=:<>\""),
    };
    is_valid_host
        && consists_of(user, b"-._~!$&'()*+,;=:%@")
        && port.bytes().all(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_spellings_of_a_mailbox_have_one_user() {
        for text in ["ann@a.example", r#""ann"@a.example"#, r"a\nn@a.example", r#""a\nn"@a.example"#] {
            let mailbox = Mailbox::parse(text).expect(text);
            assert_eq!((&mailbox.user[..], mailbox.domain), (&b"ann"[..], "a.example"));
        }
        for text in ["ann", "@a", ".ann@a", "a..nn@a", "a nn@a", r#""ann"x@a"#, r#""ann@a"#, "ann@a."] {
            assert!(Mailbox::parse(text).is_none(), "{text}");
        }
    }

    #[test]
    fn uris_are_parsed_as_by_go() {
        for uri in
            ["spiffe://a.example/b%20c", "urn:a:%zz", "a/b:c", "https://u:p@[::1]:1?%", "file:///a b", ""]
        {
            assert!(is_uri(uri), "{uri}");
        }
        for uri in ["://a", "1a:b", "a://b c", "a://b:c", "a://b/%z", "a://b..c", "a://b./", "a://[b", "a:\n"]
        {
            assert!(!is_uri(uri), "{uri}");
        }
    }

    #[test]
    fn a_mask_has_no_holes() {
        let is_valid = |mask: [u8; 4]| is_address_range(&[[10, 0, 0, 0], mask].concat());
        assert!([[0; 4], [0xff; 4], [0xff, 0xf0, 0, 0]].into_iter().all(is_valid));
        assert!(![[0xff, 0, 0xff, 0], [0xff, 0xf1, 0, 0], [0, 0, 0, 1]].into_iter().any(is_valid));
    }
}
