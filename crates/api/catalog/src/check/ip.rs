//! IP addresses and CIDRs. Validation accepts only the forms that every parser reads the same way.

use std::net::IpAddr;

use api_machinery::field::Errors;
use ipnet::IpNet;

use crate::at::At;

/// Parses an address without a zone or leading zeros.
pub(crate) fn parse_ip(text: &str) -> Option<IpAddr> {
    text.parse().ok()
}

/// Also accepts IPv4 octets with leading zeros, as Go did before 1.17.
pub(crate) fn parse_sloppy_ip(text: &str) -> Option<IpAddr> {
    parse_ip(text).or_else(|| {
        let octets: Vec<u8> = text.split('.').map(parse_decimal).collect::<Option<_>>()?;
        <[u8; 4]>::try_from(octets).ok().map(IpAddr::from)
    })
}

fn parse_decimal(text: &str) -> Option<u8> {
    if text.starts_with('+') { None } else { text.parse().ok() }
}

/// Parses a CIDR, with or without leading zeros and host bits.
pub(crate) fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.split_once('/')?;
    IpNet::new(parse_sloppy_ip(address)?, parse_decimal(prefix)?).ok()
}

/// Whether the address or the prefix length of a parsable CIDR has leading zeros.
pub(crate) fn cidr_has_leading_zeros(text: &str) -> bool {
    text.split_once('/').is_some_and(|(address, prefix)| {
        parse_ip(address).is_none() || prefix.len() > 1 && prefix.starts_with('0')
    })
}

/// Why a string is not an unambiguous IP address.
pub(crate) fn ip_problem(text: &str) -> Option<&'static str> {
    match parse_ip(text) {
        Some(address) if address != address.to_canonical() => Some("must not be an IPv4-mapped IPv6 address"),
        Some(_) => None,
        None if parse_sloppy_ip(text).is_some() => Some("must not have leading 0s"),
        None => Some("must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)"),
    }
}

/// Why a string is not an IP address in canonical form, which newer fields require.
pub(crate) fn canonical_ip(text: &str) -> Vec<String> {
    if let Some(problem) = ip_problem(text) {
        return vec![problem.to_owned()];
    }

    match parse_ip(text) {
        Some(address) if address.to_string() != text => {
            vec![format!("must be in canonical form (\"{address}\")")]
        }
        _ => Vec::new(),
    }
}

/// Why a string is not an unambiguous CIDR.
pub(crate) fn cidr_problem(text: &str) -> Option<&'static str> {
    match parse_cidr(text) {
        None => Some("must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)"),
        Some(_) if cidr_has_leading_zeros(text) => Some("must not have leading 0s in IP or prefix length"),
        Some(net) if net.addr() != net.addr().to_canonical() => {
            Some("must not have an IPv4-mapped IPv6 address")
        }
        Some(net) if net.addr() != net.network() => Some("must not have bits set beyond the prefix length"),
        Some(_) => None,
    }
}

/// Validates an IP address, and returns whether it is valid.
pub(crate) fn ip(at: &At, errors: &mut Errors) -> bool {
    let Some(problem) = ip_problem(at.text()) else { return true };
    at.invalid_text(errors, problem);
    false
}

/// Validates a CIDR, and returns whether it is valid.
pub(crate) fn cidr(at: &At, errors: &mut Errors) -> bool {
    let Some(problem) = cidr_problem(at.text()) else { return true };
    at.invalid_text(errors, problem);
    false
}
