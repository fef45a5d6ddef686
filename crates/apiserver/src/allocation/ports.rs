//! Node port allocation: one key per port, whose value names the Service.

use std::collections::BTreeSet;
use std::sync::Arc;

use api_machinery::field::Path;
use api_machinery::status::ApiError;
use serde_json::Value;
use store::{Item, ListOptions};

use super::allocator::{ServiceAllocator, pick_upper, refused};
use crate::references::text;
use crate::storage::store_error;

const PREFIX: &str = "/skiff/allocations/node-ports/";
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

/// Allocates a Service's missing node ports and checks the requested ones; `held` are those it already has.
pub(super) async fn allocate(
    allocator: &ServiceAllocator,
    held: &BTreeSet<u16>,
    service: &mut Value,
) -> Result<(), ApiError> {
    let kind = text(service, "/spec/type").to_owned();
    let flag = service.pointer("/spec/allocateLoadBalancerNodePorts").and_then(Value::as_bool);
    let gives = kind == "NodePort" || (kind == "LoadBalancer" && flag != Some(false));
    let checked = kind == "LoadBalancer" && text(service, "/spec/externalTrafficPolicy") == "Local";
    let mut mine = held.clone();
    let ports = service.pointer("/spec/ports").and_then(Value::as_array).cloned().unwrap_or_default();
    for (index, port) in ports.iter().enumerate() {
        let Some(wanted) = port.get("nodePort").and_then(Value::as_u64).filter(|port| *port != 0) else {
            continue;
        };
        if let Err(why) = claim(allocator, wanted, &mut mine).await? {
            let spec = Path::new("spec");
            return Err(refused(service, &spec.child("ports").index(index).child("nodePort"), wanted, why));
        }
    }
    let health = service.pointer("/spec/healthCheckNodePort").and_then(Value::as_u64).unwrap_or(0);
    if health != 0
        && let Err(why) = claim(allocator, health, &mut mine).await?
    {
        let why = format!("failed to allocate requested HealthCheck NodePort {health}: {why}");
        return Err(ApiError::internal(why));
    }
    let missing = gives && ports.iter().any(|port| node_port(port) == 0);
    if !missing && (!checked || health != 0) {
        return Ok(());
    }
    let mut taken: BTreeSet<u16> = claims(allocator).await?.iter().filter_map(number).collect();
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
async fn claim(
    allocator: &ServiceAllocator,
    port: u64,
    mine: &mut BTreeSet<u16>,
) -> Result<Result<(), String>, ApiError> {
    let range = &allocator.node_ports;
    let Some(port) = u16::try_from(port).ok().filter(|port| range.contains(port) || mine.contains(port))
    else {
        return Ok(Err(format!(
            "provided port is not in the valid range. The range of valid ports is {}-{}",
            range.start(),
            range.end()
        )));
    };
    if !mine.contains(&port) && allocator.backend.store.get(&key(port)).await.map_err(store_error)?.is_some()
    {
        return Ok(Err("provided port is already allocated".to_owned()));
    }
    mine.insert(port);
    Ok(Ok(()))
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
