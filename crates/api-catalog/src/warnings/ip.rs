//! Warnings about IP addresses and CIDRs that are ambiguous or not in their canonical form.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::collector::Warnings;
use crate::at::At;

const FUTURE: &str = "will be considered invalid in a future Kubernetes release: use";
const CANONICAL: &str = "should be in RFC 5952 canonical format";

/// Also accepts IPv4 addresses with leading zeros.
fn parse_sloppy(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| {
        let octets: Vec<u8> = text.split('.').map(decimal).collect::<Option<_>>()?;
        <[u8; 4]>::try_from(octets).ok().map(IpAddr::from)
    })
}

fn decimal(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

pub(super) fn address(at: &At, w: &mut Warnings) {
    let text = at.text();
    let Some(address) = parse_sloppy(text).map(|address| address.to_canonical()) else { return };
    match address {
        _ if address.to_string() == text => {}
        IpAddr::V4(_) => w.at(at, format_args!("non-standard IP address {text:?} {FUTURE} \"{address}\"")),
        IpAddr::V6(_) => w.at(at, format_args!("IPv6 address {text:?} {CANONICAL} (\"{address}\")")),
    }
}

/// The address without the bits behind the prefix.
fn network(address: IpAddr, prefix: u32) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(v4) => {
            let mask = u32::MAX.checked_shl(32u32.checked_sub(prefix)?).unwrap_or(0);
            Ipv4Addr::from_bits(v4.to_bits() & mask).into()
        }
        IpAddr::V6(v6) => {
            let mask = u128::MAX.checked_shl(128u32.checked_sub(prefix)?).unwrap_or(0);
            Ipv6Addr::from_bits(v6.to_bits() & mask).into()
        }
    })
}

pub(super) fn cidr(at: &At, w: &mut Warnings) {
    let text = at.text();
    let parsed =
        text.split_once('/').and_then(|(address, prefix)| parse_sloppy(address).zip(decimal(prefix)));
    let Some((address, prefix)) = parsed else { return };
    let Some(base) = network(address, prefix.into()) else { return };
    let shown_prefix = if base == base.to_canonical() { prefix } else { prefix.saturating_sub(96) };
    let canonical = format!("{}/{shown_prefix}", base.to_canonical());
    if address != base {
        let single = format!("{}/{}", address.to_canonical(), if address.is_ipv4() { 32 } else { 128 });
        let choice = format_args!("should be {canonical:?} or {single:?}?");
        w.at(at, format_args!("CIDR value {text:?} is ambiguous in this context ({choice})"));
    }
    let padded =
        !text.ends_with(&format!("/{prefix}")) || address.is_ipv4() && text != format!("{address}/{prefix}");
    if padded || address != address.to_canonical() {
        w.at(at, format_args!("non-standard CIDR value {text:?} {FUTURE} {canonical:?}"));
    } else if address == base && text != canonical {
        w.at(at, format_args!("IPv6 CIDR value {text:?} {CANONICAL} ({canonical:?})"));
    }
}
