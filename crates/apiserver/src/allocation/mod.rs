//! Addresses and node ports of Services, given out in the transaction that stores the Service.
//!
//! Each is a key of its own that must not exist yet, so two servers, or two requests, can never give out the same one, and a
//! crash leaves neither a Service without its address nor an address without its Service. The key of an address is that of
//! its IPAddress object, which users see and may make themselves to keep an address. There is no in-memory bitmap.
//!
//! - [`addresses`]: which addresses there are, by the ServiceCIDRs, and which are free.
//! - [`ports`]: the same for node ports.
//! - [`default_range`]: the ServiceCIDR that the server makes of its flags.
//! - [`repair`]: what others than this server have broken.

mod addresses;
mod default_range;
mod ports;
mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;

use api_machinery::entropy::Entropy;
use api_machinery::field::{Errors, Path};
use api_machinery::meta;
use api_machinery::resource::Resource;
use api_machinery::status::ApiError;
use bytes::Bytes;
use serde_json::Value;
use store::{Compare, Txn};

use self::addresses::Addresses;
pub use self::default_range::{declare_ready, range};
pub use self::repair::keep;
use crate::catalog;
use crate::request::route::ResourceCall;
use crate::server::ApiServer;

/// What must be claimed and released together with a write.
#[derive(Debug, Default)]
pub struct Claims {
    /// Keys that must not exist, with what is to be there.
    claim: Vec<(String, Bytes)>,
    release: Vec<String>,
    /// What was looked at: keys that must still be at their revisions.
    unchanged: BTreeMap<String, u64>,
}

impl Claims {
    /// The transaction with the claims in it.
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

/// What a Service holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Held {
    addresses: BTreeSet<IpAddr>,
    ports: BTreeSet<u16>,
}

impl Held {
    fn of(service: &Value) -> Held {
        let addresses = service.pointer("/spec/clusterIPs").and_then(Value::as_array).into_iter().flatten();
        let addresses = addresses.chain(service.pointer("/spec/clusterIP")).filter_map(Value::as_str);
        let ports = service.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten();
        let ports =
            ports.filter_map(|port| port.get("nodePort")).chain(service.pointer("/spec/healthCheckNodePort"));
        Held {
            // `None` is no address.
            addresses: addresses.filter_map(|address| address.parse().ok()).collect(),
            ports: ports
                .filter_map(Value::as_u64)
                .filter_map(|port| u16::try_from(port).ok())
                .filter(|port| *port != 0)
                .collect(),
        }
    }
}

/// Whether objects of a resource hold anything that others could want.
pub fn holds(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.plural == "services"
}

/// Decides on a Service's address families, which validation looks at. Other kinds pass through.
pub fn settle(
    server: &ApiServer,
    call: &ResourceCall,
    old: Option<&Value>,
    new: &mut Value,
) -> Result<(), ApiError> {
    if !holds(&call.stored) || !call.info.subresource.is_empty() {
        return Ok(());
    }
    let config = server.config();
    let ranges = [Some(config.service_cidr), config.secondary_service_cidr];
    let configured: Vec<&str> = ranges.iter().flatten().map(|range| range.family()).collect();
    let mut errors = Errors::new();
    api_catalog::settle_families(new, old, &configured, &mut errors);
    if errors.is_empty() {
        return Ok(());
    }
    Err(ApiError::invalid("", "Service", meta::name(new), errors))
}

/// Completes `new` with what it needs and says what the write has to claim and release. Kinds that hold nothing pass through,
/// and so does what changes a status only.
pub async fn plan(
    server: &ApiServer,
    call: &ResourceCall,
    old: Option<&Value>,
    new: Option<&mut Value>,
) -> Result<Claims, ApiError> {
    let mut claims = Claims::default();
    let before = old.map(Held::of).unwrap_or_default();
    let nothing = match &new {
        Some(_) => !call.info.subresource.is_empty(),
        None => before == Held::default(),
    };
    if !holds(&call.stored) || nothing {
        return Ok(claims);
    }
    let addresses = Addresses::now(server).await?;
    let Some(service) = new else {
        release(&before, &Held::default(), old.unwrap_or(&Value::Null), &addresses, &mut claims);
        return Ok(claims);
    };
    if service.pointer("/spec/type").and_then(Value::as_str) != Some("ExternalName") {
        addresses.give(&before.addresses, service, &mut claims.unchanged)?;
        ports::give(server, &before.ports, service).await?;
    }
    let after = Held::of(service);
    for address in after.addresses.difference(&before.addresses) {
        claims.claim.push((addresses::key(*address), addresses::object(server, *address, service)?));
    }
    for port in after.ports.difference(&before.ports) {
        claims.claim.push((ports::key(*port), owner(service).into()));
    }
    release(&before, &after, service, &addresses, &mut claims);
    Ok(claims)
}

/// What a Service held and does not hold any more. An address whose object says that it is somebody else's stays.
fn release(before: &Held, after: &Held, service: &Value, addresses: &Addresses, claims: &mut Claims) {
    let owner = owner(service);
    for address in before.addresses.difference(&after.addresses) {
        if let Some(revision) = addresses.object_of(*address, &owner) {
            claims.unchanged.insert(addresses::key(*address), revision);
            claims.release.push(addresses::key(*address));
        }
    }
    claims.release.extend(before.ports.difference(&after.ports).map(|port| ports::key(*port)));
}

/// How claims name a Service.
fn owner(service: &Value) -> String {
    catalog::key(meta::namespace(service), meta::name(service))
}

/// A field asks for what it cannot have.
fn refused(service: &Value, path: &Path<'_>, value: impl Into<Value>, why: String) -> ApiError {
    let mut errors = Errors::new();
    errors.invalid(path, value, why);
    ApiError::invalid("", "Service", meta::name(service), errors)
}

/// What `attempt` finds at one of these places, from anywhere on, so that what is freed is not given again at once.
fn pick<T>(entropy: &Entropy, places: Range<u128>, attempt: impl Fn(u128) -> Option<T>) -> Option<T> {
    let size = places.end.checked_sub(places.start).filter(|size| *size > 0)?;
    let start = u128::from(entropy.below(u64::try_from(size).unwrap_or(u64::MAX)));
    (0..size).map(|step| places.start + (start + step) % size).find_map(attempt)
}

/// The same, the places from `reserved` on first: those before are for people who choose, as long as there are others.
fn pick_upper<T>(
    entropy: &Entropy,
    places: Range<u128>,
    reserved: u128,
    attempt: impl Fn(u128) -> Option<T>,
) -> Option<T> {
    let middle = places.start.saturating_add(reserved).min(places.end);
    pick(entropy, middle..places.end, &attempt).or_else(|| pick(entropy, places.start..middle, &attempt))
}
