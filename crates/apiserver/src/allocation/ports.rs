//! Node port allocation: one key per port, whose value names the Service.

use std::collections::BTreeSet;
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

/// The node ports that are allocated.
async fn taken(allocator: &ServiceAllocator, bitmaps: &Bitmaps) -> Result<BTreeSet<u16>, ApiError> {
    let in_bitmap = |port: u16| bitmaps.get(Slot::Port(port));
    let mut taken = BTreeSet::new();
    if !bitmaps.0.is_empty() {
        taken.extend(allocator.node_ports.clone().filter(|port| in_bitmap(*port) == Some(true)));
    }
    for claim in claims(allocator).await? {
        let Some(port) = number(&claim) else { continue };
        // A stock server that deletes a Service clears only its bitmap.
        if in_bitmap(port) != Some(false) || !remove_if_leaked(allocator, &claim).await? {
            taken.insert(port);
        }
    }
    Ok(taken)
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
    let (mut mine, mut taken) = (held.clone(), taken(allocator, bitmaps).await?);
    for (index, port) in ports.iter().enumerate() {
        let Some(wanted) = port.get("nodePort").and_then(Value::as_u64).filter(|port| *port != 0) else {
            continue;
        };
        if let Err(why) = claim(allocator, &taken, wanted, &mut mine) {
            let spec = Path::new("spec");
            return Err(refused(service, &spec.child("ports").index(index).child("nodePort"), wanted, why));
        }
    }
    if health != 0
        && let Err(why) = claim(allocator, &taken, health, &mut mine)
    {
        let why = format!("failed to allocate requested HealthCheck NodePort {health}: {why}");
        return Err(ApiError::internal(why));
    }
    taken.extend(&mine);
    if missing {
        fill(allocator, service, &mut taken)?;
    }
    if checked && health == 0 {
        let port = free(allocator, &taken);
        let full = || ApiError::internal("failed to allocate a HealthCheck NodePort 0: range is full");
        service["spec"]["healthCheckNodePort"] = port.ok_or_else(full)?.into();
    }
    Ok(())
}

fn node_port(port: &Value) -> u64 {
    port.get("nodePort").and_then(Value::as_u64).unwrap_or(0)
}

/// Allocates the missing node ports. As upstream, one port number with several protocols shares a node port.
fn fill(
    allocator: &ServiceAllocator,
    service: &mut Value,
    taken: &mut BTreeSet<u16>,
) -> Result<(), ApiError> {
    let mut given: Vec<(u64, String, u16)> = Vec::new();
    let ports = service.pointer_mut("/spec/ports").and_then(Value::as_array_mut).into_iter().flatten();
    for port in ports.filter(|port| node_port(port) == 0) {
        let number = port.get("port").and_then(Value::as_u64).unwrap_or(0);
        let protocol = port.get("protocol").and_then(Value::as_str).unwrap_or("TCP").to_owned();
        let shared = given.iter().find(|(other, with, _)| *other == number && *with != protocol);
        let chosen = shared.map(|(_, _, node)| *node).or_else(|| free(allocator, taken));
        let chosen =
            chosen.ok_or_else(|| ApiError::internal("failed to allocate a nodePort: range is full"))?;
        taken.insert(chosen);
        given.push((number, protocol, chosen));
        port["nodePort"] = chosen.into();
    }
    Ok(())
}

/// Adds a requested port to `mine`, or returns why it is unavailable.
fn claim(
    allocator: &ServiceAllocator,
    taken: &BTreeSet<u16>,
    port: u64,
    mine: &mut BTreeSet<u16>,
) -> Result<(), String> {
    let range = &allocator.node_ports;
    let Some(port) = u16::try_from(port).ok().filter(|port| range.contains(port) || mine.contains(port))
    else {
        return Err(format!(
            "provided port is not in the valid range. The range of valid ports is {}-{}",
            range.start(),
            range.end()
        ));
    };
    if !mine.contains(&port) && taken.contains(&port) {
        return Err("provided port is already allocated".to_owned());
    }
    mine.insert(port);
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
