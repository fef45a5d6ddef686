//! Node port allocation: one key per port, whose value names the Service.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api_machinery::field::Path;
use api_machinery::status::ApiError;
use serde_json::Value;
use store::{Compare, Item, ListOptions};

use super::addresses::cache;
use super::allocator::{Assigned, ServiceAllocator, pick_upper, refused};
use super::bitmaps::{Bitmaps, Slot};
use crate::references::text;
use crate::storage::{self, Committed, store_error};
use crate::storage_keys::prefix_of;

const PREFIX: &str = "/skiff/allocations/node-ports/";
/// Written with each removal of a leaked allocation.
pub(super) const REPAIR_KEY: &str = "/skiff/allocations/node-port-repair";
/// Allocations that are read from the store at a time.
const PAGE_SIZE: usize = 1000;
/// Ports that one write looks up before it lists all allocations.
const MAX_LOOKUPS: usize = 32;

pub(super) fn key(port: u16) -> String {
    format!("{PREFIX}{port}")
}

pub(super) fn number(claim: &Item) -> Option<u16> {
    claim.key.strip_prefix(PREFIX)?.parse().ok()
}

pub(super) async fn claims(allocator: &ServiceAllocator) -> Result<Vec<Item>, ApiError> {
    let mut claims: Vec<Item> = Vec::new();
    loop {
        let after: Option<Arc<str>> = claims.last().map(|claim| claim.key.clone());
        let options = ListOptions { at: None, limit: PAGE_SIZE, after: after.as_deref() };
        let page = allocator.backend.store.list(PREFIX, options).await.map_err(store_error)?;
        claims.extend(page.items);
        if !page.more {
            return Ok(claims);
        }
    }
}

/// Removes an allocation, unless the Service that it names uses the port or is unreadable. Returns whether it did.
pub(super) async fn remove_if_leaked(allocator: &ServiceAllocator, claim: &Item) -> Result<bool, ApiError> {
    let owner = String::from_utf8_lossy(&claim.value);
    let service = cache(&allocator.cache, "", "services")?.get(&owner);
    let uses =
        |service: &Value| number(claim).is_some_and(|port| Assigned::of(service).ports.contains(&port));
    if service.as_ref().is_some_and(|service| service.content().is_none_or(|service| uses(&service))) {
        return Ok(false);
    }
    let unchanged = service.map_or(Compare::Absent, |service| Compare::ModRevision(service.revision));
    let txn = storage::removal(&claim.key, claim.mod_revision)
        .when(format!("{}{owner}", prefix_of("", "services")), unchanged)
        .put(REPAIR_KEY, "");
    Ok(allocator.backend.commit(txn).await? != Committed::Conflict)
}

/// The node ports that are allocated. They are looked up one by one, and listed only if that takes many reads.
struct TakenPorts<'a> {
    allocator: &'a ServiceAllocator,
    bitmaps: &'a Bitmaps,
    known: BTreeSet<u16>,
    /// Above [`MAX_LOOKUPS`], all are known.
    lookups: usize,
}

impl TakenPorts<'_> {
    async fn contains(&mut self, port: u16) -> Result<bool, ApiError> {
        if self.lookups <= MAX_LOOKUPS && !self.known.contains(&port) {
            self.lookups += 1;
            let allocator = self.allocator;
            let (ports, claims) = match self.lookups > MAX_LOOKUPS {
                true => (allocator.node_ports.clone(), claims(allocator).await?),
                false => {
                    let claim = allocator.backend.store.get(&key(port)).await.map_err(store_error)?;
                    (port..=port, Vec::from_iter(claim))
                }
            };
            let in_bitmap = |port: u16| self.bitmaps.get(Slot::Port(port));
            self.known.extend(ports.filter(|port| in_bitmap(*port) == Some(true)));
            for claim in claims {
                let Some(port) = number(&claim) else { continue };
                // A stock server that deletes a Service clears only its bitmap.
                if in_bitmap(port) != Some(false) || !remove_if_leaked(allocator, &claim).await? {
                    self.known.insert(port);
                }
            }
        }
        Ok(self.known.contains(&port))
    }

    /// Takes a free port.
    async fn take_free(&mut self) -> Result<Option<u16>, ApiError> {
        while let Some(port) = free(self.allocator, &self.known) {
            if !self.contains(port).await? {
                self.known.insert(port);
                return Ok(Some(port));
            }
        }
        Ok(None)
    }

    /// Adds a requested port to `mine`, or returns why it is unavailable.
    async fn claim(&mut self, port: u64, mine: &mut BTreeSet<u16>) -> Result<Option<String>, ApiError> {
        let range = &self.allocator.node_ports;
        let Some(port) = u16::try_from(port).ok().filter(|port| range.contains(port) || mine.contains(port))
        else {
            return Ok(Some(format!(
                "provided port is not in the valid range. The range of valid ports is {}-{}",
                range.start(),
                range.end()
            )));
        };
        if !mine.contains(&port) && self.contains(port).await? {
            return Ok(Some("provided port is already allocated".to_owned()));
        }
        mine.insert(port);
        Ok(None)
    }
}

/// Allocates a Service's missing node ports and checks the requested ones; `held` are those it already has.
pub(super) async fn allocate(
    allocator: &ServiceAllocator,
    bitmaps: &Bitmaps,
    held: &BTreeSet<u16>,
    service: &mut Value,
) -> Result<(), ApiError> {
    let kind = text(service, "/spec/type").to_owned();
    let flag = service.pointer("/spec/allocateLoadBalancerNodePorts").and_then(Value::as_bool);
    let gives = kind == "NodePort" || (kind == "LoadBalancer" && flag != Some(false));
    let checked = kind == "LoadBalancer" && text(service, "/spec/externalTrafficPolicy") == "Local";
    let ports = service.pointer("/spec/ports").and_then(Value::as_array).cloned().unwrap_or_default();
    let health = service.pointer("/spec/healthCheckNodePort").and_then(Value::as_u64).unwrap_or(0);
    let missing = gives && ports.iter().any(|port| node_port(port) == 0);
    let is_held = |port: u64| port == 0 || u16::try_from(port).is_ok_and(|port| held.contains(&port));
    if !missing && (!checked || health != 0) && ports.iter().map(node_port).chain([health]).all(is_held) {
        return Ok(());
    }
    let (mut mine, mut taken) =
        (held.clone(), TakenPorts { allocator, bitmaps, known: BTreeSet::new(), lookups: 0 });
    for (index, port) in ports.iter().enumerate() {
        let Some(wanted) = port.get("nodePort").and_then(Value::as_u64).filter(|port| *port != 0) else {
            continue;
        };
        if let Some(why) = taken.claim(wanted, &mut mine).await? {
            let spec = Path::new("spec");
            return Err(refused(service, &spec.child("ports").index(index).child("nodePort"), wanted, why));
        }
    }
    if health != 0
        && let Some(why) = taken.claim(health, &mut mine).await?
    {
        let why = format!("failed to allocate requested HealthCheck NodePort {health}: {why}");
        return Err(ApiError::internal(why));
    }
    taken.known.extend(&mine);
    if missing {
        fill(service, &mut taken).await?;
    }
    if checked && health == 0 {
        let port = taken.take_free().await?;
        let full = || ApiError::internal("failed to allocate a HealthCheck NodePort 0: range is full");
        service["spec"]["healthCheckNodePort"] = port.ok_or_else(full)?.into();
    }
    Ok(())
}

fn node_port(port: &Value) -> u64 {
    port.get("nodePort").and_then(Value::as_u64).unwrap_or(0)
}

/// Allocates the missing node ports. As upstream, one port number with several protocols shares a node port.
async fn fill(service: &mut Value, taken: &mut TakenPorts<'_>) -> Result<(), ApiError> {
    let mut given: BTreeMap<u64, Vec<(String, u16)>> = BTreeMap::new();
    let Some(ports) = service.pointer_mut("/spec/ports").and_then(Value::as_array_mut) else { return Ok(()) };
    for port in ports {
        if node_port(port) != 0 {
            continue;
        }
        let given = given.entry(port.get("port").and_then(Value::as_u64).unwrap_or(0)).or_default();
        let protocol = port.get("protocol").and_then(Value::as_str).unwrap_or("TCP").to_owned();
        let shared = given.iter().find(|(with, _)| *with != protocol).map(|(_, node)| *node);
        let chosen = if shared.is_some() { shared } else { taken.take_free().await? };
        let chosen =
            chosen.ok_or_else(|| ApiError::internal("failed to allocate a nodePort: range is full"))?;
        given.push((protocol, chosen));
        port["nodePort"] = chosen.into();
    }
    Ok(())
}

/// A free port. The lower band, which is for static assignment, is used last.
fn free(allocator: &ServiceAllocator, taken: &BTreeSet<u16>) -> Option<u16> {
    let range = &allocator.node_ports;
    let (first, size) = (u128::from(*range.start()), range.len() as u128);
    let reserved = if size <= 16 { 0 } else { (size / 32).clamp(16, 128) };
    pick_upper(&allocator.entropy, first..first + size, reserved, |port| {
        u16::try_from(port).ok().filter(|port| !taken.contains(port))
    })
}
