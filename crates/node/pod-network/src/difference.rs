//! The changes that take the kernel from its current state to a plan. Pure. Whatever is correct is left alone, so
//! traffic is not interrupted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use host::network::links::{Change, Neighbour, OverlayState, Route, Vxlan};

use crate::plan::{DEVICE, Device, PROTOCOL, Plan, VXLAN_ID, VXLAN_PORT, WIREGUARD_DEVICE};

/// The changes to apply, in order.
#[must_use]
pub fn difference(plan: &Plan, current: &OverlayState) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut current = current.clone();
    let kept_device = add_device_changes(plan.device.as_ref(), current.vxlan.as_ref(), &mut changes);
    if kept_device.is_none() {
        // Deleting the device deletes everything on it.
        current.neighbours.clear();
        current.forwarding.clear();
        current.routes.retain(|route| route.link != DEVICE);
    }

    changes.extend(neighbour_changes(
        &plan.neighbours,
        &current.neighbours,
        Change::DeleteNeighbour,
        Change::ReplaceNeighbour,
    ));
    add_route_changes(&plan.routes, &current.routes, &mut changes);
    changes.extend(neighbour_changes(
        &plan.forwarding,
        &current.forwarding,
        Change::DeleteFdb,
        Change::ReplaceFdb,
    ));
    changes
}

/// Deletions come first: a changed entry is deleted by its key and then added again.
fn neighbour_changes(
    wanted: &BTreeSet<Neighbour>,
    current: &[Neighbour],
    delete: fn(String, Neighbour) -> Change,
    replace: fn(String, Neighbour) -> Change,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for stale in current.iter().filter(|entry| !wanted.contains(*entry)) {
        changes.push(delete(DEVICE.to_owned(), *stale));
    }
    for missing in wanted.iter().filter(|entry| !current.contains(entry)) {
        changes.push(replace(DEVICE.to_owned(), *missing));
    }
    changes
}

fn add_route_changes(wanted: &BTreeSet<Route>, current: &[Route], changes: &mut Vec<Change>) {
    for route in wanted.iter().filter(|route| !current.contains(route)) {
        changes.push(Change::ReplaceRoute {
            route: route.clone(),
            onlink: route.link == DEVICE || route.link == WIREGUARD_DEVICE,
            protocol: PROTOCOL,
        });
    }

    for route in current.iter().filter(|route| !wanted.contains(*route)) {
        // A wanted route to the same destination has replaced this one.
        if !wanted.iter().any(|wanted| wanted.destination == route.destination) {
            changes.push(Change::DeleteRoute(route.clone(), PROTOCOL));
        }
    }
}

fn is_reusable(current: &Vxlan, wanted: Option<&Device>) -> bool {
    let Some(wanted) = wanted else { return false };
    current.id == VXLAN_ID && current.port == VXLAN_PORT && current.local == Some(wanted.local)
}

/// Adds the device's changes. Returns the existing device if it is kept.
fn add_device_changes<'a>(
    wanted: Option<&Device>,
    current: Option<&'a Vxlan>,
    changes: &mut Vec<Change>,
) -> Option<&'a Vxlan> {
    let name = || DEVICE.to_owned();
    let kept = current.filter(|current| is_reusable(current, wanted));
    if current.is_some() && kept.is_none() {
        changes.push(Change::DeleteLink(name()));
    }

    let &Device { mac, mtu, local, ref addresses } = wanted?;
    match kept {
        None => {
            changes.push(Change::AddVxlan { name: name(), mac, mtu, id: VXLAN_ID, local, port: VXLAN_PORT })
        }
        Some(kept) => {
            if kept.mac != mac {
                changes.push(Change::SetMac(name(), mac));
            }
            if kept.mtu != mtu {
                changes.push(Change::SetMtu(name(), mtu));
            }
        }
    }

    // A device that is down has lost its routes, so they are missing from the current state and are added again.
    if !kept.is_some_and(|kept| kept.up) {
        changes.push(Change::SetUp(name()));
    }
    let assigned = kept.map_or(&[][..], |kept| &kept.addresses);
    changes.extend(address_changes(DEVICE, addresses, assigned));
    kept
}

/// Additions come first: the kernel deletes a link's IPv4 routes together with its last address.
pub(crate) fn address_changes(link: &str, wanted: &BTreeSet<IpAddr>, assigned: &[IpAddr]) -> Vec<Change> {
    let mut changes = Vec::new();
    let missing = wanted.iter().filter(|address| !assigned.contains(address));
    changes.extend(missing.map(|address| Change::ReplaceAddress(link.to_owned(), (*address).into())));
    let stale = assigned.iter().filter(|address| !wanted.contains(address));
    changes.extend(stale.map(|address| Change::DeleteAddress(link.to_owned(), (*address).into())));
    changes
}
