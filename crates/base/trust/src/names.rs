//! Matches subject alternative names against a server's name, and against a CA's name constraints. The common name never counts.

use std::mem::discriminant;
use std::net::IpAddr;

use rustls::pki_types::ServerName;
use x509_parser::asn1_rs::Any;
use x509_parser::prelude::{FromDer as _, GeneralName, NameConstraints};

use crate::syntax::{self, Mailbox};

/// Go ignores the other types of names.
pub(crate) fn is_supported(name: &GeneralName<'_>) -> bool {
    matches!(
        name,
        GeneralName::DNSName(_)
            | GeneralName::IPAddress(_)
            | GeneralName::RFC822Name(_)
            | GeneralName::URI(_)
    )
}

pub(crate) fn is_malformed(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) => !text.is_ascii(),
        GeneralName::URI(text) => !text.is_ascii() || !syntax::is_uri(text),
        GeneralName::IPAddress(bytes) => parse_address(bytes).is_none(),
        GeneralName::Invalid(..) => true,
        _ => false,
    }
}

pub(crate) fn describe(name: &GeneralName<'_>) -> String {
    match name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) | GeneralName::URI(text) => {
            text.escape_default().to_string()
        }
        GeneralName::IPAddress(bytes) => {
            parse_address(bytes).map(|address| address.to_string()).unwrap_or_default()
        }
        _ => "a name of another type".to_owned(),
    }
}

fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => Some(octets.into()),
        Err(_) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

pub(crate) fn matches_server(name: &GeneralName<'_>, server: &ServerName<'_>) -> bool {
    match (name, server) {
        (GeneralName::DNSName(pattern), ServerName::DnsName(host)) => {
            matches_host(pattern, host.as_ref().trim_end_matches('.'))
        }
        (GeneralName::IPAddress(bytes), ServerName::IpAddress(address)) => {
            parse_address(bytes) == Some(IpAddr::from(*address))
        }
        _ => false,
    }
}

/// A wildcard stands for the whole first label.
fn matches_host(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(domain) => host.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(domain)),
        None => pattern.eq_ignore_ascii_case(host),
    }
}

/// The permitted and the excluded names.
pub(crate) fn bases<'a>(constraints: &'a NameConstraints<'a>) -> impl Iterator<Item = &'a GeneralName<'a>> {
    let lists = constraints.permitted_subtrees.iter().chain(&constraints.excluded_subtrees);
    lists.flatten().map(|subtree| &subtree.base)
}

/// x509-parser stops silently at a subtree that it cannot read, so its result is compared with the number in `der`.
pub(crate) fn are_well_formed(constraints: &NameConstraints<'_>, der: &[u8]) -> bool {
    let count = bases(constraints).count();
    bases(constraints).all(is_valid_base) && count > 0 && count_elements(der, 2) == Some(count)
}

fn is_valid_base(base: &GeneralName<'_>) -> bool {
    match base {
        GeneralName::IPAddress(range) => syntax::is_address_range(range),
        GeneralName::RFC822Name(mailbox) if mailbox.contains('@') => {
            mailbox.is_ascii() && Mailbox::parse(mailbox).is_some()
        }
        GeneralName::URI(domain) if domain.parse::<IpAddr>().is_ok() => false,
        GeneralName::DNSName(domain) | GeneralName::RFC822Name(domain) | GeneralName::URI(domain) => {
            syntax::is_domain_constraint(domain)
        }
        other => !is_malformed(other),
    }
}

/// Counts the DER elements that are nested `depth` levels deep.
fn count_elements(mut der: &[u8], depth: u8) -> Option<usize> {
    let mut count = 0;
    while !der.is_empty() {
        let (rest, element) = Any::from_der(der).ok()?;
        count += if depth == 0 { 1 } else { count_elements(element.data, depth - 1)? };
        der = rest;
    }
    Some(count)
}

/// RFC 5280, section 4.2.1.10: only the constraints of a name's own type apply to it.
pub(crate) fn is_permitted(name: &GeneralName<'_>, constraints: &NameConstraints<'_>) -> bool {
    if !is_supported(name) {
        return true;
    }

    for excluded in constraints.excluded_subtrees.iter().flatten() {
        if discriminant(&excluded.base) == discriminant(name)
            && is_within(name, &excluded.base) != Some(false)
        {
            return false;
        }
        // A wildcard must not cover an excluded host.
        if let (GeneralName::DNSName(pattern), GeneralName::DNSName(host)) = (name, &excluded.base)
            && matches_host(pattern, host)
        {
            return false;
        }
    }

    let permitted = constraints.permitted_subtrees.iter().flatten();
    let mut permitted =
        permitted.filter(|subtree| discriminant(&subtree.base) == discriminant(name)).peekable();
    permitted.peek().is_none() || permitted.any(|subtree| is_within(name, &subtree.base) == Some(true))
}

/// `None` if the name has a form that cannot be compared, which counts against it.
fn is_within(name: &GeneralName<'_>, base: &GeneralName<'_>) -> Option<bool> {
    match (name, base) {
        (GeneralName::DNSName(host), GeneralName::DNSName(domain)) => is_in_domain(host, domain),
        (GeneralName::URI(uri), GeneralName::URI(domain)) => is_in_domain(host_name_of(uri)?, domain),
        (GeneralName::RFC822Name(mailbox), GeneralName::RFC822Name(base)) => {
            let mailbox = Mailbox::parse(mailbox)?;
            match Mailbox::parse(base) {
                Some(base) => {
                    Some(mailbox.user == base.user && mailbox.domain.eq_ignore_ascii_case(base.domain))
                }
                None => is_in_domain(mailbox.domain, base),
            }
        }
        (GeneralName::IPAddress(address), GeneralName::IPAddress(range)) => {
            if range.len() != 2 * address.len() {
                return Some(false);
            }
            let (network, mask) = range.split_at(address.len());
            Some((0..address.len()).all(|index| address[index] & mask[index] == network[index] & mask[index]))
        }
        _ => None,
    }
}

/// A leading dot restricts `domain` to its subdomains.
fn is_in_domain(host: &str, domain: &str) -> Option<bool> {
    if host.is_empty() || !syntax::is_domain(host) {
        return None;
    }

    let host = host.to_ascii_lowercase();
    let Some(prefix) = host.strip_suffix(&domain.to_ascii_lowercase()) else {
        return Some(false);
    };
    Some(domain.is_empty() || domain.starts_with('.') || prefix.is_empty() || prefix.ends_with('.'))
}

fn host_name_of(uri: &str) -> Option<&str> {
    let (_scheme, rest) = uri.split_once(':')?;
    let authority = rest.strip_prefix("//")?.split(['/', '?', '#']).next()?;
    let host = authority.rsplit('@').next()?.split(':').next()?;

    let is_name = !host.contains(['[', '%']) && host.parse::<IpAddr>().is_err();
    is_name.then_some(host)
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::GeneralSubtree;

    use super::*;

    #[test]
    fn a_wildcard_covers_exactly_one_whole_label() {
        for (pattern, host, expected) in [
            ("A.example", "a.EXAMPLE.", true),
            ("*.example", "a.example", true),
            ("*.example", "example", false),
            ("*.example", "a.b.example", false),
            ("a*.example", "ab.example", false),
            ("*", "a", false),
            ("192.0.2.1", "192.0.2.1", false),
        ] {
            let server = ServerName::try_from(host).expect("a name");
            assert_eq!(matches_server(&GeneralName::DNSName(pattern), &server), expected, "{pattern} {host}");
        }
    }

    #[test]
    fn an_excluded_host_stays_excluded_in_every_spelling() {
        let excluded = GeneralSubtree { base: GeneralName::DNSName("bank.example") };
        let constraints =
            NameConstraints { permitted_subtrees: None, excluded_subtrees: Some(vec![excluded]) };

        for name in ["BANK.example", "a.bank.example", "bank.example.", "*.example"] {
            assert!(!is_permitted(&GeneralName::DNSName(name), &constraints), "{name}");
        }
        assert!(is_permitted(&GeneralName::DNSName("riverbank.example"), &constraints));
    }
}
