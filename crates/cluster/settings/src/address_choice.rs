//! Chooses a node's addresses from those that the host has now and those that the node has had. Other machines know a node by
//! its address, so one that has worked comes before the host's default.

use std::net::IpAddr;

use host::network::ip_family::IpFamily;
use host::network::links::{HostAddress, Reach};

/// How many addresses a node remembers. There is at most one for each link and IP family.
const MAX_KNOWN: usize = 8;

/// An address that the node has had.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KnownAddress {
    pub address: IpAddr,
    pub link: String,
}

impl KnownAddress {
    /// Whether `current` is this address, or a new lease on its link.
    fn is_continued_by(&self, current: &HostAddress) -> bool {
        let is_same_family = self.address.is_ipv4() == current.address.is_ipv4();
        self.address == current.address
            || (is_same_family && self.link == current.link && current.reach != Reach::Host)
    }
}

/// How a chosen address relates to the known ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It is a known address or its successor, or the node's first.
    Established,
    /// The known ones are missing, and the default route is on another link.
    Alternative,
    /// It only lets the node start, and is never remembered.
    Fallback,
}

/// The addresses from which a node chooses.
#[derive(Clone, Debug)]
pub(crate) struct Candidates {
    /// The host's, in its order of preference.
    pub present: Vec<HostAddress>,
    /// The oldest first.
    pub known: Vec<KnownAddress>,
    /// The cluster's IP families; empty before its first start.
    pub families: Vec<IpFamily>,
}

impl Candidates {
    fn known_in(&self, family: IpFamily) -> impl Iterator<Item = &KnownAddress> {
        self.known.iter().filter(move |known| IpFamily::of(known.address) == family)
    }

    pub fn choose(&self, family: IpFamily) -> Option<(&HostAddress, Standing)> {
        for known in self.known_in(family) {
            if let Some(same) = self.present.iter().find(|current| current.address == known.address) {
                return Some((same, Standing::Established));
            }
            if let Some(successor) = self.present.iter().find(|current| known.is_continued_by(current)) {
                return Some((successor, Standing::Established));
            }
        }

        let of_family = self.present.iter().filter(|current| IpFamily::of(current.address) == family);
        let best = of_family.min_by_key(|current| current.reach == Reach::Host)?;
        let standing = match best.reach {
            Reach::Host => Standing::Fallback,
            _ if self.known_in(family).next().is_none() => Standing::Established,
            Reach::Routed => Standing::Alternative,
            Reach::Link => Standing::Fallback,
        };
        Some((best, standing))
    }

    /// One address for each family that the host has. The cluster's families come first; then IPv4, unless only IPv6 leads to
    /// other hosts.
    pub fn addresses(&self) -> Vec<IpAddr> {
        let mut chosen = Vec::new();
        for family in IpFamily::ALL {
            if let Some((address, _)) = self.choose(family) {
                chosen.push(address);
            }
        }

        let rank = |own: &HostAddress| {
            (!self.families.contains(&IpFamily::of(own.address)), own.reach == Reach::Host)
        };
        if let [first, second] = chosen[..]
            && rank(second) < rank(first)
        {
            chosen.reverse();
        }
        chosen.iter().map(|own| own.address).collect()
    }

    /// A known address that is worth waiting for.
    pub fn missing(&self) -> Option<&KnownAddress> {
        self.known.iter().find(|known| {
            !matches!(self.choose(IpFamily::of(known.address)), Some((_, Standing::Established)))
        })
    }

    /// The address to which a node should move that started with `running`, an earlier result of [`Self::addresses`].
    pub fn better_than(&self, running: &[IpAddr]) -> Option<(IpAddr, Standing)> {
        let mut families = self.families.clone();
        match running.first() {
            Some(primary) => families.push(IpFamily::of(*primary)),
            None => families.extend(IpFamily::ALL),
        }

        for family in families {
            let Some((chosen, standing)) = self.choose(family) else { continue };
            // Even a fallback is better than loopback.
            let is_usable = standing != Standing::Fallback || running.is_empty();
            if is_usable && !running.contains(&chosen.address) {
                return Some((chosen.address, standing));
            }
        }
        None
    }

    /// The known addresses of a node that has run with `used`.
    pub fn known_after(&self, used: &[IpAddr]) -> Vec<KnownAddress> {
        let mut known = self.known.clone();
        for (chosen, standing) in used.iter().filter_map(|address| self.choose(IpFamily::of(*address))) {
            if standing == Standing::Fallback {
                continue;
            }

            let new = KnownAddress { address: chosen.address, link: chosen.link.clone() };
            if let Some(earlier) = known.iter_mut().find(|earlier| earlier.is_continued_by(chosen)) {
                *earlier = new;
            } else {
                known.truncate(MAX_KNOWN - 1);
                known.push(new);
            }
        }
        known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: &str = "192.0.2.1";

    /// A node of an IPv4 cluster that has had [`USUAL`] on eth0. Entries are `LINK ADDRESS REACH`.
    fn candidates(present: &[&str]) -> Candidates {
        let parse = |entry: &&str| {
            let words: Vec<&str> = entry.split(' ').collect();
            let reach = match words[2] {
                "routed" => Reach::Routed,
                "link" => Reach::Link,
                _ => Reach::Host,
            };
            HostAddress { link: words[0].to_owned(), address: words[1].parse().unwrap(), reach }
        };
        let known = vec![KnownAddress { address: USUAL.parse().unwrap(), link: "eth0".to_owned() }];
        Candidates { present: present.iter().map(parse).collect(), known, families: vec![IpFamily::V4] }
    }

    #[test]
    fn only_a_new_lease_replaces_a_known_address() {
        // The host's addresses; whether a start waits, whether a running node moves, and what is known afterwards.
        for (present, waits, moves, known) in [
            (&[][..], true, false, USUAL),
            (&["tun0 10.8.0.2 routed", "eth0 192.0.2.1 link"], false, false, USUAL),
            (&["eth0 192.0.2.9 link"], false, true, "192.0.2.9"),
            (&["eth0 169.254.3.4 host"], true, false, USUAL),
            (&["docker0 172.17.0.1 host"], true, false, USUAL),
            (&["eth1 10.0.0.1 link"], true, false, USUAL),
            (&["wlan0 10.0.0.1 routed"], true, true, "192.0.2.1 10.0.0.1"),
        ] {
            let candidates = candidates(present);
            assert_eq!(candidates.missing().is_some(), waits, "{present:?}");
            assert_eq!(candidates.better_than(&[USUAL.parse().unwrap()]).is_some(), moves, "{present:?}");

            let used = candidates.addresses();
            let after = Candidates { known: candidates.known_after(&used), ..candidates };
            let addresses: Vec<_> = after.known.iter().map(|known| known.address.to_string()).collect();
            assert_eq!(addresses.join(" "), known, "{present:?}");
            assert_eq!(after.better_than(&used), None, "it does not move twice: {present:?}");
        }
    }

    #[test]
    fn a_node_returns_to_its_address_from_any_fallback() {
        let back = candidates(&["eth0 192.0.2.1 link", "docker0 172.17.0.1 host", "eth0 2001:db8::1 routed"]);
        for meanwhile in [&[][..], &["docker0 172.17.0.1 host"], &["eth0 2001:db8::1 routed"]] {
            let running = candidates(meanwhile).addresses();
            assert_eq!(back.better_than(&running), Some((USUAL.parse().unwrap(), Standing::Established)));
        }
    }
}
