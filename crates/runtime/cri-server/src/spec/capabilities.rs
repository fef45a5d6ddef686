//! A container's capabilities.

use anyhow::{Result, ensure};
use cri::messages::LinuxContainerSecurityContext;
use oci_spec::runtime::{Capabilities, Capability, LinuxCapabilities};

const DEFAULT: [Capability; 14] = [
    Capability::AuditWrite,
    Capability::Chown,
    Capability::DacOverride,
    Capability::Fowner,
    Capability::Fsetid,
    Capability::Kill,
    Capability::Mknod,
    Capability::NetBindService,
    Capability::NetRaw,
    Capability::Setfcap,
    Capability::Setgid,
    Capability::Setpcap,
    Capability::Setuid,
    Capability::SysChroot,
];

/// `ALL` applies before single names, and dropping after adding.
pub fn of_container(context: &LinuxContainerSecurityContext, all: &Capabilities) -> Result<Capabilities> {
    if context.privileged {
        return Ok(all.clone());
    }
    let changes = context.capabilities.clone().unwrap_or_default();
    ensure!(changes.add_ambient_capabilities.is_empty(), "ambient capabilities are not supported");

    let adds_all = changes.add_capabilities.iter().any(|name| is_all(name));
    let mut capabilities = if adds_all { all.clone() } else { DEFAULT.into() };
    if changes.drop_capabilities.iter().any(|name| is_all(name)) {
        capabilities.clear();
    }

    capabilities.extend(parse(&changes.add_capabilities));
    for dropped in parse(&changes.drop_capabilities) {
        capabilities.remove(&dropped);
    }
    Ok(capabilities)
}

fn is_all(name: &str) -> bool {
    name.eq_ignore_ascii_case("ALL")
}

/// runc skips unknown names, such as those written with `CAP_`, and published charts add them. The kubelet sends
/// only known names to drop.
fn parse(names: &[String]) -> impl Iterator<Item = Capability> {
    names.iter().filter(|name| !is_all(name)).filter_map(|name| {
        name.to_uppercase()
            .parse()
            .inspect_err(|_| tracing::warn!(?name, "skipping an unknown capability"))
            .ok()
    })
}

/// None is inheritable or ambient, so a user other than root gets them only from a file's capabilities.
pub fn to_sets(capabilities: Capabilities) -> LinuxCapabilities {
    let mut sets = LinuxCapabilities::default();
    sets.set_inheritable(Some(Capabilities::new())).set_ambient(Some(Capabilities::new()));
    sets.set_bounding(Some(capabilities.clone()))
        .set_effective(Some(capabilities.clone()))
        .set_permitted(Some(capabilities));
    sets
}
