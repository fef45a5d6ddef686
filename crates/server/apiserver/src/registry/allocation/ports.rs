//! Node port allocation: one key per port, whose value names the Service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::field::Path;
use api_machinery::status::ApiError;
use api_machinery::value_ext::ValueExt;
use serde_json::Value;
use small_code::CollectBTree;
use store::{Compare, Item, ListOptions};

use super::addresses::required_cache;
use super::allocator::{Assigned, ServiceAllocator, ServiceWrite, allocation_error, pick_upper};
use super::bitmaps::{Bitmaps, Slot};
use crate::storage::keys::prefix_of;
use crate::storage::{self, Committed, store_error};

const PREFIX: &str = "/skiff/allocations/node-ports/";
/// Written with each removal of a leaked allocation.
pub(super) const REPAIR_KEY: &str = "/skiff/allocations/node-port-repair";
/// Allocations that are read from the store at a time.
const PAGE_SIZE: usize = 1000;
/// Ports that one write looks up before it lists all allocations.
const MAX_LOOKUPS: usize = 32;
/// What a dry run returns for the first port that it would allocate.
const DRY_RUN_PORT: i64 = 32_769;

pub(super) fn key(port: u16) -> String {
    format!("{PREFIX}{port}")
}

pub(super) fn port_of(allocation: &Item) -> Option<u16> {
    allocation.key.strip_prefix(PREFIX)?.parse().ok()
}

pub(super) async fn list_allocations(allocator: &ServiceAllocator) -> Result<Vec<Item>, ApiError> {
    let mut allocations: Vec<Item> = Vec::new();
    loop {
        let after: Option<Arc<str>> = allocations.last().map(|allocation| allocation.key.clone());
        let options = ListOptions { at: None, limit: PAGE_SIZE, after: after.as_deref() };
        let page = allocator.backend.store.list(PREFIX, options).await.map_err(store_error)?;
        allocations.extend(page.items);
        if !page.more {
            return Ok(allocations);
        }
    }
}

/// Removes an allocation, unless the Service that it names uses the port or is unreadable. Returns whether it did.
pub(super) async fn remove_if_leaked(
    allocator: &ServiceAllocator,
    allocation: &Item,
) -> Result<bool, ApiError> {
    let owner = String::from_utf8_lossy(&allocation.value);
    let service = required_cache(&allocator.cache, "", "services")?.get(&owner);
    if let Some(service) = &service {
        let Some(service) = service.shared_value() else { return Ok(false) };
        if port_of(allocation).is_some_and(|port| Assigned::of(&service).ports.contains(&port)) {
            return Ok(false);
        }
    }

    let unchanged = service.map_or(Compare::Absent, |service| Compare::ModRevision(service.revision));
    let txn = storage::delete_txn(&allocation.key, allocation.mod_revision)
        .when(format!("{}{owner}", prefix_of("", "services")), unchanged)
        .put(REPAIR_KEY, "");
    Ok(allocator.backend.commit(txn).await? != Committed::Conflict)
}

/// Why a requested node port cannot be allocated.
#[derive(Debug, thiserror::Error)]
enum PortError {
    #[error("provided port is not in the valid range. The range of valid ports is {first}-{last}")]
    NotInRange { first: u16, last: u16 },
    #[error("provided port is already allocated")]
    Allocated,
}

/// The node ports of one write. Those of other Services are looked up one by one, and listed only if that takes many reads.
struct PortAllocation<'a> {
    allocator: &'a ServiceAllocator,
    bitmaps: &'a Bitmaps,
    dry_run: bool,
    /// The ports that were found to be taken.
    taken: BTreeSet<u16>,
    /// Above [`MAX_LOOKUPS`], all are known.
    lookups: usize,
    /// The ports that the Service has, requests or was given. They are not picked at random.
    own: BTreeSet<u16>,
    /// The ports that this write has allocated so far.
    allocated: BTreeSet<i64>,
}

impl PortAllocation<'_> {
    async fn is_taken(&mut self, port: u16) -> Result<bool, ApiError> {
        if self.lookups <= MAX_LOOKUPS && !self.taken.contains(&port) {
            self.look_up(port).await?;
        }
        Ok(self.taken.contains(&port))
    }

    /// Updates `taken` from the store: for this port or, after too many lookups, for all.
    async fn look_up(&mut self, port: u16) -> Result<(), ApiError> {
        self.lookups += 1;
        let allocator = self.allocator;
        let (ports, allocations) = if self.lookups > MAX_LOOKUPS {
            (allocator.node_ports.clone(), list_allocations(allocator).await?)
        } else {
            let allocation = allocator.backend.store.get(&key(port)).await.map_err(store_error)?;
            (port..=port, Vec::from_iter(allocation))
        };

        let in_bitmap = |port: u16| self.bitmaps.get(Slot::Port(port));
        self.taken.extend(ports.filter(|port| in_bitmap(*port) == Some(true)));
        for allocation in allocations {
            let Some(port) = port_of(&allocation) else { continue };
            // An upstream server that deletes a Service clears only its bitmap.
            if in_bitmap(port) != Some(false) || !remove_if_leaked(allocator, &allocation).await? {
                self.taken.insert(port);
            }
        }
        Ok(())
    }

    /// Takes a free port. As upstream, a dry run returns a placeholder: the number after the highest one so far.
    async fn take_free(&mut self) -> Result<Option<i64>, ApiError> {
        if self.dry_run {
            let port = self.allocated.last().map_or(DRY_RUN_PORT, |last| (*last).max(0) + 1);
            self.allocated.insert(port);
            return Ok(Some(port));
        }

        while let Some(port) = self.pick() {
            if !self.is_taken(port).await? {
                self.own.insert(port);
                self.allocated.insert(port.into());
                return Ok(Some(port.into()));
            }
        }
        Ok(None)
    }

    /// A port that is not known to be taken. The lower band, which is for static assignment, is used last.
    fn pick(&self) -> Option<u16> {
        let range = &self.allocator.node_ports;
        let first = u128::from(*range.start());
        let size = range.len() as u128;
        let reserved = if size <= 16 { 0 } else { (size / 32).clamp(16, 128) };

        pick_upper(&self.allocator.entropy, first..first + size, reserved, |port| {
            // A range may begin at 0, which in a Service means that there is no node port.
            u16::try_from(port)
                .ok()
                .filter(|port| *port != 0 && !self.taken.contains(port) && !self.own.contains(port))
        })
    }

    /// Allocates a requested port, or returns why it is unavailable. As upstream, a dry run does not check the range.
    async fn take_requested(&mut self, port: i64) -> Result<Option<PortError>, ApiError> {
        let range = self.allocator.node_ports.clone();
        let in_range = u16::try_from(port).ok().filter(|port| range.contains(port));
        let is_taken = match in_range {
            Some(port) => self.is_taken(port).await?,
            None if self.dry_run => false,
            None => return Ok(Some(PortError::NotInRange { first: *range.start(), last: *range.end() })),
        };
        if is_taken || self.allocated.contains(&port) {
            return Ok(Some(PortError::Allocated));
        }

        self.allocated.insert(port);
        Ok(None)
    }

    /// Allocates the node ports of `spec.ports`; the missing ones only if `fills_missing`.
    ///
    /// As upstream, a create shares a node port between the entries with one port number, and between no others. An update
    /// shares what the request shares.
    async fn allocate_service_ports(
        &mut self,
        write: &ServiceWrite,
        service: &mut Value,
        fills_missing: bool,
    ) -> Result<(), ApiError> {
        let ports = ports_and_node_ports(service);
        // The first request for each port number.
        let requested: BTreeMap<i64, i64> =
            ports.iter().rev().copied().filter(|(_, node_port)| *node_port != 0).collect_btree();

        let mut shared: BTreeMap<i64, i64> = BTreeMap::new();
        for (index, (number, sent)) in ports.into_iter().enumerate() {
            if sent == 0 && !fills_missing {
                continue;
            }

            let first = shared.get(&number).copied();
            let mut port = if sent == 0 && !write.is_update {
                first.or(requested.get(&number).copied()).unwrap_or(0)
            } else {
                sent
            };
            let is_allocated = if write.is_update {
                write.has_port(port) || self.allocated.contains(&port)
            } else {
                first == Some(port)
            };

            if port == 0 {
                let full = || ApiError::internal("failed to allocate a nodePort: range is full");
                port = self.take_free().await?.ok_or_else(full)?;
            } else if !is_allocated && let Some(why) = self.take_requested(port).await? {
                let spec = Path::new("spec");
                let ports = spec.child("ports");
                let entry = ports.index(index);
                return Err(allocation_error(service, &entry.child("nodePort"), port, why.to_string()));
            }

            shared.entry(number).or_insert(port);
            service["spec"]["ports"][index]["nodePort"] = port.into();
        }
        Ok(())
    }
}

/// The port number and the node port of each entry of `spec.ports`; 0 where there is none.
fn ports_and_node_ports(service: &Value) -> Vec<(i64, i64)> {
    let number = |port: &Value, field: &str| port[field].as_i64().unwrap_or(0);
    let ports = service.array_at("/spec/ports").iter();
    ports.map(|port| (number(port, "port"), number(port, "nodePort"))).collect()
}

/// Allocates a Service's missing node ports and checks the requested ones.
pub(super) async fn allocate(
    allocator: &ServiceAllocator,
    bitmaps: &Bitmaps,
    write: &ServiceWrite,
    service: &mut Value,
) -> Result<(), ApiError> {
    let kind = service.str_at("/spec/type").to_owned();
    let allocates_node_ports =
        service.pointer("/spec/allocateLoadBalancerNodePorts").and_then(Value::as_bool);
    let fills_missing = kind == "NodePort" || (kind == "LoadBalancer" && allocates_node_ports != Some(false));
    let needs_health_check =
        kind == "LoadBalancer" && service.str_at("/spec/externalTrafficPolicy") == "Local";
    let health_port = service.pointer("/spec/healthCheckNodePort").and_then(Value::as_i64).unwrap_or(0);

    let mut own = Assigned::of(service).ports;
    own.extend(&write.before.ports);
    let mut allocation = PortAllocation {
        allocator,
        bitmaps,
        dry_run: write.dry_run,
        taken: BTreeSet::new(),
        lookups: 0,
        own,
        allocated: BTreeSet::new(),
    };
    allocation.allocate_service_ports(write, service, fills_missing).await?;

    if health_port == 0 && needs_health_check {
        let full = || ApiError::internal("failed to allocate a HealthCheck NodePort 0: range is full");
        let port = allocation.take_free().await?.ok_or_else(full)?;
        service["spec"]["healthCheckNodePort"] = port.into();
    } else if health_port != 0
        && !write.has_port(health_port)
        && let Some(why) = allocation.take_requested(health_port).await?
    {
        let why = format!("failed to allocate requested HealthCheck NodePort {health_port}: {why}");
        return Err(ApiError::internal(why));
    }
    Ok(())
}
