//! The two IP families, and their names in the API and in packet filters.

use std::fmt;
use std::net::IpAddr;

/// An IP family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum IpFamily {
    /// IPv4.
    #[default]
    V4,
    /// IPv6.
    V6,
}

impl IpFamily {
    /// Both families.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// The family of an address.
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Its name in the Kubernetes API.
    pub fn name(self) -> &'static str {
        self.select("IPv4", "IPv6")
    }

    /// Its nftables table family, which is also the name of its header in rules.
    pub fn nft(self) -> &'static str {
        self.select("ip", "ip6")
    }

    /// The nftables type of its addresses.
    pub fn nft_type(self) -> &'static str {
        self.select("ipv4_addr", "ipv6_addr")
    }

    /// The one of two values that belongs to this family.
    pub fn select<T>(self, ipv4: T, ipv6: T) -> T {
        match self {
            Self::V4 => ipv4,
            Self::V6 => ipv6,
        }
    }

    /// Parses an address of this family.
    pub fn parse_address(self, text: &str) -> Option<IpAddr> {
        text.parse().ok().filter(|address| Self::of(*address) == self)
    }
}

impl fmt::Display for IpFamily {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}
