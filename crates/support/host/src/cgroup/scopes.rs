//! The systemd scopes of containers. systemd rewrites a unit's cgroup from its properties at every `daemon-reload`, so it
//! must know the limits that the runtime has written.

use std::io;
use std::path::Path;

use super::groups::{
    JobOutcome, PRIVATE_SOCKET, Systemd, is_method_error, limit_properties, property, slice_name,
};
use super::{Hierarchy, Limits, cgroup_directory};
use crate::containers::device_filter::{AllowedDevice, DeviceKind};
use crate::system::dbus::Value;

/// Creates the scope whose cgroup is `path`, with the process `pid` in it. `devices` is needed on cgroup v1, where systemd
/// would otherwise allow all. `oom_kills_all` is `memory.oom.group`.
pub async fn start_scope(
    path: &str,
    pid: u32,
    devices: Option<&[AllowedDevice]>,
    oom_kills_all: bool,
) -> io::Result<()> {
    let (parent, name) = path.rsplit_once('/').ok_or(io::ErrorKind::InvalidInput)?;
    let mut properties = vec![
        property("Slice", Value::Text(slice_name(parent)?.to_owned())),
        property("PIDs", Value::Numbers(vec![pid])),
        property("Delegate", Value::Bool(true)),
        property("DefaultDependencies", Value::Bool(false)),
        property("TasksMax", Value::U64(u64::MAX)),
        // A scope whose process was killed would stay listed as failed.
        property("CollectMode", Value::Text("inactive-or-failed".to_owned())),
    ];
    if let Some(devices) = devices {
        properties.push(property("DevicePolicy", Value::Text("strict".to_owned())));
        let entries = devices.iter().map(device_entry).collect();
        properties.push(property("DeviceAllow", Value::Structures("ss", entries)));
    }

    let mut systemd = Systemd::connect(Path::new(PRIVATE_SOCKET)).await?;
    let oom_policy = if oom_kills_all { "kill" } else { "continue" };
    let oom_property = property("OOMPolicy", Value::Text(oom_policy.to_owned()));
    let outcome = match systemd.start_unit(name, [properties.as_slice(), &[oom_property]].concat()).await {
        // The scopes of older versions of systemd have no such property.
        Err(error) if is_method_error(&error, "PropertyReadOnly") => {
            systemd.start_unit(name, properties).await?
        }
        started => started?,
    };
    match outcome {
        JobOutcome::Done => Ok(()),
        JobOutcome::NotNeeded => Err(io::ErrorKind::AlreadyExists.into()),
    }
}

/// Stops the scope whose cgroup is `path`, if it exists. systemd does not always notice that one is empty.
pub async fn stop_scope(path: &str) -> io::Result<()> {
    let (_, name) = path.rsplit_once('/').ok_or(io::ErrorKind::InvalidInput)?;
    Systemd::connect(Path::new(PRIVATE_SOCKET)).await?.stop(name).await
}

fn device_entry(device: &AllowedDevice) -> Vec<Value> {
    let kind = if device.kind == DeviceKind::Block { "block" } else { "char" };
    let name = match (device.major, device.minor) {
        (Some(major), Some(minor)) => format!("/dev/{kind}/{major}:{minor}"),
        (Some(major), None) => format!("{kind}-{major}"),
        (None, _) => format!("{kind}-*"),
    };
    vec![Value::Text(name), Value::Text(device.access.clone())]
}

/// Tells systemd the limits of a scope. On cgroup v2, its weight, swap limit and cpuset are read back from the kernel.
pub async fn record_scope_limits(hierarchy: &Hierarchy, path: &str, limits: &Limits) -> io::Result<()> {
    let (_, name) = path.rsplit_once('/').ok_or(io::ErrorKind::InvalidInput)?;
    let mut properties = limit_properties(matches!(hierarchy, Hierarchy::V2(_)), limits);

    if let Hierarchy::V2(root) = hierarchy {
        let directory = cgroup_directory(root, path)?;
        for (name, file) in [("CPUWeight", "cpu.weight"), ("MemorySwapMax", "memory.swap.max")] {
            if let Some(text) = read_if_exists(&directory.join(file))? {
                // The only value that is not a number is `max`.
                let number = text.trim().parse().unwrap_or(u64::MAX);
                properties.push(property(name, Value::U64(number)));
            }
        }
        for (name, file) in [("AllowedCPUs", "cpuset.cpus"), ("AllowedMemoryNodes", "cpuset.mems")] {
            if let Some(text) = read_if_exists(&directory.join(file))?
                && let Some(mask) = bit_mask(text.trim())
            {
                properties.push(property(name, Value::Bytes(mask)));
            }
        }
    }

    Systemd::connect(Path::new(PRIVATE_SOCKET)).await?.set_properties(name, properties).await
}

fn read_if_exists(path: &Path) -> io::Result<Option<String>> {
    match offload::fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some),
    }
}

/// A list such as `0-2,9` with one bit for each member; `None` if it is empty.
fn bit_mask(list: &str) -> Option<Vec<u8>> {
    let mut mask = Vec::new();
    for range in list.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        for member in first.parse::<usize>().ok()?..=last.parse().ok()? {
            mask.resize(mask.len().max(member / 8 + 1), 0);
            mask[member / 8] |= 1 << (member % 8);
        }
    }
    Some(mask)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_cpu_list_becomes_a_little_endian_mask() {
        assert_eq!(super::bit_mask("0-2,9"), Some(vec![0b111, 0b10]));
        assert_eq!(super::bit_mask(""), None);
    }
}
