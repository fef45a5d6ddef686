//! The desired IPVS table, with a target for every frontend, and its difference to the actual one. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use host::network::ipvs::{Change, Destination, Scheduling, ServiceState, VirtualService};
use small_code::CollectBTree;

use crate::plan::{Access, Changes, Frontend, FrontendType, PortName, PortPlan, Protocol};

/// The weight of every destination that accepts new connections.
const WEIGHT: u32 = 1;

/// This mode is refused for IPv6, so its plan has only IPv4 addresses.
pub fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}

/// The desired state of a virtual service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub scheduling: Scheduling,
    pub backends: BTreeSet<Destination>,
}

/// Targets by frontend. If two ports claim a frontend (an external IP used twice), the first by name wins.
#[derive(Debug)]
pub struct Table {
    scheduler: String,
    claims: BTreeMap<Frontend, BTreeMap<PortName, Target>>,
}

impl Table {
    pub fn new(scheduler: String) -> Self {
        Self { scheduler, claims: BTreeMap::new() }
    }

    /// Records changes and returns the affected frontends.
    pub fn record_changes(&mut self, changes: &Changes) -> BTreeSet<Frontend> {
        let mut touched = BTreeSet::new();
        let none = PortPlan::default();
        for (name, change) in changes {
            let old = change.old.as_ref().unwrap_or(&none);
            let new = change.new.as_ref().unwrap_or(&none);

            for frontend in old.frontends.keys().filter(|frontend| !new.frontends.contains_key(*frontend)) {
                touched.insert(*frontend);
                if let Some(claims) = self.claims.get_mut(frontend) {
                    claims.remove(name);
                    if claims.is_empty() {
                        self.claims.remove(frontend);
                    }
                }
            }

            for (frontend, access) in &new.frontends {
                touched.insert(*frontend);
                let target = self.target_of(new, access);
                self.claims.entry(*frontend).or_default().insert(name.clone(), target);
            }
        }
        touched
    }

    fn target_of(&self, plan: &PortPlan, access: &Access) -> Target {
        let persistence = plan.affinity.map(|time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX));
        // A virtual service cannot distinguish clients. With `externalTrafficPolicy: Local` all clients get the local
        // backends if there are any; otherwise nftables keeps external clients from the remote ones.
        let backends = match (plan.backends(access), access.frontend_type) {
            ([], frontend_type) if frontend_type != FrontendType::ClusterIp => &plan.cluster,
            (backends, _) => backends,
        };

        Target {
            scheduling: Scheduling { scheduler: self.scheduler.clone(), persistence },
            backends: backends
                .iter()
                .filter_map(|(address, port)| Some((ipv4(*address)?, *port)))
                .collect_btree(),
        }
    }

    fn target(&self, frontend: &Frontend) -> Option<&Target> {
        self.claims.get(frontend)?.values().next()
    }

    /// The desired state of a virtual service. Node ports are served on `node_addresses`.
    pub fn wanted(&self, service: &VirtualService, node_addresses: &BTreeSet<Ipv4Addr>) -> Option<&Target> {
        let protocol = Protocol::from_number(service.protocol)?;
        if let Some(target) = self.target(&Frontend::Address(service.address.into(), protocol, service.port))
        {
            return Some(target);
        }

        if !node_addresses.contains(&service.address) {
            return None;
        }
        self.target(&Frontend::NodePort(protocol, service.port))
    }

    /// Whether an address is a Service's.
    pub fn has_address(&self, address: Ipv4Addr) -> bool {
        let first = Frontend::Address(address.into(), Protocol::Tcp, 0);
        let last = Frontend::Address(address.into(), Protocol::Sctp, u16::MAX);
        self.claims.range(first..=last).next().is_some()
    }

    pub fn frontends(&self) -> BTreeSet<Frontend> {
        self.claims.keys().copied().collect_btree()
    }
}

/// The virtual services of some frontends.
pub fn virtual_services(
    frontends: &BTreeSet<Frontend>,
    node_addresses: &BTreeSet<Ipv4Addr>,
) -> BTreeSet<VirtualService> {
    let mut services = BTreeSet::new();
    for frontend in frontends {
        match *frontend {
            Frontend::Address(address, protocol, port) => {
                if let Some(address) = ipv4(address) {
                    services.insert(VirtualService { address, protocol: protocol.number(), port });
                }
            }
            Frontend::NodePort(protocol, port) => {
                for &address in node_addresses {
                    services.insert(VirtualService { address, protocol: protocol.number(), port });
                }
            }
        }
    }
    services
}

/// The changes that bring a virtual service to its desired state. Additions precede deletions.
pub fn difference(
    service: VirtualService,
    actual: Option<&ServiceState>,
    desired: Option<&Target>,
) -> Vec<Change> {
    let Some(desired) = desired else {
        return if actual.is_some() { vec![Change::RemoveService(service)] } else { Vec::new() };
    };

    let mut changes = Vec::new();
    match actual {
        None => changes.push(Change::AddService(service, desired.scheduling.clone())),
        Some(actual) if actual.scheduling != desired.scheduling => {
            changes.push(Change::SetService(service, desired.scheduling.clone()));
        }
        Some(_) => {}
    }

    let none = BTreeMap::new();
    let destinations = actual.map_or(&none, |actual| &actual.destinations);
    for backend in &desired.backends {
        match destinations.get(backend) {
            None => changes.push(Change::AddDestination(service, *backend, WEIGHT)),
            Some(load) if load.weight != WEIGHT => {
                changes.push(Change::SetDestination(service, *backend, WEIGHT));
            }
            Some(_) => {}
        }
    }

    for (destination, load) in destinations.iter().filter(|(to, _)| !desired.backends.contains(*to)) {
        // As in upstream's `GracefulDeleteRS`, existing TCP connections finish and new ones go elsewhere.
        let is_draining = service.protocol == Protocol::Tcp.number() && load.connections > 0;
        if !is_draining {
            changes.push(Change::RemoveDestination(service, *destination));
        } else if load.weight != 0 {
            changes.push(Change::SetDestination(service, *destination, 0));
        }
    }
    changes
}

/// Whether a destination is to be removed, so that its connection count matters.
pub fn loses_destination(actual: &ServiceState, desired: Option<&Target>) -> bool {
    let kept =
        |destination: &Destination| desired.is_some_and(|desired| desired.backends.contains(destination));
    actual.destinations.keys().any(|destination| !kept(destination))
}

/// Applies changes to the cached table.
pub fn update_cache(cached: &mut host::network::ipvs::Services, changes: &[Change]) {
    for change in changes {
        match change {
            Change::AddService(service, scheduling) => {
                let empty = ServiceState { scheduling: scheduling.clone(), destinations: BTreeMap::new() };
                cached.insert(*service, empty);
            }
            Change::SetService(service, scheduling) => {
                if let Some(cached) = cached.get_mut(service) {
                    cached.scheduling = scheduling.clone();
                }
            }
            Change::RemoveService(service) => {
                cached.remove(service);
            }
            Change::AddDestination(service, to, weight) | Change::SetDestination(service, to, weight) => {
                if let Some(cached) = cached.get_mut(service) {
                    cached.destinations.entry(*to).or_default().weight = *weight;
                }
            }
            Change::RemoveDestination(service, to) => {
                if let Some(cached) = cached.get_mut(service) {
                    cached.destinations.remove(to);
                }
            }
        }
    }
}
