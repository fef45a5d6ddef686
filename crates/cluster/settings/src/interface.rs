//! The value of `--flannel-iface`: a network interface and its addresses.

use std::net::{IpAddr, Ipv6Addr};

use anyhow::{Context as _, Result, anyhow};

/// The scope of global addresses in `if_inet6`.
const GLOBAL_SCOPE: &str = "00";
/// The flags of addresses that cannot be relied on: temporary, duplicate, deprecated and tentative.
const UNSTABLE_FLAGS: u32 = 0x01 | 0x08 | 0x20 | 0x40;

/// A network interface of this host.
#[derive(Clone, Debug)]
pub(crate) struct Interface {
    pub name: String,
    /// IPv4 first. Empty if the interface is missing or not configured yet.
    pub addresses: Vec<IpAddr>,
}

impl Interface {
    /// Looks up an interface's addresses.
    pub fn find(name: &str) -> Result<Self> {
        let links = list_links()?;
        let ipv6_table = match offload::fs::read_to_string("/proc/thread-self/net/if_inet6") {
            // IPv6 is turned off.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            table => table.context("cannot list the host's IPv6 addresses")?,
        };

        let mut addresses = Vec::new();
        if let Some(link) = links.iter().find(|link| link.name == name) {
            addresses.extend(link.addresses.iter().copied().map(IpAddr::V4));
        }
        addresses.extend(ipv6_table.lines().filter_map(|row| stable_ipv6_address(row, name)));
        Ok(Self { name: name.to_owned(), addresses })
    }
}

/// On a thread of its own, because flags are parsed both outside and inside the async runtime.
fn list_links() -> Result<Vec<host::network::links::Link>> {
    let list = || -> Result<_> {
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        Ok(runtime.block_on(host::network::links::all())?)
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, list)?;
        thread.join().map_err(|_| anyhow!("cannot list the network interfaces"))?
    })
}

fn stable_ipv6_address(row: &str, interface: &str) -> Option<IpAddr> {
    let fields: Vec<&str> = row.split_whitespace().collect();
    let [address, _index, _prefix, scope, flags, name] = fields[..] else { return None };
    let is_stable = u32::from_str_radix(flags, 16).ok()? & UNSTABLE_FLAGS == 0;
    if name != interface || scope != GLOBAL_SCOPE || !is_stable {
        return None;
    }

    let bits = u128::from_str_radix(address, 16).ok()?;
    Some(Ipv6Addr::from_bits(bits).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_global_ipv6_addresses_count() {
        let address = |rest: &str| stable_ipv6_address(&format!("20010db8{:024x} 02 40 {rest}", 1), "wg0");
        assert_eq!(address("00 80 wg0"), "2001:db8::1".parse().ok());
        assert_eq!(["20 80 wg0", "00 01 wg0", "00 80 eth0"].map(address), [None; 3]);
    }
}
