//! Enforces Node Allocatable: limits the `kubepods` cgroup to what is not reserved, and the cgroups of system daemons to
//! their reservations. The pods' limit on PIDs changes over time, and is in `pid_reserve`.

use api_client::events::EventType;
use host::cgroup::{Groups, Hierarchy, Limits};
use host::system::Machine;

use crate::config::{Config, Reserved};
use crate::rules::podspec::PodCgroupNames;
use crate::shared::events::EventRecorder;

/// Sets the limits. If a cgroup already uses more, it records an event and the node runs without them.
pub(crate) async fn enforce_allocatable(
    config: &Config,
    machine: &Machine,
    names: &PodCgroupNames,
    groups: &Groups,
    hierarchy: &Hierarchy,
    events: &EventRecorder,
) {
    let report_failure = |group: &str, error: std::io::Error| {
        let note = format!("Failed to update Node Allocatable Limits {group:?}: {error}");
        tracing::warn!("{note}");
        events.node_event(EventType::Warning, "FailedNodeAllocatableEnforcement", note);
    };

    for (group, reserved) in &config.enforcement.reserved_cgroups {
        // As upstream, the name of a slice may be given without its suffix.
        let group = if group.contains(".slice") { group.clone() } else { names.driver().cgroup_path(group) };
        if let Err(error) = hierarchy.set_limits(&group, &reservation_limits(reserved)) {
            report_failure(&group, error);
        }
    }

    let group = names.kubepods();
    if config.reserved == Reserved::default() || !config.enforcement.limits_pods() {
        // An earlier configuration may have left limits.
        let pids = if config.enforcement.limits_pods() { None } else { Some(-1) };
        let unlimited = Limits { memory: Some(-1), pids, ..Limits::default() };
        if matches!(hierarchy.usage(&group), Ok(Some(_)))
            && let Err(error) = groups.apply(&group, &unlimited).await
        {
            tracing::warn!(%error, group, "failed to lift the Node Allocatable limits");
        }
        return;
    }

    match groups.apply(&group, &allocatable_limits(&config.reserved, machine)).await {
        Ok(()) => events.node_event(
            EventType::Normal,
            "NodeAllocatableEnforced",
            "Updated Node Allocatable limit across pods",
        ),
        Err(error) => report_failure(&group, error),
    }
}

/// The memory limit of a cgroup around the node, such as that of an LXC or Docker container; `u64::MAX` without one.
pub(crate) fn memory_ceiling(hierarchy: &Hierarchy, names: &PodCgroupNames) -> u64 {
    let ceiling = hierarchy.memory_ceiling_above(&names.kubepods()).unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to read the memory limits above the pods' cgroup; offering all memory");
        None
    });
    ceiling.unwrap_or(u64::MAX)
}

/// The machine as the Node offers it to pods.
pub(crate) fn offered_machine(memory_ceiling: u64) -> std::io::Result<Machine> {
    let machine = crate::shared::online_cpus::machine_with_online_cpus()?;
    Ok(Machine { memory: machine.memory.min(memory_ceiling), ..machine })
}

/// A resource without a reservation is not limited.
fn reservation_limits(reserved: &Reserved) -> Limits {
    let limit = |amount: u64| i64::try_from(amount).ok().filter(|amount| *amount > 0);
    Limits {
        cpu_shares: Some(reserved.cpu_millis.saturating_mul(1024) / 1000).filter(|shares| *shares > 0),
        memory: limit(reserved.memory),
        pids: limit(reserved.pids),
        ..Limits::default()
    }
}

fn allocatable_limits(reserved: &Reserved, machine: &Machine) -> Limits {
    let millis = (machine.cpus as u64 * 1000).saturating_sub(reserved.cpu_millis);
    Limits {
        cpu_shares: Some(millis * 1024 / 1000),
        memory: i64::try_from(machine.memory.saturating_sub(reserved.memory)).ok(),
        ..Limits::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_get_the_rest() {
        let machine = Machine { cpus: 2, memory: 8 << 30, ..Machine::default() };
        let reserved = Reserved { cpu_millis: 500, memory: 1 << 30, ..Reserved::default() };
        let found = allocatable_limits(&reserved, &machine);
        assert_eq!((found.cpu_shares, found.memory, found.cpu_quota), (Some(1536), Some(7 << 30), None));
    }

    #[test]
    fn daemons_get_their_reservation() {
        let found = reservation_limits(&Reserved { cpu_millis: 500, pids: 1000, ..Reserved::default() });
        assert_eq!((found.cpu_shares, found.memory, found.pids), (Some(512), None, Some(1000)));
    }
}
