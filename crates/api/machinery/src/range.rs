//! CIDR ranges of either IP family, such as `10.42.1.0/24` or `fd00:1::/64`, with the arithmetic that allocators need.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;

/// A CIDR range without host bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Range(IpNet);

/// An invalid CIDR.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid CIDR address: {0}")]
pub struct ParseRangeError(String);

/// The pods' CIDR shares addresses with the Services'.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cluster CIDR {cluster} overlaps with service CIDR {services}; pods and Services need ranges of their own"
)]
pub struct CidrOverlap {
    cluster: Range,
    services: Range,
}

/// Checks that no address is in both the cluster CIDR and the Service CIDR.
pub fn check_no_overlap(cluster: &Range, services: &Range) -> Result<(), CidrOverlap> {
    if cluster.overlaps(services) {
        return Err(CidrOverlap { cluster: *cluster, services: *services });
    }
    Ok(())
}

impl Range {
    /// Whether it is an IPv4 range.
    #[must_use]
    pub fn is_v4(&self) -> bool {
        self.0.addr().is_ipv4()
    }

    /// The prefix length.
    #[must_use]
    pub fn prefix(&self) -> u8 {
        self.0.prefix_len()
    }

    fn width(&self) -> u8 {
        self.0.max_prefix_len()
    }

    fn bits(&self) -> u128 {
        match self.0.addr() {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits(),
        }
    }

    /// `IPv4` or `IPv6`, as the API names families.
    #[must_use]
    pub fn family(&self) -> &'static str {
        family(self.0.addr())
    }

    /// Whether an address is in the range. An IPv4-mapped IPv6 address is not in any IPv4 range.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    /// Whether all addresses of another range are in this one.
    #[must_use]
    pub fn covers(&self, other: &Range) -> bool {
        self.0.contains(&other.0)
    }

    /// The number of addresses; `u128::MAX` for `::/0`, which has one more.
    #[must_use]
    pub fn size(&self) -> u128 {
        1_u128.checked_shl(u32::from(self.width() - self.prefix())).unwrap_or(u128::MAX)
    }

    /// The address at an offset; `None` beyond the last.
    #[must_use]
    pub fn nth(&self, offset: u128) -> Option<IpAddr> {
        (offset < self.size()).then(|| address_from_bits(self.bits() | offset, self.is_v4()))
    }

    /// Whether an address is in both.
    #[must_use]
    pub fn overlaps(&self, other: &Range) -> bool {
        self.covers(other) || other.covers(self)
    }

    /// The number of subnets with this prefix length; zero if the range is smaller than one.
    #[must_use]
    pub fn subnet_count(&self, prefix: u8) -> u128 {
        match prefix.checked_sub(self.prefix()) {
            Some(bits) if prefix <= self.width() => 1_u128.checked_shl(u32::from(bits)).unwrap_or(u128::MAX),
            _ => 0,
        }
    }

    /// The subnet with this index; `None` beyond the last.
    #[must_use]
    pub fn nth_subnet(&self, prefix: u8, number: u128) -> Option<Range> {
        if number >= self.subnet_count(prefix) {
            return None;
        }
        let bits = self.bits() | number.checked_shl(u32::from(self.width() - prefix)).unwrap_or(0);
        IpNet::new(address_from_bits(bits, self.is_v4()), prefix).ok().map(Range)
    }

    /// The indices of the first and the last subnet that overlap `other`.
    #[must_use]
    pub fn overlapping_subnets(&self, prefix: u8, other: &Range) -> Option<(u128, u128)> {
        if !self.overlaps(other) || self.subnet_count(prefix) == 0 {
            return None;
        }
        if other.prefix() <= self.prefix() {
            return Some((0, self.subnet_count(prefix) - 1));
        }

        let host_bits = u32::from(other.width() - other.prefix());
        let last_address = other.bits() | 1_u128.checked_shl(host_bits).map_or(u128::MAX, |size| size - 1);

        let shift = u32::from(self.width() - prefix);
        let subnet_index = |address: u128| (address ^ self.bits()).checked_shr(shift).unwrap_or(0);
        Some((subnet_index(other.bits()), subnet_index(last_address)))
    }
}

/// `IPv4` or `IPv6`, as the API names families.
#[must_use]
pub fn family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "IPv4" } else { "IPv6" }
}

fn address_from_bits(bits: u128, v4: bool) -> IpAddr {
    if v4 {
        // The upper bits are zero by construction.
        IpAddr::V4(Ipv4Addr::from_bits(u32::try_from(bits).unwrap_or_default()))
    } else {
        IpAddr::V6(Ipv6Addr::from_bits(bits))
    }
}

impl FromStr for Range {
    type Err = ParseRangeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // `IpNet`'s own parser accepts leading zeros in an IPv4 address, which Go's refuses.
        let fail = || ParseRangeError(text.to_owned());
        let (base, prefix) = text.split_once('/').ok_or_else(fail)?;
        let base: IpAddr = base.parse().map_err(|_| fail())?;
        let prefix: u8 = prefix.parse().map_err(|_| fail())?;
        IpNet::new(base, prefix).map(|range| Range(range.trunc())).map_err(|_| fail())
    }
}

impl fmt::Display for Range {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containment() {
        let table = [
            ("10.42.1.0/24", "10.42.1.0", true),
            ("10.42.1.7/24", "10.42.1.255", true),
            ("10.42.1.0/24", "10.42.2.0", false),
            ("10.42.1.0/24", "::ffff:10.42.1.1", false),
            ("0.0.0.0/0", "255.255.255.255", true),
            ("10.0.0.1/32", "10.0.0.1", true),
            ("10.0.0.1/32", "10.0.0.2", false),
            ("fd00:1::/64", "fd00:1::7", true),
            ("fd00:1::/64", "fd00:1:0:1::7", false),
            ("::/0", "fe80::1", true),
            ("::/0", "1.2.3.4", false),
        ];
        for (range, address, wanted) in table {
            let range: Range = range.parse().expect("a range");
            assert_eq!(range.contains(address.parse().expect("an address")), wanted, "{range} {address}");
        }
        for bad in ["", "10.0.0.0", "10.0.0.0/33", "fd00::/129", "10.0.0/8", "10.0.0.0/x", "a/8"] {
            assert!(bad.parse::<Range>().is_err(), "{bad}");
        }
    }

    #[test]
    fn addresses_by_offset() {
        // The range, how it is written, its size, the last address.
        let table = [
            ("10.43.7.1/16", "10.43.0.0/16", 1 << 16, "10.43.255.255"),
            ("10.43.0.0/32", "10.43.0.0/32", 1, "10.43.0.0"),
            ("fd00::1:7/112", "fd00::1:0/112", 1 << 16, "fd00::1:ffff"),
            ("fd00::/64", "fd00::/64", 1 << 64, "fd00::ffff:ffff:ffff:ffff"),
        ];
        for (text, written, size, last) in table {
            let range: Range = text.parse().expect("a range");
            assert_eq!((range.to_string().as_str(), range.size()), (written, size), "{text}");
            assert_eq!(
                range.nth(size - 1).map(|address| address.to_string()).as_deref(),
                Some(last),
                "{text}"
            );
            assert_eq!(range.nth(size), None, "{text}");
        }
        let range = |text: &str| text.parse::<Range>().expect("a range");
        assert!(
            range("10.0.0.0/8").covers(&range("10.1.0.0/16"))
                && range("10.0.0.0/8").covers(&range("10.0.0.0/8"))
        );
        assert!(
            !range("10.1.0.0/16").covers(&range("10.0.0.0/8"))
                && !range("10.0.0.0/8").covers(&range("::/64"))
        );
    }
}
