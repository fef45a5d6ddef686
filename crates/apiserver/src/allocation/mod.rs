//! Allocates the cluster IPs and node ports of a Service in the transaction that stores it.
//!
//! Each is a key that must not exist yet, so concurrent requests or servers never allocate the same one, and a crash
//! cannot separate a Service from its allocations. The key of an address is that of its IPAddress object, which users
//! may also create to reserve one. There is no in-memory bitmap.

mod addresses;
mod allocator;
mod default_range;
mod ports;
mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use bytes::Bytes;
use serde_json::Value;
use store::{Compare, Txn};

use self::addresses::Addresses;
pub use self::allocator::ServiceAllocator;
pub use self::default_range::{declare_ready, range};
pub use self::repair::run as run_repair;
use crate::call::{AdmissionAttributes, ResourceCall};
use crate::storage_keys;

/// The allocations and releases that are committed together with a write.
#[derive(Debug, Default)]
pub struct Allocations {
    /// Keys that must not exist, with their new values.
    claim: Vec<(String, Bytes)>,
    release: Vec<String>,
    /// Keys that must still be at these revisions.
    unchanged: BTreeMap<String, u64>,
}

impl Allocations {
    /// Adds the allocations to a transaction.
    pub fn join(self, mut txn: Txn) -> Txn {
        for (key, revision) in self.unchanged {
            txn = txn.when(key, Compare::ModRevision(revision));
        }
        for (key, value) in self.claim {
            let key: Arc<str> = key.into();
            txn = txn.when(key.clone(), Compare::Absent).put(key, value);
        }
        self.release.into_iter().fold(txn, |txn, key| txn.delete(key))
    }
}

/// The addresses and node ports of a Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Assigned {
    addresses: BTreeSet<IpAddr>,
    ports: BTreeSet<u16>,
}

impl Assigned {
    fn of(service: &Value) -> Assigned {
        let addresses = service.pointer("/spec/clusterIPs").and_then(Value::as_array).into_iter().flatten();
        let addresses = addresses.chain(service.pointer("/spec/clusterIP")).filter_map(Value::as_str);
        let ports = service.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten();
        let ports =
            ports.filter_map(|port| port.get("nodePort")).chain(service.pointer("/spec/healthCheckNodePort"));
        Assigned {
            // This skips `None`, the cluster IP of a headless Service.
            addresses: addresses.filter_map(|address| address.parse().ok()).collect(),
            ports: ports
                .filter_map(Value::as_u64)
                .filter_map(|port| u16::try_from(port).ok())
                .filter(|port| *port != 0)
                .collect(),
        }
    }
}

pub fn holds(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "services"
}

/// Sets a Service's address families before validation. Other kinds pass through.
pub fn settle(
    allocator: &ServiceAllocator,
    call: &ResourceCall,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<(), ApiError> {
    if !holds(&call.stored) || !call.info.subresource.is_empty() {
        return Ok(());
    }
    let configured: Vec<&str> = allocator.ranges().map(|range| range.family()).collect();
    let mut errors = Errors::new();
    api_catalog::settle_families(new, old, &configured, &mut errors);
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("", "Service", meta::name(new), errors))
}

/// Fills in the addresses and ports of `new`, and returns what the write allocates and releases. Other kinds and status
/// updates pass through.
pub async fn plan(
    allocator: &ServiceAllocator,
    call: &ResourceCall,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Allocations, ApiError> {
    let mut claims = Allocations::default();
    let before = old.map(Assigned::of).unwrap_or_default();
    let nothing = match &new {
        Some(_) => !call.info.subresource.is_empty(),
        None => before == Assigned::default(),
    };
    if !holds(&call.stored) || nothing {
        return Ok(claims);
    }
    let addresses = Addresses::now(allocator).await?;
    let Some(service) = new else {
        release(&before, &Assigned::default(), old.unwrap_or(&Value::Null), &addresses, &mut claims);
        return Ok(claims);
    };
    if service.pointer("/spec/type").and_then(Value::as_str) != Some("ExternalName") {
        addresses.allocate(&before.addresses, service, &mut claims.unchanged)?;
        ports::allocate(allocator, &before.ports, service).await?;
    }
    let after = Assigned::of(service);
    for address in after.addresses.difference(&before.addresses) {
        claims.claim.push((addresses::key(*address), addresses::object(allocator, *address, service)?));
    }
    for port in after.ports.difference(&before.ports) {
        claims.claim.push((ports::key(*port), owner(service).into()));
    }
    release(&before, &after, service, &addresses, &mut claims);
    Ok(claims)
}

/// Releases what a Service no longer uses. An IPAddress with another parent is left alone.
fn release(
    before: &Assigned,
    after: &Assigned,
    service: &Value,
    addresses: &Addresses,
    claims: &mut Allocations,
) {
    let owner = owner(service);
    for address in before.addresses.difference(&after.addresses) {
        if let Some(revision) = addresses.object_of(*address, &owner) {
            claims.unchanged.insert(addresses::key(*address), revision);
            claims.release.push(addresses::key(*address));
        }
    }
    claims.release.extend(before.ports.difference(&after.ports).map(|port| ports::key(*port)));
}

/// The name of a Service in its allocations.
fn owner(service: &Value) -> String {
    storage_keys::key(meta::namespace(service), meta::name(service))
}

/// The error for an invalid object. Upstream allocates before it validates, so an address or node port that a Service
/// cannot get is reported in place of `invalid`. Its dry runs do not check the range of node ports.
pub async fn first_error(
    allocator: &ServiceAllocator,
    request: &AdmissionAttributes<'_>,
    mut service: Value,
    invalid: ApiError,
) -> ApiError {
    if !holds(&request.call.stored) || !request.call.info.subresource.is_empty() {
        return invalid;
    }
    let kind = crate::references::text(&service, "/spec/type").to_owned();
    let before = request.old.map(Assigned::of).unwrap_or_default();
    let allocating = async {
        if before.addresses.is_empty() && kind != "ExternalName" {
            Addresses::now(allocator).await?.allocate(
                &before.addresses,
                &mut service,
                &mut BTreeMap::new(),
            )?;
        }
        if !request.dry_run && matches!(kind.as_str(), "NodePort" | "LoadBalancer") {
            ports::allocate(allocator, &before.ports, &mut service).await?;
        }
        Ok::<(), ApiError>(())
    };
    Box::pin(allocating).await.err().filter(|error| error.code() == invalid.code()).unwrap_or(invalid)
}
