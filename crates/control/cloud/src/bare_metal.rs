//! The bare-metal provider: allocates load balancer addresses from pools. The announcer advertises them, and kube-proxy
//! serves them.
//!
//! Allocations are stored only in the status of Services, which is read once at start.
//!
//! There are no routes or volumes. Instances are taken from their Nodes and always exist, so no Node is ever deleted.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use async_trait::async_trait;
use ipnet::Ipv4Net;
use offload::{Mutex, MutexGuard};
use serde::Deserialize;
use small_code::StableSort;

use crate::provider::{
    Ingress, InstanceMetadata, InstanceState, Instances, LoadBalancerSpec, LoadBalancers, NodeRef, Provider,
    ProviderError, ProviderResult, Routes, ServiceId, Volumes,
};

/// The `bareMetal` section of `--cloud-config`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct BareMetalConfig {
    /// Addresses for load balancers, as `192.0.2.10-192.0.2.20`, `192.0.2.0/28` or `192.0.2.7`.
    #[serde(default)]
    pub pools: Vec<String>,
}

impl BareMetalConfig {
    /// The first pool that overlaps a range or an address. Nodes would announce addresses that are in use elsewhere.
    pub fn overlapping_pool(&self, range: &str) -> Result<Option<&str>, PoolError> {
        let other = Range::parse_whole(range)?;
        for pool in &self.pools {
            let own = Range::parse(pool)?;
            if own.first <= other.last && other.first <= own.last {
                return Ok(Some(pool));
            }
        }
        Ok(None)
    }
}

/// An invalid address pool.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// A pool cannot be parsed.
    #[error("pool {0:?} is not FIRST-LAST, ADDRESS/BITS or ADDRESS, in IPv4")]
    Syntax(String),
    /// Two pools overlap.
    #[error("pools {0} and {1} overlap")]
    Overlap(String, String),
}

/// An inclusive range of IPv4 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Range {
    first: u32,
    last: u32,
}

impl std::fmt::Display for Range {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}-{}", Ipv4Addr::from(self.first), Ipv4Addr::from(self.last))
    }
}

impl Range {
    /// Parses the allocatable addresses of a pool.
    fn parse(text: &str) -> Result<Self, PoolError> {
        let Self { first, last } = Self::parse_whole(text)?;
        // Exclude the network and broadcast addresses, except in a /31 or /32.
        if text.contains('/') && last - first > 1 {
            return Ok(Self { first: first + 1, last: last - 1 });
        }
        Ok(Self { first, last })
    }

    /// Parses a range, including its network and broadcast addresses.
    fn parse_whole(text: &str) -> Result<Self, PoolError> {
        let syntax = || PoolError::Syntax(text.to_owned());
        let address = |text: &str| text.trim().parse::<Ipv4Addr>().map(u32::from).map_err(|_| syntax());

        let range = if let Some((first, last)) = text.split_once('-') {
            Self { first: address(first)?, last: address(last)? }
        } else if let Some((base, bits)) = text.split_once('/') {
            let net: Ipv4Net = format!("{}/{}", base.trim(), bits.trim()).parse().map_err(|_| syntax())?;
            Self { first: net.network().into(), last: net.broadcast().into() }
        } else {
            Self { first: address(text)?, last: address(text)? }
        };

        if range.first <= range.last { Ok(range) } else { Err(syntax()) }
    }
}

/// The pools, and their allocated addresses.
#[derive(Debug)]
struct Pools {
    ranges: Vec<Range>,
    held: BTreeMap<u32, ServiceId>,
}

impl Pools {
    fn new(pools: &[String]) -> Result<Self, PoolError> {
        let mut ranges = pools.iter().map(|text| Range::parse(text)).collect::<Result<Vec<_>, _>>()?;
        ranges.stable_sort_by_key(|range| range.first);

        for pair in ranges.windows(2) {
            if pair[1].first <= pair[0].last {
                return Err(PoolError::Overlap(pair[0].to_string(), pair[1].to_string()));
            }
        }
        Ok(Self { ranges, held: BTreeMap::new() })
    }

    fn contains(&self, address: u32) -> bool {
        self.ranges.iter().any(|range| (range.first..=range.last).contains(&address))
    }

    fn describe(&self) -> String {
        self.ranges.iter().map(Range::to_string).collect::<Vec<_>>().join(", ")
    }

    fn address_of(&self, service: &ServiceId) -> Option<u32> {
        self.held.iter().find(|(_, holder)| holder.uid == service.uid).map(|(address, _)| *address)
    }

    fn allocate(&mut self, service: &ServiceId, requested: Option<&str>) -> ProviderResult<Ipv4Addr> {
        let address = match (requested, self.address_of(service)) {
            (Some(requested), _) => self.validate_requested(service, requested)?,
            (None, Some(current)) if self.contains(current) => current,
            (None, _) => self.find_free()?,
        };

        self.held.retain(|held, holder| holder.uid != service.uid || *held == address);
        self.held.insert(address, service.clone());
        Ok(address.into())
    }

    fn validate_requested(&self, service: &ServiceId, requested: &str) -> ProviderResult<u32> {
        let refuse = |message: String| Err(ProviderError::Permanent(message));
        let Ok(address) = requested.parse::<Ipv4Addr>() else {
            return refuse(format!("loadBalancerIP {requested:?} is not an IPv4 address"));
        };
        if !self.contains(address.into()) {
            return refuse(format!("address {address} is in none of the pools {}", self.describe()));
        }

        match self.held.get(&address.into()) {
            Some(holder) if holder.uid != service.uid => {
                refuse(format!("address {address} is already used by Service {}", holder.key))
            }
            _ => Ok(address.into()),
        }
    }

    fn find_free(&self) -> ProviderResult<u32> {
        for range in &self.ranges {
            let mut next = range.first;
            // Allocated addresses are sorted, so the first gap is free.
            for (held, _) in self.held.range(range.first..=range.last) {
                if *held != next {
                    return Ok(next);
                }
                let Some(after) = next.checked_add(1) else { break };
                next = after;
            }
            if next <= range.last && !self.held.contains_key(&next) {
                return Ok(next);
            }
        }

        Err(ProviderError::Permanent(if self.ranges.is_empty() {
            "there is no address pool for load balancers".to_owned()
        } else {
            format!("no address is left in {}: all {} are in use", self.describe(), self.held.len())
        }))
    }
}

/// The bare-metal provider.
#[derive(Debug)]
pub struct BareMetal {
    pools: Mutex<Pools>,
    addresses_only: bool,
}

impl BareMetal {
    /// A provider with these pools.
    pub fn new(config: &BareMetalConfig) -> Result<Self, PoolError> {
        Ok(Self { pools: Mutex::new(Pools::new(&config.pools)?), addresses_only: false })
    }

    /// Disables the instances service, for clusters whose kubelets initialize their own Nodes.
    #[must_use]
    pub fn addresses_only(self) -> Self {
        Self { addresses_only: true, ..self }
    }

    fn pools(&self) -> MutexGuard<'_, Pools> {
        self.pools.lock()
    }
}

impl Provider for BareMetal {
    fn name(&self) -> &'static str {
        "bare-metal"
    }

    fn instances(&self) -> Option<&dyn Instances> {
        if self.addresses_only { None } else { Some(self) }
    }

    fn load_balancers(&self) -> Option<&dyn LoadBalancers> {
        Some(self)
    }

    fn routes(&self) -> Option<&dyn Routes> {
        None
    }

    fn volumes(&self) -> Option<&dyn Volumes> {
        None
    }
}

#[async_trait]
impl Instances for BareMetal {
    async fn state(&self, _: &NodeRef) -> ProviderResult<InstanceState> {
        Ok(InstanceState::On)
    }

    async fn metadata(&self, node: &NodeRef) -> ProviderResult<InstanceMetadata> {
        Ok(InstanceMetadata {
            provider_id: format!("bare-metal://{}", node.name),
            addresses: node.addresses.clone(),
            ..InstanceMetadata::default()
        })
    }
}

#[async_trait]
impl LoadBalancers for BareMetal {
    fn restore(&self, held: &[(ServiceId, Vec<Ingress>)]) {
        let mut pools = self.pools();
        // Allocations from an earlier term as leader may be stale.
        pools.held.clear();

        for (service, ingresses) in held {
            for ingress in ingresses {
                let Some(IpAddr::V4(address)) = ingress.ip else { continue };
                let holder = pools.held.entry(address.into()).or_insert_with(|| service.clone());
                if holder.uid != service.uid {
                    tracing::warn!(
                        %address,
                        service = %service.key,
                        holder = %holder.key,
                        "two Services have the same load balancer address"
                    );
                }
            }
        }
    }

    async fn ensure(&self, spec: &LoadBalancerSpec) -> ProviderResult<Vec<Ingress>> {
        let address = self.pools().allocate(&spec.service, spec.requested_address.as_deref())?;
        Ok(vec![Ingress { ip: Some(address.into()), hostname: None }])
    }

    async fn update(&self, _: &LoadBalancerSpec) -> ProviderResult<()> {
        Ok(())
    }

    async fn delete(&self, service: &ServiceId) -> ProviderResult<()> {
        self.pools().held.retain(|_, holder| holder.uid != service.uid);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api_client::ObjectKey;

    fn pools(texts: &[&str]) -> Result<Pools, PoolError> {
        Pools::new(&texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>())
    }

    fn service(name: &str) -> ServiceId {
        ServiceId { key: ObjectKey::new("default", name), uid: format!("uid-{name}") }
    }

    #[test]
    fn pools_are_read_and_checked() {
        let described = |text: &str| pools(&[text]).map(|pools| pools.describe());
        assert_eq!(described("192.0.2.10 - 192.0.2.20").as_deref(), Ok("192.0.2.10-192.0.2.20"));
        assert_eq!(described("192.0.2.5/29").as_deref(), Ok("192.0.2.1-192.0.2.6"));
        assert_eq!(described("192.0.2.5/32").as_deref(), Ok("192.0.2.5-192.0.2.5"));
        assert_eq!(described("0.0.0.0/0").as_deref(), Ok("0.0.0.1-255.255.255.254"));
        for bad in ["", "x", "192.0.2.9-192.0.2.1", "192.0.2.0/33", "192.0.2.0/", "fd00::/64", "1.2.3.4-"] {
            assert_eq!(described(bad), Err(PoolError::Syntax(bad.to_owned())));
        }
        let overlap = pools(&["192.0.2.16/28", "192.0.2.0-192.0.2.17"]).expect_err("refused");
        assert_eq!(overlap.to_string(), "pools 192.0.2.0-192.0.2.17 and 192.0.2.17-192.0.2.30 overlap");
    }

    #[test]
    fn an_address_is_kept_released_and_never_allocated_twice() {
        let mut pools = pools(&["192.0.2.1-192.0.2.2", "192.0.2.9"]).expect("pools");
        let mut allocate = |name: &str, wanted: Option<&str>| {
            pools
                .allocate(&service(name), wanted)
                .map(|address| address.to_string())
                .map_err(|error| error.to_string())
        };
        let steps: [(&str, Option<&str>, Result<&str, &str>); 8] = [
            ("a", None, Ok("192.0.2.1")),
            ("b", Some("192.0.2.9"), Ok("192.0.2.9")),
            ("a", None, Ok("192.0.2.1")),
            ("c", Some("192.0.2.1"), Err("address 192.0.2.1 is already used by Service default/a")),
            (
                "c",
                Some("192.0.2.3"),
                Err("address 192.0.2.3 is in none of the pools 192.0.2.1-192.0.2.2, 192.0.2.9-192.0.2.9"),
            ),
            ("a", Some("192.0.2.2"), Ok("192.0.2.2")),
            ("c", None, Ok("192.0.2.1")),
            (
                "d",
                None,
                Err("no address is left in 192.0.2.1-192.0.2.2, 192.0.2.9-192.0.2.9: all 3 are in use"),
            ),
        ];
        for (name, wanted, expected) in steps {
            let expected = expected.map(str::to_owned).map_err(str::to_owned);
            assert_eq!(allocate(name, wanted), expected, "{name} {wanted:?}");
        }
    }

    #[test]
    fn overlapping_pools_are_found() {
        let texts = ["192.0.2.10-192.0.2.20", "198.51.100.0/24"];
        let config = BareMetalConfig { pools: texts.map(str::to_owned).into() };
        for (other, pool) in [
            ("192.0.2.20", Some(texts[0])),
            ("192.0.2.21", None),
            ("192.0.2.0/28", Some(texts[0])),
            ("192.0.2.0/29", None),
            ("198.51.100.255", None),
            ("198.51.0.0/16", Some(texts[1])),
            ("10.42.0.0/16", None),
        ] {
            assert_eq!(config.overlapping_pool(other), Ok(pool), "{other}");
        }
        assert_eq!(config.overlapping_pool("x"), Err(PoolError::Syntax("x".to_owned())));
    }

    #[test]
    fn an_address_outside_the_pools_is_released() {
        let mut pools = pools(&["192.0.2.1"]).expect("pools");
        pools.held.insert(Ipv4Addr::new(198, 51, 100, 1).into(), service("a"));
        assert_eq!(
            pools.allocate(&service("a"), None).map(|address| address.to_string()).as_deref(),
            Ok("192.0.2.1")
        );
        assert_eq!(pools.held.len(), 1);
    }
}
