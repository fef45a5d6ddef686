//! Sets of IP addresses or ports as sorted, disjoint, inclusive intervals. Both IP families share one number space, in
//! which IPv4 addresses are IPv4-mapped. IPv6 CIDRs never include that part, so no block spans both families.

use std::net::{IpAddr, Ipv6Addr};

use api_machinery::range::Range;
use host::network::ip_family::IpFamily;
use small_code::StableSort;

/// `::ffff:0:0/96`.
const IPV4: (u128, u128) = (0xffff_0000_0000, 0xffff_ffff_ffff);

/// The number of an address.
pub(crate) fn address_to_number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// The address that has a number.
pub(crate) fn number_to_address(number: u128) -> IpAddr {
    Ipv6Addr::from_bits(number).to_canonical()
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Intervals(Vec<(u128, u128)>);

impl FromIterator<(u128, u128)> for Intervals {
    fn from_iter<I: IntoIterator<Item = (u128, u128)>>(intervals: I) -> Self {
        let mut all: Vec<_> = intervals.into_iter().filter(|(first, last)| first <= last).collect();
        all.stable_sort();

        all.dedup_by(|(next_first, next_last), (_, kept_last)| {
            let touches = *next_first <= kept_last.saturating_add(1);
            if touches {
                *kept_last = (*kept_last).max(*next_last);
            }
            touches
        });
        Self(all)
    }
}

impl FromIterator<IpAddr> for Intervals {
    fn from_iter<I: IntoIterator<Item = IpAddr>>(addresses: I) -> Self {
        addresses
            .into_iter()
            .map(|address| (address_to_number(address), address_to_number(address)))
            .collect()
    }
}

impl Intervals {
    /// The addresses of some CIDRs; `None` if one is malformed.
    pub fn from_cidrs<'a>(cidrs: impl IntoIterator<Item = &'a String>) -> Option<Self> {
        let ranges: Vec<Range> = cidrs.into_iter().map(|cidr| cidr.parse().ok()).collect::<Option<_>>()?;
        Some(ranges.iter().filter_map(Self::from_range).flat_map(|Self(intervals)| intervals).collect())
    }

    fn from_range(range: &Range) -> Option<Self> {
        let network = range.nth(0)?;
        let address_bits = if range.is_v4() { 32 } else { 128 };
        let host_mask = u128::MAX.checked_shr(128 - address_bits + u32::from(range.prefix())).unwrap_or(0);

        let first = address_to_number(network);
        Some(Self(vec![(first, first | host_mask)]).in_family(IpFamily::of(network)))
    }

    /// The addresses of one family.
    pub fn in_family(&self, family: IpFamily) -> Self {
        let ipv4 = Self(vec![IPV4]);
        self.without(&family.select(ipv4.complement(), ipv4))
    }

    pub fn iter(&self) -> impl Iterator<Item = (u128, u128)> {
        self.0.iter().copied()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, value: u128) -> bool {
        let candidate = self.0.partition_point(|(_, last)| *last < value);
        self.0.get(candidate).is_some_and(|(first, _)| *first <= value)
    }

    pub fn union(&self, other: &Self) -> Self {
        self.iter().chain(other.iter()).collect()
    }

    pub fn without(&self, other: &Self) -> Self {
        self.complement().union(other).complement()
    }

    fn complement(&self) -> Self {
        // A gap starts after one interval and ends before the next. An overflow means that there is none at that edge.
        let firsts = [Some(0)].into_iter().chain(self.iter().map(|(_, last)| last.checked_add(1)));
        let lasts = self.iter().map(|(first, _)| first.checked_sub(1)).chain([Some(u128::MAX)]);
        firsts.zip(lasts).filter_map(|(first, last)| first.zip(last)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cidr_has_no_addresses_of_the_other_family() {
        for (cidr, inside, outside) in [
            ("0.0.0.0/0", "255.255.255.255", "::1"),
            ("::/0", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff", "10.0.0.1"),
            ("10.0.0.0/31", "10.0.0.1", "10.0.0.2"),
            ("10.0.0.7/32", "10.0.0.7", "10.0.0.8"),
            ("fd00::/64", "fd00::ffff:ffff:ffff:ffff", "fd00:0:0:1::"),
            ("fd00::7/128", "fd00::7", "fd00::8"),
        ] {
            let set = Intervals::from_cidrs([&cidr.to_owned()]).unwrap();
            let inside: IpAddr = inside.parse().unwrap();
            let outside: IpAddr = outside.parse().unwrap();
            assert!(
                set.contains(address_to_number(inside)) && !set.contains(address_to_number(outside)),
                "{cidr}"
            );
            assert_eq!(
                IpFamily::ALL.map(|family| set.in_family(family).is_empty()),
                [inside.is_ipv6(), inside.is_ipv4()]
            );
        }
    }
}
