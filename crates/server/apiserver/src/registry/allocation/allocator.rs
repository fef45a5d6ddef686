//! The address and port ranges that Services are allocated from, and the state that allocation reads.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::range::Range;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::CollectBTree;

use super::bitmaps::Slot;
use crate::storage::StorageBackend;
use crate::storage::watch::Cache;

/// Allocates the cluster IPs and node ports of Services.
pub struct ServiceAllocator {
    pub service_cidr: Range,
    pub secondary_service_cidr: Option<Range>,
    pub dns_addresses: Vec<IpAddr>,
    pub node_ports: RangeInclusive<u16>,
    pub backend: Arc<StorageBackend>,
    pub cache: Arc<Cache>,
    pub clock: Clock,
    pub entropy: Entropy,
    /// Serializes the steps outside of Services' transactions, so that they do not conflict within one server.
    pub reserving: tokio::sync::Mutex<()>,
}

impl ServiceAllocator {
    /// The ranges of `--service-cluster-ip-range`, the primary one first.
    pub fn ranges(&self) -> impl Iterator<Item = Range> {
        [self.service_cidr].into_iter().chain(self.secondary_service_cidr)
    }
}

/// The addresses and node ports of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Assigned {
    pub addresses: BTreeSet<IpAddr>,
    pub ports: BTreeSet<u16>,
}

impl Assigned {
    pub fn of(service: &Value) -> Assigned {
        // Parsing skips `None`, the cluster IP of a headless Service.
        let addresses = service
            .array_at("/spec/clusterIPs")
            .iter()
            .chain(service.pointer("/spec/clusterIP"))
            .filter_map(|address| address.as_str()?.parse().ok())
            .collect_btree();

        let ports = service
            .array_at("/spec/ports")
            .iter()
            .filter_map(|port| port.get("nodePort"))
            .chain(service.pointer("/spec/healthCheckNodePort"))
            .filter_map(|port| u16::try_from(port.as_u64()?).ok())
            .filter(|port| *port != 0)
            .collect_btree();

        Assigned { addresses, ports }
    }

    pub fn slots(&self) -> BTreeSet<Slot> {
        self.addresses
            .iter()
            .copied()
            .map(Slot::Address)
            .chain(self.ports.iter().copied().map(Slot::Port))
            .collect_btree()
    }
}

/// What allocation knows of the request that writes a Service.
pub(super) struct ServiceWrite {
    /// What the stored Service has.
    pub before: Assigned,
    pub is_update: bool,
    pub dry_run: bool,
}

impl ServiceWrite {
    pub fn new(old: Option<&Value>, dry_run: bool) -> ServiceWrite {
        ServiceWrite { before: old.map(Assigned::of).unwrap_or_default(), is_update: old.is_some(), dry_run }
    }

    /// Whether the stored Service has a node port.
    pub fn has_port(&self, port: i64) -> bool {
        u16::try_from(port).is_ok_and(|port| self.before.ports.contains(&port))
    }
}

/// The error for a field whose value cannot be allocated.
pub fn allocation_error(service: &Value, path: &Path<'_>, value: impl Into<Value>, why: String) -> ApiError {
    let mut errors = Errors::new();
    errors.invalid(path, value, why);
    ApiError::invalid("", "Service", meta::name(service), errors)
}

/// The first success of `attempt`, from a random offset so that released values are not reused at once.
fn pick_random<T>(
    entropy: &Entropy,
    offsets: std::ops::Range<u128>,
    attempt: impl Fn(u128) -> Option<T>,
) -> Option<T> {
    let size = offsets.end.checked_sub(offsets.start).filter(|size| *size > 0)?;
    let start = u128::from(entropy.below(u64::try_from(size).unwrap_or(u64::MAX)));
    (0..size).map(|step| offsets.start + (start + step) % size).find_map(attempt)
}

/// Like [`pick_random`], but uses the first `reserved` offsets only when all others are taken.
pub fn pick_upper<T>(
    entropy: &Entropy,
    offsets: std::ops::Range<u128>,
    reserved: u128,
    attempt: impl Fn(u128) -> Option<T>,
) -> Option<T> {
    let middle = offsets.start.saturating_add(reserved).min(offsets.end);
    pick_random(entropy, middle..offsets.end, &attempt)
        .or_else(|| pick_random(entropy, offsets.start..middle, &attempt))
}
