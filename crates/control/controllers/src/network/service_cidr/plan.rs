//! Decides which ServiceCIDRs are still needed, and their conditions. Pure.

use std::net::IpAddr;
use std::sync::Arc;

use api_machinery::range::Range;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{ServiceCIDR, ServiceCIDRStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};

const MANAGER_LABEL: &str = "ipaddress.kubernetes.io/managed-by";
/// That label's value on the IPAddresses that an API server allocates.
const API_SERVER_ALLOCATOR: &str = "ipallocator.k8s.io";

/// The status, reason and message of the `Ready` condition.
#[derive(Clone, Copy)]
pub struct State {
    pub status: &'static str,
    pub reason: &'static str,
    pub message: &'static str,
}

pub const READY: State = State { status: "True", reason: "", message: "Kubernetes Service CIDR is ready" };
pub const TERMINATING: State = State {
    status: "False",
    reason: "Terminating",
    message: "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new ServiceCIDR",
};

/// The address that an object stands for, if an API server gave it to a Service.
pub fn address(metadata: &ObjectMeta) -> Option<IpAddr> {
    if metadata.labels.as_ref()?.get(MANAGER_LABEL)? != API_SERVER_ALLOCATOR {
        return None;
    }
    metadata.name.as_ref()?.parse().ok()
}

fn ranges(object: &ServiceCIDR) -> impl Iterator<Item = Range> + '_ {
    let texts = object.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    texts.filter_map(|text| text.parse().ok())
}

/// Whether a Service can have this address of a range: neither its network address nor, in IPv4, its broadcast address.
fn can_allocate(range: &Range, address: IpAddr) -> bool {
    let is_broadcast = range.is_v4() && range.nth(range.size() - 1) == Some(address);
    range.contains(address) && range.nth(0) != Some(address) && !is_broadcast
}

/// Whether an address is in no other range that stays. Upstream counts those that are being deleted as well, and so lets two
/// that cover each other go at once.
pub fn is_needed(object: &ServiceCIDR, all: &[Arc<ServiceCIDR>], addresses: &[IpAddr]) -> bool {
    let others = all.iter().filter(|other| {
        other.metadata.name != object.metadata.name && other.metadata.deletion_timestamp.is_none()
    });
    let others: Vec<Range> = others.flat_map(|other| ranges(other)).collect();
    let own: Vec<Range> =
        ranges(object).filter(|range| !others.iter().any(|other| other.covers(range))).collect();

    let within = |ranges: &[Range], address: IpAddr| ranges.iter().any(|range| can_allocate(range, address));
    addresses.iter().any(|address| within(&own, *address) && !within(&others, *address))
}

/// The status with this state; `None` if it is already set.
pub fn status(object: &ServiceCIDR, state: State, now: Timestamp) -> Option<ServiceCIDRStatus> {
    let State { status, reason, message } = state;
    let mut conditions =
        object.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let index = conditions.iter().position(|condition| condition.type_ == "Ready");
    let before = index.map(|index| conditions.remove(index));

    let same = before.as_ref().filter(|before| before.status == status);
    if same.is_some_and(|before| before.reason == reason && before.message == message) {
        return None;
    }

    conditions.push(Condition {
        type_: "Ready".to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: None,
        last_transition_time: same.map_or(Time(now), |before| before.last_transition_time.clone()),
    });
    Some(ServiceCIDRStatus { conditions: Some(conditions) })
}
