//! What allocating a device takes from limited amounts: the capacity of a device that can be shared, and the counters that the
//! partitions of one physical device have in common.

use std::collections::BTreeMap;

use api_machinery::quantity::Quantity;
use k8s_openapi::api::resource::v1::{CapacityRequestPolicyRange, DeviceCapacity, DeviceCounterConsumption};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as WireQuantity;

use super::pools::{Pool, PublishedDevice};

/// Amounts by the name of a capacity.
pub(super) type Amounts = BTreeMap<String, Quantity>;

/// The API server has validated all quantities.
pub(super) fn parse(quantity: &WireQuantity) -> Quantity {
    Quantity::parse(&quantity.0).unwrap_or(Quantity::ZERO)
}

/// A part of a limited amount that a device would take.
#[derive(Clone, Debug)]
pub(super) struct Draw {
    /// Identifies the amount in the cluster.
    pub source: String,
    pub amount: i128,
    /// What earlier allocations have left of it.
    pub available: i128,
}

/// How much of each of the device's capacities a request consumes; `None` if the device cannot satisfy the request.
pub(super) fn consumed(requested: &Amounts, device: &PublishedDevice) -> Option<Amounts> {
    let driver = device.slice().driver.as_str();
    let capacities = device.device().capacity.iter().flatten();
    if !requested.keys().all(|wanted| capacities.clone().any(|(name, _)| is_same_name(driver, name, wanted)))
    {
        return None;
    }

    let mut amounts = Amounts::new();
    for (name, capacity) in capacities {
        let requests = requested.iter().filter(|(wanted, _)| is_same_name(driver, name, wanted));
        let amount = round_up(requests.map(|(_, amount)| *amount).max(), capacity)?;
        if amount > parse(&capacity.value) {
            return None;
        }
        amounts.insert(name.clone(), amount);
    }
    Some(amounts)
}

/// A name without a domain is in the driver's domain.
fn is_same_name(driver: &str, a: &str, b: &str) -> bool {
    a.split_once('/').unwrap_or((driver, a)) == b.split_once('/').unwrap_or((driver, b))
}

/// The smallest amount of at least `wanted` that the capacity's request policy allows.
fn round_up(wanted: Option<Quantity>, capacity: &DeviceCapacity) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let Some(wanted) = wanted else {
        return Some(parse(policy.and_then(|policy| policy.default.as_ref()).unwrap_or(&capacity.value)));
    };
    if wanted.is_negative() {
        return None;
    }

    if let Some(range) = policy.and_then(|policy| policy.valid_range.as_ref()) {
        let amount = round_up_to_step(wanted, range)?;
        return Some(amount).filter(|amount| range.max.as_ref().is_none_or(|max| *amount <= parse(max)));
    }
    match policy.and_then(|policy| policy.valid_values.as_ref()).filter(|values| !values.is_empty()) {
        Some(values) => values.iter().map(parse).filter(|value| *value >= wanted).min(),
        None => Some(wanted),
    }
}

/// Steps are counted from the range's minimum. `None` if the result is too large to represent.
fn round_up_to_step(wanted: Quantity, range: &CapacityRequestPolicyRange) -> Option<Quantity> {
    let min = parse(&range.min);
    let step = range.step.as_ref().map_or(0, |step| parse(step).nanos());
    if wanted <= min || step <= 0 {
        return Some(wanted.max(min));
    }

    let nanos = min.nanos() + (wanted.nanos() - min.nanos() + step - 1) / step * step;
    match nanos % 1_000_000_000 {
        0 => Some(Quantity::from_units(i64::try_from(nanos / 1_000_000_000).ok()?, min.notation())),
        _ => Quantity::parse(&format!("{nanos}n")).ok(),
    }
}

/// What a share of a device takes from its capacity, of which `used` is allocated.
pub(super) fn share_draws(device: &PublishedDevice, share: &Amounts, used: &Amounts) -> Vec<Draw> {
    let nanos = |amounts: &Amounts, name: &String| amounts.get(name).map_or(0, |amount| amount.nanos());
    let draws = device.device().capacity.iter().flatten().map(|(name, capacity)| Draw {
        source: format!("capacity {} {name}", device.id),
        amount: nanos(share, name),
        available: parse(&capacity.value).nanos() - nanos(used, name),
    });
    draws.collect()
}

/// The compatibility groups on one counter set that a device has in common with the devices which are already allocated.
#[derive(Clone, Debug)]
pub(super) struct Groups {
    pub counter_set: String,
    pub names: Vec<String>,
}

/// A device without groups is only compatible with others without.
fn groups(consumption: &DeviceCounterConsumption) -> Vec<String> {
    let groups = consumption.compatibility_groups.clone().filter(|groups| !groups.is_empty());
    groups.unwrap_or_else(|| vec![String::new()])
}

/// What the allocated devices of a pool have left of its counter sets.
#[derive(Debug)]
pub(super) struct Counters<'a> {
    pool: &'a Pool,
    /// By counter set and counter.
    available: BTreeMap<(&'a str, &'a str), i128>,
    /// By counter set: the groups that all of its allocated devices have.
    common_groups: BTreeMap<&'a str, Vec<String>>,
}

impl<'a> Counters<'a> {
    pub fn of(pool: &'a Pool, is_allocated: impl Fn(&PublishedDevice) -> bool) -> Self {
        let mut counters = Self { pool, available: BTreeMap::new(), common_groups: BTreeMap::new() };
        if pool.counter_sets.is_empty() {
            return counters;
        }

        for set in &pool.counter_sets {
            for (name, counter) in &set.counters {
                counters.available.insert((&set.name, name), parse(&counter.value).nanos());
            }
        }

        let allocated = pool.devices.iter().filter(|device| is_allocated(device));
        for consumption in allocated.flat_map(|device| device.device().consumes_counters.iter().flatten()) {
            let set = consumption.counter_set.as_str();
            for (name, counter) in &consumption.counters {
                if let Some(left) = counters.available.get_mut(&(set, name.as_str())) {
                    *left -= parse(&counter.value).nanos();
                }
            }

            let own = groups(consumption);
            let common = counters.common_groups.entry(set).or_insert_with(|| own.clone());
            common.retain(|group| own.contains(group));
        }
        counters
    }

    /// What an unallocated device would take; `None` if that cannot be known or its groups rule it out.
    pub fn draws(&self, device: &PublishedDevice) -> Option<(Vec<Draw>, Vec<Groups>)> {
        let mut draws = Vec::new();
        let mut all_groups = Vec::new();
        for consumption in device.device().consumes_counters.iter().flatten() {
            let set = consumption.counter_set.as_str();
            let counter_set = format!("counters {} {set}", self.pool.name);
            let mut names = groups(consumption);
            names.retain(|name| self.common_groups.get(set).is_none_or(|common| common.contains(name)));
            if names.is_empty() {
                return None;
            }

            for (name, counter) in &consumption.counters {
                let available = *self.available.get(&(set, name.as_str()))?;
                let amount = parse(&counter.value).nanos();
                draws.push(Draw { source: format!("{counter_set} {name}"), amount, available });
            }
            all_groups.push(Groups { counter_set, names });
        }
        Some((draws, all_groups))
    }
}
