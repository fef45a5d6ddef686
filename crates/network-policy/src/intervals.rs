//! Sets of IPv4 addresses or ports as sorted, disjoint, inclusive intervals.

use std::net::{IpAddr, Ipv4Addr};

use api_machinery::range::Range;

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Intervals(Vec<(u32, u32)>);

impl FromIterator<(u32, u32)> for Intervals {
    fn from_iter<I: IntoIterator<Item = (u32, u32)>>(intervals: I) -> Self {
        let mut all: Vec<_> = intervals.into_iter().filter(|(first, last)| first <= last).collect();
        all.sort_unstable();
        all.dedup_by(|next, kept| {
            let touches = next.0 <= kept.1.saturating_add(1);
            if touches {
                kept.1 = kept.1.max(next.1);
            }
            touches
        });
        Self(all)
    }
}

impl FromIterator<Ipv4Addr> for Intervals {
    fn from_iter<I: IntoIterator<Item = Ipv4Addr>>(addresses: I) -> Self {
        addresses.into_iter().map(|address| (address.to_bits(), address.to_bits())).collect()
    }
}

impl Intervals {
    /// The IPv4 addresses of some CIDRs; `None` if one is malformed.
    pub fn from_cidrs<'a>(cidrs: impl IntoIterator<Item = &'a String>) -> Option<Self> {
        let ranges: Vec<Range> = cidrs.into_iter().map(|cidr| cidr.parse().ok()).collect::<Option<_>>()?;
        let bounds = |range: &Range| match (range.nth(0)?, range.nth(range.size() - 1)?) {
            (IpAddr::V4(first), IpAddr::V4(last)) => Some((first.to_bits(), last.to_bits())),
            _ => None,
        };
        Some(ranges.iter().filter_map(bounds).collect())
    }

    pub fn iter(&self) -> impl Iterator<Item = (u32, u32)> {
        self.0.iter().copied()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, value: u32) -> bool {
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
        let firsts = [Some(0)].into_iter().chain(self.iter().map(|(_, last)| last.checked_add(1)));
        let lasts = self.iter().map(|(first, _)| first.checked_sub(1)).chain([Some(u32::MAX)]);
        firsts.zip(lasts).filter_map(|(first, last)| first.zip(last)).collect()
    }
}
