//! Repairs IPAddresses and node port allocations. Users can delete an IPAddress, other tools can write Services
//! directly, and upstream API servers on the same store allocate in several steps and may crash between them.
//!
//! Services are the source of truth. An address that two Services share stays with the one that its IPAddress names,
//! and the other gets an Event.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::rfc3339_micro;
use api_machinery::meta;
use api_machinery::range::{Range, family};
use api_machinery::status::ApiError;
use serde_json::{Value, json};
use small_code::CollectBTree;
use store::{Compare, Txn};
use tokio::time::{Instant, sleep_until};

use super::addresses::{self, GROUP, is_allocatable, is_managed, parent_service_key, required_cache};
use super::allocator::{Assigned, ServiceAllocator};
use super::bitmaps::Bitmaps;
use super::ports;
use crate::storage;
use crate::storage::keys::prefix_of;
use crate::storage::loopback::json_request;
use crate::storage::watch::{CachedObject, Event, NextEvents, ResourceCache, Selection};

/// The interval between full comparisons, as upstream.
const REPAIR_INTERVAL: Duration = Duration::from_secs(180);
/// An upstream API server creates an IPAddress before its Service. As upstream, one is not leaked until it is this old.
const ADDRESS_GRACE: jiff::SignedDuration = jiff::SignedDuration::from_secs(60);
/// A bit is set before its Service is stored, so it is cleared only when comparisons have found it unused for this long.
const BIT_GRACE: Duration = Duration::from_secs(300);
/// The count and bytes of deletion events that are processed together.
const BATCH_EVENTS: usize = 256;
const BATCH_BYTES: usize = 1 << 20;
/// Upstream's name of the reporting controller.
const REPORTER: &str = "ipallocator-repair-controller";

/// Compares all allocations periodically, and checks every deleted IPAddress.
pub async fn run(allocator: Arc<ServiceAllocator>, client: kube::Client) {
    let mut repair = Repair { allocator, client, unused_bits: BTreeMap::new() };
    let mut compared = None;
    loop {
        let deadline = Instant::now() + REPAIR_INTERVAL;
        match repair.run_round(compared, deadline).await {
            Ok(at) => compared = Some(at),
            Err(error) => {
                tracing::warn!(%error, "failed to repair cluster IP and node port allocations");
                sleep_until(deadline).await;
            }
        }
    }
}

/// The latest revisions of the compared resources.
type Revisions = [u64; 3];

struct Repair {
    allocator: Arc<ServiceAllocator>,
    client: kube::Client,
    /// Since when each bit of each bitmap has been set without a Service.
    unused_bits: BTreeMap<(Arc<str>, usize), Instant>,
}

/// A Service that has an address. It is not kept decoded, since a comparison has all Services.
struct Holder {
    service: Arc<CachedObject>,
}

impl Holder {
    fn value(&self) -> Arc<Value> {
        self.service.shared_value().unwrap_or_default()
    }
}

impl Repair {
    /// Compares, unless nothing has changed since `compared`, and watches until `deadline`.
    async fn run_round(
        &mut self,
        compared: Option<Revisions>,
        deadline: Instant,
    ) -> Result<Revisions, ApiError> {
        let allocator = self.allocator.clone();
        let ip_addresses = required_cache(&allocator.cache, GROUP, "ipaddresses")?;
        let services = required_cache(&allocator.cache, "", "services")?;
        let service_cidrs = required_cache(&allocator.cache, GROUP, "servicecidrs")?;

        // Later deletions are handled below.
        let deletions = ip_addresses.subscribe(&Selection::all(""), None);
        let mut deletions = deletions.map_err(|_| ApiError::internal("failed to watch IPAddresses"))?;

        let mut known = [&ip_addresses, &services, &service_cidrs].map(|cache| cache.changed_at());
        if compared != Some(known) {
            self.compare_ports(&services).await?;
            let beside_upstream = self.compare_bitmaps(&services).await?;
            let has_recent_orphan =
                self.compare_addresses(&ip_addresses, &services, &service_cidrs, beside_upstream).await?;
            if has_recent_orphan || !self.unused_bits.is_empty() {
                // What may be leaked is compared again, even if nothing changes.
                known = Revisions::default();
            }
        }

        loop {
            tokio::select! {
                () = sleep_until(deadline) => return Ok(known),
                () = deletions.wait() => {}
            }
            match deletions.take(BATCH_EVENTS, BATCH_BYTES) {
                NextEvents::Events(events) => {
                    for event in events.iter().filter(|event| event.deleted) {
                        self.handle_deletion(event, &services).await?;
                    }
                }
                // Too many events to handle singly: compare everything again.
                NextEvents::Lost(_) | NextEvents::Ended => return Ok(Revisions::default()),
            }
        }
    }

    /// Restores a deleted IPAddress if its Service still uses the address.
    async fn handle_deletion(&self, event: &Event, services: &ResourceCache) -> Result<(), ApiError> {
        let Some(object) = event.object.shared_value().filter(|object| is_managed(object)) else {
            return Ok(());
        };
        let Some(service) = parent_service_key(&object).and_then(|key| services.get(&key)) else {
            return Ok(());
        };
        let Ok(address) = event.object.name().parse() else { return Ok(()) };

        let value = service.shared_value().unwrap_or_default();
        if Assigned::of(&value).addresses.contains(&address) {
            self.restore(address, &Holder { service }).await?;
        }
        Ok(())
    }

    /// Creates an IPAddress, unless it exists or its Service has changed.
    async fn restore(&self, address: IpAddr, holder: &Holder) -> Result<(), ApiError> {
        let key = addresses::key(address);
        let bytes = addresses::encode_ip_address(&self.allocator, address, &holder.value())?;
        let txn =
            txn_if_unchanged(&holder.service).when(key.as_str(), Compare::Absent).put(key.as_str(), bytes);
        if let storage::Committed::Done(_) = self.allocator.backend.commit(txn).await? {
            let note = format!("Cluster IP [{}]: {address} is not allocated; repairing", family(address));
            self.emit_event(&holder.value(), address, "ClusterIPNotAllocated", note).await;
        }
        Ok(())
    }

    /// Repairs an upstream API server's bitmaps, and returns whether there are any.
    async fn compare_bitmaps(&mut self, services: &ResourceCache) -> Result<bool, ApiError> {
        let allocator = &*self.allocator;
        let mut bitmaps = Bitmaps::read(&allocator.backend).await?;
        let before = std::mem::take(&mut self.unused_bits);
        let now = Instant::now();
        if bitmaps.0.is_empty() {
            return Ok(false);
        }

        allocator.cache.catch_up().await?;
        let services = allocator.cache.snapshot(services, &Selection::all(""), usize::MAX).await?.objects;
        let mut used = BTreeSet::new();
        let mut all_readable = true;
        for service in &services {
            match service.shared_value() {
                Some(service) => used.extend(Assigned::of(&service).slots()),
                None => all_readable = false,
            }
        }

        for bitmap in &mut bitmaps.0 {
            let used: BTreeSet<usize> = used.iter().filter_map(|slot| bitmap.offset(*slot)).collect_btree();
            for offset in &used {
                bitmap.set(*offset, true);
            }

            // Any bit may belong to an unreadable Service.
            if !all_readable {
                continue;
            }
            for offset in bitmap.offsets() {
                if bitmap.get(offset) && !used.contains(&offset) {
                    let bit = (bitmap.key.clone(), offset);
                    let since = before.get(&bit).copied().unwrap_or(now);
                    bitmap.set(offset, now - since < BIT_GRACE);
                    self.unused_bits.insert(bit, since);
                }
            }
        }

        // A conflict means that a Service is changing, and the next round compares again.
        if bitmaps.write(&allocator.backend).await? {
            self.unused_bits.retain(|_, since| now - *since < BIT_GRACE);
        }
        Ok(true)
    }

    /// Repairs leaked, missing and misattributed IPAddresses, and reports duplicate addresses. Returns whether an
    /// IPAddress without a Service was kept because an upstream API server may be about to store that.
    async fn compare_addresses(
        &self,
        ip_addresses: &ResourceCache,
        services: &ResourceCache,
        service_cidrs: &ResourceCache,
        beside_upstream: bool,
    ) -> Result<bool, ApiError> {
        let allocator = &*self.allocator;
        let everything = Selection::all("");
        // In this order: an address that is seen here was stored together with its Service, which is then seen, too.
        let ip_addresses = allocator.cache.snapshot(ip_addresses, &everything, usize::MAX).await?.objects;
        let services = allocator.cache.snapshot(services, &everything, usize::MAX).await?.objects;

        let service_cidrs = service_cidrs.list(&everything);
        let service_cidrs: Vec<_> = service_cidrs.iter().filter_map(|source| source.shared_value()).collect();
        let ranges: Vec<Range> = service_cidrs.iter().flat_map(|source| addresses::ranges(source)).collect();
        let ip_addresses: BTreeMap<IpAddr, Arc<CachedObject>> = ip_addresses
            .into_iter()
            .filter_map(|object| Some((object.name().parse().ok()?, object)))
            .collect_btree();
        let holders = services_by_value(&services, |held| held.addresses);

        let mut has_recent_orphan = false;
        for (address, object) in ip_addresses.iter().filter(|(address, _)| !holders.contains_key(address)) {
            let Some(value) = object.shared_value() else { continue };
            if !is_managed(&value) || has_unreadable_parent(&value, &services) {
                continue;
            }

            let age =
                meta::creation_timestamp(&value).map(|created| allocator.clock.now().duration_since(created));
            if beside_upstream && age.is_some_and(|age| age < ADDRESS_GRACE) {
                has_recent_orphan = true;
            } else {
                self.remove(&addresses::key(*address), object.revision).await?;
            }
        }

        for (address, sharing) in &holders {
            let owner_index = self.ensure_owner(*address, ip_addresses.get(address), sharing).await?;
            self.report_unrepairable(*address, sharing, owner_index, &ranges).await;
        }
        Ok(has_recent_orphan)
    }

    /// The index of the Service that an IPAddress names. If it names none of them, it is recreated for the first.
    async fn ensure_owner(
        &self,
        address: IpAddr,
        ip_address: Option<&Arc<CachedObject>>,
        sharing: &[Holder],
    ) -> Result<usize, ApiError> {
        if let Some(object) = ip_address {
            if let Some(value) = object.shared_value()
                && is_managed(&value)
                && let Some(parent) = parent_service_key(&value)
                && let Some(index) = sharing.iter().position(|holder| *holder.service.key == *parent)
            {
                return Ok(index);
            }
            self.remove(&addresses::key(address), object.revision).await?;
        }

        self.restore(address, &sharing[0]).await?;
        Ok(0)
    }

    /// Emits Events for problems that only the user can fix.
    async fn report_unrepairable(
        &self,
        address: IpAddr,
        sharing: &[Holder],
        owner_index: usize,
        ranges: &[Range],
    ) {
        let family = family(address);
        let outside = !ranges.iter().any(|range| is_allocatable(range, address));
        for (index, holder) in sharing.iter().enumerate() {
            if outside {
                let note = format!(
                    "Cluster IP [{family}]: {address} is not within any configured Service CIDR; please recreate service"
                );
                self.emit_event(&holder.value(), address, "ClusterIPOutOfRange", note).await;
            }
            if index != owner_index {
                let note = format!(
                    "Cluster IP [{family}]:{address} was assigned to multiple services; please recreate service"
                );
                self.emit_event(&holder.value(), address, "ClusterIPAlreadyAllocated", note).await;
            }
        }
    }

    async fn compare_ports(&self, services: &ResourceCache) -> Result<(), ApiError> {
        let allocator = &*self.allocator;
        let allocations = ports::list_allocations(allocator).await?;
        // The Services of all these allocations are then in the cache.
        allocator.cache.catch_up().await?;
        let services = allocator.cache.snapshot(services, &Selection::all(""), usize::MAX).await?.objects;

        let mut holders = services_by_value(&services, |held| held.ports);
        for allocation in allocations {
            let Some(port) = ports::port_of(&allocation) else { continue };
            let sharing = holders.remove(&port).unwrap_or_default();
            let is_right =
                sharing.iter().any(|holder| holder.service.key.as_bytes() == &allocation.value[..]);
            if !is_right && ports::remove_if_leaked(allocator, &allocation).await? && !sharing.is_empty() {
                holders.insert(port, sharing);
            }
        }

        // The ports that remain have no allocation.
        for (port, sharing) in holders {
            let key = ports::key(port);
            let service = &sharing[0].service;
            let txn = txn_if_unchanged(service)
                .when(key.as_str(), Compare::Absent)
                .put(key.as_str(), service.key.to_string());
            allocator.backend.commit(txn).await?;
        }
        Ok(())
    }

    async fn remove(&self, key: &str, revision: u64) -> Result<(), ApiError> {
        self.allocator.backend.commit(storage::delete_txn(key, revision)).await.map(drop)
    }

    /// Emits an Event for a Service. Its fixed name limits it to one per Event TTL.
    async fn emit_event(&self, service: &Value, address: IpAddr, reason: &str, note: String) {
        let namespace = meta::namespace(service);
        let name = meta::name(service);
        tracing::warn!(namespace, name, note, "inconsistent cluster IP allocation");

        let bits = match address {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits(),
        };
        let event = json!({
            "apiVersion": "events.k8s.io/v1", "kind": "Event",
            "metadata": {"name": format!("{name}.{bits:x}.{}", reason.to_lowercase()), "namespace": namespace},
            "eventTime": rfc3339_micro(self.allocator.clock.now()),
            "reportingController": REPORTER, "reportingInstance": REPORTER, "type": "Warning",
            "action": "ClusterIPAllocation", "reason": reason, "note": note,
            "regarding": {
                "apiVersion": "v1", "kind": "Service", "namespace": namespace, "name": name, "uid": meta::uid(service),
            },
        });

        let path = format!("/apis/events.k8s.io/v1/namespaces/{namespace}/events");
        match self.client.request::<Value>(json_request("POST", &path, &event)).await {
            Ok(_) => {}
            // The Event exists already.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => tracing::warn!(%error, "failed to create an Event for a Service"),
        }
    }
}

/// Whether an IPAddress's Service exists but cannot be read. Such a Service keeps its addresses.
fn has_unreadable_parent(ip_address: &Value, services: &[Arc<CachedObject>]) -> bool {
    let Some(key) = parent_service_key(ip_address) else { return false };
    let found = services.binary_search_by(|service| service.key.as_bytes().cmp(key.as_bytes()));
    found.is_ok_and(|index| services[index].shared_value().is_none())
}

/// The Services that use each value; `of` selects addresses or ports.
fn services_by_value<T: Ord>(
    services: &[Arc<CachedObject>],
    of: fn(Assigned) -> BTreeSet<T>,
) -> BTreeMap<T, Vec<Holder>> {
    let mut holders: BTreeMap<T, Vec<Holder>> = BTreeMap::new();
    for service in services {
        let value = service.shared_value().unwrap_or_default();
        for assigned in of(Assigned::of(&value)) {
            holders.entry(assigned).or_default().push(Holder { service: service.clone() });
        }
    }
    holders
}

fn txn_if_unchanged(service: &CachedObject) -> Txn {
    let prefix = prefix_of("", "services");
    Txn::new().when(format!("{prefix}{}", service.key), Compare::ModRevision(service.revision))
}
