//! The changes that take the kernel from its current state to a plan. Pure. Whatever is correct is left alone, so
//! traffic is not interrupted.

use std::collections::BTreeSet;
use std::net::IpAddr;

use host::links::{Change, Neighbour, OverlayState, Route, Vxlan};

use crate::plan::{DEVICE, Device, PROTOCOL, Plan, VXLAN_ID, VXLAN_PORT, WIREGUARD_DEVICE};

/// The changes to apply, in order.
#[must_use]
pub fn difference(plan: &Plan, current: &OverlayState) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut current = current.clone();
    if !add_device_changes(plan.device.as_ref(), current.vxlan.as_ref(), &mut changes) {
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
    let stale = current.iter().filter(|entry| !wanted.contains(*entry)).map(|entry| (delete, entry));
    let missing = wanted.iter().filter(|entry| !current.contains(entry)).map(|entry| (replace, entry));
    stale.chain(missing).map(|(change, entry)| change(DEVICE.to_owned(), *entry)).collect()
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

/// Adds the device's changes. Returns whether the existing device is kept.
fn add_device_changes(wanted: Option<&Device>, current: Option<&Vxlan>, changes: &mut Vec<Change>) -> bool {
    let name = || DEVICE.to_owned();
    let kept = current.filter(|current| {
        wanted.is_some_and(|wanted| {
            (current.id, current.port, current.local) == (VXLAN_ID, VXLAN_PORT, Some(wanted.local))
        })
    });
    if current.is_some() && kept.is_none() {
        changes.push(Change::DeleteLink(name()));
    }
    let Some(&Device { mac, mtu, local, ref addresses }) = wanted else { return false };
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
    kept.is_some()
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
