//! What others have broken is mended: users may delete the object of an address or put an address into a Service with other
//! tools, and other servers on the same store claim in several steps, between which they may crash.
//!
//! Services are what counts, and objects and claims follow them. An address that two Services have cannot be mended here: it
//! stays with the one that its object names, and the other is told.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api_machinery::clock::rfc3339_micro;
use api_machinery::meta;
use api_machinery::range::{Range, family};
use api_machinery::status::ApiError;
use serde_json::{Value, json};
use store::{Compare, Txn};
use tokio::time::{Instant, sleep_until};

use super::addresses::{self, GROUP, cache, is_ours, offers, parent};
use super::{Held, ports};
use crate::bootstrap::{identity, send};
use crate::catalog::prefix_of;
use crate::request::commit;
use crate::server::ApiServer;
use crate::watch::{Cached, Event, Next, ResourceCache, Selection};

/// Between two comparisons of everything, as upstream has it.
const EVERY: Duration = Duration::from_secs(180);
/// Deletions that are looked at together.
const BATCH: (usize, usize) = (256, 1 << 20);
/// As upstream calls it.
const REPORTER: &str = "ipallocator-repair-controller";

/// Compares everything now and from time to time, and looks at each object of an address that goes, until the server stops.
pub async fn keep(server: Arc<ApiServer>) {
    let repair = Repair { client: server.client(identity()), server: server.clone() };
    let keeping = async {
        let mut compared = None;
        loop {
            let due = Instant::now() + EVERY;
            match repair.once(compared, due).await {
                Ok(at) => compared = Some(at),
                Err(error) => {
                    tracing::warn!(%error, "addresses and ports of Services could not be compared with their claims");
                    sleep_until(due).await;
                }
            }
        }
    };
    server.shutdown().run_until_cancelled(keeping).await;
}

/// The newest changes of what is compared.
type Known = [u64; 3];

struct Repair {
    server: Arc<ApiServer>,
    client: kube::Client,
}

/// A Service that has an address.
struct Holder {
    service: Arc<Cached>,
    value: Arc<Value>,
}

impl Repair {
    /// Compares, unless nothing has changed since `compared`, and watches until `due`.
    async fn once(&self, compared: Option<Known>, due: Instant) -> Result<Known, ApiError> {
        let server = &*self.server;
        let objects = cache(server, GROUP, "ipaddresses")?;
        let services = cache(server, "", "services")?;
        let sources = cache(server, GROUP, "servicecidrs")?;
        // What happens from here on is seen below.
        let gone = objects.subscribe(&Selection::all(""), None);
        let mut gone = gone.map_err(|_| ApiError::internal("the present cannot be watched"))?;
        let known = [&objects, &services, &sources].map(|cache| cache.changed_at());
        if compared != Some(known) {
            self.compare_ports(&services).await?;
            self.compare_addresses(&objects, &services, &sources).await?;
        }
        loop {
            tokio::select! {
                () = sleep_until(due) => return Ok(known),
                () = gone.wait() => {}
            }
            match gone.take(BATCH.0, BATCH.1) {
                Next::Events(events) => {
                    for event in events.iter().filter(|event| event.deleted) {
                        self.look_after(event, &services).await?;
                    }
                }
                // Too much at once to look at each: everything is compared again.
                Next::Lost(_) | Next::Ended => return Ok(Known::default()),
            }
        }
    }

    /// The object of an address is gone; is the Service, too?
    async fn look_after(&self, event: &Event, services: &ResourceCache) -> Result<(), ApiError> {
        let Some(object) = event.object.content().filter(|object| is_ours(object)) else { return Ok(()) };
        let service = parent(&object).and_then(|service| services.get(&service));
        let Some((service, address)) = service.zip(event.object.name().parse().ok()) else { return Ok(()) };
        let value = service.content().unwrap_or_default();
        if Held::of(&value).addresses.contains(&address) {
            self.restore(address, &Holder { service, value }).await?;
        }
        Ok(())
    }

    /// Makes the object of an address, if its Service is still as it was seen and nobody else was faster.
    async fn restore(&self, address: IpAddr, holder: &Holder) -> Result<(), ApiError> {
        let key = addresses::key(address);
        let bytes = addresses::object(&self.server, address, &holder.value)?;
        let txn = unchanged(&holder.service).when(key.as_str(), Compare::Absent).put(key.as_str(), bytes);
        if let commit::Committed::Done(_) = commit::commit(&self.server, txn).await? {
            let note = format!("Cluster IP [{}]: {address} is not allocated; repairing", family(address));
            self.tell(&holder.value, address, "ClusterIPNotAllocated", note).await;
        }
        Ok(())
    }

    /// Objects of addresses that no Service has, Services whose address has no object or one that names somebody else, and
    /// addresses that several have.
    async fn compare_addresses(
        &self,
        objects: &ResourceCache,
        services: &ResourceCache,
        sources: &ResourceCache,
    ) -> Result<(), ApiError> {
        let (server, everything) = (&*self.server, Selection::all(""));
        // In this order: an address that is seen here was stored together with its Service, which is then seen, too.
        let objects = server.cache().snapshot(objects, &everything, usize::MAX).await?.objects;
        let services = server.cache().snapshot(services, &everything, usize::MAX).await?.objects;
        let sources = sources.list(&everything);
        let sources: Vec<_> = sources.iter().filter_map(|source| source.content()).collect();
        let ranges: Vec<Range> = sources.iter().flat_map(|source| addresses::ranges(source)).collect();
        let objects: BTreeMap<IpAddr, Arc<Cached>> =
            objects.into_iter().filter_map(|object| Some((object.name().parse().ok()?, object))).collect();
        let holders = holders(&services, |held| held.addresses);
        for (address, object) in objects.iter().filter(|(address, _)| !holders.contains_key(address)) {
            let may_be_held =
                |object: &Value| parent(object).is_some_and(|key| is_unreadable(&services, key.as_bytes()));
            if object.content().is_some_and(|object| is_ours(&object) && !may_be_held(&object)) {
                self.remove(&addresses::key(*address), object.revision).await?;
            }
        }
        for (address, several) in &holders {
            let object = objects.get(address);
            let named = object.and_then(|object| object.content()).filter(|object| is_ours(object));
            let named = named.and_then(|object| parent(&object));
            let rightful = several.iter().position(|holder| Some(&*holder.service.key) == named.as_deref());
            if rightful.is_none() {
                if let Some(object) = object {
                    self.remove(&addresses::key(*address), object.revision).await?;
                }
                self.restore(*address, &several[0]).await?;
            }
            self.complain(*address, several, rightful.unwrap_or(0), &ranges).await;
        }
        Ok(())
    }

    /// Says what only users can mend.
    async fn complain(&self, address: IpAddr, several: &[Holder], rightful: usize, ranges: &[Range]) {
        let family = family(address);
        let outside = !ranges.iter().any(|range| offers(range, address));
        for (index, holder) in several.iter().enumerate() {
            if outside {
                let note = format!(
                    "Cluster IP [{family}]: {address} is not within any configured Service CIDR; please recreate service"
                );
                self.tell(&holder.value, address, "ClusterIPOutOfRange", note).await;
            }
            if index != rightful {
                let note = format!(
                    "Cluster IP [{family}]:{address} was assigned to multiple services; please recreate service"
                );
                self.tell(&holder.value, address, "ClusterIPAlreadyAllocated", note).await;
            }
        }
    }

    /// The same for node ports, whose claims nobody sees.
    async fn compare_ports(&self, services: &ResourceCache) -> Result<(), ApiError> {
        let server = &*self.server;
        let claims = ports::claims(server).await?;
        // Whatever was claimed by then is known now.
        server.cache().catch_up().await?;
        let services = server.cache().snapshot(services, &Selection::all(""), usize::MAX).await?.objects;
        let mut holders = holders(&services, |held| held.ports);
        for claim in claims {
            let Some(port) = ports::number(&claim) else { continue };
            let several = holders.remove(&port).unwrap_or_default();
            if several.iter().any(|holder| holder.service.key.as_bytes() == &claim.value[..])
                || is_unreadable(&services, &claim.value)
            {
                continue;
            }
            self.remove(&claim.key, claim.mod_revision).await?;
            if !several.is_empty() {
                holders.insert(port, several);
            }
        }
        for (port, several) in holders {
            let (key, service) = (ports::key(port), &several[0].service);
            let txn = unchanged(service)
                .when(key.as_str(), Compare::Absent)
                .put(key.as_str(), service.key.to_string());
            commit::commit(server, txn).await?;
        }
        Ok(())
    }

    /// Removes what is still as it was seen.
    async fn remove(&self, key: &str, revision: u64) -> Result<(), ApiError> {
        commit::commit(&self.server, commit::removal(key, revision)).await.map(drop)
    }

    /// Tells the owner of a Service, once an hour.
    async fn tell(&self, service: &Value, address: IpAddr, reason: &str, note: String) {
        let (namespace, name) = (meta::namespace(service), meta::name(service));
        tracing::warn!(namespace, name, note, "the address of a Service is not in order");
        let bits = match address {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits(),
        };
        let event = json!({
            "apiVersion": "events.k8s.io/v1", "kind": "Event",
            "metadata": {"name": format!("{name}.{bits:x}.{}", reason.to_lowercase()), "namespace": namespace},
            "eventTime": rfc3339_micro(self.server.clock().now()),
            "reportingController": REPORTER, "reportingInstance": REPORTER, "type": "Warning",
            "action": "ClusterIPAllocation", "reason": reason, "note": note,
            "regarding": {
                "apiVersion": "v1", "kind": "Service", "namespace": namespace, "name": name, "uid": meta::uid(service),
            },
        });
        let path = format!("/apis/events.k8s.io/v1/namespaces/{namespace}/events");
        match self.client.request::<Value>(send("POST", &path, &event)).await {
            Ok(_) => {}
            // It was said not long ago.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => tracing::warn!(%error, "the owner of a Service could not be told"),
        }
    }
}

/// Whether the Service with this key exists but cannot be read. It keeps its addresses and ports.
fn is_unreadable(services: &[Arc<Cached>], key: &[u8]) -> bool {
    let found = services.binary_search_by(|service| service.key.as_bytes().cmp(key));
    found.is_ok_and(|index| services[index].content().is_none())
}

/// Who has what, as far as Services tell; `of` picks addresses or ports.
fn holders<T: Ord>(services: &[Arc<Cached>], of: fn(Held) -> BTreeSet<T>) -> BTreeMap<T, Vec<Holder>> {
    let mut holders: BTreeMap<T, Vec<Holder>> = BTreeMap::new();
    for service in services {
        let value = service.content().unwrap_or_default();
        for one in of(Held::of(&value)) {
            holders.entry(one).or_default().push(Holder { service: service.clone(), value: value.clone() });
        }
    }
    holders
}

/// A transaction for as long as a Service is as it was seen.
fn unchanged(service: &Cached) -> Txn {
    let prefix = prefix_of("", "services");
    Txn::new().when(format!("{prefix}{}", service.key), Compare::ModRevision(service.revision))
}
