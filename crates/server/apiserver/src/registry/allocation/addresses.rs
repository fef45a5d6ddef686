//! Cluster IP allocation: an address is free if it is in a ready ServiceCIDR and has no IPAddress object.
//!
//! The IPAddress is written in the transaction of its Service. That fails if the ServiceCIDR changed meanwhile, so a
//! terminating ServiceCIDR never hands out an address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use api_machinery::entropy::Entropy;
use api_machinery::field::Path;
use api_machinery::meta;
use api_machinery::range::{self, Range};
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use serde_json::{Value, json};

use super::allocator::{ServiceAllocator, ServiceWrite, allocation_error, pick_upper};
use super::bitmaps::{Bitmaps, Slot};
use crate::storage::watch::{Cache, ResourceCache, Selection};
use crate::storage::{self, keys};

pub(super) const GROUP: &str = "networking.k8s.io";
const MANAGED_BY: &str = "ipaddress.kubernetes.io/managed-by";
const FAMILY: &str = "ipaddress.kubernetes.io/ip-family";
const ALLOCATOR: &str = "ipallocator.k8s.io";
/// As upstream, nothing is allocated from larger IPv6 ranges.
const MIN_IPV6_PREFIX: u8 = 64;

/// Why a requested cluster IP cannot be allocated.
#[derive(Debug, thiserror::Error)]
enum AddressError {
    #[error("provided IP is already allocated")]
    Allocated,
    #[error("the provided IP ({address}) is not in the valid range. The range of valid IPs is {range}")]
    NotInRange { address: IpAddr, range: Range },
    #[error("the provided network does not match the current range")]
    MismatchedNetwork,
}

/// The store key of an IPAddress.
pub(super) fn key(address: IpAddr) -> String {
    format!("{}{address}", keys::prefix_of(GROUP, "ipaddresses"))
}

pub(super) fn encode_ip_address(
    allocator: &ServiceAllocator,
    address: IpAddr,
    service: &Value,
) -> Result<Bytes, ApiError> {
    let parent = json!({
        "group": "", "resource": "services",
        "namespace": meta::namespace(service), "name": meta::name(service),
    });
    storage::encode(&json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IPAddress",
        "metadata": {
            "name": address.to_string(), "uid": allocator.entropy.uuid(),
            "creationTimestamp": allocator.clock.now_rfc3339(),
            "labels": {FAMILY: range::family(address), MANAGED_BY: ALLOCATOR},
        },
        "spec": {"parentRef": parent},
    }))
}

/// Whether the allocator created this IPAddress.
pub(super) fn is_managed(object: &Value) -> bool {
    meta::label(object, MANAGED_BY) == Some(ALLOCATOR)
}

/// The key of the Service in an IPAddress's `parentRef`.
pub(super) fn parent_service_key(object: &Value) -> Option<String> {
    let parent = object.pointer("/spec/parentRef")?;
    let is_service = parent.str_field("group").is_empty() && parent.str_field("resource") == "services";
    is_service.then(|| keys::key(parent.str_field("namespace"), parent.str_field("name")))
}

/// The cache of a resource that is always served.
pub(super) fn required_cache(all: &Cache, group: &str, plural: &str) -> Result<Arc<ResourceCache>, ApiError> {
    all.by_name(group, plural).ok_or_else(|| ApiError::internal(format!("{plural} are not served")))
}

pub(super) fn ranges(object: &Value) -> impl Iterator<Item = Range> + '_ {
    let texts = object.array_at("/spec/cidrs").iter().filter_map(Value::as_str);
    texts.filter_map(|range| range.parse().ok())
}

/// The offsets that can be allocated: all but the network address and IPv4's broadcast address.
fn allocatable_offsets(range: &Range) -> std::ops::Range<u128> {
    1..range.size() - u128::from(range.is_v4())
}

pub(super) fn is_allocatable(range: &Range, address: IpAddr) -> bool {
    let offsets = allocatable_offsets(range);
    range.contains(address)
        && range.nth(0) != Some(address)
        && (!range.is_v4() || range.nth(offsets.end) != Some(address))
}

/// The size of the lower band that is kept for static assignment (KEP-3070).
fn static_band_size(range: &Range) -> u128 {
    if range.size() <= 16 { 0 } else { (range.size() / 16).clamp(16, 256) }
}

/// A range to allocate from, with the key and revision of its ServiceCIDR.
struct CidrRange {
    range: Range,
    key: String,
    revision: u64,
}

/// A snapshot of the ServiceCIDRs, the IPAddresses, and an upstream API server's bitmaps.
pub(super) struct Addresses {
    ip_addresses: Arc<ResourceCache>,
    pub bitmaps: Bitmaps,
    sources: Vec<CidrRange>,
    /// The addresses of the server's own Services, never assigned dynamically even while those are being recreated.
    reserved_addresses: Vec<IpAddr>,
    entropy: Entropy,
}

impl Addresses {
    /// Takes a snapshot that includes the allocations of all servers.
    pub async fn snapshot(allocator: &ServiceAllocator) -> Result<Addresses, ApiError> {
        let (_, bitmaps) =
            futures::future::try_join(allocator.cache.catch_up(), Bitmaps::read(&allocator.backend)).await?;

        let objects = required_cache(&allocator.cache, GROUP, "servicecidrs")?;
        let prefix = keys::prefix(objects.resource());
        let mut sources = Vec::new();
        for object in objects.list(&Selection::all("")) {
            let value = object.shared_value().filter(|value| is_ready(value)).unwrap_or_default();
            for range in ranges(&value) {
                if range.is_v4() || range.prefix() >= MIN_IPV6_PREFIX {
                    let key = format!("{prefix}{}", object.key);
                    sources.push(CidrRange { range, key, revision: object.revision });
                }
            }
        }

        Ok(Addresses {
            ip_addresses: required_cache(&allocator.cache, GROUP, "ipaddresses")?,
            bitmaps,
            sources,
            reserved_addresses: allocator
                .dns_addresses
                .iter()
                .copied()
                .chain(allocator.service_cidr.nth(1))
                .collect(),
            entropy: allocator.entropy.clone(),
        })
    }

    /// Allocates a Service's missing addresses and checks the requested ones.
    /// `based_on` receives the revisions of the ServiceCIDRs used.
    pub fn allocate(
        &self,
        write: &ServiceWrite,
        service: &mut Value,
        based_on: &mut BTreeMap<String, u64>,
    ) -> Result<(), ApiError> {
        let mut addresses = spec_strings(service, "clusterIPs");
        if addresses.first().is_some_and(|first| first == "None") {
            return Ok(());
        }

        for (index, family) in spec_strings(service, "ipFamilies").iter().enumerate() {
            let source = match addresses.get(index) {
                Some(chosen) => {
                    let checked = match chosen.parse() {
                        Ok(address) if write.before.addresses.contains(&address) => continue,
                        Ok(address) => self.check_requested(address, write.dry_run),
                        Err(_) => Err(AddressError::MismatchedNetwork),
                    };
                    checked.map_err(|why| {
                        let why = format!("failed to allocate IP {chosen}: {why}");
                        allocation_error(
                            service,
                            &Path::new("spec").child("clusterIPs"),
                            addresses.clone(),
                            why,
                        )
                    })?
                }
                None => {
                    let (address, source) = self
                        .pick_free(family)
                        .ok_or_else(|| ApiError::internal("failed to allocate a serviceIP: range is full"))?;
                    addresses.push(address.to_string());
                    source
                }
            };
            based_on.insert(source.key.clone(), source.revision);
        }

        if let Some(first) = addresses.first() {
            service["spec"]["clusterIP"] = first.as_str().into();
            service["spec"]["clusterIPs"] = addresses.into();
        }
        Ok(())
    }

    fn pick_free(&self, family: &str) -> Option<(IpAddr, &CidrRange)> {
        for source in self.sources.iter().filter(|source| source.range.family() == family) {
            let range = &source.range;
            let picked =
                pick_upper(&self.entropy, allocatable_offsets(range), static_band_size(range), |offset| {
                    range.nth(offset).filter(|address| self.is_free_to_pick(*address))
                });
            if let Some(address) = picked {
                return Some((address, source));
            }
        }
        None
    }

    fn is_free_to_pick(&self, address: IpAddr) -> bool {
        !self.reserved_addresses.contains(&address) && !self.is_taken(address)
    }

    /// The range of a requested address, if the address is free. As upstream, a dry run checks only the range, and has a
    /// message of its own.
    fn check_requested(&self, address: IpAddr, dry_run: bool) -> Result<&CidrRange, AddressError> {
        match self.sources.iter().find(|source| is_allocatable(&source.range, address)) {
            Some(source) if dry_run || !self.is_taken(address) => Ok(source),
            Some(_) => Err(AddressError::Allocated),
            None => match self.sources.iter().find(|source| source.range.is_v4() == address.is_ipv4()) {
                Some(CidrRange { range, .. }) if dry_run => {
                    Err(AddressError::NotInRange { address, range: *range })
                }
                _ => Err(AddressError::MismatchedNetwork),
            },
        }
    }

    fn is_taken(&self, address: IpAddr) -> bool {
        self.ip_addresses.get(&address.to_string()).is_some()
            || self.bitmaps.get(Slot::Address(address)) == Some(true)
    }

    /// The revision of an IPAddress, if its parent is `service`.
    pub fn revision_if_owned(&self, address: IpAddr, service: &str) -> Option<u64> {
        let object = self.ip_addresses.get(&address.to_string())?;
        let parent = parent_service_key(&*object.shared_value()?)?;
        (parent == service).then_some(object.revision)
    }
}

fn spec_strings(service: &Value, field: &str) -> Vec<String> {
    service["spec"].array_field(field).iter().filter_map(Value::as_str).map(str::to_owned).collect()
}

fn is_ready(service_cidr: &Value) -> bool {
    let conditions = service_cidr["status"].array_field("conditions");
    !meta::is_deleting(service_cidr)
        && conditions.iter().any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocatable_addresses_of_a_range() {
        // The range, how many addresses, how many of them for those who choose, one that it offers, one that it does not.
        let table = [
            ("10.43.0.0/16", 65_534, 256, "10.43.255.254", "10.43.255.255"),
            ("10.43.0.0/24", 254, 16, "10.43.0.1", "10.43.0.0"),
            ("10.43.0.0/28", 14, 0, "10.43.0.14", "10.43.0.15"),
            ("fd00::/112", 65_535, 256, "fd00::ffff", "fd00::"),
            ("fd00::/124", 15, 0, "fd00::f", "fd00::10"),
        ];
        for (text, size, chosen, inside, outside) in table {
            let range: Range = text.parse().expect("a range");
            let offsets = allocatable_offsets(&range);
            assert_eq!((offsets.end - offsets.start, static_band_size(&range)), (size, chosen), "{text}");
            let is_offered = |address: &str| is_allocatable(&range, address.parse().expect("an address"));
            assert!(is_offered(inside) && !is_offered(outside), "{text}");
        }
        for nothing in ["10.43.0.0/32", "10.43.0.0/31", "fd00::/128"] {
            let range: Range = nothing.parse().expect("a range");
            assert!(
                allocatable_offsets(&range).is_empty()
                    && !is_allocatable(&range, range.nth(0).expect("the first")),
                "{nothing}"
            );
        }
    }
}
