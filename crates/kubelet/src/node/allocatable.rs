//! Enforces Node Allocatable: limits the `kubepods` cgroup to what is not reserved.

use component::events::EventType;
use host::cgroup::{Groups, Limits};
use host::system::Machine;

use crate::config::{Config, Reserved};
use crate::events::EventRecorder;

/// Sets the limits of the pods' cgroup. If pods already use more, it records an event and the node runs without them.
pub(crate) async fn enforce(
    config: &Config,
    machine: &Machine,
    (group, groups): (&str, &Groups),
    events: &EventRecorder,
) {
    if config.reserved == Reserved::default() {
        return;
    }
    let (kind, reason, note) = match groups.apply(group, &limits(&config.reserved, machine)).await {
        Ok(()) => (
            EventType::Normal,
            "NodeAllocatableEnforced",
            "Updated Node Allocatable limit across pods".to_owned(),
        ),
        Err(error) => (
            EventType::Warning,
            "FailedNodeAllocatableEnforcement",
            format!("Failed to update Node Allocatable Limits {group:?}: {error}"),
        ),
    };
    events.node_event(kind, reason, note);
}

fn limits(reserved: &Reserved, machine: &Machine) -> Limits {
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
        let reserved = Reserved { cpu_millis: 500, memory: 1 << 30, ephemeral_storage: 0 };
        let found = limits(&reserved, &machine);
        assert_eq!((found.cpu_shares, found.memory, found.cpu_quota), (Some(1536), Some(7 << 30), None));
    }
}
