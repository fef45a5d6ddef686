//! Warnings about IP addresses and CIDRs that are ambiguous or not in their canonical form.

use std::net::IpAddr;

use super::collector::Warnings;
use crate::at::At;
use crate::check;

const INVALID_IN_FUTURE: &str = "will be considered invalid in a future Kubernetes release: use";
const CANONICAL: &str = "should be in RFC 5952 canonical format";

/// Follows upstream's `GetWarningsForIP`.
pub(super) fn address(at: &At, warnings: &mut Warnings) {
    let text = at.text();
    let Some(address) = check::parse_sloppy_ip(text).map(|address| address.to_canonical()) else { return };
    if address.to_string() == text {
        return;
    }

    match address {
        IpAddr::V4(_) => warnings
            .add_at(at, format_args!("non-standard IP address {text:?} {INVALID_IN_FUTURE} \"{address}\"")),
        IpAddr::V6(_) => {
            warnings.add_at(at, format_args!("IPv6 address {text:?} {CANONICAL} (\"{address}\")"))
        }
    }
}

/// Follows upstream's `GetWarningsForCIDR`.
pub(super) fn cidr(at: &At, warnings: &mut Warnings) {
    let text = at.text();
    let Some(net) = check::parse_cidr(text) else { return };

    let address = net.addr();
    let base = net.network();
    let prefix = net.prefix_len();
    // An IPv4-mapped network is shown as IPv4, without the 96 bits of the mapping.
    let shown_prefix = if base == base.to_canonical() { prefix } else { prefix.saturating_sub(96) };
    let canonical = format!("{}/{shown_prefix}", base.to_canonical());

    if address != base {
        let single = format!("{}/{}", address.to_canonical(), if address.is_ipv4() { 32 } else { 128 });
        let choice = format_args!("should be {canonical:?} or {single:?}?");
        warnings.add_at(at, format_args!("CIDR value {text:?} is ambiguous in this context ({choice})"));
    }

    if check::cidr_has_leading_zeros(text) || address != address.to_canonical() {
        warnings
            .add_at(at, format_args!("non-standard CIDR value {text:?} {INVALID_IN_FUTURE} {canonical:?}"));
    } else if address == base && text != canonical {
        warnings.add_at(at, format_args!("IPv6 CIDR value {text:?} {CANONICAL} ({canonical:?})"));
    }
}
