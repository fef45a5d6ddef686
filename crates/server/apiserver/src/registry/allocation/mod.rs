//! Allocates the cluster IPs and node ports of a Service in the transaction that stores it.
//!
//! Each is a key that must not exist yet, so concurrent requests or servers never allocate the same one, and a crash
//! cannot separate a Service from its allocations. The key of an address is that of its IPAddress object, which users
//! may also create to reserve one. There is no in-memory bitmap. `reservation` has the exceptions.

mod addresses;
mod allocator;
mod bitmaps;
mod default_range;
mod ports;
mod repair;
mod reservation;

use std::collections::BTreeMap;
use std::sync::Arc;

use api_machinery::field::Errors;
use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::status::{ApiError, Reason};
use api_machinery::value_ext::ValueExt;
use bytes::Bytes;
use serde_json::Value;
use store::{Compare, Txn};

use self::addresses::Addresses;
pub use self::allocator::ServiceAllocator;
use self::allocator::{Assigned, ServiceWrite};
pub use self::default_range::{declare_ready, default_service_cidr};
pub use self::repair::run as run_repair;
use self::reservation::{MAX_INLINE_PORTS, Reservation};
use crate::call::{AdmissionAttributes, ResourceCall};
use crate::storage::Committed;
use crate::storage::keys;

/// The allocations and releases that are committed together with a write.
#[derive(Debug, Default)]
pub struct Allocations {
    /// Keys that must not exist, with their new values.
    allocate: Vec<(String, Bytes)>,
    release: Vec<String>,
    /// Keys that must still be at these revisions.
    unchanged: BTreeMap<String, u64>,
    reservation: Option<Box<Reservation>>,
}

impl Allocations {
    /// Commits an object's transaction through `commit`, together with the allocations.
    pub async fn commit<F: Future<Output = Result<Committed, ApiError>>>(
        mut self,
        allocator: &ServiceAllocator,
        txn: Txn,
        commit: impl FnOnce(Txn) -> F,
    ) -> Result<Committed, ApiError> {
        let Some(mut reservation) = self.reservation.take() else {
            return commit(self.add_to_txn(txn)).await;
        };

        let reserved = Box::pin(reservation.reserve(allocator, self.add_to_txn(txn))).await;
        let (result, is_certain) = match reserved {
            Ok(Some(txn)) => {
                let result = commit(txn).await;
                // After an internal error the Service may be stored, and must keep what it has.
                let is_certain = !result.as_ref().is_err_and(|error| error.code() == 500);
                (result, is_certain)
            }
            Ok(None) => (Ok(Committed::Conflict), true),
            Err(error) => (Err(error), true),
        };

        if is_certain {
            Box::pin(reservation.finish(allocator, *result.as_ref().unwrap_or(&Committed::Conflict))).await;
        }
        result
    }

    fn add_to_txn(self, mut txn: Txn) -> Txn {
        for (key, revision) in self.unchanged {
            txn = txn.when(key, Compare::ModRevision(revision));
        }
        for (key, value) in self.allocate {
            let key: Arc<str> = key.into();
            txn = txn.when(key.clone(), Compare::Absent).put(key, value);
        }
        for key in self.release {
            txn = txn.delete(key);
        }
        txn
    }
}

pub fn applies_to(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "services"
}

/// Sets a Service's address families before validation. Other kinds pass through.
pub fn set_ip_families(
    allocator: &ServiceAllocator,
    call: &ResourceCall,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<(), ApiError> {
    if !writes_spec(call) {
        return Ok(());
    }

    let configured: Vec<&str> = allocator.ranges().map(|range| range.family()).collect();
    let mut errors = Errors::new();
    api_catalog::resolve_ip_families(new, old, &configured, &mut errors);
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("", "Service", meta::name(new), errors))
}

/// Whether a request writes the spec of a Service.
fn writes_spec(call: &ResourceCall) -> bool {
    applies_to(&call.stored) && call.info.subresource.is_empty()
}

/// Fills in the addresses and ports of `new`, and returns what the write allocates and releases. Other kinds and status
/// updates pass through.
pub async fn plan(
    allocator: &ServiceAllocator,
    request: &AdmissionAttributes<'_>,
    new: &mut Value,
) -> Result<Allocations, ApiError> {
    if !writes_spec(request.call) {
        return Ok(Allocations::default());
    }
    Box::pin(plan_service(allocator, request.old, Some(new), request.dry_run)).await
}

/// What the removal of an object releases.
pub async fn plan_removal(
    allocator: &ServiceAllocator,
    call: &ResourceCall,
    old: &Value,
) -> Result<Allocations, ApiError> {
    if !applies_to(&call.stored) {
        return Ok(Allocations::default());
    }
    Box::pin(plan_service(allocator, Some(old), None, false)).await
}

async fn plan_service(
    allocator: &ServiceAllocator,
    old: Option<&Value>,
    mut new: Option<&mut Value>,
    dry_run: bool,
) -> Result<Allocations, ApiError> {
    let mut allocations = Allocations::default();
    let write = ServiceWrite::new(old, dry_run);
    if new.is_none() && write.before == Assigned::default() {
        return Ok(allocations);
    }

    let addresses = Addresses::snapshot(allocator).await?;
    if let Some(service) = new.as_deref_mut()
        && service["spec"]["type"] != "ExternalName"
    {
        addresses.allocate(&write, service, &mut allocations.unchanged)?;
        ports::allocate(allocator, &addresses.bitmaps, &write, service).await?;
    }

    let before = write.before;
    let after = new.as_deref().map(Assigned::of).unwrap_or_default();
    let service = new.as_deref().or(old).unwrap_or(&Value::Null);
    let mut reservation = Reservation { owner: service_key(service), ..Reservation::default() };

    for address in after.addresses.difference(&before.addresses) {
        let ip_address = addresses::encode_ip_address(allocator, *address, service)?;
        allocations.allocate.push((addresses::key(*address), ip_address));
    }
    // An IPAddress with another parent is left alone.
    for address in before.addresses.difference(&after.addresses) {
        if let Some(revision) = addresses.revision_if_owned(*address, &reservation.owner) {
            allocations.unchanged.insert(addresses::key(*address), revision);
            allocations.release.push(addresses::key(*address));
        }
    }

    // Ports stay in the reservation only if there are too many for the Service's own transaction.
    reservation.new_ports = after.ports.difference(&before.ports).copied().collect();
    if reservation.new_ports.len() <= MAX_INLINE_PORTS {
        for port in reservation.new_ports.drain(..) {
            allocations.allocate.push((ports::key(port), service_key(service).into()));
        }
    }
    reservation.old_ports = before.ports.difference(&after.ports).copied().collect();
    if reservation.old_ports.len() <= MAX_INLINE_PORTS {
        allocations.release.extend(reservation.old_ports.drain(..).map(ports::key));
    }

    let old_slots = before.slots();
    let new_slots = after.slots();
    let is_covered = |slot: &bitmaps::Slot| addresses.bitmaps.get(*slot).is_some();
    reservation.new_bits = new_slots.difference(&old_slots).copied().filter(is_covered).collect();
    reservation.old_bits = old_slots.difference(&new_slots).copied().filter(is_covered).collect();

    if !reservation.is_empty() {
        allocations.reservation = Some(Box::new(reservation));
    }
    Ok(allocations)
}

/// The name of a Service in its allocations.
fn service_key(service: &Value) -> String {
    keys::key(meta::namespace(service), meta::name(service))
}

/// A Service that has not been validated, with the addresses and ports that it would get. Upstream allocates before it
/// validates, so it reports a value that is unavailable in place of other errors, and validates those that it chose.
///
/// `None` for other kinds, and if allocation fails for another reason than an invalid field. [`plan`] reports that.
pub async fn preview(
    allocator: &ServiceAllocator,
    request: &AdmissionAttributes<'_>,
    service: &Value,
) -> Result<Option<Value>, ApiError> {
    if !writes_spec(request.call) {
        return Ok(None);
    }

    let kind = service.str_at("/spec/type");
    let allocating = async {
        let write = ServiceWrite::new(request.old, request.dry_run);
        let mut service = service.clone();
        let addresses = Addresses::snapshot(allocator).await?;
        if request.old.is_none_or(|old| old["spec"]["type"] == "ExternalName") && kind != "ExternalName" {
            addresses.allocate(&write, &mut service, &mut BTreeMap::new())?;
        }
        if matches!(kind, "NodePort" | "LoadBalancer") {
            ports::allocate(allocator, &addresses.bitmaps, &write, &mut service).await?;
        }
        Ok::<Value, ApiError>(service)
    };

    match Box::pin(allocating).await {
        Err(error) if error.reason() == Reason::Invalid => Err(error),
        allocated => Ok(allocated.ok()),
    }
}
